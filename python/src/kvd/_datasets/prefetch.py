"""Hints about which parts of values a job will read."""

from __future__ import annotations

from collections.abc import Iterable

from .._agent.connection import Connection, Op
from .._agent.ranges import EncodedRange, range_fields
from .._base.log import log
from .._client import Client
from .._errors import Error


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
