"""What all methods of the file system share: finding the client and the key of a path."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from fsspec import AbstractFileSystem

from .._base.threads import thread_pool
from .._client import Client
from .._errors import DeniedError, InvalidError, NotFoundError, UnknownNamespaceError
from .listings import ListingCache
from .urls import Roots, is_url, to_path, to_url

T = TypeVar("T")

_LOST_SCHEME = (
    "if {path!r} was a URL whose scheme a library has removed, as Ray Data does, give that library "
    'the file system fsspec.filesystem("dir", path="s3://BUCKET", target_protocol="kvd"), and '
    "paths relative to the bucket"
)


class BaseFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The state of a `KvdFileSystem`, whose constructor sets these attributes."""

    batch_size: int
    default_block_size: int | None
    default_cache_type: str
    _listings: ListingCache
    _writable: str | None
    _options: dict[str, Any]
    _clients: dict[str, Client]
    _roots: Roots
    _empty_directories: set[str]
    _timelines: dict[str, str]

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        path = super()._strip_protocol(path)
        return to_path(path.lstrip("/")) if isinstance(path, str) else path

    def _split(self, path: str) -> tuple[str, str]:
        """Return the root of a path, which is a namespace's name or a directory, and its key."""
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

    @contextlib.contextmanager
    def _explaining_lost_scheme(self, path: str) -> Iterator[None]:
        """Add a remedy to the errors that follow if a bucket's name is taken for a namespace's.

        That happens if a library shortens s3:/bucket/key to /bucket/key, or s3://bucket/key to
        bucket/key. In a cluster, the latter cannot be told from a namespace that does not exist.
        """
        try:
            yield
        except (InvalidError, DeniedError, FileNotFoundError) as error:
            if is_url(self._strip_protocol(path)):
                raise
            remedy = _LOST_SCHEME.format(path=path)
            has_cluster = self._options.get("endpoints") or os.getenv("KVD_ENDPOINTS")
            if has_cluster and not os.fspath(path).startswith("/"):
                raise
            if isinstance(error.__cause__, UnknownNamespaceError):
                # PyArrow would swallow a FileNotFoundError together with its message.
                raise InvalidError(f"{error.__cause__}; {remedy}") from error
            if not isinstance(error, FileNotFoundError):
                error.args = (f"{error}; {remedy}",)
            raise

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
