"""Connections to the agent. The Go package internal/frontend/agent documents the protocol."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import select
import socket
import struct
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple, TypeVar

from .._base.compat import AGENT_PROTOCOL
from .._base.log import log
from .._base.threads import raise_if_canceled
from .._errors import (
    AgentError,
    Error,
    ExhaustedError,
    InvalidError,
    LockLostError,
    OutcomeUnknownError,
    from_failure,
)
from . import process, uploads
from .buffer import SharedBuffer

T = TypeVar("T")
Fields = Sequence[bytes | bytearray | memoryview]
Response = tuple[bytes, dict[str, Any]]  # body and trailer

COPY_SLOT = 3
"""The last buffer slot. Callers never get views of it, so it is always available for reads."""
OUTAGE_LOG_SECONDS = 30
"""The time between the warnings about one outage."""

_ATTEMPTS = 3
_MAX_IDLE = 32
_MIN_SHARED_PUT = 32 << 10  # in bytes; a smaller batch is not worth mapping a buffer for
_SPIN_SECONDS = 60e-6
_ABANDON_MS = 3_000
_CANCEL_WARNING_MS = 10_000
_HEADER = struct.Struct("II")
SPAN = struct.Struct("QQ")
_ONE_KEY = struct.Struct("BBHIqIII")
_NO_SIGPIPE = int(socket.MSG_NOSIGNAL)
_LOG_LEVELS = {"WARN": logging.WARNING, "ERROR": logging.ERROR}

new_handle = itertools.count(1).__next__
"""Returns an unused number, under which the agent can keep a reader or a segment open."""

_connections: weakref.WeakSet[Connection] = weakref.WeakSet()


def _close_inherited() -> None:
    for connection in list(_connections):
        connection.close()


os.register_at_fork(after_in_child=_close_inherited)


def _new_socket(timeout: float) -> socket.socket:
    """Return a socket that raises `BlockingIOError` after `timeout` seconds without progress."""
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(None)  # a Python timeout would add a poll to every send and receive
    timeval = struct.pack("ll", int(timeout), int(timeout % 1 * 1e6))
    for option in socket.SO_RCVTIMEO, socket.SO_SNDTIMEO:
        sock.setsockopt(socket.SOL_SOCKET, option, timeval)
    return sock


class HungError(AgentError):
    """The agent is running, but does not answer."""

    def __init__(self, message: str = "the kvd-agent helper process is not responding") -> None:
        super().__init__(message)


class Op:
    """Operation codes. They are plain integers because enum lookups would slow down a get."""

    HELLO, MAP, GET, GET_LISTED, PUT, DELETE, LIST, STAT = range(8)
    OPEN, READ, CLOSE, CREATE, WRITE, COMMIT, STATS, METER = range(8, 16)
    COPY, APPEND, GET_AT, LISTING, RESOLVE, REVISIONS, TAG, DELETE_TAG = range(16, 24)
    DIFF, WARM, FLUSH, OWNERS, OWNER_OF = range(24, 29)
    GET_RANGES, PREFETCH, RUN_OWNERS = range(29, 32)
    WAIT, ADD, LOCK, UNLOCK = range(33, 37)
    SAVE_REVISION, REOPEN = range(37, 39)
    FILL, FILL_RANGES, TREE = range(39, 42)
    ATTACH, LOOKUP, STORE, DRAIN = range(42, 46)


class Scope(NamedTuple):
    """Which state of a namespace a request reads, and how long it may take."""

    level: int = 0
    """The consistency, from `encode_consistency`, or zero for the default."""
    revision: bytes = b""
    """The agent's reference to a revision, or empty for a live read."""
    timeout_ns: int = 0
    """Zero selects the client's timeout. No other pauses while the bucket is down."""

    @property
    def revision_id(self) -> str | None:
        return self.revision.partition(b"?")[0].decode() or None


_DEFAULT_SCOPE = Scope()


