"""Reads into memory that the caller owns."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from ._batch import Fetcher, batched
from ._connection import Pool, Scope
from ._errors import InvalidError
from ._files import Reader
from ._types import decode_key, holds_objects

if TYPE_CHECKING:
    from typing_extensions import Buffer

_BATCH = 128  # keys per request; the agent reads one request while the previous one is copied


class Tensor(Protocol):
    """A `torch.Tensor`, which lacks the buffer protocol."""

    def data_ptr(self) -> int: ...


def writable_bytes(out: Buffer | Tensor) -> memoryview:
    """Return a flat view of the memory of `out`, which the caller must keep alive."""
    if hasattr(out, "data_ptr"):
        return _tensor_bytes(out)
    try:
        view = memoryview(out)
    except TypeError:
        raise TypeError(f"out must be a buffer or a tensor, not {type(out).__name__}") from None
    if view.readonly or holds_objects(view):
        raise TypeError("out must be writable and must not hold Python objects")
    if not view.c_contiguous:
        raise InvalidError("out must be contiguous")
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def _tensor_bytes(tensor: Any) -> memoryview:
    if tensor.device.type != "cpu":
        raise InvalidError(
            f"out is on device {tensor.device}, and kvd does not support GPUDirect; read into a "
            "tensor created with pin_memory=True and copy that to the device"
        )
    if not tensor.is_contiguous():
        raise InvalidError("out must be contiguous")
    size = tensor.numel() * tensor.element_size()
    if not size:
        return memoryview(bytearray())
    # Tensor.numpy would need NumPy, which has no bfloat16 or float8.
    return memoryview((ctypes.c_char * size).from_address(tensor.data_ptr())).cast("B")


class IntoFetcher(Fetcher):
    """Copies values from the agent's shared memory to a destination, with no copy in between."""

    def __init__(self, pool: Pool, scope: Scope) -> None:
        super().__init__(pool, scope, views=True)

    def fill(self, keys: Iterable[bytes], out: memoryview) -> list[int]:
        """Store the values back to back in `out`, and return their sizes."""
        sizes = []
        for batch, values in self.prefetch(batched(keys, _BATCH), depth=1):
            for key, value in zip(batch, values, strict=True):
                size = self._read_large(key, out) if value is None else _copy(key, value, out)
                sizes.append(size)
                out = out[size:]
        return sizes

    def _stream(self, key: bytes) -> None:
        """Leave a large value to `fill`, which knows where it belongs."""

    def _read_large(self, key: bytes, out: memoryview) -> int:
        with Reader(self._pool, key, self._scope) as reader:
            return reader.readinto(_reserve(key, reader.size, out))


def _copy(key: bytes, value: memoryview, out: memoryview) -> int:
    _reserve(key, len(value), out)[:] = value
    return len(value)


def _reserve(key: bytes, size: int, out: memoryview) -> memoryview:
    if size > len(out):
        raise InvalidError(
            f"key {decode_key(key)!r}: the value has {size} bytes, but out has {len(out)} left; "
            "Client.stat and Client.list return sizes"
        )
    return out[:size]
