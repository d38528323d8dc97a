"""What the datasets and the loader know of each other."""

from __future__ import annotations

import abc
import contextvars
import os
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from .._agent.meter import Meter
from .._client.outage import OutagePolicy
from .sources import Sample, Source

HAD_HIDDEN_FILES = (
    "the state is from a version of kvd that took hidden files or directories, such as .DS_Store, "
    "for samples or classes, so the samples or their labels would shift; resume with that version, "
    "or load the model without this state"
)


unidentified_source = contextvars.ContextVar[str | None]("kvd_unidentified_source", default=None)
"""The class of the source that is being read, if the ranks could compare only its length.

A dataset of kvd's that is read meanwhile is inside a wrapper, which may select any of its samples.
"""


class BaseDataset(abc.ABC):
    """What the loader needs of kvd's datasets."""

    _source: Source
    _outages: OutagePolicy
    _is_agreed: bool
    """Whether all ranks are known to have the same samples."""

    @abc.abstractmethod
    def __len__(self) -> int: ...

    @abc.abstractmethod
    def _return_to(self, revision: str | None, digest: str) -> None:
        """Switch to `revision`, if that is allowed and gives the dataset this digest."""

    @abc.abstractmethod
    def _had_hidden_files(self, digest: str) -> bool:
        """Report whether `digest` identifies the dataset's samples together with hidden files."""

    @abc.abstractmethod
    def _load_from(
        self, read: Callable[[], list[Sample]], indices: list[int], window: int | None
    ) -> list[Any]:
        """Like `__getitems__`, but get the values at `indices` from `read`."""

    @abc.abstractmethod
    def _meter(self, loop: bool = False) -> Meter:
        """Return the calling thread's meter."""


def indexes_like(dataset: Any, base: type) -> bool:
    """Report whether `dataset` is a `base` that overrides none of the methods that read it."""
    methods = "__getitem__", "__getitems__", "__len__"
    return isinstance(dataset, base) and all(
        getattr(type(dataset), name, None) is getattr(base, name, None) for name in methods
    )


def advise_revisions(saved: list[str | None], current: list[str | None]) -> str:
    """Return the end of a message that says how to resume from the `saved` revisions."""
    if saved == current or not any(saved):
        return ""
    if not any(current):
        return "; if the dataset is now inside a wrapper class, copy its digest to the wrapper"
    saved = [revision for revision in saved if revision]
    if len(saved) == 1:
        return (
            f"; create the dataset with revision={saved[0]!r} or, on another host or cluster, "
            "with the file that has this revision"
        )
    return (
        f"; create the datasets with the revisions {saved}, in this order, or, on another host or "
        "cluster, with the files that have them"
    )


def placement() -> tuple[int, int] | None:
    """Return this process's rank and the number of ranks, if it is part of a distributed job."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:  # set by torchrun
        return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    return None
