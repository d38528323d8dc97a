"""The implementation of `Client.get_or_compute`.

A call looks its keys up, computes the missing values, and hands them to the agent. The agent deals
with the cluster and its outages (see computed.go in the Go package internal/frontend/agent). This
module only makes sure that an agent that hangs, or that cannot be reached, does not fail the job.
"""

from __future__ import annotations

import array
import contextlib
import copy
import multiprocessing
import os
import struct
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from .._agent import uploads
from .._agent.batch import MAX_BUFFER, batched
from .._agent.connection import Connection, HungError, Op, Pool, Response, Scope
from .._base.exit import on_normal_exit
from .._base.log import log
from .._errors import AgentError, Error, ExhaustedError, InvalidError, UnavailableError
from .._types import decode_key
from .encoding import Draft, decode, encode
from .results import compute_values

if TYPE_CHECKING:
    from .placement import Placement

K = TypeVar("K")
T = TypeVar("T")

_DEADLINE_NS = 5_750_000_000  # the agent itself waits for the cluster for at most five seconds
_RETRY_SECONDS = 1  # the time for which calls skip an agent that cannot be reached
_SAME_OUTAGE_SECONDS = 60  # failures that follow each other within this time get one warning
_MAX_IDLE = 32

_REQUEST_KEYS = 512
_MIN_BUFFER = 1 << 20
_GET_BYTES = 16 << 20  # lookupBytes in Go
_PUT_BYTES = 4 << 20
_SPAN = struct.Struct("qq")
_TOO_LARGE = -2  # in place of a value's start, with its size as the end; -1 is a miss

_AGENT_FAILURES = AgentError, ExhaustedError, OSError  # the last two come from mapping a buffer

_Pair = tuple[bytes, bytes]  # a key and its encoded value
_Lookup = tuple[memoryview, Response]  # memory with values, and the response that says where


