"""Measures how long a training loop waits for its batches. See docs/adr/0020-measured-waits.md."""

from __future__ import annotations

import contextlib
import functools
import threading
from typing import Any

from torch.utils.data import dataloader

from ._errors import Error
from ._meter import IDLE, WAIT, Meter
from ._sampler import Revisioned, _parts


def time_training_loops() -> None:
    """Time the calls in which a `DataLoader` over a kvd dataset returns its next batch.

    PyTorch has no hook for that, so this wraps the method that the iterators of all its loaders
    share, including those of torchdata. If that method is gone, nothing is measured, and the status
    page says so.
    """
    base: Any = getattr(dataloader, "_BaseDataLoaderIter", None)
    next_batch = getattr(base, "__next__", None)
    if next_batch is None:
        return

    @functools.wraps(next_batch)
    def timed_next_batch(iterator: Any) -> Any:
        meters = _meters_of(iterator)
        try:
            for meter in meters:
                meter.enter(WAIT)
            return next_batch(iterator)
        finally:
            for meter in meters:
                meter.enter(IDLE)

    base.__next__ = timed_next_batch


def _meters_of(iterator: Any) -> list[Meter]:
    """Return the loop's meter for each client that the iterator's dataset reads through."""
    # Another thread may be prefetching for the loop, and then waits although the loop does not.
    if threading.current_thread() is not threading.main_thread():
        return []
    if not hasattr(iterator, "_kvd_datasets"):
        parts = _parts(getattr(iterator, "_dataset", None))
        ours: list[Any] = [part for part in parts if isinstance(part, Revisioned)]
        iterator._kvd_datasets = list({id(part._pool): part for part in ours}.values())
    meters = []
    for dataset in iterator._kvd_datasets:
        with contextlib.suppress(Error):  # the workers can still deliver the batch
            meters.append(Meter.of_thread(dataset._pool, dataset._rank(), loop=True))
    return meters
