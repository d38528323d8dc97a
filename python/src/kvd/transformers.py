"""Trains with the Hugging Face Trainer and `kvd.torch.DataLoader`."""

from . import torch  # noqa: F401 (a program that imports this module can use kvd.torch too)
from ._frameworks.transformers import Trainer, last_complete_checkpoint

__all__ = ["Trainer", "last_complete_checkpoint"]
