"""Shared memory through which tensors pass between the agent and a device.

The memory is a segment, so the agent reads into it and writes from it without a copy. It is also
pinned, so a GPU copies to and from it at the speed of its link, while the CPU does something else.

Pinning takes far longer than copying, so the memory is kept and reused. It is pinned in *parts*,
each when a device first uses it, because one long registration would stall NCCL.

Invariants:

- No copy spans two parts, which CUDA forbids.
- A part is populated before it is pinned, because the kernel cannot merge pinned pages into huge
  ones. It is unpinned before its memory is freed.
- A forked child neither pins nor unpins, since it cannot use its parent's CUDA context.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import threading
import weakref
from collections.abc import Iterator

import torch

from .._base.log import log
from . import devices
from .buffer import address_of
from .mapping import huge_page_size, round_up
from .segment import allocate

PART_SIZE = 64 << 20

_MADV_POPULATE_WRITE, _MADV_COLLAPSE = 23, 25
_madvise = ctypes.CDLL(None).madvise  # unlike mmap.madvise, it releases the interpreter's lock
_madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int


class Staging:
    """Pinned shared memory. Threads may use different ranges of it at once.

    Raises:
        ExhaustedError: The host lacks the memory, or the process has too many open files.
    """

    def __init__(self, size: int) -> None:
        self.size = round_up(size, mmap.PAGESIZE)
        self.memory = allocate(self.size)
        self.address = address_of(self.memory)
        self._lock = threading.RLock()
        self._prepared: set[int] = set()  # the starts of the parts that a device has used
        self._pinned: dict[int, devices.Device] = {}  # by their addresses
        weakref.finalize(self, _unpin, self._pinned, os.getpid(), self.memory).atexit = False

    def populate(self, start: int) -> None:
        """Fault in the part at `start`, with huge pages if possible.

        This is `Memory.Populate` of the Go package rdma, which explains the calls.
        """
        address = self.address + start
        size = min(PART_SIZE, self.size - start)
        huge = huge_page_size()
        for page in range(round_up(address, huge), address + size - huge + 1, huge):
            _madvise(page, 1, _MADV_POPULATE_WRITE)
            _madvise(page, huge, _MADV_COLLAPSE)
        _madvise(address, size, _MADV_POPULATE_WRITE)

    def tensor(self, offset: int, count: int, dtype: torch.dtype) -> torch.Tensor:
        """Return a vector of `count` elements that begins at a byte of the memory."""
        return torch.frombuffer(self.memory, dtype=dtype, count=count, offset=offset)

    def copy_from(self, device: devices.Device, source: torch.Tensor, offset: int) -> None:
        """Queue a copy of a tensor's elements, in C order, to the memory at `offset`."""
        for host, view in self._pair(device, source, offset, source.dtype):
            # PyTorch would conjugate or negate the host's memory before the copy has arrived.
            device.copy(host, view.resolve_conj().resolve_neg())

    def copy_to(
        self, device: devices.Device, target: torch.Tensor, offset: int, dtype: torch.dtype
    ) -> None:
        """Queue the opposite of `copy_from`. The memory has elements of type `dtype`."""
        for host, view in self._pair(device, target, offset, dtype):
            device.copy(view, host)

    def _pair(
        self, device: devices.Device, tensor: torch.Tensor, offset: int, dtype: torch.dtype
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield views of the memory and of a tensor that have the same elements and shape."""
        done = 0
        while done < tensor.numel():
            part = offset - offset % PART_SIZE
            if device.can_pin and part not in self._prepared:
                self._pin(device, part)
            count = min(tensor.numel() - done, (part + PART_SIZE - offset) // dtype.itemsize)
            assert count, "an element is not aligned"
            for view in elements(tensor, done, done + count):
                yield self.tensor(offset, view.numel(), dtype).view(view.shape), view
                offset += view.numel() * dtype.itemsize
            done += count

    def _pin(self, device: devices.Device, part: int) -> None:
        with self._lock:
            if part in self._prepared:
                return
            self.populate(part)
            if device.pin(self.address + part, min(PART_SIZE, self.size - part)):
                self._pinned[self.address + part] = device
            elif len(self._prepared) == len(self._pinned):  # this is the first failure
                log.warning("failed to pin memory; copies to and from the GPU will be slower")
            self._prepared.add(part)


def _unpin(pinned: dict[int, devices.Device], pid: int, memory: memoryview) -> None:
    """Unpin all parts. The reference to `memory` keeps it mapped until then."""
    if pid == os.getpid():
        for address, device in pinned.items():
            device.unpin(address)


def elements(tensor: torch.Tensor, start: int, stop: int) -> Iterator[torch.Tensor]:
    """Yield views that together have the elements from `start` to `stop` of a tensor, in C order.

    For example, the elements 2 to 9 of a transposed matrix with rows of 4 are the end of row 0, all
    of row 1, and the start of row 2.
    """
    if stop - start == tensor.numel():
        yield tensor
        return
    if tensor.is_contiguous():
        yield tensor.view(-1)[start:stop]
        return
    row_size = tensor.numel() // len(tensor)
    while start < stop:
        row, column = divmod(start, row_size)
        whole_rows = 0 if column else (stop - start) // row_size
        if whole_rows:
            yield tensor[row : row + whole_rows]
            start += whole_rows * row_size
        else:
            count = min(row_size - column, stop - start)
            yield from elements(tensor[row], column, column + count)
            start += count
