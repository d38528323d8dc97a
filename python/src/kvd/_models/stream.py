"""Reads a list of ranges through a bounded amount of shared memory.

A *stream* hands its caller a view of each range in turn, while the following ones are being read.
New memory must be zeroed and registered, which costs more than reading into it, so a stream reuses
the memory of the views that the caller has dropped.

Consecutive ranges form a *batch*, which is one request. A thread, the *scheduler*, reserves memory
for each batch in one of two *arenas*, and starts a thread that reads it. Either arena can hold the
largest range. There are two because a `for` loop still refers to one view while it waits for the
next, and that view could lie in the middle of a single arena.

For the same reason, a batch is *consumed* only once the caller asks for the second view after it.
Any view of it that is still alive then counts as kept. If no arena has room for the next batch, the
scheduler replaces one whose batches are all consumed. Closing that arena frees all but the kept
views. If there is no such arena, the scheduler waits. That cannot deadlock: while the caller waits
for a batch, only the previous one is not consumed, and it is in one arena.

Invariants:

- A stream's memory is at most two arenas, and the views that the caller keeps.
- The agent never writes to memory that has a view, even one that a forked child has inherited.
- Only the scheduler opens and closes arenas. Signal handlers run in the main thread, so an
  interrupt cannot come between acquiring a resource and recording it.
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from queue import SimpleQueue

from .._agent.connection import Cancellation, Pool, Scope
from .._agent.ranges import EncodedRange
from .._agent.segment import Arena, aligned, merge_neighbors
from .._errors import AgentError
from .._types import MAX_KEYS

_ARENAS = 2
# With more requests than an arena has batches, one arena is read while the other is being zeroed.
_BATCHES_PER_ARENA = 3
_MAX_REQUESTS = 4


def stream_ranges(
    pool: Pool,
    scope: Scope,
    ranges: Sequence[EncodedRange],
    headroom: int,
    check: Callable[[set[bytes]], None],
) -> Generator[memoryview, None, None]:
    """Yield a view of each range. None may be empty. Closing the generator cancels the reads.

    Args:
        headroom: The bytes by which an arena exceeds the largest range.
        check: Gets the keys of a batch after its read and before its first view, and may raise.
    """
    arena_size = headroom + max((aligned(size) for _, _, size in ranges), default=0)
    batches = _split(ranges, arena_size // _BATCHES_PER_ARENA)
    scheduler = _Scheduler(pool, scope, batches, arena_size)
    pid = os.getpid()
    try:
        scheduler.start()
        for number, batch in enumerate(batches):
            arena = batch.wait()
            check({key for key, _, _ in batch.ranges})
            for start in batch.starts:
                # One wakeup for each batch is enough, because views are mostly dropped in order.
                on_free = scheduler.wake if start == batch.starts[-1] else None
                yield arena.take(start, on_free)
                if os.getpid() != pid:
                    raise AgentError("cannot continue an iteration that the parent process began")
                scheduler.set_consumed(number)
    finally:
        scheduler.stop()


@dataclass
class _Batch:
    ranges: list[EncodedRange] = field(default_factory=list)
    size: int = 0  # in an arena
    starts: list[int] = field(default_factory=list)  # the offset of each range in the arena
    outcome: SimpleQueue[Arena | Exception] = field(default_factory=SimpleQueue)

    def wait(self) -> Arena:
        """Return the arena that the batch has been read into, or raise the read's error."""
        outcome = self.outcome.get()
        if not isinstance(outcome, Exception):
            return outcome
        try:
            raise outcome
        finally:
            del outcome  # it would form a cycle with its traceback, which has the caller's tensors


def _split(ranges: Sequence[EncodedRange], limit: int) -> list[_Batch]:
    """Return batches that have at most `limit` bytes, or one range."""
    batches: list[_Batch] = []
    for key, offset, length in ranges:
        size = aligned(length)
        if not batches or batches[-1].size + size > limit or len(batches[-1].ranges) == MAX_KEYS:
            batches.append(_Batch())
        batches[-1].ranges.append((key, offset, length))
        batches[-1].size += size
    return batches


