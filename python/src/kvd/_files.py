"""File objects that stream values of any size."""

from __future__ import annotations

import contextlib
import errno
import io
import logging
import operator
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ._connection import Connection, Op, Pool
from ._errors import AgentError, ChangedError, InvalidError, NotFoundError, from_failure
from ._types import Info, decode_items, decode_key, encode_value

if TYPE_CHECKING:
    from typing_extensions import Buffer

_READ_BLOCK = 8 << 20
_WRITE_BLOCK = 1 << 20


def describe(connection: Connection, op: int, key: bytes, level: int) -> Info:
    """Run a STAT or OPEN request."""
    body, trailer = connection.call(op, [key], level=level)
    if "failures" in trailer:
        raise from_failure(trailer["failures"][0], key)
    return next(decode_items(body))


class _RawReader(io.RawIOBase):
    mode = "rb"
    _connection: Connection | None = None

    def __init__(self, pool: Pool, key: bytes, level: int) -> None:
        self._pool, self._key, self._level = pool, key, level
        self._position = 0
        self._connection, self.info = pool.begin(describe, Op.OPEN, key, level)
        self.name = self.info.key

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        bases = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.info.size}
        if whence not in bases or bases[whence] + operator.index(offset) < 0:
            raise OSError(errno.EINVAL, f"cannot seek to offset {offset} with whence={whence}")
        self._position = bases[whence] + offset
        return self._position

    def readinto(self, buffer: Buffer) -> int:
        size = max(0, min(self.info.size - self._position, _READ_BLOCK))
        target = memoryview(buffer).cast("B")[:size]
        if not target:
            return 0
        if self._connection and self._connection.ready:
            with contextlib.suppress(AgentError):
                return self._read(self._connection, target)
        self._connection, size = self._pool.begin(self._reopen_and_read, target)
        return size

    def _read(self, connection: Connection, target: memoryview) -> int:
        size = len(target)
        slot, buffer = connection.buffer(size)
        connection.call(Op.READ, args={"offset": self._position, "size": size}, slot=slot)
        target[:] = memoryview(buffer.memory)[:size]
        self._position += size
        return size

    def _reopen_and_read(self, connection: Connection, target: memoryview) -> int:
        """Reopen the value and read from it after a fork, an interrupt or an agent exit."""
        with contextlib.suppress(NotFoundError):
            if describe(connection, Op.OPEN, self._key, self._level) == self.info:
                return self._read(connection, target)
        raise ChangedError(f"key {self.name!r} changed during the read; open it again")

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection:
            self._pool.release(connection)
        super().close()


class Reader(io.BufferedReader):
    """A seekable binary file that reads one version of a value. See `Client.open`.

    If the key is overwritten or deleted, that version stays readable for a grace period. After
    that, reads raise `ChangedError`.
    """

    info: Info
    size: int

    def __init__(self, pool: Pool, key: bytes, level: int) -> None:
        raw = _RawReader(pool, key, level)
        super().__init__(raw, buffer_size=256 << 10)
        self.info, self.size = raw.info, raw.info.size

    def read(self, size: int | None = -1, /) -> bytes:
        # With an exact size, the base class allocates the result once and reads in large blocks.
        remaining = max(0, self.size - self.tell())
        return super().read(remaining if size is None or size < 0 else min(size, remaining))


class Writer(io.BufferedIOBase):
    """A binary file that replaces a value atomically when it is closed. See `Client.open`.

    The key is left unchanged if a write fails, the `with` block raises an exception or the file is
    never closed.
    """

    mode = "wb"
    version = 0
    """The version of the value, once the file is closed."""

    _connection: Connection | None = None  # None once committed or aborted

    def __init__(self, pool: Pool, key: bytes, options: dict[str, Any]) -> None:
        self.name = decode_key(key)
        self._pool = pool
        self._pending = bytearray()
        self._position = 0
        self._error: BaseException | None = None
        self._connection, _ = pool.begin(Connection.call, Op.CREATE, [key], options)

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return self._position

    def write(self, data: Buffer, /) -> int:
        view = encode_value(data)
        with self._use_connection() as connection:
            for start in range(0, len(view), _WRITE_BLOCK):
                self._pending += view[start : start + _WRITE_BLOCK]
                if len(self._pending) >= _WRITE_BLOCK:
                    connection.call(Op.WRITE, [self._pending])
                    self._pending.clear()
            self._position += len(view)
        return len(view)

    def close(self) -> None:
        """Commit the value. Raises the same errors as `Client.put`."""
        if not self.closed:
            self._commit()

    def abort(self) -> None:
        """Close the file and discard its contents, unless they are already committed."""
        connection, self._connection = self._connection, None
        if connection:
            connection.close()
        super().close()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.close()
        else:
            self.abort()

    def __del__(self) -> None:
        # Do not close the file as the base class would: closing blocks and commits incomplete data.
        if self._connection and self._connection.ready:
            logging.getLogger("kvd").warning("discarding %r: the file was not closed", self.name)
        self.abort()

    def _commit(self) -> None:
        try:
            with self._use_connection() as connection:
                connection.call(Op.WRITE, [self._pending])
                _, trailer = connection.mutate(Op.COMMIT)
            self.version, self._connection = trailer["result"], None
            self._pool.release(connection)
        finally:
            self.abort()

    @contextlib.contextmanager
    def _use_connection(self) -> Iterator[Connection]:
        """Use the connection and abort on any error, so a partial value cannot be committed."""
        if self._error:
            raise self._error
        if not self._connection or not self._connection.ready:
            raise InvalidError(f"file {self.name!r} is closed or was opened in the parent process")
        try:
            yield self._connection
        except BaseException as error:
            self._error = error
            self._connection.close()
            raise
