"""The bytes around a tensor's elements in an archive of `torch.save`.

An archive is an uncompressed ZIP file. Its record `data.pkl` has the tensor's type, shape and
strides, and its record `data/0` has the tensor's storage, aligned to 64 bytes. We call all that
precedes the storage the *head*, and all that follows it the *tail*. Both are small, and neither
depends on the elements, except for a CRC-32 that `torch.load` does not check. We leave that unset,
because kvd has checksums of its own.
"""

from __future__ import annotations

import functools
import io
import math
import pickle
import struct
import sys
import zipfile
from typing import Any, NamedTuple

import torch

EDGE_SIZE = 4 << 10
"""Enough for the head or the tail of one tensor's archive."""

_LOCAL_HEADER = struct.Struct("<26xHH")  # ends with the lengths of the name and the extra field


class Frame(NamedTuple):
    head: bytes
    tail: bytes


@functools.lru_cache(4096)
def frame_for(shape: tuple[int, ...], dtype: torch.dtype) -> Frame:
    """Return what makes an archive of a tensor's elements in C order. There must be some."""
    # Nothing touches this storage, so it takes no memory.
    size = math.prod(shape) * dtype.itemsize
    storage = torch.UntypedStorage(size, device="cpu")  # type: ignore[no-untyped-call]
    tensor = torch.empty(0, dtype=dtype, device="cpu").set_(storage).view(shape)
    file: Any = _FrameRecorder()
    with torch.serialization.skip_data():
        torch.save(tensor, file)
    assert file.skipped == tensor.nbytes
    return Frame(bytes(file.head), bytes(file.tail))


class _FrameRecorder:
    """A file for `torch.save`, which seeks over the storage if it is told to skip the data."""

    def __init__(self) -> None:
        self.head = bytearray()
        self.skipped = 0
        self.tail = bytearray()

    def write(self, data: bytes) -> int:
        (self.tail if self.skipped else self.head).extend(data)
        return len(data)

    def seek(self, offset: int, whence: int) -> None:
        assert whence == io.SEEK_CUR and not self.tail
        self.skipped += offset

    def flush(self) -> None:
        pass


class Stored(NamedTuple):
    """Where the elements of an archive's tensor are."""

    offset: int
    """That of the first element, in bytes from the start of the archive."""
    dtype: torch.dtype
    shape: tuple[int, ...]
    strides: tuple[int, ...]


def describe(head: bytes, tail: bytes, size: int) -> Stored | None:
    """Describe an archive of `size` bytes, given up to `EDGE_SIZE` bytes of each of its ends.

    The result is None unless the archive has one plain tensor. PyTorch must then decode it, and
    also explains what is wrong with a damaged one.
    """
    try:
        return _describe(_Edges(head, tail, size))
    except Exception:  # zipfile and pickle can raise almost anything
        return None


def _describe(file: _Edges) -> Stored:
    with zipfile.ZipFile(file) as archive:
        # The names begin with a directory, which is that of the archive.
        records = {info.filename.partition("/")[2]: info for info in archive.infolist()}

    def seek_to(name: str) -> int:
        """Move to the contents of a record, and return their size."""
        record = records[name]
        if record.compress_type != zipfile.ZIP_STORED:
            raise ValueError("the record is compressed")
        file.seek(record.header_offset)
        file.seek(sum(_LOCAL_HEADER.unpack(file.read(_LOCAL_HEADER.size))), io.SEEK_CUR)
        return record.file_size

    if file.read(seek_to("byteorder")) != sys.byteorder.encode():
        raise ValueError("the elements have another byte order")
    pickled = io.BytesIO(file.read(seek_to("data.pkl")))
    key, first, stored = _TensorUnpickler(pickled).load()
    storage_size = seek_to(f"data/{key}")
    last = first + sum((n - 1) * s for n, s in zip(stored.shape, stored.strides, strict=True))
    if min(first, *stored.strides, 0) < 0 or (last + 1) * stored.dtype.itemsize > storage_size:
        raise ValueError("the tensor exceeds its storage")
    return Stored(file.tell() + first * stored.dtype.itemsize, *stored[1:])


class _Edges(io.RawIOBase):
    """A file of which only the ends can be read."""

    def __init__(self, head: bytes, tail: bytes, size: int) -> None:
        self._edges = (0, head), (size - len(tail), tail)
        self._size = size
        self._position = 0

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def read(self, size: int = -1) -> bytes:
        start = self._position
        self._position = self._size if size < 0 else min(start + size, self._size)
        for offset, data in self._edges:
            if offset <= start and self._position <= offset + len(data):
                return data[start - offset : self._position - offset]
        raise ValueError("the read is not at an end of the archive")


class _TensorUnpickler(pickle.Unpickler):
    """Loads a plain tensor as the key of its storage, its first element there, and its layout.

    It runs none of the code that the pickle names.
    """

    def find_class(self, module: str, name: str) -> Any:
        if module == "torch._utils" and name == "_rebuild_tensor_v2":
            return _rebuild_with_typed_storage
        if module == "torch._utils" and name == "_rebuild_tensor_v3":
            return _rebuild
        if module == "collections" and name == "OrderedDict":  # of the tensor's hooks
            return dict
        if module == "torch.storage" and name == "UntypedStorage":
            return torch.uint8
        if module == "torch" and name.endswith("Storage"):
            return torch.serialization.StorageType(name).dtype  # type: ignore[no-untyped-call]
        if module == "torch" and isinstance(vars(torch).get(name), torch.dtype):
            return vars(torch)[name]
        raise pickle.UnpicklingError(f"{module}.{name} is no part of a plain tensor")

    def persistent_load(self, pid: Any) -> tuple[str, torch.dtype]:
        _, dtype, key, *_ = pid
        return key, dtype


# These take the arguments of PyTorch's functions, except the last, optional one. That is only
# present for a conjugated or negated view, for which the call thus fails.


def _rebuild_with_typed_storage(storage: Any, *layout: Any) -> tuple[str, int, Stored]:
    first, shape, strides, requires_grad, hooks = layout
    return _rebuild(storage, first, shape, strides, requires_grad, hooks, storage[1])


def _rebuild(storage: Any, *layout: Any) -> tuple[str, int, Stored]:
    first, shape, strides, _requires_grad, _hooks, dtype = layout
    return storage[0], first, Stored(0, dtype, tuple(shape), tuple(strides))