class _Scheduler:
    """Reads batches in the background, and gives each its outcome.

    Its threads are daemons, so that a stream which is never closed cannot keep a program running.
    """

    def __init__(self, pool: Pool, scope: Scope, batches: list[_Batch], arena_size: int) -> None:
        self._pool = pool
        self._scope = scope
        self._batches = batches
        self._arena_size = arena_size
        self._arenas: dict[Arena, int] = {}  # the number of the latest batch in each
        self._consumed = 0  # batches
        self._stopped = False
        self._wakeups = SimpleQueue[None]()  # unlike a condition, it is safe in a finalizer
        self._cancellation = Cancellation()
        self._requests: set[int] = set()  # the numbers of the batches that are being read
        self._readers: list[threading.Thread] = []
        self._thread = threading.Thread(target=self._run, name="kvd-stream", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wake(self) -> None:
        """Make the scheduler check again whether it can proceed."""
        self._wakeups.put(None)

    def set_consumed(self, count: int) -> None:
        if count > self._consumed:
            self._consumed = count
            self.wake()

    def stop(self) -> None:
        """Cancel the reads and close the arenas. That completes even if this is interrupted."""
        self._stopped = True
        self.wake()
        # The garbage collector can close a stream in any thread, and after daemons have stopped.
        is_own_thread = threading.current_thread() in (self._thread, *self._readers)
        if not is_own_thread and not sys.is_finalizing() and self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        for number, batch in enumerate(self._batches):
            try:
                if not self._start_read(number):
                    break
            except Exception as error:
                batch.outcome.put(error)
                break
        while not self._stopped:
            self._wakeups.get()
        self._cancellation.cancel()
        for reader in self._readers:
            if reader.is_alive():  # it may have failed to start
                reader.join()
        for arena in self._arenas:
            arena.close()

    def _start_read(self, number: int) -> bool:
        """Start reading a batch as soon as possible. Return false if the stream stops first."""
        while not self._stopped:
            if len(self._requests) < _MAX_REQUESTS and (arena := self._reserve(number)):
                reader = threading.Thread(
                    target=self._read, args=(number, arena), name="kvd-stream-read", daemon=True
                )
                self._requests.add(number)
                self._readers.append(reader)
                reader.start()
                return True
            self._wakeups.get()
        return False

    def _reserve(self, number: int) -> Arena | None:
        """Reserve memory for a batch. Return None if the caller must first consume more."""
        batch = self._batches[number]
        sizes = [size for _, _, size in batch.ranges]
        # This comes first, or a view that is dropped during the search would count as kept.
        consumed = [arena for arena, latest in self._arenas.items() if latest < self._consumed]
        for arena in self._arenas:
            if starts := arena.reserve(sizes):
                batch.starts = starts
                self._arenas[arena] = number
                return arena

        totals = list(itertools.accumulate(each.size for each in self._batches[number:]))
        if len(self._arenas) < _ARENAS:
            size = min(self._arena_size, totals[-1])
        elif consumed:
            del self._arenas[consumed[0]]
            consumed[0].close()
            # The caller keeps views, so any room beyond whole batches may be zeroed for nothing.
            size = max(total for total in totals if total <= self._arena_size)
        else:
            return None
        arena = Arena(size)
        batch.starts = arena.reserve(sizes)
        self._arenas[arena] = number
        return arena

    def _read(self, number: int, arena: Arena) -> None:
        batch = self._batches[number]
        try:
            ranges, starts = merge_neighbors(batch.ranges, batch.starts)
            arena.fill_ranges(self._pool, self._scope, ranges, starts, self._cancellation)
            batch.outcome.put(arena)
        except Exception as error:
            batch.outcome.put(error)
        self._requests.remove(number)
        self.wake()