class Connection:
    """A socket and its shared buffers, used by one caller at a time."""

    backend = ""
    """The ID of the agent's SDK client that serves this connection."""
    closed = False
    ready = False
    """Whether a request may be sent. It stays false after an interrupted call, so that a late
    response can never be mistaken for that of another request."""
    unflushed = 0
    """The version of a change that awaits upload, until the connection returns to its pool."""

    def __init__(self, timeout_ns: int, environment: str | None = None, start: bool = True) -> None:
        self._environment = environment  # see process.connect
        self._timeout = max(timeout_ns / 1e9, 1)  # a second tolerates scheduling delays
        self._socket = _new_socket(self._timeout)
        self._poller = select.poll()
        self._poller.register(self._socket, select.POLLIN)
        self._spin = True
        self._surplus = b""  # the start of the next part of a response
        self._buffers: dict[int, SharedBuffer] = {}
        self._close_socket = weakref.finalize(self, self._socket.close)
        self._close_socket.atexit = False  # atexit handlers may still need the socket
        _connections.add(self)
        process.connect(self._socket, environment, start)

    def __del__(self) -> None:
        # The finalizer of a file in the same reference cycle may return this connection to its
        # pool, although the collector has already closed the socket.
        self.ready, self.closed = False, True

    def close(self) -> None:
        self.ready, self.closed = False, True
        self._close_socket()
        self._buffers.clear()

    def call(
        self,
        op: int,
        fields: Fields = (),
        args: object = None,
        scope: Scope = _DEFAULT_SCOPE,
        slot: int = 0,
    ) -> Response:
        self.send(op, fields, args, scope, slot)
        return self.receive()

    def get(self, key: bytes, scope: Scope, buffer_size: int) -> tuple[bytes, Any]:
        """Return one value and the failures, without the overhead of a batch."""
        slot, buffer = self.buffer(buffer_size)
        self.send_key(Op.GET, key, scope, slot)
        body, trailer = self.receive()
        start, end = SPAN.unpack(body)
        return buffer.memory[start:end], trailer.get("failures")

    def send_key(self, op: int, key: bytes, scope: Scope, slot: int) -> None:
        """A faster `send` for one field and no arguments."""
        level, revision, timeout = scope
        header = _ONE_KEY.pack(op, level, slot, 2, timeout, len(revision), 0, len(key))
        self._write(header + revision + key)

    def mutate(
        self,
        op: int,
        fields: Fields = (),
        args: object = None,
        slot: int = 0,
        scope: Scope = _DEFAULT_SCOPE,
        on_part: Callable[[Response], None] | None = None,
    ) -> Response:
        """Like `call`, for a request that must not be repeated once it has been sent.

        If the response has several parts, `on_part` gets all but the last.
        """
        try:
            self.send(op, fields, args, scope, slot)
            response = self._receive_outcome()
            while on_part and "more" in response[1]:
                on_part(response)
                response = self._receive_outcome()
            return response
        except BaseException as error:
            if not self.ready and not isinstance(error, Error):
                self._await_abandoned()
            raise

    def _receive_outcome(self) -> Response:
        try:
            return self.receive()
        except AgentError as error:
            raise OutcomeUnknownError(f"the write may have been applied: {error}") from error

    def _await_abandoned(self) -> None:
        """Wait until the agent has finished or canceled an interrupted write.

        Otherwise that write could overtake the next one, such as a cleanup after Ctrl-C. Another
        interrupt ends the wait, and so does `_ABANDON_MS` if the agent hangs.
        """
        if not self.closed:
            self.shut_down()
            self._poller.modify(self._socket, select.POLLHUP)
            self._poller.poll(_ABANDON_MS)

    def put(self, keys: Fields, values: Fields, options: dict[str, Any]) -> Response:
        """Store a value under each key. Large batches reach the agent through shared memory."""
        sizes = list(map(len, values))
        total = sum(sizes)
        if total < _MIN_SHARED_PUT:
            fields = list(itertools.chain.from_iterable(zip(keys, values, strict=True)))
            return self.mutate(Op.PUT, fields, options)
        slot, buffer = self.buffer(total)
        buffer.write(values)
        return self.mutate(Op.PUT, keys, {**options, "sizes": sizes}, slot)

    def delete(self, keys: Fields, options: dict[str, Any]) -> Response:
        return self.mutate(Op.DELETE, keys, options)

    def proceed(self) -> Response:
        """Tell the agent that this process is running, and return the response's next part."""
        self._write(b"\0")
        return self.receive()

    def fill(self, fd: int, op: int, fields: Fields, args: object, scope: Scope) -> Response:
        """Like `call`, for a request that writes to the segment whose descriptor is `fd`.

        Whatever it raises, it first waits until the agent has stopped writing.
        """
        try:
            response = self.call(op, fields, args, scope)
            if "more" not in response[1]:
                return response
            self._send_descriptor(fd)
            return self.receive()
        finally:
            if not self.ready:
                self._cancel()

    def shut_down(self) -> None:
        """Make the agent cancel the request and end the connection. Any thread may call this."""
        with contextlib.suppress(OSError):  # it has ended already
            self._socket.shutdown(socket.SHUT_WR)

    def _send_descriptor(self, fd: int) -> None:
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", fd)
        try:
            self._socket.sendmsg([b"\0"], [rights], _NO_SIGPIPE)
        except ConnectionError as error:
            raise AgentError("the kvd-agent helper process exited") from error

    def _cancel(self) -> None:
        """Cancel the request, and wait until the agent has ended the connection or has died.

        No timeout applies, and the exception of a signal handler is raised only afterwards.
        """
        interruptions = []
        while not self.closed:
            try:
                self.shut_down()
                self._poller.modify(self._socket, select.POLLHUP)
                while not self._poller.poll(_CANCEL_WARNING_MS):
                    log.warning("waiting until kvd-agent stops writing to a tensor, or is killed")
                self.close()
            except BaseException as error:
                interruptions = [error]
        if interruptions:
            raise interruptions.pop()  # a variable would keep it, and the tensor, in a cycle

    def send(
        self,
        op: int,
        fields: Fields = (),
        args: object = None,
        scope: Scope = _DEFAULT_SCOPE,
        slot: int = 0,
    ) -> None:
        fields = (b"" if args is None else json.dumps(args).encode(), *fields)
        count = len(fields)
        fixed = op, scope.level, slot, count, scope.timeout_ns, len(scope.revision)
        header = struct.pack(f"BBHIqI{count}I", *fixed, *map(len, fields))
        self._write(b"".join((header, scope.revision, *fields)))

    def _write(self, request: bytes) -> None:
        self.ready = False
        try:
            self._socket.sendall(request, _NO_SIGPIPE)
        except BlockingIOError:  # a running agent reads each request at once
            raise HungError from None
        except ConnectionError as error:
            raise AgentError("the kvd-agent helper process exited") from error

    def has_response(self) -> bool:
        """Report whether `receive` would return without waiting for the request."""
        return bool(self._poller.poll(0))

    def has_ended(self) -> bool:
        """Report whether the agent has ended a connection that has been shut down."""
        poller = select.poll()  # of its own, because several threads may ask
        poller.register(self._socket, select.POLLHUP)
        return bool(poller.poll(0))

    def receive(self) -> Response:
        """Return the response, or its next part."""
        while True:
            data = self._surplus or self._await_response()
            if len(data) < 8:
                data += self._read(8 - len(data))
            body_size, trailer_size = _HEADER.unpack_from(data)
            size = 8 + body_size + trailer_size
            if len(data) < size:
                data += self._read(size - len(data))
            self._surplus = data[size:]
            if not trailer_size:
                self.ready = True
                return data[8:], {}
            trailer = json.loads(data[8 + body_size : size])
            self.ready = "more" not in trailer and "interim" not in trailer
            # A request that has failed may still have made some of its changes.
            self.unflushed = trailer.get("unflushed") or self.unflushed
            for record in trailer.get("logs", ()):
                _emit(**record)
            if "outage" in trailer:
                raise_if_canceled()
                _outage_warning.emit(trailer["outage"])
            if "error" in trailer:
                raise from_failure(trailer["error"])
            if "interim" not in trailer:
                return data[8 : 8 + body_size], trailer

    def _await_response(self) -> bytes:
        """Return the first bytes of the response.

        Going to sleep and waking up takes longer than a small get, so poll first if the previous
        response arrived quickly.
        """
        deadline = time.perf_counter() + _SPIN_SECONDS
        while self._spin and time.perf_counter() < deadline:
            if self._poller.poll(0):
                break
            os.sched_yield()
        else:
            self._before_sleep()
        data = self._read_some(8192)
        self._spin = time.perf_counter() < deadline + _SPIN_SECONDS
        return data

    def _before_sleep(self) -> None:
        """Let a subclass limit the wait for a response that has not arrived yet."""

    def _read_some(self, limit: int, flags: int = 0) -> bytes:
        while True:
            try:
                if data := self._socket.recv(limit, flags):
                    return data
            except BlockingIOError:
                self._check_agent()  # a listing or a job can outlast the timeout
                continue
            except ConnectionError:
                pass
            raise AgentError("the kvd-agent helper process exited")

    def _check_agent(self) -> None:
        """Raise `AgentError` unless the agent closes an empty connection within the timeout."""
        try:
            with _new_socket(self._timeout) as probe:
                process.connect(probe, self._environment)
                probe.shutdown(socket.SHUT_WR)
                probe.recv(1)
        except BlockingIOError:
            raise HungError from None
        except OSError:
            pass  # a local failure, such as too many open files, says nothing about the agent

    def _read(self, size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            data += self._read_some(size - len(data))
        return data

    def buffer(self, size: int) -> tuple[int, SharedBuffer]:
        """Return a buffer of at least `size` bytes that no view refers to, and its slot."""
        slot = 0
        while (buffer := self._buffers.get(slot)) and buffer.leased():
            slot += 1
        if not buffer or not buffer.reusable(size):
            # Forget the old buffer first: the agent stops using it even if _map is interrupted.
            self._buffers.pop(slot, None)
            buffer = self._buffers[slot] = self._map(slot, 1 << (size - 1).bit_length())
        return slot, buffer

    def _map(self, slot: int, size: int) -> SharedBuffer:
        self.send(Op.MAP, args=size, slot=slot)
        self._read_some(1, socket.MSG_PEEK)  # raises AgentError if no response arrives
        # socket.recv_fds imports a module, which fails if a finalizer writes during the shutdown.
        _, messages, _, _ = self._socket.recvmsg(1, socket.CMSG_LEN(struct.calcsize("i")))
        rights = (data for _, kind, data in messages if kind == socket.SCM_RIGHTS)
        fds = [fd for data in rights for (fd,) in struct.iter_unpack("i", data)]
        try:
            self.receive()
            if not fds:
                raise ExhaustedError("failed to map a buffer: too many open files; raise ulimit -n")
            return SharedBuffer(fds[0], size)
        finally:
            for fd in fds:
                os.close(fd)


class Cancellation:
    """Lets one thread cancel the fills of others."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._canceled = False
        self._connections: set[Connection] = set()

    def fill(self, connection: Connection, *args: Any) -> Response:
        """Like `Connection.fill`, but raise `CancelledError` once `cancel` has been called."""
        with self._lock:
            if self._canceled:
                raise CancelledError
            self._connections.add(connection)
        try:
            return connection.fill(*args)
        finally:
            with self._lock:
                self._connections.remove(connection)
                if self._canceled:
                    connection.close()  # it has been shut down, even if its response came first
                    raise CancelledError

    def cancel(self) -> None:
        with self._lock:
            self._canceled = True
            for connection in self._connections:
                connection.shut_down()


def _emit(time: str, level: str, msg: str, sdk: str = "", **attributes: object) -> None:
    details = "".join(f" {name}={value!r}" for name, value in attributes.items())
    log.log(_LOG_LEVELS.get(level, logging.INFO), "%s%s", msg, details)


class _OutageWarning:
    """Says why calls wait, at one rate however many of them there are."""

    def __init__(self) -> None:
        self._due = 0.0

    def emit(self, cause: str) -> None:
        now = time.monotonic()
        if now >= self._due:
            self._due = now + OUTAGE_LOG_SECONDS
            log.warning("waiting until this is over, since no timeout= was given: %s", cause)


_outage_warning = _OutageWarning()


class Pool:
    """The idle connections of one client.

    Its pickle has only the settings, because `datasets.map`, for example, finds earlier results by
    the pickle of its function. What a copy needs besides comes from `multiprocessing`, or from the
    original if that is in the same process. Any other copy connects like a new client.

    It relies on atomic list operations instead of a lock, which a fork or a signal handler could
    find held forever.
    """

    def __init__(self, settings: dict[str, Any]) -> None:
        self._initialize(settings)
        _originals[self._id] = self

    def _initialize(self, settings: dict[str, Any]) -> None:
        self._settings = settings
        self.environment = process.local_environment() if settings["local"] else None
        self._store_variables = process.store_variables()  # may hold a secret
        self._id = os.urandom(16).hex()
        # The backend that this client has opened. Copies keep it, so that a new worker does not
        # make the job ask the origin again.
        self._backend = ""
        self.timeout_ns: int = settings["timeout"]
        self._hello: dict[str, Any] = {}  # the agent's latest answer to Op.HELLO
        self.is_closed = False
        self._idle: list[Connection] = []
        self.locks: set[Connection] = set()  # those that hold a lock
        # The agent discards its counters and open readers with their last connection.
        # The anchor carries no calls, so an interrupt or an aborted file never closes it.
        self._anchor: Connection | None = None
        self.buffer_size = 1 << 20  # grows to fit the client's batches
        self.local = threading.local()  # what each thread keeps until the client is closed

    def _peers(self) -> list[Pool]:
        """Return the open clients with equal settings that this process has created."""
        pools = (reference() for reference in _originals.valuerefs())
        return [p for p in pools if p and not p.is_closed and p._settings == self._settings]

    def __getstate__(self) -> dict[str, Any]:
        # The environment selects the credentials, so it must tell such clients apart.
        is_ambiguous = any(peer.environment != self.environment for peer in self._peers())
        environment = self.environment if is_ambiguous else None
        return {"settings": self._settings, "closed": self.is_closed, "environment": environment}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._initialize(dict(state["settings"]))
        self.is_closed = state["closed"]
        self.environment = state["environment"] or self.environment
        for peer in self._peers():
            if state["environment"] in (None, peer.environment):
                self.environment = peer.environment
                self._backend = peer._backend

    def _inheritance(self) -> dict[str, Any]:
        """Return the attributes that a copy in a child process takes over."""
        return {name: value for name, value in vars(self).items() if name not in _PER_PROCESS}

    def clone(self) -> Pool:
        """Return a pool of the same client that outlives this one.

        It keeps the client open in the agent, so that the cluster does not drop the namespace as
        idle, but it holds none of this pool's buffers.
        """
        clone = _inherit(self._inheritance())
        clone._anchor = self._anchor
        clone.is_closed = False
        return clone

    @property
    def settings_key(self) -> str:
        """A string that is equal for the clients of one URL, token and timeline."""
        return repr(self._settings)

    @property
    def namespace(self) -> str:
        return str(self._settings["namespace"])

    @property
    def has_connected(self) -> bool:
        return bool(self._hello)

    @property
    def evicts(self) -> bool:
        """Whether the client has connected to a namespace that evicts."""
        return bool(self._hello.get("evicts"))

    def connect(self) -> None:
        self.run(lambda connection: None)

    def try_to_connect(self) -> None:
        """Like `connect`, but an outage raises `UnavailableError` within five seconds."""
        self._anchor = self._connect(allow_unavailable=True)

    def _described(self, name: str) -> Any:
        if not self.has_connected:
            self.connect()
        return self._hello[name]

    @property
    def cluster(self) -> str:
        """The cluster's ID."""
        return str(self._described("cluster"))

    @property
    def origin(self) -> str:
        """The URL that the namespace caches, if any."""
        return str(self._described("origin"))

    @property
    def url(self) -> str:
        """The canonical URL that keys are relative to, if there is an origin."""
        return str(self._described("url"))

    @property
    def nested_urls(self) -> list[str]:
        return list(self._described("nested_urls") or ())

    def is_granted(self, url: str) -> bool:
        """Report whether the token may open a directory above `self.url`, given with its slash."""
        return url.startswith(self._described("granted_url"))

    @property
    def writes_back(self) -> bool:
        return bool(self._described("writes_back"))

    def is_current(self, connection: Connection) -> bool:
        """Report whether `connection` belongs to this process and to the agent now in use."""
        anchor = self._anchor
        return connection.ready and anchor is not None and anchor.backend == connection.backend

    def run(self, call: Callable[..., T], *args: Any) -> T:
        """Return `call(connection, *args)`, retrying with a new agent if the agent exits."""
        connection, result = self.begin(call, *args)
        self.release(connection)
        return result

    def begin(self, call: Callable[..., T], *args: Any) -> tuple[Connection, T]:
        """Like `run`, but also return the connection, which the caller must release."""
        attempts = _ATTEMPTS
        while True:
            connection = None
            try:
                connection = self._acquire()
                return connection, call(connection, *args)
            except BaseException as error:
                if connection:
                    self.release(connection)
                attempts -= 1
                if not isinstance(error, AgentError) or not attempts:
                    raise
                log.info("reconnecting: %s", error)
                self._idle = []  # the idle connections use the same failed agent

    def stream(self, op: int, fields: Fields, args: object, scope: Scope) -> Iterator[Response]:
        """Yield the parts of a response. Closing the iterator cancels the request.

        Raises:
            AgentError: The agent exited or this process was forked after the first part.
        """
        connection, part = self.begin(Connection.call, op, fields, args, scope)
        try:
            while "more" in part[1]:
                yield part
                if connection.closed:
                    raise AgentError("cannot continue an iteration that the parent process began")
                part = connection.receive()
        finally:
            self.release(connection)
        yield part

    def flush(self, prefix: bytes, args: dict[str, int]) -> Iterator[dict[str, Any]]:
        """Wait for uploads, and meanwhile yield the fields of each `Backlog`."""
        for _, trailer in self.stream(Op.FLUSH, [prefix], args, Scope()):
            if "result" in trailer:
                yield trailer["result"]

    @property
    def timeline(self) -> str:
        """The history of writes that the client has seen. It is empty unless it can be fenced."""
        return str(self._settings["timeline"])

    def reopen(self) -> None:
        """Disregard the metadata that has been cached so far, as if the client were new."""
        self.run(Connection.call, Op.REOPEN)

    def shrink(self) -> None:
        """Close one idle connection, if there is any, to free its buffers."""
        if connection := self._pop():
            connection.close()

    def release(self, connection: Connection) -> None:
        unflushed = connection.unflushed
        connection.unflushed = 0
        if connection.ready and not self.is_closed and len(self._idle) < _MAX_IDLE:
            self._idle.append(connection)
        else:
            connection.close()
        if unflushed:
            uploads.add(self, unflushed)

    def close(self) -> None:
        self.is_closed = True
        self.local = threading.local()
        while self.locks:
            self.locks.pop().close()
        if self._anchor:
            self._anchor.close()
        while connection := self._pop():
            connection.close()

    def _pop(self) -> Connection | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _acquire(self) -> Connection:
        while connection := self._pop():
            if connection.ready:  # false if inherited through a fork
                return connection
        if self.is_closed:
            raise InvalidError("the client is closed")
        connection, anchor = self._connect(), self._anchor
        if anchor and anchor.ready and anchor.backend == connection.backend:
            return connection
        self._anchor = connection
        return self._connect()

    def greeting(self) -> dict[str, Any]:
        """Return the arguments of a connection's first request."""
        program = os.path.basename(sys.argv[0]) if sys.argv else ""  # it is None during shutdown
        return {
            "protocol": AGENT_PROTOCOL,
            "settings": {**self._settings, "store_variables": self._store_variables},
            "name": f"{program or 'python'}@{socket.gethostname()}:{os.getpid()}",
            "owner": f"{self._id}/{os.getpid()}",
            "backend": self._backend,
        }

    def check_locks(self, connection: Connection) -> None:
        """Refuse a new connection whose agent would not fence the writes under this one's locks."""
        if any(not c.closed and c.backend != connection.backend for c in list(self.locks)):
            connection.close()
            raise LockLostError("lock lost: the kvd-agent helper process exited; release the lock")

    def _connect(self, allow_unavailable: bool = False) -> Connection:
        hello = self.greeting() | {"allow_unavailable": allow_unavailable}
        connection = Connection(self.timeout_ns, self.environment)
        try:
            _, trailer = connection.call(Op.HELLO, args=hello)
            connection.backend = trailer["result"]["backend"]
            if connection.backend != self._backend:  # it may be older than this client
                connection.call(Op.REOPEN)
                self._backend = connection.backend
        except BaseException:
            connection.close()
            raise
        self.check_locks(connection)
        self._hello = trailer["result"]
        # With this, the client stays fenced in a new agent, after a fork and in a pickled copy.
        self._settings["timeline"] = trailer["result"]["timeline"]
        return connection


_PER_PROCESS = "_idle", "locks", "_anchor", "local"
_originals = weakref.WeakValueDictionary[str, Pool]()  # the pools that are not copies, by ID


def _inherit(attributes: dict[str, Any]) -> Pool:
    pool = object.__new__(Pool)
    vars(pool).update(attributes, _idle=[], locks=set(), _anchor=None, local=threading.local())
    return pool


ForkingPickler.register(Pool, lambda pool: (_inherit, (pool._inheritance(),)))
uploads.wait_for_children_at_exit(_inherit)
