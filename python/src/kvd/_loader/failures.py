"""Carries the errors of a batch to the training loop."""

from __future__ import annotations

import traceback

import torch.utils.data
from torch._utils import ExceptionWrapper


class OutOfStepError(BaseException):
    """Ends a loop that has caught the error of a batch, and would catch any `Exception` too."""


class Failure:
    """An error that the training process may raise. From a worker, it keeps its traceback."""

    def __init__(self, error: Exception) -> None:
        self._error: Exception | ExceptionWrapper = error
        if worker := torch.utils.data.get_worker_info():
            info = type(error), error, error.__traceback__
            where = f"in DataLoader worker process {worker.id}"
            self._error = ExceptionWrapper(info, where)  # type: ignore[no-untyped-call]

    def reraise(self) -> None:
        if isinstance(self._error, Exception):
            raise self._error
        try:
            self._error.reraise()  # type: ignore[no-untyped-call]
        except Exception as error:
            break_cycle(error)
            raise


def break_cycle(error: BaseException) -> None:
    """Let a worker's error, and the iterator that its traceback refers to, be freed at once.

    PyTorch raises it from a variable, which forms a cycle with the traceback. If the garbage
    collector frees an iterator, it stalls the training loop for five seconds for each worker.
    """
    traceback.clear_frames(error.__traceback__)
