"""Reads into memory that the caller owns.

The agent writes straight to a segment. Any other memory gets a copy from the agent's buffers.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from .._base.tensor_bytes import for_writing, is_tensor
from .._errors import InvalidError, NotFoundError, from_failure
from .._types import MAX_KEYS, decode_key, holds_objects
from .batch import RAISE, Fetcher, batched
from .connection import SPAN, Op, Pool, Scope
from .ranges import EncodedRange, RangeFetcher
from .segment import Segment, find

if TYPE_CHECKING:
    from .._base.tensor_bytes import Memory

_BATCH = 128  # keys per request; the agent reads one request while the previous one is copied
_MISSING, _LARGE = object(), object()  # stand for values that are not in a response


def writable_bytes(out: Memory) -> memoryview:
    """Return a flat view of the memory of `out`."""
    if is_tensor(out):
        return for_writing(out)
    try:
        view = memoryview(out)  # type: ignore[arg-type]  # see Array
    except TypeError:
        raise TypeError(f"out must be a buffer or a tensor, not {type(out).__name__}") from None
    if view.readonly or holds_objects(view):
        raise TypeError("out must be writable and must not hold Python objects")
    if not view.c_contiguous:
        raise InvalidError("out must be contiguous")
    return view.cast("B") if view.nbytes else memoryview(bytearray())


def read_values(
    pool: Pool, scope: Scope, keys: Iterable[bytes], out: memoryview, default: Any = RAISE
) -> list[Any]:
    """Store the values back to back in `out`, and return their sizes, or `default` for a miss."""
    if found := find(out):
        return _fill_values(pool, scope, keys, *found, len(out), default)
    return _Copier(pool, scope, default).copy(keys, out)


def read_ranges(pool: Pool, scope: Scope, ranges: Iterable[EncodedRange], out: memoryview) -> int:
    """Store the ranges back to back in `out`, and return their total size."""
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

    def copy(self, keys: Iterable[bytes], out: memoryview) -> list[Any]:
        sizes = []
        for batch, values in self.prefetch(batched(keys, _BATCH), depth=1):
            for key, value in zip(batch, values, strict=True):
                size = self._store(key, value, out)
                if size is None:
                    sizes.append(self._size_of_missing)
                else:
                    sizes.append(size)
                    out = out[size:]
        return sizes

    def _stream(self, key: bytes) -> object:
        """Leave a large value to `copy`, which knows where it belongs."""
        return _LARGE

    def _store(self, key: bytes, value: Any, out: memoryview) -> int | None:
        """Store a value at the start of `out`, and return its size, or None if it is missing."""
        if value is _MISSING:
            return None
        if value is not _LARGE:
            return _copy(key, value, out)
        try:
            return self._read_whole(key, lambda r: r.readinto(_reserve(key, r.size, out)))
        except NotFoundError:
            if self._default is RAISE:
                raise
            return None


def _copy(key: bytes, value: memoryview, out: memoryview) -> int:
    _reserve(key, len(value), out)[:] = value
    return len(value)


def _reserve(key: bytes, size: int, out: memoryview) -> memoryview:
    if size > len(out):
        raise _too_small(key, size, len(out))
    return out[:size]


def _too_small(key: bytes, size: int, left: int) -> InvalidError:
    return InvalidError(
        f"key {decode_key(key)!r}: the value has {size} bytes, but out has {left} left; "
        "Client.stat and Client.list return sizes"
    )
