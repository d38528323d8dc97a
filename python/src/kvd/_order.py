"""One rank's indices for one pass, which the loader's workers can read without a copy."""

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
    offset: int  # within the order


class Order:
    """A sequence of indices in an anonymous file.

    It is pickled with every batch, as a path under /proc. A worker thus learns its next batches
    without computing the permutation, which would take eight bytes for each sample of the dataset.
    """

    def __init__(self, indices: memoryview, dataset_size: int, version: Version | None) -> None:
        self.dataset_size = dataset_size
        self.version = version
        self._fd: int | None = None
        fd = self._own(_anonymous_file())
        with open(fd, "wb", closefd=False) as file:
            file.write(indices)
        self._path = f"/proc/{os.readlink('/proc/self')}/fd/{fd}"
        self._identity = _identify(os.fstat(fd))

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_fd": None}

    def __iter__(self) -> Iterator[Index]:
        offset = 0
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
        return array.array("q", os.pread(fd, count * _INDEX_SIZE, offset * _INDEX_SIZE)).tolist()

    def _reopen(self) -> int | None:
        try:
            if _identify(os.stat(self._path)) != self._identity:
                return None  # the pass has ended and the descriptor has been reused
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
