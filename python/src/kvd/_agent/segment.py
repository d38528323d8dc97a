"""Shared memory that the agent reads values straight into, and writes them straight from.

A *segment* is a memfd, so it does not count against /dev/shm and cannot outlive its users. It
belongs to this process, and no client or agent owns it. internal/frontend/agent/segment.go has the
protocol with which an agent *fills* it.

Several alternatives were rejected:

- Tensors that the agent allocates would belong to one SDK client, and reads through any other would
  need a copy.
- Views of one buffer can be misaligned, and each would keep the whole model in memory.
- A segment for each tensor would take thousands of registrations, and get no huge pages.
- Keeping freed segments can hold a second model's worth of memory.
"""

from __future__ import annotations

import array
import contextlib
import fcntl
import mmap
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence

from .._errors import Error, ExhaustedError, from_failure
from .buffer import address_of, create_memfd, fork_count
from .connection import Cancellation, Connection, Fields, Op, Pool, Response, Scope, new_handle
from .mapping import Mapping, round_up
from .range_fields import EncodedRange, range_fields

_ALIGNMENT = 64  # that of PyTorch's allocator

# Python lacks the constants for seals if it was built for an old glibc, as conda's is.
_F_ADD_SEALS, _F_SEAL_SHRINK = 1033, 2

_allocated: dict[int, Segment] = {}
"""The segments of `allocate` that still have a view, by their handles."""


def aligned(size: int) -> int:
    """Return the bytes that an extent of some size takes in an `Arena`."""
    return round_up(size, _ALIGNMENT)


def merge_neighbors(
    ranges: Iterable[EncodedRange], starts: Iterable[int]
) -> tuple[list[EncodedRange], list[int]]:
    """Return the ranges to request, and their offsets in a segment.

    Ranges that are adjacent both in their value and in memory become one, or the block that they
    share would be transferred twice, and copied.
    """
    merged: list[EncodedRange] = []
    offsets: list[int] = []
    for (key, offset, size), start in zip(ranges, starts, strict=True):
        if merged:
            last_key, last_offset, last_size = merged[-1]
            if (key, offset, start) == (last_key, last_offset + last_size, offsets[-1] + last_size):
                merged[-1] = key, last_offset, last_size + size
                continue
        merged.append((key, offset, size))
        offsets.append(start)
    return merged, offsets


