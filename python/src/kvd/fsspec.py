"""The fsspec file system for URLs such as `kvd://s3://bucket/key`.

Installing kvd registers the file system with fsspec.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import inspect
import itertools
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import datetime, timedelta, timezone
from typing import Any, TypeVar

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.core import get_compression

from . import _unclosed
from ._client import Client
from ._errors import (
    ConflictError,
    DeniedError,
    Error,
    InvalidError,
    NotFoundError,
    OriginDeniedError,
    UnknownNamespaceError,
)
from ._fsspec_files import (
    COPY_BLOCK,
    CompressedFile,
    ReadFile,
    TextFile,
    WriteFile,
    is_upload_of_failed_save,
)
from ._fsspec_listings import ListingCache, changing
from ._fsspec_urls import Roots, is_prefix, is_url, to_path, to_url
from ._log import log
from ._threads import thread_pool
from ._types import Info, write_options
from ._write_order import delete_newest_first, oldest_first

__all__ = ["KvdFileSystem"]

T = TypeVar("T")
Details = dict[str, Any]

# Options that fsspec and the libraries built on it pass to any file system, and that mean nothing
# to one that is synchronous.
_IGNORED_OPTIONS = {"asynchronous", "auto_mkdir", "client_kwargs", "default_fill_cache", "loop"}
# The library datasets passes these settings of HTTP to any file system. Others, such as the
# endpoint_url of s3fs, may select another bucket, so they must not be ignored.
_IGNORED_CLIENT_KWARGS = {"requote_redirect_url", "trust_env"}
_SKIP_REMEDY = "pass skip_invalid=True to do without them"

# The directories that this process has created and that hold no file yet, by cluster address.
# fsspec makes a file system for each thread, so they cannot belong to an instance.
_empty_directories: dict[str, set[str]] = {}

# The timeline on which this process first opened each namespace, by cluster address. All its file
# systems use it. Otherwise a job that was fenced after a loss would write its completion marker
# from another thread or a forked child, each of which gets a new file system.
_timelines: dict[str, dict[str, str]] = {}


class _UnknownFileError(DeniedError):
    """A path is not a directory, and the token may not see whether it is a file."""


class KvdFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """Reads and writes files through kvd.

    A path consists of `kvd://` followed either by a URL, as in `kvd://s3://bucket/key`, or by the
    name of a namespace and a key, as in `kvd://imagenet/key`. In listings, a URL appears with a
    single slash, as in `s3:/bucket/key`.

    As in object stores, a directory exists as long as it contains a file. A directory that was
    created with `mkdir` is visible only to this process until a file is written in the directory.

    As with any `kvd.Client`, a file that another program replaces may be read in its old version
    for up to a minute. Asking fsspec for the file system again does not help, because fsspec reuses
    its instances. To see the new version immediately, call `invalidate_cache`.

    A save that fails leaves the old file in place. A file is discarded if it is closed during an
    exception that began after it was opened, unless it appends. A file that is never closed is
    stored only if it appends or replaces nothing. Otherwise it is discarded, and the next call
    raises `InvalidError`, or else the process fails when it exits.

    `kvd://namespace@revision/key` reads one revision of a cache namespace, where the revision is an
    ID or a tag. The option `revision` selects a revision for all paths.

    Args:
        batch_size: The number of files that bulk operations transfer at the same time. The default
            is 32.
        default_block_size, default_cache_type: Defaults for `open`. By default there is no fsspec
            cache, because kvd reads ahead itself.
        writable: The URL of a directory to open as writable, such as "s3://bucket/runs". URLs
            outside that directory are read-only.
        use_listings_cache: Reuse the answers to repeated queries, such as `ls`, `glob`, `info` and
            `exists`. They then miss the changes that are not made through fsspec in this process,
            until `invalidate_cache` is called. `rm` and `mv` always list anew. The default is
            False, unless `listings_expiry_time` is set.
        listings_expiry_time: For how many seconds an answer is reused. The default is no limit.
        max_paths: For how many paths answers are kept. The default is no limit.
        options: Keyword arguments of `kvd.Client`.
    """

    protocol = "kvd"

    def __init__(
        self,
        batch_size: int | None = None,
        default_block_size: int | None = None,
        default_cache_type: str | None = None,
        writable: str | None = None,
        use_listings_cache: bool | None = None,
        listings_expiry_time: float | None = None,
        max_paths: int | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        if use_listings_cache is None:
            use_listings_cache = listings_expiry_time is not None
        self._listings = ListingCache(use_listings_cache, listings_expiry_time, max_paths)
        if writable and not (isinstance(writable, str) and is_url(self._strip_protocol(writable))):
            raise InvalidError(
                'writable must be the URL of a directory, such as "s3://bucket/runs"'
            )
        self._writable = self._strip_protocol(writable) if writable else None
        self.batch_size = batch_size if batch_size and batch_size > 0 else 32
        self.default_block_size = default_block_size
        self.default_cache_type = default_cache_type or "none"
        if unknown := (options.get("client_kwargs") or {}).keys() - _IGNORED_CLIENT_KWARGS:
            raise InvalidError(f"kvd cannot apply the client_kwargs {sorted(unknown)}; remove them")
        self._options = {name: options[name] for name in options.keys() - _IGNORED_OPTIONS}
        inspect.signature(Client).bind("namespace", **self._options)  # reject misspelled options
        self._clients: dict[str, Client] = {}
        self._roots = Roots(self._probe, self._writable, options.get("revision"))
        cluster = str(options.get("endpoints") or os.getenv("KVD_ENDPOINTS"))
        self._empty_directories = _empty_directories.setdefault(cluster, set())
        self._timelines = _timelines.setdefault(cluster, {})

    def __reduce__(self) -> Any:
        return *super().__reduce__()[:2], self._timelines

    def __setstate__(self, timelines: dict[str, str]) -> None:
        for namespace, timeline in timelines.items():
            self._timelines.setdefault(namespace, timeline)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        path = super()._strip_protocol(path)
        return to_path(path.lstrip("/")) if isinstance(path, str) else path

    def _split(self, path: str) -> tuple[str, str]:
        """Return the root of a path, which is a namespace's name or a directory, and its key."""
        _unclosed.raise_if_any()  # here, because every call begins by splitting a path
        path = self._strip_protocol(path)
        if not is_url(path):
            root, _, key = path.partition("/")
            return root, key
        try:
            root = self._roots.find(path)
        except NotFoundError as error:
            raise FileNotFoundError(errno.ENOENT, str(error), path) from error
        return root, path[len(root) + 1 :]

    @contextlib.contextmanager
    def _resolve(self, path: str) -> Iterator[tuple[Client, str]]:
        """Yield the client and key for `path`, and translate errors to `OSError`."""
        root, key = self._split(path)
        if not root:
            raise FileNotFoundError(errno.ENOENT, "expected kvd://URL or kvd://namespace/key", path)
        try:
            yield self._client(root), key
        except (NotFoundError, UnknownNamespaceError) as error:
            if isinstance(error, UnknownNamespaceError) and is_url(root):
                raise  # the cluster has dropped its cache, which says nothing about the bucket
            raise FileNotFoundError(errno.ENOENT, str(error), path) from error

    def _client(self, root: str) -> Client:
        if root not in self._clients:
            name, _, revision = root.partition("@")
            if is_url(root):
                client = self._connect(to_url(root), writable=root == self._writable)
            else:
                client = self._client(name).at(revision) if revision else self._connect(name)
            self._clients[root] = client
        return self._clients[root]

    def _probe(self, url: str) -> Client:
        """Return a new client, to learn which namespace serves a URL."""
        options = {name: value for name, value in self._options.items() if name != "revision"}
        return Client(url, **options)

    def _connect(self, namespace: str, writable: bool = False) -> Client:
        timeline = self._timelines.get(namespace, "")
        client = Client(namespace, writable=writable, _timeline=timeline, **self._options)
        if timeline := client._pool.timeline:
            self._timelines.setdefault(namespace, timeline)
        return client

    def _map(self, call: Callable[..., T], *arguments: Iterable[Any]) -> list[T]:
        """Like `map`, but make up to `batch_size` calls at the same time."""
        with thread_pool(self.batch_size) as threads:
            return list(threads.map(call, *arguments))

    def flush(self, path: str, **options: Any) -> None:
        """Wait until the bucket has what was written under `path`. See `kvd.Client.flush`."""
        with self._resolve(path) as (client, key):
            client.flush(key, **options)

    # Metadata

    def invalidate_cache(self, path: str | None = None) -> None:
        """Make later reads ask the bucket again whether each file has changed.

        The call applies to all files, whatever `path` is. The bytes of unchanged files stay cached.
        """
        # New grants may have given directories namespaces of their own.
        self._roots = Roots(self._probe, self._writable, self._options.get("revision"))
        for client in list(self._clients.values()):
            client._pool.reopen()
        self._listings.clear()

    def info(self, path: str, refresh: bool = False, **_: Any) -> Details:
        if refresh:
            self.invalidate_cache(path)
        path = self._strip_protocol(path)
        if not path:
            return _directory(path)
        with self._resolve(path) as (client, key):
            if not key:
                return self._root_info(client, path)
            if file := self._listings.get(path, "file", lambda: _stat_if_present(client, key)):
                return _details(path, key, file)
            if path in self._empty_directories or self._has_entries(client, path, key + "/"):
                return _directory(path)
            raise NotFoundError(key)

    def _has_entries(self, client: Client, path: str, prefix: str) -> bool:
        return self._listings.get(
            path, "directory", lambda: any(client.list(prefix, delimiter="/", limit=1))
        )

    def _root_info(self, client: Client, root: str) -> Details:
        """Describe the path of a root. A prefix of a bucket can be opened whatever is there."""
        if not is_prefix(root) or root in self._empty_directories:
            return _directory(root)
        if self._has_entries(client, root, ""):
            return _directory(root)
        if root == self._writable:
            raise NotFoundError(f"{to_url(root)} has no files")
        # Only a client of the parent can see a file of this name.
        parent, _, name = root.rpartition("/")
        if not client._pool.is_granted(to_url(parent) + "/"):
            raise _UnknownFileError(
                f"cannot tell whether {to_url(root)} is a file: the token's grant covers only a "
                "directory of that name, which has no files; to read a file, use a token with a "
                "grant on the directory that contains it"
            )

        def stat() -> Info | None:
            with self._probe(to_url(parent) + "/") as above:
                return _stat_if_present(above, name)

        if file := self._listings.get(root, "file", stat):
            return _details(root, name, file)
        raise NotFoundError(name)

    def _check_file(self, path: str, key: str) -> None:
        """Raise an error if the path of a file turns out to be a root."""
        if not key:
            self.info(path)  # it may be absent, or a file that the cluster cannot serve
            raise IsADirectoryError(errno.EISDIR, "expected the path of a file", path)

    def modified(self, path: str, **_: Any) -> datetime:
        """Return when the file was written, in UTC.

        In a cache namespace, the result is the time that the bucket reports.
        """
        return self._stat(path).modified or datetime.fromtimestamp(0, timezone.utc)

    def ukey(self, path: str) -> str:
        """Return a string that changes whenever the file's contents do."""
        return str(self.info(path).get("ETag", "")).strip('"') or str(super().ukey(path))

    def checksum(self, path: str, **_: Any) -> int:
        """Return `ukey` as a number."""
        return int(self.ukey(path).partition("-")[0], 16)

    def metadata(self, path: str, **_: Any) -> dict[str, str]:
        """Return the user metadata of a file.

        To set the metadata, pass `Metadata` to `open` or `pipe`.
        """
        return self._stat(path, attributes=True).metadata or {}

    def getxattr(self, path: str, attr_name: str, **_: Any) -> str | None:
        """Return the value of `attr_name` in the file's `metadata`, or None if it is not set."""
        return self.metadata(path).get(attr_name)

    def setxattr(self, path: str, copy_kwargs: Any = None, **attributes: str | None) -> None:
        """Update the file's `metadata`, removing the names whose value is None.

        For example, `setxattr(path, owner="ann", draft=None)` sets "owner", removes "draft", and
        keeps all other names. As in s3fs, `copy_kwargs` may hold a new `ContentType`. The file
        keeps its expiry time. If another writer changes the file during the call, the call raises
        `ConflictError`.
        """
        info = self._stat(path, attributes=True)
        merged = {**(info.metadata or {}), **attributes}
        now = datetime.now(timezone.utc)
        with self._resolve(path) as (client, key), changing(self._strip_protocol(path)):
            client.copy(
                key,
                key,
                ttl=max(info.expires - now, timedelta(milliseconds=1)) if info.expires else None,
                if_version=info.version,
                content_type=(copy_kwargs or {}).get("ContentType"),
                metadata={name: value for name, value in merged.items() if value is not None},
            )

    def _stat(self, path: str, attributes: bool = False) -> Info:
        try:
            with self._resolve(path) as (client, key):
                self._check_file(path, key)
                return client.stat(key, attributes=attributes)
        except FileNotFoundError:
            if not self.isdir(path):
                raise
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)

    # These methods are overridden because the base class returns False after any error, so a job
    # that cannot reach the cluster would conclude that it has no checkpoint.

    def exists(self, path: str, **_: Any) -> bool:
        return self._type(path) is not None

    def isfile(self, path: str) -> bool:
        return self._type(path) == "file"

    def isdir(self, path: str) -> bool:
        try:
            return self._type(path) == "directory"
        except _UnknownFileError:
            return False

    def _type(self, path: str) -> str | None:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None

    # Directories

    def mkdir(self, path: str, create_parents: bool = True, **_: Any) -> None:
        # Storing a marker, as some object store clients do, would add a key to the user's dataset.
        path = self._strip_protocol(path)
        # A role that may not read can still save.
        with contextlib.suppress(OriginDeniedError, _UnknownFileError):
            if self.exists(path):
                return
        self.makedirs(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        # fsspec.open calls this before each save, which must not wait for the bucket.
        path = self._strip_protocol(path)
        with self._resolve(path):  # the namespace must exist
            self._empty_directories.update([path, *_ancestors(path)])

    def rmdir(self, path: str) -> None:
        self._listings.clear()
        if self.ls(path):
            raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
        self._empty_directories.discard(self._strip_protocol(path))
        with self._resolve(path) as (client, key):
            if key and any(client.list(key + "/", delimiter="/", limit=1)):  # its marker
                with changing(self._strip_protocol(path)):
                    client.delete(key + "/")

    def _file_created(self, path: str) -> None:
        self._empty_directories.difference_update(_ancestors(path))

    def _list(self, root: str, prefix: str = "", delimiter: str = "") -> dict[str, Details]:
        """Return the entries below `root` whose relative names start with `prefix`."""
        with self._resolve(root) as (client, key):
            items = self._listings.get(
                root,
                (prefix, delimiter),
                lambda: list(client.list((key and key + "/") + prefix, delimiter=delimiter)),
            )
            entries = [_details(root, key, item) for item in items]
        found = {
            name: _directory(name)
            for name in self._empty_directories.copy()
            if name.startswith(f"{root}/{prefix}") and (not delimiter or self._parent(name) == root)
        }
        for entry in entries:
            if entry["type"] == "file" or entry["name"] not in found:  # a file hides a directory
                found[entry["name"]] = entry
        found.pop(root, None)  # its marker
        return found

    def ls(self, path: str, detail: bool = False, refresh: bool = False, **_: Any) -> list[Any]:
        if refresh:
            self._listings.clear()
        path = self._strip_protocol(path)
        found = self._list(path, delimiter="/")
        if not found:
            entry = self.info(path)
            if entry["type"] == "file":
                found[path] = entry
        return [found[name] for name in sorted(found)] if detail else sorted(found)

    def walk(
        self,
        path: str,
        maxdepth: int | None = None,
        topdown: bool = True,
        on_error: Any = "omit",
        **options: Any,
    ) -> Any:
        # By default the base class omits a directory after any error, which would silently shrink
        # a dataset while the cluster is unreachable.
        if on_error == "omit":
            on_error = _raise_unless_missing
        yield from super().walk(path, maxdepth, topdown, on_error, **options)

    def glob(self, path: str, maxdepth: int | None = None, **options: Any) -> Any:
        # The base class lists the whole directory that holds the first wildcard.
        literal, *wildcards = re.split(r"[*?[]", self._strip_protocol(path), maxsplit=1)
        if not wildcards:
            return super().glob(path, maxdepth, **options)
        options["prefix"] = literal.rpartition("/")[2]
        try:
            return super().glob(path, maxdepth, **options)
        except _UnknownFileError:  # the pattern is for the files under that path, which has none
            return {} if options.get("detail") else []

    def find(
        self,
        path: str,
        maxdepth: int | None = None,
        withdirs: bool = False,
        detail: bool = False,
        prefix: str = "",
        **_: Any,
    ) -> Any:
        """List all files below `path`.

        As in s3fs, `prefix` selects files by the start of their name relative to `path`. For
        example, `find("ns/runs", prefix="step-1")` finds ns/runs/step-10/model, but not
        ns/runs/step-20/model.
        """
        if maxdepth is not None and maxdepth < 1:
            raise InvalidError(f"maxdepth must be at least 1, not {maxdepth}")
        root = self._strip_protocol(path)
        try:
            found = self._find(root, prefix, maxdepth)
            if found:
                found[root] = _directory(root)
            elif not prefix:
                found[root] = self.info(root)
        except FileNotFoundError:
            found = {}
        names = sorted(name for name in found if withdirs or found[name]["type"] == "file")
        return {name: found[name] for name in names} if detail else names

    def _find(self, root: str, prefix: str, maxdepth: int | None) -> dict[str, Details]:
        if maxdepth is None:  # one listing covers the tree, and implies its directories
            found = self._list(root, prefix)
            for name in list(found):
                parent = self._parent(name)
                while len(parent) > len(root) and parent not in found:
                    found[parent] = _directory(parent)
                    parent = self._parent(parent)
            return found
        found = self._list(root, prefix, "/")
        level = list(found.values())
        for _ in range(maxdepth - 1):
            directories = [entry["name"] for entry in level if entry["type"] == "directory"]
            listings = self._map(lambda name: self._list(name, delimiter="/"), directories)
            level = [entry for listing in listings for entry in listing.values()]
            found.update((entry["name"], entry) for entry in level)
        return found

    def du(self, path: str, total: bool = True, maxdepth: int | None = None, **options: Any) -> Any:
        found = self.find(path, maxdepth, detail=True, **options)
        sizes = {name: entry["size"] for name, entry in found.items()}
        return sum(sizes.values()) if total else sizes

    def sizes(self, paths: Iterable[str]) -> list[int]:
        return self._map(self.size, paths)

    # Files

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        if (binary_mode := mode.replace("t", "") + "b") in ("wb", "xb", "ab"):
            names = options.keys() & {"encoding", "errors", "newline"}
            text_options = {name: options.pop(name) for name in names}
            file = self.open(path, binary_mode, block_size, cache_options, compression, **options)
            return TextFile(file, **text_options)
        codec = get_compression(self._strip_protocol(path), compression)
        if codec and mode in ("wb", "xb", "ab"):
            return CompressedFile(super().open(path, mode, **options), codec)
        return super().open(path, mode, block_size, cache_options, codec, **options)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: Any = None,
        cache_type: str | None = None,
        if_version: int | None = None,
        **options: Any,
    ) -> ReadFile | WriteFile:
        if if_version is not None and mode != "wb":
            raise InvalidError(f"if_version requires mode 'wb', not {mode!r}")
        with self._resolve(path) as (client, key):
            self._check_file(path, key)
            if mode == "rb":
                reader = client.open(key)
                cache_type = cache_type or self.default_cache_type
                return ReadFile(
                    self,
                    reader,
                    _details(self._strip_protocol(path), key, reader.info),
                    block_size=block_size or self.default_block_size,
                    cache_type=cache_type,
                    cache_options=None if cache_type == "none" else cache_options,
                )
            if is_url(self._strip_protocol(path)) and not client._pool.writes_back:
                raise InvalidError(
                    f"{path} is read-only; to write there, pass the URL of a directory above it as "
                    "the option writable, or set FSSPEC_KVD_WRITABLE to it"
                )
            write = write_options(
                if_absent=mode == "xb", if_version=if_version, **_attributes(options)
            )
            write["size"] = options.get("size")  # lets a bucket get equal parts
            if mode not in ("wb", "xb", "ab"):
                raise InvalidError(f"mode must be 'rb', 'wb', 'xb' or 'ab', not {mode!r}")
            if mode == "xb" and _stat_if_present(client, key):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            return WriteFile(self, client, key, autocommit, write, append=mode == "ab")

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_: Any
    ) -> bytes:
        with self._resolve(path) as (client, key):
            self._check_file(path, key)
            if not start and end is None:
                return client.get(key)
            with client.open(key) as file:
                start, end, _step = slice(start, end).indices(file.size)
                file.seek(start)
                return file.read(max(0, end - start))

    def pipe_file(
        self, path: str, value: bytes | str, mode: str = "overwrite", **options: Any
    ) -> None:
        with self.open(path, "xb" if mode == "create" else "wb", **options) as file:
            file.write(value.encode() if isinstance(value, str) else value)

    def put_file(
        self,
        lpath: str,
        rpath: str,
        callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite",
        **options: Any,
    ) -> None:
        if os.path.isdir(lpath):
            return
        with open(lpath, "rb") as source:
            options["size"] = os.fstat(source.fileno()).st_size
            callback.set_size(options["size"])
            with self.open(rpath, "xb" if mode == "create" else "wb", **options) as target:
                while block := source.read(COPY_BLOCK):
                    callback.relative_update(target.write(block))

    # Bulk operations. The base class handles one file at a time.

    def cat(
        self,
        path: str | list[str],
        recursive: bool = False,
        on_error: str = "raise",
        start: int | None = None,
        end: int | None = None,
        **_: Any,
    ) -> Any:
        paths = self.expand_path(path, recursive=recursive)
        if not isinstance(path, list) and paths == [self._strip_protocol(path)]:
            return self.cat_file(paths[0], start, end)
        parents = {parent for name in paths for parent in _ancestors(name)}
        # expand_path includes directories.
        candidates = list(parents.intersection(paths))
        files = set(itertools.compress(candidates, self._map(self.isfile, candidates)))
        paths = [name for name in paths if name not in parents or name in files]
        contents = dict(zip(paths, self.cat_ranges(paths, start, end), strict=True))
        for name in [name for name in paths if isinstance(contents[name], Exception)]:
            if on_error == "omit":
                del contents[name]
            elif on_error == "raise":
                raise contents[name]
        return contents

    def cat_ranges(
        self,
        paths: list[str],
        starts: Any,
        ends: Any,
        max_gap: int | None = None,
        on_error: str = "return",
        **_: Any,
    ) -> list[Any]:
        if not isinstance(paths, list):
            raise TypeError(f"paths must be a list, not {type(paths).__name__}")
        starts = starts if isinstance(starts, Iterable) else [starts] * len(paths)
        ends = ends if isinstance(ends, Iterable) else [ends] * len(paths)
        ranges = list(zip(self._strip_protocol(paths), starts, ends, strict=True))
        whole = self._get_many(name for name, start, end in ranges if not start and end is None)

        def read(name: str, start: int | None, end: int | None) -> bytes | Exception:
            try:
                return self.cat_file(name, start, end)
            except (OSError, Error) as error:
                if on_error != "return":
                    raise
                return error

        rest = [(name, start, end) for name, start, end in ranges if name not in whole]
        results = iter(self._map(lambda arguments: read(*arguments), rest))
        return [
            whole[name][start:end] if name in whole else next(results)
            for name, start, end in ranges
        ]

    def _get_many(self, paths: Iterable[str]) -> dict[str, bytes]:
        """Read files in batches. Omit any that fail: reading them alone gives each its error."""
        contents = {}
        for namespace, keys in self._by_root(paths):
            with contextlib.suppress(OSError, Error), self._resolve(namespace) as (client, _):
                for key, value in zip(keys, client.get_many(keys, None), strict=True):
                    if value is not None:
                        contents[f"{namespace}/{key}"] = value
        return contents

    def pipe(self, path: Any, value: Any = None, **options: Any) -> None:
        if isinstance(path, dict):
            self._map(lambda name: self.pipe_file(name, path[name], **options), path)
        else:
            self.pipe_file(path, value, **options)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        skip_invalid: bool = False,
        **options: Any,
    ) -> None:
        """Download files. See `copy` for `skip_invalid`."""
        pairs = _Planner(self).plan("get", rpath, lpath, recursive, maxdepth)
        if recursive and not skip_invalid:
            self._check_complete(rpath, pairs, _SKIP_REMEDY)
        self._transfer(self.get_file, pairs, callback, options)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Callback = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **options: Any,
    ) -> None:
        pairs = _Planner(self).plan("put", lpath, rpath, recursive, maxdepth)
        if is_upload_of_failed_save():
            for local_path, path in pairs:
                with contextlib.suppress(FileNotFoundError):  # open_files uploads each file twice
                    os.remove(local_path)  # the cache would otherwise serve the fragment
                    log.warning("discarding %r: its with block raised an exception", path)
            return
        self._transfer(self.put_file, pairs, callback, options)

    def _transfer(
        self,
        transfer_file: Callable[..., None],
        pairs: list[tuple[str, str]],
        callback: Callback,
        options: dict[str, Any],
    ) -> None:
        def transfer(pair: tuple[str, str]) -> None:
            with callback.branched(*pair) as child:
                transfer_file(*pair, callback=child, **options)
            callback.relative_update()

        callback.set_size(len(pairs))
        self._map(transfer, pairs)

    # Copying, moving and deleting

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        skip_invalid: bool = False,
        **options: Any,
    ) -> None:
        """Copy files.

        If a directory contains names that kvd cannot serve, such as `a//b`, the call raises
        `InvalidError` and copies nothing, unless `skip_invalid` is set.
        """
        ignore_missing = on_error == "ignore" or (on_error is None and recursive)

        def copy_file(source: str, target: str) -> None:
            try:
                self.cp_file(source, target, **options)
            except FileNotFoundError:
                if not ignore_missing or self.exists(source):  # the target's namespace is missing
                    raise

        pairs = _Planner(self).plan("copy", path1, path2, recursive, maxdepth)
        if recursive and not skip_invalid:
            self._check_complete(path1, pairs, _SKIP_REMEDY)
        self._in_order(copy_file, pairs)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy a file. Within a namespace, a large file's bytes are shared and not transferred."""
        attributes = _attributes(options)
        try:
            # The cluster copies at once, so a transaction needs a file that it can commit later.
            if self._intrans or not self._same_namespace(path1, path2):
                self._stream(path1, path2, not self._intrans, attributes)
                return
            with self._resolve(path1) as (client, _), changing(self._strip_protocol(path2)):
                client.copy(self._key(path1), self._key(path2), **attributes)
            self._file_created(self._strip_protocol(path2))
        except (FileNotFoundError, IsADirectoryError):
            if not self.isdir(path1):  # recursive copies include directories
                raise

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Rename files. Each target changes atomically, but a directory is moved file by file.

        The move takes effect immediately, even in a transaction. If a directory contains names that
        kvd cannot serve, such as a broken link, the call raises `InvalidError` and moves nothing.
        """
        # Do not use the base class's mv. After copying, it deletes everything that matches path1,
        # which can include the new copies.
        if path1 == path2:
            return
        self._listings.clear()  # see rm
        pairs = _Planner(self).plan("copy", path1, path2, recursive, maxdepth)
        if not pairs and not recursive and isinstance(path1, str):
            raise IsADirectoryError(errno.EISDIR, "moving a directory needs recursive=True", path1)
        for target, count in collections.Counter(target for _, target in pairs).items():
            if count > 1:
                raise InvalidError(f"cannot move {count} files to {target!r}; move them one by one")
        # The sources include directories, which disappear as their files move.
        sources = self._strip_protocol([source for source, _ in pairs])
        targets = self._strip_protocol([target for _, target in pairs])
        directories = {parent for source in sources for parent in _ancestors(source)}
        if recursive:
            self._check_complete(path1, pairs, "rename the directory there")
        if len(pairs) > 1 and self._writes_back(sources + targets) and not {*sources} & {*targets}:
            with changing(*sources, *targets):
                self._move_in_write_order(dict(zip(sources, targets, strict=True)))
            return

        def move(source: str, target: str) -> None:
            try:
                self._move_file(source, target)
            except (FileNotFoundError, IsADirectoryError):
                if source not in directories and not self.isdir(source):
                    raise

        self._in_order(move, pairs)
        self._empty_directories.difference_update(sources)

    def _check_complete(self, source: Any, pairs: list[tuple[str, str]], remedy: str) -> None:
        """Raise `InvalidError` if a recursive transfer's plan lacks names that listings skip."""

        def check(path: str) -> None:
            with self._resolve(path) as (client, key):
                if not client.origin:
                    return
                skipped = client._skipped(key and key + "/")
            if skipped["count"]:
                raise InvalidError(
                    f"transferring {path!r} would leave behind {skipped['count']} names that kvd "
                    f"cannot serve, such as {skipped['example']}; fix them in the bucket, or "
                    + remedy
                )

        planned = self._strip_protocol([name for name, _ in pairs])
        paths = {parent for name in planned for parent in _ancestors(name)}.intersection(planned)
        # The plan lacks a directory that has only skipped names, or is given as "directory/*".
        patterns = self._strip_protocol(source if isinstance(source, list) else [source])
        paths.update(re.sub(r"/\*+$", "", pattern) for pattern in patterns)
        self._map(check, [path for path in paths if paths.isdisjoint(_ancestors(path))])

    def _writes_back(self, paths: list[str]) -> bool:
        """Report whether the paths are all in one writable cache namespace."""
        with self._resolve(paths[0]) as (client, _):
            return client._pool.writes_back and self._same_namespace(min(paths), max(paths))

    def _move_in_write_order(self, targets: dict[str, str]) -> None:
        """Move files so that the bucket never has a marker without the files written before it."""
        namespace = self._split(next(iter(targets)))[0]
        with self._resolve(namespace) as (client, _):
            keys = [self._split(source)[1] for source in targets]
            files = oldest_first(client, keys + [key + "/" for key in keys])
            copied = {}
            for file in files:
                target = targets[f"{namespace}/{file.key.removesuffix('/')}"]
                marker = "/" if file.key.endswith("/") else ""
                # The listing can name another version than the one that a copy reads.
                version = client.stat(file.key).version
                client.copy(file.key, self._key(target) + marker, if_source_version=version)
                copied[file.key] = version
                self._file_created(target)
            if copied:
                delete_newest_first(client, list(copied), list(copied.values()))
        self._empty_directories.difference_update(targets)

    def _move_file(self, source: str, target: str) -> None:
        if source == target:
            return
        with self._resolve(source) as (client, key), changing(source, target):
            if self._same_namespace(source, target):
                client.rename(self._key(source), self._key(target))
                self._file_created(target)
            else:
                version = self._stream(source, target, True, {})
                with contextlib.suppress(ConflictError):  # keep a source that was overwritten
                    client.delete(key, if_version=version)

    def _in_order(self, transfer: Callable[[str, str], None], pairs: list[tuple[str, str]]) -> None:
        """Transfer concurrently, but never overwrite a file before it has served as a source."""
        pending = [(self._strip_protocol(s), self._strip_protocol(t)) for s, t in pairs]
        rounds = []
        while pending:
            sources = {source for source, target in pending if source != target}
            ready = [(s, t) for s, t in pending if t not in sources]
            pending = [(s, t) for s, t in pending if t in sources]
            if not ready:
                raise InvalidError(f"cannot swap {pending[0][0]!r}; go through a temporary name")
            rounds.append(ready)
        for ready in rounds:
            self._map(transfer, *zip(*ready, strict=True))

    def _stream(self, source: str, target: str, autocommit: bool, options: dict[str, Any]) -> int:
        """Copy a file's bytes through this process, and return the version that was read."""
        with self._resolve(source) as (client, _):
            reader = client.open(self._key(source))
        with reader:
            kept = {"content_type": reader.info.content_type, "metadata": reader.info.metadata}
            with self.open(target, "wb", autocommit=autocommit, **{**kept, **options}) as writer:
                shutil.copyfileobj(reader, writer, COPY_BLOCK)
        return reader.info.version

    def _same_namespace(self, path1: str, path2: str) -> bool:
        return self._split(path1)[0] == self._split(path2)[0]

    def _by_root(self, paths: Iterable[str]) -> Iterator[tuple[str, list[str]]]:
        """Yield each root that `paths` refer to, with their keys."""
        parts = []
        for path in paths:
            with contextlib.suppress(FileNotFoundError):
                parts.append(self._split(path))
        for root, group in itertools.groupby(sorted(parts), lambda part: part[0]):
            yield root, [key for _, key in group if key]

    def _key(self, path: str) -> str:
        """Return the key of a path that must name a file."""
        key = self._split(path)[1]
        self._check_file(path, key)
        return key

    def rm_file(self, path: str) -> None:
        """Delete a file. As in object stores, it is not an error if the file does not exist."""
        with self._resolve(path) as (client, key), changing(self._strip_protocol(path)):
            deleted = key and client.delete(key)
        if not deleted and self.isdir(path):
            raise IsADirectoryError(errno.EISDIR, "use rm with recursive=True", path)

    def rm(
        self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Delete files.

        In a bucket, the newest files go first, so that a completion marker never outlasts its
        checkpoint. If a file is rewritten during the call, the call raises `ConflictError`, and
        keeps that file and the older ones. So does `mv`.
        """
        # An old listing could lack a completion marker, which would then outlast its files.
        self._listings.clear()
        paths = self.expand_path(path, recursive=recursive, maxdepth=maxdepth)
        if len(paths) == 1 and not recursive:
            return self.rm_file(paths[0])
        with changing(*paths):
            self._delete(paths, markers=recursive)

    def _delete(self, paths: Collection[str], markers: bool = False) -> None:
        for namespace, keys in self._by_root(paths):
            if markers:  # of those paths that are directories
                keys.extend([key + "/" for key in keys])
            with self._resolve(namespace) as (client, _):
                if client._pool.writes_back and len(keys) > 1:
                    delete_newest_first(client, keys)
                else:
                    client.delete_many(keys)
        self._empty_directories.difference_update(paths)


class _Planner:
    """Finds the files that one of fsspec's bulk transfers would handle, without transferring them.

    fsspec's rules for globs, trailing slashes and existing directories are not available on their
    own, so the planner runs the base class's method in place of the file system.
    """

    def __init__(self, fs: KvdFileSystem) -> None:
        self._fs = fs
        self._pairs: list[tuple[str, str]] = []

    def plan(
        self, method: str, source: Any, target: Any, recursive: bool, maxdepth: int | None
    ) -> list[tuple[str, str]]:
        """Return pairs of source and target, which include directories."""
        getattr(AbstractFileSystem, method)(self, source, target, recursive, maxdepth=maxdepth)
        return self._pairs

    def _record(self, source: str, target: str, **_: Any) -> None:
        self._pairs.append((source, target))

    get_file = put_file = cp_file = _record

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fs, name)


def _ancestors(path: str) -> Iterator[str]:
    """Yield the directories that contain `path`, up to its namespace."""
    while "/" in path:
        path = path.rpartition("/")[0]
        yield path


def _stat_if_present(client: Client, key: str) -> Info | None:
    try:
        return client.stat(key)
    except NotFoundError:
        return None


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _details(path: str, key: str, info: Info) -> Details:
    """Describe an entry that the same client has as `path`, whose key is `key`."""
    name = f"{path.removesuffix(key).removesuffix('/')}/{info.key}"
    if info.is_prefix or (info.key.endswith("/") and not info.size):
        return _directory(name.rstrip("/"))
    details = {
        "name": name,
        "type": "file",
        "size": info.size,
        "version": info.version,
        "mtime": info.modified,  # fsspec's name, which PyArrow uses; the others are those of s3fs
        "LastModified": info.modified,
        "ETag": f'"{info.etag}"',
    }
    if info.content_type:
        details["ContentType"] = info.content_type
    return details


def _attributes(options: dict[str, Any]) -> dict[str, Any]:
    """Pick the attributes of a new file from options named as in `kvd.Client` or s3fs."""
    attributes = {
        "ttl": options.get("ttl"),
        "content_type": options.get("content_type", options.get("ContentType")),
        "metadata": options.get("metadata", options.get("Metadata")),
    }
    return {name: value for name, value in attributes.items() if value is not None}


def _directory(name: str) -> Details:
    return {"name": name, "type": "directory", "size": 0}
