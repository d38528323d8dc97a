"""The fsspec file system for `kvd://namespace/key` URLs. Installing kvd registers it."""

from __future__ import annotations

import contextlib
import errno
import io
import itertools
import os
import shutil
from collections.abc import Iterator
from typing import Any, NoReturn

from fsspec import AbstractFileSystem
from fsspec.compression import compr
from fsspec.core import get_compression

from ._client import Client
from ._errors import ConflictError, InvalidError, NotFoundError, UnknownNamespaceError
from ._files import Reader, Writer
from ._types import Duration, Info, encode_key, write_options

__all__ = ["KvdFileSystem"]

Details = dict[str, Any]

_COPY_BLOCK = 4 << 20


class KvdFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """Presents namespaces as top-level directories and keys as files.

    As in object stores, a directory exists only while it contains a file, and renaming copies.
    Listings are not cached. Storage options are the keyword arguments of `kvd.Client`.
    """

    protocol = "kvd"

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        generic = ("use_listings_cache", "listings_expiry_time", "max_paths", "auto_mkdir")
        self._options = {name: value for name, value in options.items() if name not in generic}
        self._clients: dict[str, Client] = {}

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        path = super()._strip_protocol(path)
        return path.lstrip("/") if isinstance(path, str) else path

    @contextlib.contextmanager
    def _resolve(self, path: str) -> Iterator[tuple[Client, str]]:
        """Yield the client and key for `path`, and translate errors to `OSError`."""
        namespace, _, key = self._strip_protocol(path).partition("/")
        if not namespace:
            raise FileNotFoundError(errno.ENOENT, "expected kvd://namespace/key", path)
        try:
            if namespace not in self._clients:
                self._clients[namespace] = Client(namespace, **self._options)
            yield self._clients[namespace], key
        except (NotFoundError, UnknownNamespaceError) as error:
            raise FileNotFoundError(errno.ENOENT, str(error), path) from error

    def info(self, path: str, **_: Any) -> Details:
        with self._resolve(path) as (client, key):
            try:
                if key:
                    return _details(client, client.stat(key))
            except NotFoundError:
                if not any(client.list(key + "/", limit=1)):
                    raise
        return _directory(self._strip_protocol(path))

    def modified(self, path: str) -> NoReturn:
        # Do not derive a modification time from the version. Versions of different keys are not
        # comparable, so a job that resumes from its newest checkpoint could choose the wrong one.
        self.info(path)
        raise NotImplementedError(
            f"cannot get the modification time of {path!r}: kvd does not record it; "
            "use ukey() to detect changes, and order checkpoints by name"
        )

    # These methods are overridden because the base class returns False after any error, so a job
    # that cannot reach the cluster would conclude that it has no checkpoint.

    def exists(self, path: str, **_: Any) -> bool:
        return self._type(path) is not None

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def isdir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def _type(self, path: str) -> str | None:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        with self._resolve(path) as (client, key):
            items = list(client.list(key and key + "/", delimiter="/"))
            if key and not items:
                items = [client.stat(key)]
        entries = [_details(client, item) for item in items]
        return entries if detail else [entry["name"] for entry in entries]

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        **_: Any,
    ) -> Any:
        """List a tree with one listing instead of one for each directory."""
        root = self._strip_protocol(path)
        if not self.isdir(root) or maxdepth is not None:
            return super().find(root, maxdepth, withdirs, detail)
        with self._resolve(root) as (client, key):
            entries = [_details(client, item) for item in client.list(key and key + "/")]
        found = {entry["name"]: entry for entry in entries}
        for name in list(found) if withdirs else ():
            while len(name := self._parent(name)) >= len(root) and name not in found:
                found[name] = _directory(name)
        return dict(sorted(found.items())) if detail else sorted(found)

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        codec = get_compression(self._strip_protocol(path), compression)
        if codec and mode in ("wb", "xb", "ab"):
            return _CompressedFile(super().open(path, mode, **options), codec)
        return super().open(path, mode, block_size, cache_options, codec, **options)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        autocommit: bool = True,
        ttl: Duration | None = None,
        if_version: int | None = None,
        **_: Any,
    ) -> Reader | Writer:
        if if_version is not None and mode != "wb":
            raise InvalidError(f"if_version requires mode 'wb', not {mode!r}")
        with self._resolve(path) as (client, key):
            if not key:
                raise IsADirectoryError(errno.EISDIR, "expected kvd://namespace/key", path)
            if mode == "rb":
                return client.open(key)
            if mode == "ab":
                return _append(client, key, autocommit, ttl)
            if mode not in ("wb", "xb"):
                raise InvalidError(f"mode must be 'rb', 'wb', 'xb' or 'ab', not {mode!r}")
            if mode == "xb" and self.isfile(path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            return _File(client, key, autocommit, ttl, 0 if mode == "xb" else if_version)

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_: Any
    ) -> bytes:
        with self._resolve(path) as (client, key):
            if not start and end is None:
                return client.get(key)
            with client.open(key) as file:
                start, end, _step = slice(start, end).indices(file.size)
                file.seek(start)
                return file.read(max(0, end - start))

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **options) as file:
            file.write(value)

    def cp_file(
        self, path1: str, path2: str, *, _moved: dict[str, str] | None = None, **_: Any
    ) -> None:
        if self.isdir(path1):
            return
        # A move copies files and then deletes the originals. Commit those copies at once, even in a
        # transaction, because a rollback could not restore the originals.
        autocommit = _moved is not None or not self._intrans
        with self.open(path1) as source, self.open(path2, "wb", autocommit=autocommit) as target:
            shutil.copyfileobj(source, target, _COPY_BLOCK)
        if _moved is not None:
            _moved[self._strip_protocol(path1)] = self._strip_protocol(path2)

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Copy files and delete the originals."""
        # Do not use the base class's mv. After copying, it deletes everything that matches path1,
        # which can include the new copies.
        if path1 == path2:
            return
        moved: dict[str, str] = {}
        self.copy(path1, path2, recursive, maxdepth, on_error="raise", _moved=moved)
        if not moved and not recursive and isinstance(path1, str):
            raise IsADirectoryError(errno.EISDIR, "moving a directory needs recursive=True", path1)
        self._delete(sorted(moved.keys() - moved.values()))

    def rm_file(self, path: str) -> None:
        with self._resolve(path) as (client, key):
            if key and client.delete(key):
                return
            if self.isdir(path):
                raise IsADirectoryError(errno.EISDIR, "use rm with recursive=True", path)
            raise NotFoundError("no such key")

    def rm(
        self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None
    ) -> None:
        paths = self.expand_path(path, recursive=recursive, maxdepth=maxdepth)
        if len(paths) == 1 and not recursive:
            return self.rm_file(paths[0])
        self._delete(paths)

    def _delete(self, paths: list[str]) -> None:
        parts = (name.partition("/") for name in paths)
        for namespace, group in itertools.groupby(parts, lambda part: part[0]):
            with self._resolve(namespace) as (client, _):
                client.delete_many(key for _, _, key in group if key)


class _File(Writer):
    """A writer that can defer its commit to the end of an fsspec transaction."""

    def __init__(
        self,
        client: Client,
        key: str,
        autocommit: bool,
        ttl: Duration | None,
        if_version: int | None,
    ) -> None:
        super().__init__(client._pool, encode_key(key), write_options(ttl, if_version=if_version))
        self._autocommit, self._exclusive = autocommit, if_version == 0

    def close(self) -> None:
        if self._autocommit and not self.closed:
            self.commit()
        io.BufferedIOBase.close(self)

    def commit(self) -> None:
        try:
            self._commit()
        except ConflictError as error:
            if self._exclusive:
                raise FileExistsError(errno.EEXIST, str(error), self.name) from error
            raise

    def discard(self) -> None:
        self.abort()


class _CompressedFile(io.BufferedIOBase):
    """A compressor that commits its file when it is closed. Most codecs leave the file open."""

    def __init__(self, file: _File, codec: str) -> None:
        self._file, self._stream = file, compr[codec](file, mode="w")

    def writable(self) -> bool:
        return True

    def tell(self) -> int:
        return int(self._stream.tell())

    def write(self, data: Any, /) -> int:
        return int(self._stream.write(data))

    def close(self) -> None:
        super().close()
        with self._file:
            self._stream.close()

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.close()
        else:
            self._file.abort()
            with contextlib.suppress(Exception):  # the compressor cannot write to an aborted file
                self.close()

    def __del__(self) -> None:
        pass  # the base class's __del__ would close the file and commit incomplete data


def _append(client: Client, key: str, autocommit: bool, ttl: Duration | None) -> _File:
    """Open a file for appending. Its commit fails if the key has changed in the meantime."""
    try:
        current = client.open(key)
    except NotFoundError:
        return _File(client, key, autocommit, ttl, if_version=0)
    with current:
        file = _File(client, key, autocommit, ttl, if_version=current.info.version)
        shutil.copyfileobj(current, file, _COPY_BLOCK)
        return file


def _details(client: Client, info: Info) -> Details:
    name = f"{client.namespace}/{info.key}"
    if info.is_prefix:
        return _directory(name.rstrip("/"))
    return {"name": name, "type": "file", "size": info.size, "version": info.version}


def _directory(name: str) -> Details:
    return {"name": name, "type": "directory", "size": 0}
