"""Reads ranges of values into tensors, through the ring.

The ranges are divided into *blocks*, each of which fills a slot with one request. Threads send the
requests for the next blocks, while the caller's thread queues the copies out of the current one.
All calls of PyTorch are thus made by the caller, on its own stream.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from .._errors import AgentError
from .._types import MAX_KEYS
from . import devices, ring
from .connection import Cancellation, Pool, Scope
from .ranges import EncodedRange
from .segment import aligned, find, merge_neighbors
from .staging import elements


class Read(NamedTuple):
    """A range that has the elements of a tensor in C order."""

    range: EncodedRange
    dtype: torch.dtype
    target: Callable[[], torch.Tensor]
    """Returns the tensor, which may have any strides, type and device. It is called when the first
    bytes have arrived."""
    done: Callable[[torch.Tensor], None] = lambda target: None
    """Gets the tensor once its last copy has been queued, before the next read's `target`."""


def read_tensors(pool: Pool, scope: Scope, reads: Sequence[Read]) -> None:
    """Perform the reads in order, and wait until their copies have ended."""
    for _ in read_blocks(pool, scope, reads):
        pass


def read_blocks(pool: Pool, scope: Scope, reads: Sequence[Read]) -> Generator[None, None, None]:
    """Perform the reads in order, and yield after each block. Closing the generator cancels it."""
    slots = ring.get()
    pid = os.getpid()
    blocks = deque(_divide(reads, slots.slot_size))
    cancellation = Cancellation()
    requests: deque[_Request] = deque()
    used: dict[torch.device, devices.Device] = {}
    try:
        while blocks or requests:
            while blocks and (slot := slots.take_spare() if requests else slots.take()):
                requests.append(_Request(slot, blocks.popleft()))
                requests[-1].start(pool, scope, cancellation)
            requests[0].wait()
            for read, first, size, offset in requests[0].pieces:
                if first == 0:
                    target = read.target()
                    device = used[target.device] = devices.find(target.device)
                itemsize = read.dtype.itemsize
                views = elements(target, first // itemsize, (first + size) // itemsize)
                _copy(requests[0].slot, offset, read.dtype, device, views)
                if first + size == read.range[2]:
                    read.done(target)
                    del target
            requests.popleft().slot.release()
            yield
            if os.getpid() != pid:
                raise AgentError("cannot continue an iteration that the parent process began")
        for device in used.values():
            device.record().synchronize()
    finally:
        if os.getpid() == pid:
            cancellation.cancel()
            for request in requests:
                request.abandon()


def upload(values: Iterable[bytes | memoryview], target: torch.Tensor) -> int:
    """Copy some values, back to back, to a vector of bytes, and return their total size.

    Each value is consumed before the next one is taken.
    """
    device = devices.find(target.device)
    end = 0
    with ring.get().take() as slot:
        used = 0
        for value in values:
            rest = memoryview(value)
            while rest:
                size = min(len(rest), slot.size - used)
                slot.memory[used : used + size] = rest[:size]
                rest = rest[size:]
                used += size
                if used == slot.size:
                    slot.copy_to(device, target[end : end + used], 0, torch.uint8)
                    slot.wait()
                    end += used
                    used = 0
        slot.copy_to(device, target[end : end + used], 0, torch.uint8)
        slot.wait()
    return end + used


def upload_file(file: io.BufferedIOBase, target: torch.Tensor) -> int:
    """Like `upload`, for the rest of a file."""
    device = devices.find(target.device)
    end = 0
    with ring.get().take() as slot:
        while size := file.readinto(slot.memory):
            slot.copy_to(device, target[end : end + size], 0, torch.uint8)
            slot.wait()
            end += size
    return end


def _copy(
    slot: ring.Slot,
    offset: int,
    dtype: torch.dtype,
    device: devices.Device,
    views: Iterable[torch.Tensor],
) -> None:
    for view in views:
        slot.copy_to(device, view, offset, dtype)
        offset += view.numel() * dtype.itemsize


class _Piece(NamedTuple):
    """The part of a read that is in one block."""

    read: Read
    first: int  # the offset in the read's range
    size: int
    offset: int  # in the slot


def _divide(reads: Sequence[Read], block_size: int) -> Iterator[list[_Piece]]:
    block: list[_Piece] = []
    used = 0
    for read in reads:
        size = read.range[2]
        if block_size - used < size <= block_size:
            used = block_size  # one request reads a range at one version of its value
        first = 0
        while True:  # an empty range gets a piece too, so that the agent checks it
            if used == block_size or len(block) == MAX_KEYS:
                yield block
                block = []
                used = 0
            size = min(read.range[2] - first, block_size - used)
            block.append(_Piece(read, first, size, used))
            first += size
            used += aligned(size)
            if first == read.range[2]:
                break
    if block:
        yield block


class _Request:
    """Fills a slot with a block, in a thread that does not keep the program running."""

    def __init__(self, slot: ring.Slot, pieces: list[_Piece]) -> None:
        self.slot = slot
        self.pieces = pieces
        self._errors: list[Exception] = []
        self._thread: threading.Thread | None = None
        self._ended = threading.Event()  # an interrupted join can mark a running thread as ended

    def start(self, pool: Pool, scope: Scope, cancellation: Cancellation) -> None:
        thread = threading.Thread(
            target=self._fill, args=(pool, scope, cancellation), name="kvd-fill", daemon=True
        )
        thread.start()
        self._thread = thread

    def wait(self) -> None:
        self._ended.wait()
        if self._errors:
            raise self._errors.pop()  # an attribute would keep it, and the tensors, in a cycle

    def abandon(self) -> None:
        """Release the slot of a canceled request, once the agent no longer writes to it.

        If this call cannot wait, or is interrupted, the slot is released when the last reference to
        it is gone, which is no earlier than the end of the thread.
        """
        # The garbage collector can close a generator in any thread, and after daemons have stopped.
        if self._thread not in (None, threading.current_thread()) and not sys.is_finalizing():
            self._ended.wait()
            self.slot.release()

    def _fill(self, pool: Pool, scope: Scope, cancellation: Cancellation) -> None:
        found = find(self.slot.memory)
        assert found
        segment, start = found
        ranges = [(p.read.range[0], p.read.range[1] + p.first, p.size) for p in self.pieces]
        starts = [start + piece.offset for piece in self.pieces]
        try:
            segment.fill_ranges(pool, scope, *merge_neighbors(ranges, starts), cancellation)
        except Exception as error:
            self._errors.append(error)
        finally:
            self._ended.set()
