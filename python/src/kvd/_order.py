"""A segment of one rank's indices, which the loader's workers can read without a copy."""

from __future__ import annotations

import array
import os
import tempfile
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

_INDEX_SIZE = 8
_BLOCK = 4096  # indices that the iterator reads at a time


class Version(NamedTuple):
    """The samples that a dataset had when a pass began."""

    dataset: bytes  # equal for a dataset and its copies
    revision: str | None
    digest: str


class Index(int):
    """An index that tells a dataset where it comes from, so that the dataset can read ahead."""

    order: Order
    offset: int  # within the pass


class Order:
    """The indices of a pass from offset `start` on, in an anonymous file.

    It is pickled with every batch, as a path under /proc. A worker thus learns its next batches
    without computing the permutation, which would take eight bytes for each sample of the dataset.
    """

    def __init__(
        self,
        indices: memoryview,
        start: int,
        dataset_size: int,
        version: Version | None,
        window: int | None,
    ) -> None:
        self._start = start
        self.dataset_size = dataset_size
        self.version = version
        self.window = window
        self._fd: int | None = None
        fd = self._own(_anonymous_file())
        with open(fd, "wb", closefd=False) as file:
            file.write(indices)
        self._path = f"/proc/{os.readlink('/proc/self')}/fd/{fd}"
        self._identity = _identify(os.fstat(fd))

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_fd": None}

    def __iter__(self) -> Iterator[Index]:
        offset = self._start
        while block := self.read(offset, _BLOCK):
            for value in block:
                index = Index(value)
                index.order = self
                index.offset = offset
                offset += 1
                yield index

    def read(self, offset: int, count: int) -> list[int]:
        """Return up to `count` indices. A copy returns none if it cannot open the original."""
        fd = self._reopen() if self._fd is None else self._fd
        if fd is None:
            return []
        data = os.pread(fd, count * _INDEX_SIZE, (offset - self._start) * _INDEX_SIZE)
        return array.array("q", data).tolist()

    def _reopen(self) -> int | None:
        try:
            if _identify(os.stat(self._path)) != self._identity:
                return None  # the segment has ended and the descriptor has been reused
            return self._own(os.open(self._path, os.O_RDONLY))
        except OSError:
            return None

    def _own(self, fd: int) -> int:
        self._fd = fd
        weakref.finalize(self, os.close, fd).atexit = False
        return fd


def _anonymous_file() -> int:
    if hasattr(os, "memfd_create"):  # absent if Python was built for an old C library
        return os.memfd_create("kvd-order")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _identify(status: os.stat_result) -> tuple[int, int]:
    return status.st_dev, status.st_ino
