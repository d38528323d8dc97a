"""Reads into memory that the caller owns.

The agent writes straight to a segment. Any other memory of the host gets a copy from the agent's
buffers, and a device gets one from the ring.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from .._base.tensor_bytes import begin_writing, is_on_device, is_tensor, memory_of
from .._errors import ChangedError, InvalidError, NotFoundError, from_failure
from .._types import MAX_KEYS, decode_key, encode_consistency, holds_objects
from .batch import RAISE, Fetcher, batched
from .connection import SPAN, Op, Pool, Scope
from .files import Reader, describe
from .ranges import EncodedRange, RangeFetcher
from .segment import Segment, find

if TYPE_CHECKING:
    from .._base.tensor_bytes import Memory

_BATCH = 128  # keys per request; the agent reads one request while the previous one is copied
_MISSING, _LARGE = object(), object()  # stand for values that are not in a response


def _writable_bytes(out: Memory) -> memoryview:
    """Return a flat view of the memory of `out`, which is on the host."""
    if is_tensor(out):
        begin_writing(out)
        return memory_of(out)
    try:
        view = memoryview(out)  # type: ignore[arg-type]  # see Array
    except TypeError:
        raise TypeError(f"out must be a buffer or a tensor, not {type(out).__name__}") from None
    if view.readonly or holds_objects(view):
        raise TypeError("out must be writable and must not hold Python objects")
    if not view.c_contiguous:
        raise InvalidError("out must be contiguous")
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def _device_bytes(out: Any) -> Any:
    """Return a vector of bytes that shares the memory of a tensor on a device."""
    import torch

    begin_writing(out)
    return out.detach().as_strided([out.numel()], [1]).view(torch.uint8)


def read_values(
    pool: Pool, scope: Scope, keys: Iterable[bytes], memory: Memory, default: Any = RAISE
) -> list[Any]:
    """Store the values back to back in `memory`, and return their sizes, or `default`."""
    if is_on_device(memory):
        return _DeviceCopier(pool, scope, default).copy(keys, _device_bytes(memory))
    out = _writable_bytes(memory)
    if found := find(out):
        return _fill_values(pool, scope, keys, *found, len(out), default)
    return _Copier(pool, scope, default).copy(keys, out)


def read_ranges(pool: Pool, scope: Scope, ranges: Iterable[EncodedRange], memory: Memory) -> int:
    """Store the ranges back to back in `memory`, and return their total size."""
    if is_on_device(memory):
        return _read_ranges_to_device(pool, scope, ranges, _device_bytes(memory))
    out = _writable_bytes(memory)
    ranges = _fitting(ranges, len(out))
    end = 0
    if found := find(out):
        segment, start = found
        for batch in batched(ranges, MAX_KEYS):
            lengths = (length for _, _, length in batch)
            *offsets, end = itertools.accumulate(lengths, initial=end)
            segment.fill_ranges(pool, scope, batch, (start + offset for offset in offsets))
        return end
    fetcher = RangeFetcher(pool, scope, views=True)
    for _, values in fetcher.prefetch(batched(ranges, _BATCH), depth=1):
        for value in values:
            out[end : end + len(value)] = value
            end += len(value)
    return end


def _read_ranges_to_device(
    pool: Pool, scope: Scope, ranges: Iterable[EncodedRange], out: Any
) -> int:
    from . import ring
    from .inbound import Read, read_tensors

    reads = []
    end = 0
    for key, offset, length in _fitting(ranges, len(out)):
        target = functools.partial(out.narrow, 0, end, length)
        reads.append(Read((key, offset, length), out.dtype, target))
        end += length
    # A range that exceeds a slot takes several requests, which could find different versions.
    divided = {key for key, _, length in (read.range for read in reads) if length > ring.SLOT_SIZE}
    if divided and scope.level == encode_consistency("stale"):
        scope = scope._replace(level=encode_consistency("linearizable"))
    before = {key: pool.run(describe, Op.STAT, key, scope, {}) for key in divided}
    read_tensors(pool, scope, reads)
    for key, info in before.items():
        if pool.run(describe, Op.STAT, key, scope, {}) != info:
            raise ChangedError(f"key {decode_key(key)!r} changed during the read; read it again")
    return end


def _fitting(ranges: Iterable[EncodedRange], left: int) -> Iterator[EncodedRange]:
    for key, offset, length in ranges:
        if length > left:
            raise InvalidError(
                f"key {decode_key(key)!r}: the range has {length} bytes, but out has {left} left"
            )
        left -= length
        yield key, offset, length


def _fill_values(
    pool: Pool,
    scope: Scope,
    keys: Iterable[bytes],
    segment: Segment,
    start: int,
    left: int,
    default: Any,
) -> list[Any]:
    sizes = []
    for batch in batched(keys, MAX_KEYS):
        body, trailer = segment.fill(pool, Op.FILL, batch, {"start": start, "size": left}, scope)
        stored = [end - begin for begin, end in SPAN.iter_unpack(body)]
        results: list[Any] = list(stored)
        for failure in trailer.get("failures", ()):
            index = failure["index"]
            if failure["class"] == "TooSmallError":
                raise _too_small(batch[index], failure["size"], left - sum(stored))
            if failure["class"] != "NotFoundError" or default is RAISE:
                raise from_failure(failure, batch[index])
            results[index] = default
        sizes += results
        start += sum(stored)
        left -= sum(stored)
    return sizes


class _Copier(Fetcher):
    """Copies values from the agent's shared memory to a destination, with no copy in between."""

    def __init__(self, pool: Pool, scope: Scope, default: Any) -> None:
        super().__init__(pool, scope, RAISE if default is RAISE else _MISSING, views=True)
        self._size_of_missing = default

    def copy(self, keys: Iterable[bytes], out: Any) -> list[Any]:
        sizes = []
        for batch, values in self.prefetch(batched(keys, _BATCH), depth=1):
            run: list[memoryview] = []  # the values that are yet to be stored at the start of out
            left = len(out)
            for key, value in zip(batch, values, strict=True):
                if value is _MISSING:
                    size = None
                elif value is _LARGE:
                    out = out[self._store(run, out) :]
                    run = []
                    size = self._store_large(key, out)
                    out = out[size or 0 :]
                else:
                    size = _fit(key, len(value), left)
                    run.append(value)
                left -= size or 0
                sizes.append(self._size_of_missing if size is None else size)
            out = out[self._store(run, out) :]
        return sizes

    def _stream(self, key: bytes) -> object:
        """Leave a large value to `copy`, which knows where it belongs."""
        return _LARGE

    def _store_large(self, key: bytes, out: Any) -> int | None:
        """Store a value at the start of `out`, and return its size, or None if it is missing."""

        def read(reader: Reader) -> int:
            return self._store_file(reader, out[: _fit(key, reader.size, len(out))])

        try:
            return self._read_whole(key, read)
        except NotFoundError:
            if self._default is RAISE:
                raise
            return None

    def _store(self, values: list[memoryview], out: Any) -> int:
        """Store values that fit at the start of `out`, and return their total size."""
        end = 0
        for value in values:
            out[end : end + len(value)] = value
            end += len(value)
        return end

    def _store_file(self, reader: Reader, out: Any) -> int:
        return reader.readinto(out)


class _DeviceCopier(_Copier):
    """A `_Copier` whose destination is a vector of bytes on a device."""

    def _store(self, values: list[memoryview], out: Any) -> int:
        from .inbound import upload

        return upload(values, out)

    def _store_file(self, reader: Reader, out: Any) -> int:
        from .inbound import upload_file

        return upload_file(reader, out)


def _fit(key: bytes, size: int, left: int) -> int:
    """Return the size of a value, or raise if it exceeds the room that is left."""
    if size > left:
        raise _too_small(key, size, left)
    return size


def _too_small(key: bytes, size: int, left: int) -> InvalidError:
    return InvalidError(
        f"key {decode_key(key)!r}: the value has {size} bytes, but out has {left} left; "
        "Client.stat and Client.list return sizes"
    )
