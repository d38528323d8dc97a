"""The file objects of the fsspec file system."""

from __future__ import annotations

import contextlib
import errno
import io
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.caching import BaseCache
from fsspec.compression import compr
from fsspec.spec import AbstractBufferedFile

from .._agent import saves
from .._agent.connection import Op, Pool, Scope
from .._agent.files import Reader, Writer, describe
from .._client import Client
from .._errors import ConflictError, Error, InvalidError, NotFoundError
from .._types import encode_consistency, encode_key
from .listings import changing

if TYPE_CHECKING:
    from typing_extensions import Buffer

COPY_BLOCK = 4 << 20

_A = TypeVar("_A")
_R = TypeVar("_R")


class ReadFile(AbstractBufferedFile):  # type: ignore[misc]
    """Reads one version of a value. It takes ownership of `reader`.

    The reader already buffers and reads ahead, so there is normally no fsspec cache on top of it.

    DuckDB's threads seek and read in one file without a lock. So, as in other fsspec files, a read
    takes its position before it lets another thread run.
    """

    loc: int

    def __init__(
        self, fs: AbstractFileSystem, reader: Reader, details: dict[str, Any], **options: Any
    ) -> None:
        self._reader = reader
        self._shared = _SharedReader(reader)
        # A method of the file would put it in a cycle with its cache, so that it stays open longer.
        self._fetch_range = self._shared.read_range
        self.details = details
        self.name = details["name"]
        super().__init__(fs, details["name"], "rb", **options)

    # The base class implements the next two methods by copying whole blocks.

    def readinto(self, buffer: Buffer) -> int:
        if type(self.cache) is not BaseCache:
            return int(super().readinto(buffer))
        size = self._shared.call_at(self.loc, self._reader.readinto, buffer)
        self.loc += size
        return size

    def readline(self, size: int | None = -1) -> bytes:
        line = self._shared.call_at(self.loc, self._reader.readline, size)
        self.loc += len(line)
        return line

    def close(self) -> None:
        super().close()
        if self.closed:
            self._reader.close()


class _SharedReader:
    """Keeps each seek of a reader together with the read that follows it."""

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._lock = threading.RLock()  # a signal handler must not wait for its own thread
        self._reading = False

    def call_at(self, position: int, read: Callable[[_A], _R], argument: _A) -> _R:
        with self._lock:
            if self._reading:
                raise RuntimeError(
                    "cannot read a file while this thread is reading it, as in a signal handler; "
                    "open the file again"
                )
            try:
                self._reading = True
                self._reader.seek(position)
                return read(argument)
            finally:
                self._reading = False

    def read_range(self, start: int, end: int) -> bytes:
        return self.call_at(start, self._reader.read, max(0, end - start))


class WriteFile(Writer):
    """A writer that can defer its commit to the end of an fsspec transaction.

    Like every fsspec file, and unlike `Writer`, it is committed when it is garbage-collected. But
    nothing tells a forgotten `close` from a save that has failed, so such a file never replaces
    another. It is discarded instead, as module `saves` describes.
    """

    blocksize = COPY_BLOCK

    def __init__(
        self,
        fs: AbstractFileSystem,
        client: Client,
        key: str,
        autocommit: bool,
        options: dict[str, Any],
        append: bool,
    ) -> None:
        # A transaction has yet to commit the files that were closed before this one is opened.
        options = {**options, "ordered_by_commit": not autocommit}
        saves.raise_unclosed(client._pool, encode_key(key))
        self.autocommit = autocommit
        super().__init__(client._pool, encode_key(key), options, append)
        self.fs = fs
        self.path = fs._strip_protocol(f"{client.namespace}/{key}")
        self.full_name = fs.unstrip_protocol(self.path)
        self._exclusive = options["if_version"] == 0
        # Refer to the connection from outside the file. If both were garbage in one reference
        # cycle, the collector would close the connection before __del__ could commit.
        weakref.finalize(self, id, self._connection).atexit = False

    @property
    def loc(self) -> int:
        return self.tell()

    def flush(self, force: bool = False) -> None:
        """Do nothing. As in object stores, the contents are stored when the file is closed."""

    def _store(self) -> None:
        if self.autocommit:
            self.commit()
        io.BufferedIOBase.close(self)

    def commit(self) -> None:
        try:
            with changing(self.path):
                self._commit()
        except ConflictError as error:
            if self._exclusive:
                raise FileExistsError(errno.EEXIST, str(error), self.path) from error
            raise
        self.fs._file_created(self.path)

    def discard(self) -> None:
        self._discard_with_transaction()

    def _can_store_unclosed(self) -> bool:
        return self.usable and (self.mode == "ab" or is_absent(self._pool, self.name))

    def __reduce__(self) -> Any:
        raise InvalidError(f"cannot pickle {self.path!r}: it is open for writing")


class CompressedFile(io.BufferedIOBase):
    """A compressor that commits its file when it is closed. Most codecs leave the file open."""

    def __init__(self, file: WriteFile, codec: str) -> None:
        self._file, self._stream = file, compr[codec](file, mode="w")
        # In a reference cycle, the collector must not close the compressor before a text wrapper
        # has flushed its buffer.
        weakref.finalize(self, id, self._stream).atexit = False

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return int(self._stream.tell())

    def write(self, data: Any, /) -> int:
        return int(self._stream.write(data))

    def close(self) -> None:
        if self.closed or self._file._ignores_close():
            self._file._is_abandoned = False
            return
        super().close()
        if self._file.closed:
            self._file.close()  # which may settle its loss
            return
        try:
            self._stream.close()
        except BaseException as error:
            self._file._end_block(error)
            raise
        self._file.close()

    def abort(self) -> None:
        """Close the file and discard its contents, unless they are already committed."""
        self._file.abort()
        self._close_discarded()

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if error is None:
            self.close()
        else:
            self._file._end_block(error)
            self._close_discarded()

    def _close_discarded(self) -> None:
        super().close()
        with contextlib.suppress(Exception):  # the compressor cannot write to a discarded file
            self._stream.close()

    def _dealloc_warn(self, source: object) -> None:
        self._file._dealloc_warn(source)

    def __del__(self) -> None:
        if self._file.usable:
            self._closer = _Closer(self._stream)


class _Closer:
    """Closes a compressor once all finalizers have run. The file's own finalizer then ends it."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __del__(self) -> None:
        self._stream.close()


class TextFile(io.TextIOWrapper):
    """Text on top of a `WriteFile` or `CompressedFile`, which is discarded if its block raises."""

    buffer: Any

    def abort(self) -> None:
        """Close the file and discard its contents, unless they are already committed."""
        self.buffer.abort()

    def __exit__(self, error_type: type[BaseException] | None, *details: Any) -> None:
        if error_type is None:
            self.close()
        else:
            self.buffer.__exit__(error_type, *details)


def is_absent(pool: Pool, key: str) -> bool:
    """Report whether a key is known to have no value, so that a file would replace nothing."""
    scope = Scope(encode_consistency("linearizable"), timeout_ns=pool.timeout_ns)
    try:
        pool.run(describe, Op.STAT, encode_key(key), scope, {})
    except Error as error:
        return isinstance(error, NotFoundError)
    return False