class _Connection(Connection):
    """A connection for `get_or_compute`. A wait for the agent ends at the deadline."""

    buffer_size = _MIN_BUFFER
    _memory = memoryview(b"")  # of the buffer in slot 0; no other is needed, since none is leased

    def close(self) -> None:
        super().close()
        self._memory = _Connection._memory

    def _check_agent(self) -> NoReturn:
        raise HungError

    def _before_sleep(self) -> None:
        # Linux rounds the timeout of a socket up by as much as an eighth, but not that of a poll.
        if not self._poller.poll(_DEADLINE_NS // 1_000_000):
            raise HungError

    def look_up(self, keys: list[bytes], scope: Scope, is_first: bool) -> _Lookup:
        if len(self._memory) < self.buffer_size:
            self._memory = memoryview(self.buffer(self.buffer_size)[1].memory)
        if is_first and len(keys) == 1:
            self.send_key(Op.LOOKUP, keys[0], scope, 0)
        else:
            self.send(Op.LOOKUP, keys, None if is_first else True, scope, 0)
        return self._memory, self.receive()

    def store(self, pairs: list[_Pair], scope: Scope) -> None:
        keys, values = zip(*pairs, strict=True)
        sizes = array.array("Q", map(len, values))
        self.buffer_size = max(self.buffer_size, sum(sizes))
        slot, buffer = self.buffer(self.buffer_size)
        buffer.write(values)
        try:
            self.call(Op.STORE, (sizes.tobytes(), *keys), None, scope, slot)
        except BaseException as error:
            if not self.ready and not isinstance(error, AgentError):
                self._await_abandoned()
            raise


class ComputeCache:
    """Uses a client's namespace as a cache of computed values. It is safe for concurrent use."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._idle: list[_Connection] = []
        self._has_read = False  # from a namespace that evicts, so that a drop is now an outage
        self._drain_pid = 0  # the process in which `drain_at_exit` was called
        # The rest is about failures of the agent.
        self._hung: _Connection | None = None  # calls skip the agent until it ends this connection
        self._retry_at = 0.0
        self._last_failure = -float("inf")
        self._unreported: dict[int, int] = {}  # by process, so that a child starts with none

    def __reduce__(self) -> tuple[Any, ...]:
        return ComputeCache, (self._pool,)

    @property
    def unreported(self) -> int:
        """The bypassed values of which the agent does not know."""
        return self._unreported.get(os.getpid(), 0)

    def connect(self) -> None:
        """Connect now if the cluster is available, and otherwise in the background."""
        call = _Call(self)
        try:
            # This connection keeps the agent's breaker, and so its probe, alive.
            if call.request(lambda connection: True):
                try:
                    self._pool.try_to_connect()
                    call.disconnect()  # the next connection asks for the pool's backend
                except UnavailableError:
                    call.request(_Connection.call, Op.STATS)  # whose response has the warning
        finally:
            call.end()

    def stats(self) -> dict[str, Any]:
        """Return the fields of `Stats` without waiting for a cluster that is down."""
        fields: dict[str, Any] = {"peers": [], "loaders": []}
        fields |= {name: {} for name in ("gets", "bytes", "chunks", "fallbacks", "retries")}
        fields |= dict.fromkeys(("hits", "misses", "writes", "agent_pid", "bypassed"), 0)
        call = _Call(self)
        try:
            response = call.request(_Connection.call, Op.STATS)
        finally:
            call.end()
        return fields | (response[1]["result"] if response else {})

    def drain_at_exit(self) -> None:
        """Make `drain` and a normal exit of this process wait for the agent's queue.

        A daemonic process, such as a loader's worker, leaves the wait to its parent.
        """
        self._drain_pid = os.getpid()
        if not multiprocessing.current_process().daemon:
            _undrained[self._pool.settings_key] = self._pool.environment, self._pool.greeting()
            on_normal_exit(_drain_all)

    def drain(self) -> None:
        """Wait until the queued values are stored or discarded."""
        if self._drain_pid and not self._pool.is_closed and not self._is_skipping():
            _drain(self._pool.environment, self._pool.greeting())

    def close(self) -> None:
        while connection := self._pop():
            connection.close()
        if self._hung:
            self._hung.close()

    def get_or_compute(
        self,
        scope: Scope,
        keys: list[K],
        encoded_keys: list[bytes],
        compute: Callable[[list[K]], Iterable[object]],
        device: Any,
    ) -> list[Any]:
        placement = None if device == "cpu" else _placement_for(device)
        call = _Call(self)
        try:
            lookup = None
            # A dataset asks for one key at a time, and a plain hit needs none of the steps below.
            if len(keys) == 1 and not placement:
                lookup = call.request(_Connection.look_up, encoded_keys, scope, True)
                if lookup:
                    memory, (body, trailer) = lookup
                    start, end = _SPAN.unpack(body)
                    if start >= 0 and not trailer:
                        return [decode(encoded_keys[0], memory[start:end])]
            values: dict[bytes, Any] = dict.fromkeys(encoded_keys)  # None is never a value
            if call.look_up(values, scope, placement, lookup) < len(values):
                # Of two equal keys, such as "a" and b"a", `compute` gets the first.
                given = dict(zip(reversed(encoded_keys), reversed(keys), strict=True))
                missing = [key for key, value in values.items() if value is None]
                computed, is_transient = compute_values(compute, [given[key] for key in missing])
                pairs, known = _encode_all(missing, computed, is_transient, placement)
                for key, data in pairs:
                    values[key] = decode(key, data, placement, known.get(key))
                if placement:
                    placement.flush()
                call.store(pairs, scope)
        finally:
            call.end()
        if len(values) == len(keys):
            return list(values.values())
        # Each occurrence of a key gets its own copy, which the caller may change in place.
        return [copy.deepcopy(values[key]) for key in encoded_keys]

    def _pop(self) -> _Connection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _acquire(self) -> _Connection | None:
        """Return a connection, or None while calls skip the agent."""
        if self._pool.is_closed:
            raise InvalidError("the client is closed")
        if self._retry_at and self._is_skipping():
            return None
        while connection := self._pop():
            if connection.ready:  # false if inherited through a fork
                return connection
        return _Connection(_DEADLINE_NS, self._pool.environment)

    def _attach(self, connection: _Connection) -> None:
        greeting = self._pool.greeting()
        greeting["has_read"] = self._has_read
        # The count is taken at once, so that no other thread reports it too.
        greeting["bypassed"] = bypassed = self._unreported.pop(os.getpid(), 0)
        try:
            _, trailer = connection.call(Op.ATTACH, args=greeting)
        except Error:
            connection.ready = False
            self._bypass(bypassed)
            raise
        connection.backend = trailer["result"]["backend"]
        self._pool.check_locks(connection)

    def _release(self, connection: _Connection) -> None:
        if connection.ready and not self._pool.is_closed and len(self._idle) < _MAX_IDLE:
            self._idle.append(connection)
        else:
            connection.close()

    def _is_skipping(self) -> bool:
        hung = self._hung
        if hung and not hung.closed and not hung.has_ended():
            return True
        self._hung = None
        if time.monotonic() < self._retry_at and not hung:
            return True
        self._retry_at = 0
        return False

    def _fail(self, connection: _Connection | None, cause: Exception) -> None:
        """Make later calls skip the agent for a moment, or for as long as it hangs."""
        now = time.monotonic()
        self._retry_at = now + _RETRY_SECONDS
        if connection and isinstance(cause, HungError):
            connection.shut_down()
            self._hung = connection
        elif connection:
            connection.close()
        if now - self._last_failure > _SAME_OUTAGE_SECONDS:
            message = "get_or_compute does not cache values in %r until its agent works again: %s"
            log.warning(message, self._pool.namespace, cause)
        self._last_failure = now

    def _bypass(self, values: int) -> None:
        self._unreported[os.getpid()] = self.unreported + values


class _Call:
    """One call of a `ComputeCache`. It keeps its connection, which has its stall limit."""

    __slots__ = "_cache", "_connection", "_has_failed"

    def __init__(self, cache: ComputeCache) -> None:
        self._cache = cache
        self._connection: _Connection | None = None
        self._has_failed = False

    def request(self, send: Callable[..., T], *args: Any) -> T | None:
        """Return `send(connection, *args)`, or None if the agent has failed."""
        cache = self._cache
        may_retry = True
        while not self._has_failed:
            try:
                connection = self._connection
                if connection is None or not connection.ready:
                    self._connection = None
                    connection = self._connection = cache._acquire()
                    if connection is None:
                        break
                    if not connection.ready:
                        cache._attach(connection)
                return send(connection, *args)
            except _AGENT_FAILURES as error:
                if isinstance(error, Error) and not isinstance(error, AgentError | ExhaustedError):
                    raise  # a denial is an OSError too
                if type(error) is TimeoutError and error.errno is None:
                    raise  # it comes from a signal handler, and not from a system call
                if may_retry and type(error) is AgentError and self._connection:  # it has exited
                    may_retry = False
                    self.disconnect()
                    cache.close()
                    continue
                cache._fail(self._connection, error)
                self._connection = None
                break
        self._has_failed = True
        return None

    def disconnect(self) -> None:
        if self._connection:
            self._connection.close()
            self._connection = None

    def end(self) -> None:
        if connection := self._connection:
            unflushed = connection.unflushed
            connection.unflushed = 0
            if connection.buffer_size > MAX_BUFFER:
                connection.close()
            self._cache._release(connection)
            if unflushed:
                uploads.add(self._cache._pool, unflushed)

    def look_up(
        self,
        values: dict[bytes, Any],
        scope: Scope,
        placement: Placement | None,
        lookup: _Lookup | None,
    ) -> int:
        """Set the value of each key that the cache has, and return the number of these keys.

        `lookup` is the result of the first request, if the caller has made that already.
        """
        hits = 0
        keys = list(values)
        requests = [keys] if 0 < len(keys) <= _REQUEST_KEYS else list(batched(keys, _REQUEST_KEYS))
        for batch in requests:  # which grows
            lookup = lookup or self.request(_Connection.look_up, batch, scope, batch is requests[0])
            if lookup is None:
                break
            memory, (body, trailer) = lookup
            lookup = None
            if trailer and trailer.get("result"):
                self._cache._has_read = True
            too_large = {}
            for key, (start, end) in zip(batch, _SPAN.iter_unpack(body), strict=True):
                if start >= 0:
                    values[key] = decode(key, memory[start:end], placement)
                    hits += 1
                elif start == _TOO_LARGE:
                    too_large[key] = end
            if placement:
                placement.flush()  # before the next request overwrites the memory
            if too_large:
                requests += self._make_room(too_large, len(memory))
        return hits

    def _make_room(self, sizes: dict[bytes, int], buffer_size: int) -> list[list[bytes]]:
        """Enlarge the buffer for values that did not fit, and return the requests for them."""
        assert self._connection
        total = min(buffer_size + sum(sizes.values()), _GET_BYTES)
        self._connection.buffer_size = max(buffer_size, total, *sizes.values())
        small = [key for key, size in sizes.items() if size <= _GET_BYTES // 2]
        large = [[key] for key, size in sizes.items() if size > _GET_BYTES // 2]
        return [*batched(small, _REQUEST_KEYS, sizes.__getitem__, _GET_BYTES // 2), *large]

    def store(self, pairs: list[_Pair], scope: Scope) -> None:
        cache = self._cache
        if cache._has_read and cache._drain_pid != os.getpid():
            cache.drain_at_exit()
        for batch in batched(pairs, _REQUEST_KEYS, _size_of, _PUT_BYTES):
            self.request(_Connection.store, batch, scope)
            if self._has_failed:
                cache._bypass(len(batch))


# The clients for whose values this process waits at exit, by their settings. It must not keep them
# open, so it has only the environment and the greeting of each.
_undrained: dict[str, tuple[str | None, dict[str, Any]]] = {}

os.register_at_fork(after_in_child=_undrained.clear)


def _drain_all() -> None:
    while _undrained:
        _drain(*_undrained.popitem()[1])


def _drain(environment: str | None, greeting: dict[str, Any]) -> None:
    # Without an agent, there is no queue.
    with (
        contextlib.suppress(AgentError, OSError),
        contextlib.closing(_Connection(_DEADLINE_NS, environment, start=False)) as connection,
    ):
        connection.call(Op.ATTACH, args=greeting)
        connection.call(Op.DRAIN)


def _size_of(pair: _Pair) -> int:
    return len(pair[1])


def _placement_for(device: Any) -> Placement | None:
    from . import placement

    return placement.for_device(device)


def _encode_all(
    keys: list[bytes], values: Iterable[object], is_transient: bool, placement: Placement | None
) -> tuple[list[_Pair], dict[bytes, dict[int, Any]]]:
    """Pair the keys with the encoded results of `compute`.

    Also return the members of each key's value that are on the caller's device already.
    """
    files: dict[bytes, Any] = {}
    drafts: dict[bytes, Draft] = {}
    # Each value is encoded before the next is taken, because a generator may reuse its buffer.
    for index, value in enumerate(values):
        key = keys[index]
        try:
            files[key] = file = encode(value, is_transient)
        except (TypeError, InvalidError) as error:
            raise type(error)(f"encode the value of {decode_key(key)!r:.200}: {error}") from None
        if isinstance(file, Draft):
            drafts[key] = file
    known: dict[bytes, dict[int, Any]] = {}
    if drafts:
        from .placement import fetch

        places = [(key, index) for key, draft in drafts.items() for index in draft.on_devices()]
        fetched = fetch([drafts[key].members[index] for key, index in places], placement)
        for (key, index), (data, tensor) in zip(places, fetched, strict=True):
            drafts[key].members[index] = data
            if tensor is not None:
                known.setdefault(key, {})[index] = tensor
        files |= {key: draft.join() for key, draft in drafts.items()}
    return list(files.items()), known
