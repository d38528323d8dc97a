"""Reads of parts of values."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Iterator
from typing import Any

from .._errors import InvalidError
from .._types import Key, encode_key
from .batch import Fetcher
from .connection import Connection, Op, Pool, Scope
from .range_fields import EncodedRange as EncodedRange
from .range_fields import range_fields as range_fields

Range = tuple[Key, int, int]  # key, offset and length

CHUNK_SIZE = 1020 << 10
"""The bytes that a miss fetches from the origin."""
RUN_SIZE = 4 * CHUNK_SIZE
"""An object is divided into runs of this size, each of which has one owner."""


def encode_ranges(ranges: Iterable[Range]) -> Iterator[EncodedRange]:
    for key, offset, length in ranges:
        encoded = encode_key(key), operator.index(offset), operator.index(length)
        if not (0 <= offset < 1 << 63 and 0 <= length < 1 << 63):
            raise InvalidError(f"key {key!r}: no value has {length} bytes at offset {offset}")
        yield encoded


class RangeFetcher(Fetcher):
    """Reads batches of `EncodedRange`."""

    _can_stream = False

    def __init__(self, pool: Pool, scope: Scope, views: bool = False) -> None:
        super().__init__(pool, scope, views=views)

    def _send(self, connection: Connection, keys: list[EncodedRange], slot: int) -> None:
        connection.send(Op.GET_RANGES, range_fields(keys), None, self._scope, slot)

    def _key(self, key: Any, result: Any) -> bytes:
        name: bytes = key[0]
        return name
