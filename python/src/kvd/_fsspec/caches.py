"""Applies the rule of module `saves` to the files that are written through a cache in front of kvd.

`simplecache::` and `filecache::` write to a local file, and call the file system behind them only
when that file is closed. kvd would thus never learn of a file that stays open, nor why one was
closed. fsspec has no hook for this, so `install` changes three of its methods. They behave as
before unless the file is bound for kvd.
"""

from __future__ import annotations

import contextlib
import io
import os
import tempfile
import weakref
from typing import IO, Any

from fsspec import AbstractFileSystem
from fsspec.implementations.cached import (
    CachingFileSystem,
    LocalTempFile,
    WholeFileCacheFileSystem,
    WriteCachedTransaction,
)
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.transaction import Transaction

from .._agent import saves
from .._agent.connection import Pool
from .._types import encode_key
from .files import COPY_BLOCK, is_absent
from .transfers import Transfers

_commit_many = WholeFileCacheFileSystem.commit_many
_complete = WriteCachedTransaction.complete


class CachedFile(LocalTempFile):  # type: ignore[misc]
    """A cache's local file, which leaves the decision to store it to an `_Upload`."""

    def __init__(
        self,
        fs: AbstractFileSystem,
        path: str,
        fn: str,
        mode: str = "wb",
        autocommit: bool = True,
        seek: int = 0,
        **options: Any,
    ) -> None:
        target, target_path = _behind_caches(fs, path)
        with target._resolve(target_path) as (client, key):
            saves.raise_unclosed(client._pool, encode_key(key))
        if "w" in mode:  # an abandoned file of the same path may still flush its buffer
            with contextlib.suppress(FileNotFoundError):
                os.remove(fn)
        if "a" in mode and not os.path.exists(fn):  # fsspec fetches it only in some of its calls
            _fetch(target, target_path, fn)
        super().__init__(fs, path, fn, mode, autocommit, seek, **options)
        upload = self._upload = _Upload(self, target, target_path, client._pool, encode_key(key))
        # A method of this class would hide from `close` whether a destructor has called it.
        self.close = upload.close
        self.abort = upload.abort
        self.commit = upload.commit
        self.discard = upload._discard_with_transaction
        self._dealloc_warn = upload._dealloc_warn

    @property
    def closed(self) -> bool:
        return self._upload.closed

    @closed.setter
    def closed(self, _: bool) -> None:
        """Let the constructor of the base class set the attribute."""

    def write(self, data: Any, /) -> int:
        self._upload._written()
        return int(self.fh.write(data))

    def __exit__(self, *details: Any) -> None:
        self._upload.__exit__(*details)

    def __reduce__(self) -> Any:
        self._upload.hand_over()
        return super().__reduce__()


class _Upload(saves.AtomicFile):
    """Stores or removes the local file of a `CachedFile`, which it may outlive."""

    def __init__(self, file: CachedFile, fs: Transfers, path: str, pool: Pool, key: bytes) -> None:
        self._local: IO[Any] = file.fh
        self._local_path: str = file.fn
        self._autocommit: bool = file.autocommit
        self._options: dict[str, Any] = file.kwargs
        self._fs = fs
        self._path = path
        self._pool = pool
        self._pid = os.getpid()
        # The identity of the local file, for as long as it may be a fragment.
        self._fragment: os.stat_result | None = os.fstat(self._local.fileno())
        # Another writer of the same path replaces the local file, so we keep hold of ours.
        self._source = io.FileIO(f"/proc/self/fd/{self._local.fileno()}")
        super().__init__(pool, key, append=False)  # even an append uploads the whole file
        # In a reference cycle, the collector must not close the local file before it is stored.
        weakref.finalize(self, id, (self._local, self._source)).atexit = False

    def _store(self) -> None:
        if self._autocommit:
            self.commit()
        else:
            self._local.close()
            self._source.close()  # a transaction may have more files than a process can keep open
            io.BufferedIOBase.close(self)

    def commit(self) -> None:
        try:
            if self._is_in_finalizer():
                self._upload_unclosed()
            else:
                self._local.close()
                self._fragment = None
                self._fs.put_file(self._source_path(), self._path, **self._options)
            self._stored()
        except BaseException as error:
            self._failed(error)
            raise
        finally:
            self._drop()

    def hand_over(self) -> None:
        """Leave the local file to a pickled copy, so that the program need not close this one."""
        self._local.flush()
        self._fragment = None
        self._save.settle()

    def _source_path(self) -> str:
        return self._local_path if self._source.closed else f"/proc/self/fd/{self._source.fileno()}"

    def _upload_unclosed(self) -> None:
        self._local.flush()
        self._fragment = None
        # The exit may have removed the cache's directory by now. It also breaks the imports in
        # fsspec's `open`, which `put_file` would call.
        with (
            open(self._source_path(), "rb") as source,
            self._fs._open(self._path, "wb", **self._options) as target,
        ):
            while block := source.read(COPY_BLOCK):
                target.write(block)

    def _drop(self) -> None:
        fragment, self._fragment = self._fragment, None
        # The cache would otherwise serve the fragment. But a fork leaves the file to its parent.
        if fragment and self._pid == os.getpid():
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(fragment, os.stat(self._local_path)):
                    os.remove(self._local_path)
        with contextlib.suppress(OSError):  # nobody needs the rest of its buffer
            self._local.close()
        self._source.close()
        super()._drop()

    def _can_store_unclosed(self) -> bool:
        return is_absent(self._pool, self.name)


def _fetch(fs: Transfers, path: str, local_path: str) -> None:
    """Copy a file to the cache, unless it does not exist."""
    # A later append would take a partial copy for the whole file.
    with tempfile.TemporaryDirectory(dir=os.path.dirname(local_path)) as directory:
        copy = os.path.join(directory, "copy")
        with contextlib.suppress(FileNotFoundError):
            fs.get_file(path, copy)
            os.replace(copy, local_path)


def _behind_caches(fs: AbstractFileSystem, path: str) -> tuple[Any, str]:
    """Return the file system and the path to which a cache uploads a file."""
    while isinstance(fs, CachingFileSystem | DirFileSystem):
        if isinstance(fs, DirFileSystem):
            path = fs._join(path)
        fs = fs.fs
    return fs, path


def _is_kvd(fs: AbstractFileSystem) -> bool:
    return isinstance(_behind_caches(fs, "")[0], Transfers)


def _new_file(cls: type, fs: AbstractFileSystem = None, *_: Any, **__: Any) -> Any:
    return object.__new__(CachedFile if _is_kvd(fs) else cls)


def _close_many(fs: WholeFileCacheFileSystem, files: list[LocalTempFile]) -> None:
    """End the block of `fsspec.open_files`, which would upload files before it has flushed them."""
    if not _is_kvd(fs):
        _commit_many(fs, files)
        return
    for file in files:
        file.close()
        with contextlib.suppress(FileNotFoundError):
            os.remove(file.fn)


def _end_transaction(transaction: WriteCachedTransaction, commit: bool = True) -> None:
    """End a transaction of `simplecache::`, which would not tell its files of the outcome."""
    complete = Transaction.complete if _is_kvd(transaction.fs) else _complete
    complete(transaction, commit)


def install() -> None:
    """Make fsspec's caches use `CachedFile` in front of kvd."""
    LocalTempFile.__new__ = staticmethod(_new_file)
    WholeFileCacheFileSystem.commit_many = _close_many
    WriteCachedTransaction.complete = _end_transaction
