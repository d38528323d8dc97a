"""Batches of reads, which return their values in shared memory, and of writes."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

from .._errors import AgentError, ChangedError, Error, NotFoundError, from_failure
from .._types import MAX_KEYS
from .buffer import SharedBuffer
from .connection import COPY_SLOT, SPAN, Connection, Op, Pool, Response, Scope
from .files import Reader, Writer
from .sending import find_segment

T = TypeVar("T")

RAISE: Any = object()
"""Sentinel for the `default` argument: a missing key raises an error."""

MAX_BUFFER = 256 << 20


def batched(
    items: Iterable[T], count: int, size: Callable[[T], int] | None = None, limit: int = 0
) -> Iterator[list[T]]:
    """Yield lists of up to `count` items, ending one early once its total size reaches `limit`."""
    items = iter(items)
    if size is None:
        yield from iter(lambda: list(itertools.islice(items, count)), [])
        return
    batch, total = [], 0
    for item in items:
        batch.append(item)
        total += size(item)
        if len(batch) == count or total >= limit:
            yield batch
            batch, total = [], 0
    if batch:
        yield batch


def put_batch(
    pool: Pool,
    pairs: Sequence[tuple[bytes, bytes | memoryview]],
    options: dict[str, Any],
    max_value: int,
) -> list[int | Error]:
    """Write one batch. Only its last value may exceed `max_value` bytes, and is then streamed."""
    if not pairs or not _is_streamed(pairs[-1][1], max_value):
        keys = [key for key, _ in pairs]
        values = [value for _, value in pairs]
        return mutate(pool, Connection.put, keys, values, options)
    *small, (key, value) = pairs
    results = put_batch(pool, small, options, max_value)
    try:
        with Writer(pool, key, {**options, "size": len(value)}) as writer:
            writer.write(value)
    except Error as error:
        return [*results, error]
    return [*results, writer.version]


def _is_streamed(value: bytes | memoryview, max_value: int) -> bool:
    """Report whether a value is too large for a request, or a file would spare it the copy."""
    return len(value) > max_value or (isinstance(value, memoryview) and bool(find_segment(value)))


def mutate(
    pool: Pool, send: Callable[..., Response], keys: Sequence[bytes], *args: Any
) -> list[int | Error]:
    """Send one batch of puts or deletes, and return the version or the error of each key."""
    try:
        body, trailer = pool.run(send, keys, *args)
    except Error as error:
        return [error] * len(keys)
    results: list[int | Error] = list(memoryview(body).cast("Q"))
    for failure in trailer.get("failures", ()):
        results[failure["index"]] = from_failure(failure, keys[failure["index"]])
    return results


class Request(NamedTuple):
    """A batch that the agent is reading. Closing the connection cancels it."""

    keys: list[Any]
    connection: Connection
    target: tuple[int, SharedBuffer]


class Fetcher:
    """Reads batches of keys with one set of options.

    Subclasses may name values by something other than keys, and return more than their bytes.
    """

    _can_stream = True
    """Whether a large value can be read as a file, which takes a key but no version."""

    def __init__(
        self,
        pool: Pool,
        scope: Scope,
        default: Any = RAISE,
        views: bool = False,
    ) -> None:
        self._pool = pool
        self._scope = scope
        self._default = default
        self._views = views

    def fetch(self, keys: list[Any]) -> list[Any]:
        values, failures = self._pool.run(self._exchange, keys)
        return self.resolve(keys, values, failures) if failures else values

    def fetch_all(self, keys: Iterable[Any]) -> list[Any]:
        """Like `fetch`, for more keys than one request can hold."""
        values = []
        for batch in batched(keys, MAX_KEYS):
            values += self.fetch(batch)
        return values

    def prefetch(
        self, batches: Iterable[list[Any]], depth: int
    ) -> Iterator[tuple[list[Any], list[Any]]]:
        """Yield each batch and its values while the agent reads up to `depth` more batches."""
        pending: deque[Request] = deque()
        try:
            for keys in batches:
                pending.append(self.begin(keys))
                if len(pending) > depth:
                    yield pending[0].keys, self.collect(pending.popleft())
            while pending:
                yield pending[0].keys, self.collect(pending.popleft())
        finally:
            for _, connection, _ in pending:
                connection.close()

    def begin(self, keys: list[Any]) -> Request:
        """Send a request, which the caller must collect or cancel."""
        return Request(keys, *self._pool.begin(self._request, keys))

    def collect(self, request: Request) -> list[Any]:
        keys, connection, target = request
        try:
            if connection.closed:  # this process was forked after the request was sent
                return self.fetch(keys)
            values, failures = self._receive(connection, keys, *target)
        except AgentError:
            return self.fetch(keys)
        finally:
            self._pool.release(connection)
        return self.resolve(keys, values, failures) if failures else values

    def shrink(self) -> None:
        """Free the memory of one request, for a caller that will keep one fewer in flight."""
        self._pool.shrink()

    def _exchange(self, connection: Connection, keys: list[Any]) -> tuple[list[Any], Any]:
        return self._receive(connection, keys, *self._request(connection, keys))

    def _request(self, connection: Connection, keys: list[Any]) -> tuple[int, SharedBuffer]:
        slot, buffer = connection.buffer(self._pool.buffer_size)
        self._send(connection, keys, slot)
        return slot, buffer

    def _send(self, connection: Connection, keys: list[Any], slot: int) -> None:
        connection.send(Op.GET, keys, None, self._scope, slot)

    def _receive(
        self, connection: Connection, keys: list[Any], slot: int, buffer: SharedBuffer
    ) -> tuple[list[Any], Any]:
        body, trailer = connection.receive()
        spans_end = len(keys) * SPAN.size
        spans = SPAN.iter_unpack(body[:spans_end])
        memory = buffer.lease() if self._views and slot != COPY_SLOT else buffer.memory
        values: list[Any] = [memory[start:end] for start, end in spans]
        if self._views and slot == COPY_SLOT:
            values = [memoryview(bytearray(value)) for value in values]
        return self._results(keys, values, body[spans_end:]), trailer.get("failures")

    def _results(self, keys: list[Any], values: list[Any], rest: bytes) -> list[Any]:
        """Return what `fetch` does. `rest` is the response's body after the spans."""
        return values

    def resolve(self, keys: list[Any], values: list[Any], failures: list[Any]) -> list[Any]:
        """Replace the placeholders for failed keys in `values`, or raise the first error."""
        max_batched = MAX_BUFFER // 8  # a larger value is streamed
        space = sum(map(self._size, values))
        overflow: dict[int, int] = {}  # sizes of the values that did not fit, by key index
        for failure in failures:
            index = failure["index"]
            if failure["class"] == "NotFoundError" and self._default is not RAISE:
                values[index] = self._default
            elif failure["class"] != "TooSmallError":
                raise from_failure(failure, self._key(keys[index], values[index]))
            elif failure["size"] > max_batched and self._can_stream:
                values[index] = self._stream(keys[index])
            else:
                overflow[index] = failure["size"]
        if overflow:
            space += sum(overflow.values())
            self._pool.buffer_size = max(min(space, MAX_BUFFER), *overflow.values())
        for group in batched(overflow, len(keys), overflow.__getitem__, MAX_BUFFER // 2):
            for index, value in zip(group, self.fetch([keys[i] for i in group]), strict=True):
                values[index] = value
        return values

    def _key(self, key: bytes, result: Any) -> bytes:
        return key

    def _size(self, result: Any) -> int:
        return len(result)

    def _stream(self, key: bytes) -> Any:
        try:
            return self._read_whole(key, self._read_value)
        except NotFoundError:
            if self._default is RAISE:
                raise
            return self._default

    def _read_value(self, reader: Reader) -> Any:
        if not self._views:
            return reader.read()
        view = memoryview(bytearray(reader.size))
        reader.readinto(view)
        return view

    def _read_whole(self, key: bytes, read: Callable[[Reader], T]) -> T:
        """Pass a large value to `read`. Like any get, start over if that version is gone."""
        scope = self._scope
        failed = None
        while True:
            with Reader(self._pool, key, scope, again=failed is not None) as reader:
                try:
                    return read(reader)
                except ChangedError:
                    if reader.info.version == failed:  # a revision has no other version
                        raise
                    failed = reader.info.version
            scope = scope._replace(level=0)  # a stale read could find the same version again
