"""Trains a module of `lightning` or `pytorch_lightning` with `kvd.torch.DataLoader`."""

from . import torch  # noqa: F401 (a program that imports this module can use kvd.torch too)
from ._frameworks.lightning import DataModule

__all__ = ["DataModule"]
