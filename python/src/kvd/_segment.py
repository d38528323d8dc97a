"""Shared memory that the agent reads values straight into.

A *segment* is a memfd, so it does not count against /dev/shm and cannot outlive its users. It
belongs to this process, and no client or agent owns it. internal/frontend/agent/segment.go has the
protocol with which an agent *fills* it.
"""

from __future__ import annotations

import array
import contextlib
import ctypes
import fcntl
import mmap
import os
import weakref
from collections.abc import Generator, Iterable, Sequence

from ._buffer import fork_count
from ._connection import Connection, Fields, Op, Pool, Response, Scope, new_handle
from ._errors import Error, ExhaustedError, from_failure
from ._ranges import EncodedRange, range_fields

_HUGE_PAGE = 2 << 20
_PREPARED_AHEAD = 2  # segments: one can be zeroed while the other is registered

# Python lacks memfd_create and its constants if it was built for an old glibc, as conda's is. Its
# module mmap would keep a descriptor for each mapping, and cannot choose the address.
_libc = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_SEAL_SHRINK = 1033, 2
_MAP_FIXED = 0x10
_mmap = _libc.mmap
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)

_allocated: dict[int, Segment] = {}
"""The segments of `allocate` that still have a view, by their handles."""


def round_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit


def _libc_error() -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))


class Segment:
    """Zeroed memory that is unmapped once this object and all its views are gone.

    It stays registered from its first fill until it is closed.

    Raises:
        ExhaustedError: The host lacks the memory, or the process has too many open files.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.handle = new_handle()
        self._request: tuple[Pool, Connection] | None = None  # runs in the background
        self._forks = fork_count()
        self._mapped_by = weakref.WeakKeyDictionary[Pool, int]()  # the process that has used each
        try:
            self._map(round_up(size, mmap.PAGESIZE))
        except OSError as error:
            message = f"failed to allocate {size} bytes of shared memory: {error.strerror}"
            raise ExhaustedError(message) from error

    def _map(self, size: int) -> None:
        # The file replaces a part of an anonymous mapping, which unmaps it in the end. That lets
        # it begin at a huge page, and makes the kernel refuse a size that the host cannot have.
        self._mapping = mmap.mmap(-1, size + _HUGE_PAGE, mmap.MAP_PRIVATE)
        base = address_of(self._mapping)
        self.address = round_up(base, _HUGE_PAGE)
        self._offset = self.address - base
        self._fd = _libc.memfd_create(b"kvd-tensor", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
        if self._fd < 0:
            raise _libc_error()
        self._close_fd = weakref.finalize(self, os.close, self._fd)
        self._close_fd.atexit = False
        os.ftruncate(self._fd, size)
        fcntl.fcntl(self._fd, _F_ADD_SEALS, _F_SEAL_SHRINK)
        access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | _MAP_FIXED
        if _mmap(self.address, size, access, flags, self._fd, 0) != self.address:
            raise _libc_error()

    def view(self, start: int, size: int) -> memoryview:
        """Return a new object that exports a part of the memory.

        Tensors and arrays that are made from it keep it alive, so it can have a finalizer.
        """
        start += self._offset
        return memoryview(self._mapping)[start : start + size]

    def take(self, start: int, size: int) -> memoryview:
        """Like `view`, for a part that is freed along with the result. It has no other views."""
        view = self.view(start, size)
        weakref.finalize(view, self._discard, start, size).atexit = False
        return view

    def _discard(self, start: int, size: int) -> None:
        first = round_up(start, mmap.PAGESIZE)
        length = (start + size - first) // mmap.PAGESIZE * mmap.PAGESIZE
        # After a fork, another process may still use the part.
        if length > 0 and self._forks == fork_count():
            with contextlib.suppress(OSError):  # the pages are then freed with the segment
                self._mapping.madvise(mmap.MADV_REMOVE, self._offset + first, length)

    def prepare(self, pool: Pool, scope: Scope) -> None:
        """Have the agent zero and register a new segment in the background."""
        self._mapped_by[pool] = os.getpid()
        args = {"handle": self.handle}
        connection, _ = pool.begin(Connection.begin_empty_fill, self._fd, args, scope)
        self._request = pool, connection

    def deregister(self, pool: Pool) -> None:
        """Have the agent deregister a filled segment in the background, to shorten `close`."""
        connection, _ = pool.begin(Connection.send, Op.CLOSE, (), self.handle)
        self._request = pool, connection

    def _await_request(self) -> None:
        if self._request is None:
            return
        pool, connection = self._request
        self._request = None
        try:
            with contextlib.suppress(Error):  # `fill` and `close` do whatever has been left undone
                connection.receive()
        finally:
            pool.release(connection)

    def fill(
        self, pool: Pool, op: int, fields: Fields, args: dict[str, int], scope: Scope
    ) -> Response:
        """Run a request that writes to the segment. Nothing does so once this call has ended."""
        self._await_request()
        self._mapped_by[pool] = os.getpid()
        args = {**args, "handle": self.handle}
        return pool.run(Connection.fill, self._fd, op, fields, args, scope)

    def fill_ranges(
        self, pool: Pool, scope: Scope, ranges: Sequence[EncodedRange], starts: Iterable[int]
    ) -> None:
        """Store each range at its offset in the segment."""
        fields = [*range_fields(ranges), array.array("q", starts).tobytes()]
        _, trailer = self.fill(pool, Op.FILL_RANGES, fields, {}, scope)
        for failure in trailer.get("failures", ()):
            raise from_failure(failure, ranges[failure["index"]][0])

    def close(self) -> None:
        """Give up the descriptor and the registrations. Views stay valid, but cannot be filled."""
        self._close_fd()
        self._await_request()
        for pool, pid in list(self._mapped_by.items()):
            if pid == os.getpid():
                with contextlib.suppress(Error):  # the agent closes the handle with the client
                    pool.run(Connection.call, Op.CLOSE, (), self.handle)


def pipeline(pool: Pool, scope: Scope, sizes: Sequence[int]) -> Generator[Segment, None, None]:
    """Yield a new segment of each size, which can be filled until the next one is requested.

    Meanwhile the agent prepares the following segments, and deregisters the previous one. Each of
    those stages can take as long as the fill. The caller must close the generator.
    """
    segments: dict[int, Segment] = {}  # those that are open, by position
    try:
        for current in range(len(sizes)):
            for position in range(current, min(current + 1 + _PREPARED_AHEAD, len(sizes))):
                if position not in segments:
                    segments[position] = Segment(sizes[position])
                    segments[position].prepare(pool, scope)
            yield segments[current]
            segments[current].deregister(pool)
            if current > 0:
                segments.pop(current - 1).close()
    finally:
        for segment in segments.values():
            segment.close()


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
    """Return the segment from `allocate` that holds some writable bytes, and their offset in it."""
    if not _allocated or not view:
        return None
    address = address_of(view)
    for segment in _allocated.copy().values():  # other threads and finalizers change it
        if 0 <= address - segment.address <= segment.size - len(view):
            return segment, address - segment.address
    return None


def address_of(memory: memoryview | mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))
