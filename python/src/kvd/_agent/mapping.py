"""Maps the file of a segment into this process."""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from typing import Any

from .buffer import address_of, libc_error

# Python's module mmap would keep a descriptor for each mapping, and cannot choose the address.
_libc = ctypes.CDLL(None, use_errno=True)
_MAP_FIXED, _MAP_NORESERVE = 0x10, 0x4000
_MREMAP_MAYMOVE, _MREMAP_FIXED = 1, 2
_MAP_FAILED = ctypes.c_void_p(-1).value
_libc.mmap.restype = _libc.mremap.restype = ctypes.c_void_p
_libc.mmap.argtypes = ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long
_libc.mremap.argtypes = ctypes.c_void_p, *[ctypes.c_size_t] * 2, ctypes.c_int, ctypes.c_void_p
_libc.munmap.argtypes = ctypes.c_void_p, ctypes.c_size_t


def round_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit


def huge_page_size() -> int:
    """Return the size of a transparent huge page, such as 512 MiB with pages of 64 KiB."""
    entries = mmap.PAGESIZE // 8  # of the page table that a huge page replaces
    return entries * mmap.PAGESIZE


class Mapping:
    """A shared mapping of a whole file. It lasts as long as this object or any of its views.

    Raises:
        OSError: The host lacks the memory.
    """

    def __init__(self, fd: int, size: int) -> None:
        # The file replaces a part of an anonymous mapping, which unmaps it in the end. That lets
        # it begin at a huge page, and makes the kernel refuse a size that the host cannot have.
        self._size = size
        alignment = huge_page_size() if size >= huge_page_size() else mmap.PAGESIZE
        self._outer = mmap.mmap(-1, size + alignment, mmap.MAP_PRIVATE)
        base = address_of(self._outer)
        self.address = round_up(base, alignment)
        self._offset = self.address - base
        self._twin: weakref.finalize[Any, mmap.mmap] | None = None
        _map(self.address, size, mmap.MAP_SHARED | _MAP_FIXED, fd)

    def view(self, start: int, size: int) -> memoryview:
        start += self._offset
        return memoryview(self._outer)[start : start + size]

    def discard(self, start: int, size: int) -> None:
        """Return some whole pages of the file to the kernel."""
        self._outer.madvise(mmap.MADV_REMOVE, self._offset + start, size)

    def make_private_at_fork(self, fd: int) -> None:
        """Let the next fork turn this into a private mapping, in both the parent and the child.

        Mapping the file privately from the start would double the memory of each page that the
        program changes. By the time of a fork, the descriptor may be closed. So we create a private
        *twin* now, which takes no memory until the fork moves it over the shared mapping.
        """
        twin = _map(None, self._size, mmap.MAP_PRIVATE | _MAP_NORESERVE, fd)
        self._twin = weakref.finalize(self._outer, _libc.munmap, twin, self._size)
        self._twin.atexit = False
        _twins[self._outer] = self._twin, self.address

    @property
    def is_private(self) -> bool:
        """Whether a fork has made the mapping private, so that it may miss changes of the file."""
        return self._twin is not None and not self._twin.alive


def _map(address: int | None, size: int, flags: int, fd: int) -> int:
    result: int = _libc.mmap(address, size, mmap.PROT_READ | mmap.PROT_WRITE, flags, fd, 0)
    if result == _MAP_FAILED:
        raise libc_error()
    return result


# The finalizer that unmaps each unused twin, and the address that the twin is to take.
_twins = weakref.WeakKeyDictionary[mmap.mmap, tuple["weakref.finalize[Any, mmap.mmap]", int]]()


def _move_twins() -> None:
    for reference in _twins.keyrefs():
        outer = reference()  # which keeps the address ours during the move
        if outer is None or (entry := _twins.pop(outer, None)) is None:
            continue
        finalizer, address = entry
        if detached := finalizer.detach():
            twin, size = detached[2]
            if _libc.mremap(twin, size, size, _MREMAP_MAYMOVE | _MREMAP_FIXED, address) != address:
                raise libc_error()


os.register_at_fork(before=_move_twins)
