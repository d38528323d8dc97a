"""`kvd.Client`, which client.py assembles from reads.py, writes.py and revisions.py."""

from .client import Client

__all__ = ["Client"]
