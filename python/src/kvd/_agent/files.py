"""File objects that stream values of up to 5 TiB.

Data comes from the agent in blocks. A shared buffer has room for two, so that this process can copy
one while the agent transfers the other. Module `sending` handles the other direction.
"""

from __future__ import annotations

import contextlib
import errno
import io
import operator
import os
import sys
from collections.abc import Iterator
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any

from .._base.tensor_bytes import is_on_device
from .._base.threads import native_call
from .._errors import ChangedError, Error, InvalidError, NotFoundError, from_failure
from .._types import Info, decode_items, encode_value
from .connection import Connection, Op, Pool, Scope, new_handle
from .saves import AtomicFile
from .sending import Sender
from .values import write_tensor

if TYPE_CHECKING:
    from typing_extensions import Buffer

    from .._base.tensor_bytes import Memory

_READ_BLOCK = 8 << 20
_MIN_READ = 4 << 10


def describe(connection: Connection, op: int, key: bytes, scope: Scope, args: object = 0) -> Info:
    """Run a STAT request, or an OPEN request, whose arguments include the handle."""
    body, trailer = connection.call(op, [key], args, scope)
    if "failures" in trailer:
        raise from_failure(trailer["failures"][0], key)
    return next(decode_items(body))


class _RawReader(io.RawIOBase):
    """A value that the agent keeps open under a handle. Each read borrows a connection."""

    mode = "rb"
    needed = 0
    """The offset up to which the caller needs data. The buffered reader asks for more."""

    def __init__(self, pool: Pool, key: bytes, scope: Scope, again: bool) -> None:
        self._pool, self._key, self._scope = pool, key, scope
        self._position = 0
        self._sequential = 0  # bytes read since the last seek
        self._handle = new_handle()
        self._pid = 0  # of the process that has opened the handle
        args = {"handle": self._handle, "again": again}
        with native_call:
            self.info = pool.run(describe, Op.OPEN, key, scope, args)
        self._pid = os.getpid()
        self.name = self.info.key

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        bases = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.info.size}
        if whence not in bases or bases[whence] + operator.index(offset) < 0:
            raise OSError(errno.EINVAL, f"cannot seek to offset {offset} with whence={whence}")
        position = bases[whence] + offset
        if position != self._position:
            self._sequential = 0
            self.needed = 0
        self._position = position
        return position

    def tell(self) -> int:
        return self._position

    def readinto(self, buffer: Buffer) -> int:
        # After a seek, return little more than the caller needs, so that random reads stay small.
        wanted = max(self.needed - self._position, self._sequential, _MIN_READ)
        size = max(0, min(self.info.size - self._position, wanted))
        target = memoryview(buffer).cast("B")[:size]
        if target:
            with native_call:
                self._pool.run(self._read, target)
        self._position += len(target)
        self._sequential += len(target)
        return len(target)

    def _read(self, connection: Connection, target: memoryview) -> None:
        slot, buffer = connection.buffer(min(len(target), 2 * _READ_BLOCK))
        memory = memoryview(buffer.memory)

        def request(done: int) -> memoryview:
            """Ask for the block after `done` bytes, and return the memory that will hold it."""
            start = done % (2 * _READ_BLOCK)
            size = min(len(target) - done, _READ_BLOCK)
            offset = self._position + done
            args = {"handle": self._handle, "offset": offset, "start": start, "size": size}
            args["until"] = self._position + len(target)  # lets the agent fetch all misses at once
            connection.send(Op.READ, args=args, slot=slot)
            return memory[start : start + size]

        requested = request(0)
        for done in range(0, len(target), _READ_BLOCK):
            while connection.receive()[1].get("result") == "reopen":
                self._reopen(connection)
                request(done)
            block = requested
            end = done + len(block)
            if end < len(target):
                requested = request(end)
            target[done:end] = block

    def _reopen(self, connection: Connection) -> None:
        """Open the value again after a fork or an agent exit."""
        handle = new_handle()  # the file's own handle must never name another version
        args = {"handle": handle, "again": True}
        with contextlib.suppress(NotFoundError):
            if describe(connection, Op.OPEN, self._key, self._scope, args) == self.info:
                self._handle = handle
                self._pid = os.getpid()
                return
            connection.call(Op.CLOSE, args=handle)
        raise ChangedError(f"key {self.name!r} changed during the read; open it again")

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        if self._pid == os.getpid() and not sys.is_finalizing():
            # If the request fails, the agent closes the value along with the client.
            with contextlib.suppress(Error, CancelledError), native_call:
                self._pool.run(Connection.call, Op.CLOSE, (), self._handle)