class Segment:
    """Zeroed memory that is unmapped once it is closed and all its views are gone.

    It stays registered from its first fill until it is closed.

    Raises:
        ExhaustedError: The host lacks the memory, or the process has too many open files.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.handle = new_handle()
        self._mapped_by = weakref.WeakKeyDictionary[Pool, int]()  # the process that has used each
        with self._allocating():
            self._fd = create_memfd("kvd-tensor")
            self._close_fd = weakref.finalize(self, os.close, self._fd)
            self._close_fd.atexit = False
            os.ftruncate(self._fd, round_up(size, mmap.PAGESIZE))
            fcntl.fcntl(self._fd, _F_ADD_SEALS, _F_SEAL_SHRINK)
            self._mapping = self._map()
        self.address = self._mapping.address

    def _map(self) -> Mapping:
        return Mapping(self._fd, round_up(self.size, mmap.PAGESIZE))

    @contextlib.contextmanager
    def _allocating(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            message = f"failed to allocate {self.size} bytes of shared memory: {error.strerror}"
            raise ExhaustedError(message) from error

    def view(self, start: int, size: int) -> memoryview:
        """Return a new object that exports a part of the memory.

        Tensors and arrays that are made from it keep it alive, so it can have a finalizer.
        """
        return self._mapping.view(start, size)

    def share(self, pool: Pool) -> int:
        """Return the descriptor for a request of `pool`, whose agent maps it until `close`."""
        self._mapped_by[pool] = os.getpid()
        return self._fd

    def fill(
        self,
        pool: Pool,
        op: int,
        fields: Fields,
        args: dict[str, int],
        scope: Scope,
        cancellation: Cancellation | None = None,
    ) -> Response:
        """Run a request that writes to the segment. It no longer does once this call has ended."""
        args = {**args, "handle": self.handle}
        fill = cancellation.fill if cancellation else Connection.fill
        return pool.run(fill, self.share(pool), op, fields, args, scope)

    def fill_ranges(
        self,
        pool: Pool,
        scope: Scope,
        ranges: Sequence[EncodedRange],
        starts: Iterable[int],
        cancellation: Cancellation | None = None,
    ) -> None:
        """Store each range at its offset in the segment."""
        fields = [*range_fields(ranges), array.array("q", starts).tobytes()]
        _, trailer = self.fill(pool, Op.FILL_RANGES, fields, {}, scope, cancellation)
        for failure in trailer.get("failures", ()):
            raise from_failure(failure, ranges[failure["index"]][0])

    def close(self) -> None:
        """Give up the descriptor and the registrations. Views stay valid, but cannot be filled."""
        self._close_fd()
        del self._mapping  # a traceback may keep this object for a long time
        for pool, pid in list(self._mapped_by.items()):
            if pid == os.getpid():
                with contextlib.suppress(Error):  # the agent closes the handle with the client
                    pool.run(Connection.call, Op.CLOSE, (), self.handle)


class Arena(Segment):
    """A segment that is divided into *extents*, which are reserved, filled, taken and freed.

    A free extent can be reserved again. Its pages return to the kernel only once the arena is
    closed, because a device would go on writing to the pages that it has registered.

    The views are private to each process after a fork, like ordinary memory. The views that are
    taken later come from a new mapping, in which the agent's writes are visible.

    One thread may reserve while another takes. Finalizers free extents in any thread, so the arena
    relies on atomic operations instead of a lock.
    """

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self._extents: dict[int, int] = {}  # the sizes of those that are not free, by their starts
        self._untaken: set[int] = set()
        self._closed = False

    def _map(self) -> Mapping:
        mapping = super()._map()
        mapping.make_private_at_fork(self._fd)
        return mapping

    def reserve(self, sizes: Iterable[int]) -> list[int]:
        """Reserve an extent of each size by first fit, or none at all. Return their starts."""
        gaps = self._gaps()
        extents = {}
        for size in sizes:
            needed = aligned(size)
            index = next((i for i, gap in enumerate(gaps) if len(gap) >= needed), None)
            if index is None:
                return []
            extents[gaps[index].start] = size
            gaps[index] = gaps[index][needed:]
        self._extents.update(extents)
        self._untaken.update(extents)
        return list(extents)

    def take(self, start: int, on_free: Callable[[], None] | None = None) -> memoryview:
        """Return the only view of a reserved extent, which is freed along with it."""
        if self._mapping.is_private:
            with self._allocating():
                self._mapping = self._map()
        view = self.view(start, self._extents[start])
        self._untaken.remove(start)
        finalizer = weakref.finalize(view, self._free, self._mapping, start, fork_count(), on_free)
        finalizer.atexit = False
        return view

    def close(self) -> None:
        """Close the segment, and free all of it that has no view."""
        mapping = self._mapping
        super().close()
        self._closed = True
        for start in self._untaken:
            del self._extents[start]
        for gap in self._gaps():
            self._discard(mapping, gap)

    def _free(
        self, mapping: Mapping, start: int, forks: int, on_free: Callable[[], None] | None
    ) -> None:
        if forks != fork_count():
            return  # another process may still have the view
        size = self._extents.pop(start)
        if self._closed:
            self._discard(mapping, range(start, start + size))
        elif on_free:
            on_free()

    def _gaps(self) -> list[range]:
        gaps = []
        end = 0
        for start, size in sorted(self._extents.copy().items()):
            if end < start:
                gaps.append(range(end, start))
            end = start + aligned(size)
        return [*gaps, range(end, self.size)]

    def _discard(self, mapping: Mapping, gap: range) -> None:
        """Return the whole pages of a gap to the kernel."""
        first = round_up(gap.start, mmap.PAGESIZE)
        length = (gap.stop - first) // mmap.PAGESIZE * mmap.PAGESIZE
        if length > 0:
            with contextlib.suppress(OSError):  # the pages are then freed with the segment
                mapping.discard(first, length)


def allocate(size: int) -> memoryview:
    """Return all of a new segment, which `find` recognizes until the result is gone."""
    segment = Segment(size)
    view = segment.view(0, size)
    weakref.finalize(view, _free, segment.handle).atexit = False
    _allocated[segment.handle] = segment
    return view


def _free(handle: int) -> None:
    if segment := _allocated.pop(handle, None):
        segment.close()


def find(view: memoryview) -> tuple[Segment, int] | None:
    """Return the segment from `allocate` that holds some bytes, and their offset in it."""
    if not _allocated or not view:
        return None
    address = address_of(view)
    for segment in _allocated.copy().values():  # other threads and finalizers change it
        if 0 <= address - segment.address <= segment.size - len(view):
            return segment, address - segment.address
    return None
