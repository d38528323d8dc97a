"""Memory that the agent reads values into, and takes values and files from."""

import ctypes
import mmap
import os
import weakref
from collections.abc import Iterable

# Python lacks memfd_create and its constants if it was built for an old glibc, as conda's is.
_libc = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2

# A copy of this many bytes takes long enough to let other threads run meanwhile.
_MIN_UNLOCKED_COPY = 512 << 10

# Room for a Py_buffer of Python's C API, whose first field is the address.
_PyBuffer = ctypes.c_void_p * 16
_get_buffer = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, _PyBuffer, ctypes.c_int)(
    ("PyObject_GetBuffer", ctypes.pythonapi)
)
_release_buffer = ctypes.PYFUNCTYPE(None, _PyBuffer)(("PyBuffer_Release", ctypes.pythonapi))

_forks = 0


def _count_fork() -> None:
    global _forks
    _forks += 1


# Increment the fork counter both before and after a fork, so that a buffer that another thread
# leases during the fork also counts as inherited by the child.
os.register_at_fork(before=_count_fork, after_in_parent=_count_fork)


def fork_count() -> int:
    """Return a number that changes in both processes at each fork."""
    return _forks


def create_memfd(name: str) -> int:
    """Return the descriptor of a new file in memory, which can be sealed."""
    fd: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        raise libc_error()
    return fd


def libc_error() -> OSError:
    """Return the error of this thread's latest call through ctypes."""
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))


def address_of(memory: memoryview | mmap.mmap) -> int:
    """Return the address of contiguous memory. Unlike `ctypes`, accept one that is read-only."""
    description = _PyBuffer()
    _get_buffer(memory, description, 0)
    address = description[0] or 0  # ctypes gives None for a null pointer
    _release_buffer(description)
    return address


class SharedBuffer:
    """A mapping shared with the agent. It is unmapped once it and all its views are gone."""

    def __init__(self, fd: int, size: int) -> None:
        self.memory = mmap.mmap(fd, size)
        self.size = size
        self._array_type = ctypes.c_char * size
        self._lease: weakref.ref[object] | None = None
        self._forks = _forks

    def write(self, values: Iterable[bytes | bytearray | memoryview]) -> None:
        """Copy values to the start of the buffer, one after the other."""
        self.memory.seek(0)
        for value in values:
            if len(value) < _MIN_UNLOCKED_COPY:
                self.memory.write(value)
            else:
                self.write_at(self.memory.tell(), memoryview(value))
                self.memory.seek(len(value), os.SEEK_CUR)

    def write_at(self, start: int, view: memoryview) -> None:
        """Copy contiguous bytes to the buffer, without the interpreter's lock if they are many."""
        end = start + len(view)
        if len(view) < _MIN_UNLOCKED_COPY or end > self.size:
            self.memory[start:end] = view  # which checks the bounds
        else:
            ctypes.memmove(address_of(self.memory) + start, address_of(view), len(view))

    def lease(self) -> memoryview:
        """Return a view that keeps the buffer leased until nothing refers to its memory.

        Each lease creates a new object to export the memory. Slices, NumPy arrays and tensors made
        from the view keep that object alive, so a weak reference to it shows whether any of them
        still exist. Revoking the views instead would be unsafe, because
        torch.frombuffer keeps using the memory of a released view.
        """
        exporter = self._array_type.from_buffer(self.memory)
        self._lease, self._forks = weakref.ref(exporter), _forks
        return memoryview(exporter).cast("B")

    def leased(self) -> bool:
        return self._lease is not None and self._lease() is not None

    def reusable(self, size: int) -> bool:
        """Report whether `size` bytes fit and no forked child can have inherited a view."""
        return size <= self.size and (self._lease is None or self._forks == _forks)
