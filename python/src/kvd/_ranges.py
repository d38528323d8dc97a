"""Reads of parts of values, and hints about which parts a job will read."""

from __future__ import annotations

import array
import operator
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from ._batch import Fetcher
from ._connection import Connection, Op, Pool, Scope
from ._errors import Error, InvalidError
from ._log import log
from ._types import Key, encode_key

if TYPE_CHECKING:
    from ._client import Client

Range = tuple[Key, int, int]  # key, offset and length
EncodedRange = tuple[bytes, int, int]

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


def range_fields(ranges: Iterable[EncodedRange]) -> list[bytes]:
    """Return the two fields of a request that hold a list of ranges."""
    numbers: list[int] = []
    keys = []
    for key, offset, length in ranges:
        numbers += len(key), offset, length
        keys.append(key)
    return [array.array("q", numbers).tobytes(), b"".join(keys)]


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


def cache_capacity(client: Client) -> int:
    """Return the bytes that the reachable nodes can cache, for all namespaces together."""
    _, trailer = client._pool.run(Connection.call, Op.OWNERS)
    return sum(owner["weight"] for owner in trailer["result"])


class Prefetcher:
    """Has the agent tell the nodes, in the background, which ranges a job will read next.

    A hint only saves time and bytes, so a failure is logged and not raised.
    """

    def __init__(self, client: Client) -> None:
        self._pool = client._pool
        # A request that waits for the bucket gets notices, which `close` would take for its end.
        self._scope = client._limited(client._pool.timeout_ns)._scope
        self._connection: Connection | None = None  # carries the request; closing it cancels that

    def start(self, ranges: Iterable[EncodedRange], release: Iterable[EncodedRange] = ()) -> None:
        """Make `release` the first to be evicted, and then fetch `ranges`, in order.

        This cancels the previous call, and returns at once.
        """
        self.close()
        fields = range_fields(release) + range_fields(ranges)
        try:
            request = Op.PREFETCH, fields, None, self._scope
            self._connection, _ = self._pool.begin(Connection.send, *request)
        except Error as error:
            log.warning("failed to prefetch a window: %s", error)

    def close(self) -> None:
        """Stop fetching."""
        connection, self._connection = self._connection, None
        if connection is None:
            return
        try:
            if not connection.closed and connection.has_response():
                connection.receive()
        except Error as error:
            log.warning("failed to prefetch a window: %s", error)
        finally:
            self._pool.release(connection)
