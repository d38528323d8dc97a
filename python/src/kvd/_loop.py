"""Measures how long a training loop waits for its batches. See docs/adr/0020-measured-waits.md."""

from __future__ import annotations

import contextlib
import functools
import importlib
import threading
import weakref
from collections.abc import Callable
from typing import Any

from torch.utils.data import dataloader

from ._errors import Error
from ._meter import WAIT, Meter
from ._sampler import Revisioned, _parts

# The kvd datasets of the latest loader that had any. A loader that hides its kvd dataset in a
# wrapper class is charged to these. Otherwise a validation loader would start the measurement, and
# the wait for the training loader that follows it would count as time to spare.
_latest: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def time_training_loops() -> None:
    """Time the calls in which a `DataLoader` over a kvd dataset starts, or returns its next batch.

    PyTorch has no hook for that, so this wraps the loaders' `__iter__`, and the method that the
    iterators of all its loaders share, including those of torchdata. If that method is gone,
    nothing is measured, and the status page says so.
    """
    base: Any = getattr(dataloader, "_BaseDataLoaderIter", None)
    if not hasattr(base, "__next__"):
        return
    _time_calls(base, "__next__", _datasets_of_iterator)
    _time_calls(dataloader.DataLoader, "__iter__", _datasets_of_loader)
    with contextlib.suppress(ImportError):
        stateful = importlib.import_module("torchdata.stateful_dataloader")
        _time_calls(stateful.StatefulDataLoader, "__iter__", _datasets_of_loader)


def _time_calls(cls: type, name: str, datasets_of: Callable[[Any], list[Any]]) -> None:
    method = getattr(cls, name)

    @functools.wraps(method)
    def timed(self: Any) -> Any:
        # Another thread may be prefetching for the loop, and then waits although the loop does not.
        if threading.current_thread() is not threading.main_thread():
            return method(self)
        if datasets := datasets_of(self):
            _latest.clear()
            _latest.update(enumerate(datasets))
        meters = _meters_of(list(_latest.values()))
        phases = [meter.enter(WAIT) for meter in meters]
        try:
            return method(self)
        finally:
            for meter, previous in zip(meters, phases, strict=True):
                meter.enter(previous)

    setattr(cls, name, timed)


def _datasets_of_loader(loader: Any) -> list[Any]:
    return _one_per_client(getattr(loader, "dataset", None))


def _datasets_of_iterator(iterator: Any) -> list[Any]:
    if not hasattr(iterator, "_kvd_datasets"):
        iterator._kvd_datasets = _one_per_client(getattr(iterator, "_dataset", None))
    datasets: list[Any] = iterator._kvd_datasets
    return datasets


def _one_per_client(dataset: Any) -> list[Any]:
    """Return one of the kvd datasets in `dataset` for each client that they read through."""
    ours: list[Any] = [part for part in _parts(dataset) if isinstance(part, Revisioned)]
    return list({id(part._pool): part for part in ours}.values())


def _meters_of(datasets: list[Any]) -> list[Meter]:
    meters = []
    for dataset in datasets:
        with contextlib.suppress(Error):  # the workers can still deliver the batch
            meters.append(Meter.of_thread(dataset._pool, dataset._rank(), loop=True))
    return meters