class Reader(io.BufferedReader):
    """A seekable binary file that reads one version of a value. See `Client.open`.

    If that version is no longer available, reads raise `ChangedError`. They never continue in
    another version.

    The cluster keeps a value that it stores itself until the file is closed, even if the key is
    overwritten or deleted. It may drop the old value earlier if the client cannot reach the key's
    shard for half a minute, or for a few seconds while the nodes' drives are nearly full, or if a
    read-only token has too many replaced values open. Once an object of a bucket has been replaced
    or deleted there, only its cached parts remain available. In a namespace that evicts, reads may
    raise `ChangedError` at any time.

    After a fork, the child opens the key again, so its reads raise `ChangedError` if the key has
    changed. The same happens if the agent, which is the helper process that performs the reads,
    exits.
    """

    info: Info
    """Describes the version that the file reads."""
    size: int
    """The length of the value in bytes."""

    def __init__(self, pool: Pool, key: bytes, scope: Scope, again: bool = False) -> None:
        # A get that opens its key `again` has already been counted as a hit or a miss.
        self._raw = _RawReader(pool, key, scope, again)
        super().__init__(self._raw, buffer_size=256 << 10)
        self.info = self._raw.info
        self.size = self.info.size

    def read(self, size: int | None = -1, /) -> bytes:
        # With an exact size, the base class allocates the result once and reads in large blocks.
        position = self.tell()
        remaining = max(0, self.size - position)
        size = remaining if size is None or size < 0 else min(size, remaining)
        self._raw.needed = position + size
        return super().read(size)

    def readinto(self, buffer: Buffer, /) -> int:
        self._raw.needed = self.tell() + memoryview(buffer).nbytes
        return super().readinto(buffer)


class Writer(AtomicFile):
    """A binary file that replaces a value atomically when it is closed. See `Client.open`.

    The file is stored, or the program is told:

    - If a write or `close` raises an error, or an error ends the `with` block, the key is left
      unchanged. Writes are buffered, so the failure of one may be raised by a later call.
    - A file that may be incomplete is discarded too. That is the case if `sys.exit` or the end of a
      generator leaves its block, if it is never closed or only by a finalizer, or if it is closed
      while an exception that began after it was opened is being handled. The last does not apply to
      an append, or to `StopIteration`.
    - Such a loss is logged. The next `Client.flush` that covers the key then raises `InvalidError`,
      or else the process exits with status 1. If the file was never closed, opening another key for
      writing raises that error too, except in an `except` block.
    - Calling `abort`, or storing the key, settles the loss.
    - A loss in the worker of a pool, an executor or a data loader also fails the main process. In
      another daemonic process whose parent has not imported kvd, `close` raises the loss.
    """

    version = 0
    """The version of the value, once the file is closed."""

    _connection: Connection | None = None  # None once committed or aborted

    def __init__(
        self, pool: Pool, key: bytes, options: dict[str, Any], append: bool = False
    ) -> None:
        self._sender = Sender(pool)
        self._pool = pool
        self._error: BaseException | None = None
        op = Op.APPEND if append else Op.CREATE
        self._connection, (_, trailer) = pool.begin(Connection.call, op, [key], options)
        self._position: int = trailer.get("result", 0)
        super().__init__(pool, key, append)

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: Memory, /) -> int:
        if is_on_device(data):
            with self._use_connection():
                return write_tensor(data, self.write)
        view = encode_value(data)
        with self._use_connection() as connection:
            self._sender.write(connection, view)
            self._position += len(view)
        self._written()
        return len(view)

    @property
    def usable(self) -> bool:
        """Whether this process can still commit the file."""
        return self._connection is not None and not self._connection.closed

    def _store(self) -> None:
        self._commit()

    def _drop(self) -> None:
        connection, self._connection = self._connection, None
        self._sender.close()
        if connection:
            connection.close()
        super()._drop()

    def _commit(self) -> None:
        try:
            with self._use_connection() as connection:
                self._sender.flush(connection)
                _, trailer = connection.mutate(Op.COMMIT)
            self.version, self._connection = trailer["result"], None
            self._stored()
            self._pool.release(connection)
        finally:
            self._drop()

    @contextlib.contextmanager
    def _use_connection(self) -> Iterator[Connection]:
        """Use the connection and abort on any error, so a partial value cannot be committed."""
        if self._error:
            raise self._error
        if not self._connection or self._connection.closed:
            raise InvalidError(f"file {self.name!r} is closed or was opened in the parent process")
        try:
            yield self._connection
        except BaseException as error:
            self._error = error
            self._connection.close()
            self._failed(error)
            raise
