"""Maps the paths of `kvd://s3://bucket/key` to clients.

Inside the file system, that path is written `s3:/bucket/key`. This form survives `pathlib` and
`os.path.normpath`, and no library mistakes a listed name for a URL of its own and goes around kvd.
"""

from __future__ import annotations

import contextlib
import posixpath
import re
import threading
from collections.abc import Callable

from .._base.threads import raise_if_canceled
from .._client import Client
from .._errors import (
    Error,
    InvalidError,
    NotFoundError,
    NotListedError,
    OriginError,
    UnknownRevisionError,
)

_SCHEME = re.compile(r"^(file:)/+|^([a-z][a-z0-9]*:)//")


def to_path(url: str) -> str:
    """Return the path of a URL. Leave any other string as it is."""
    # A template instead of the function would import a module, which fails in a finalizer at exit.
    return _SCHEME.sub(lambda match: f"{match[1] or match[2]}/", url).rstrip("/")


def to_url(path: str) -> str:
    scheme, _, rest = path.partition("/")
    return f"{scheme}///{rest}" if scheme == "file:" else f"{scheme}//{rest}"


def is_url(path: str) -> bool:
    return path.partition("/")[0].endswith(":")


def is_prefix(path: str) -> bool:
    """Report whether a path lies inside a bucket, where no directory exists without files."""
    return is_url(path) and not path.startswith("file:") and path.count("/") > 1


def _contains(directory: str, path: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


class Roots:
    """Finds the *root* of a path: the directory whose client serves it.

    That is the writable directory, or else the widest one that shares the path's cache, so that few
    clients are needed. At a `revision` it is the path's own, as a tag is unknown above its URL.

    A root does not serve the directories *nested* in it, which have namespaces of their own. Its
    client would cache their files again, and wait for their uploads. It is safe for concurrent use.
    """

    def __init__(
        self, connect: Callable[[str], Client], writable: str | None, revision: str | None
    ) -> None:
        self._connect = connect
        self._revision = revision
        self._lock = threading.Lock()
        self._writable = writable
        self._roots: set[str] = set()
        self._nested: set[str] = set()

    def find(self, path: str) -> str:
        if self._writable and _contains(self._writable, path):
            return self._writable
        with self._lock:
            root = self._closest(path)
            if root not in self._roots:
                raise_if_canceled()  # or each thread in turn would ask a bucket that is down
                root = self._discover(path)
                self._roots.add(root)
            return root

    def _closest(self, path: str) -> str:
        """Return the narrowest root or nested directory that contains a path, if any."""
        while path and path not in self._roots and path not in self._nested:
            path = path.rpartition("/")[0]
        return path

    def _discover(self, path: str) -> str:
        if not path.startswith("file:") and "?" in path:  # it would start the URL's parameters
            return self._open_or_missing(posixpath.dirname(path.partition("?")[0]))
        parent = posixpath.dirname(path)
        if "/" not in parent and parent != "file:":  # a bucket
            return self._open_or_missing(path)
        with contextlib.suppress(InvalidError, NotFoundError):  # such as if it is a file
            return self._open_or_missing(path)
        return self._open_or_missing(parent)

    def _open_or_missing(self, directory: str) -> str:
        try:
            return self._open(directory)
        except OriginError as error:
            # A missing directory gives this class, but so does an origin that has never answered.
            if type(error) is OriginError and self._is_missing(directory):
                raise NotFoundError(str(error)) from error
            raise

    def _is_missing(self, directory: str) -> bool:
        """Report whether the listing of an ancestor shows that a file system lacks a directory."""
        ancestor = directory
        while ancestor.startswith("file:/"):
            ancestor = posixpath.dirname(ancestor)
            prefix = directory[len(ancestor) + 1 :] + "/"
            with contextlib.suppress(Error), self._connect(to_url(ancestor)) as client:
                return not any(client.list(prefix, delimiter="/", limit=1))
        return False

    def _open(self, directory: str) -> str:
        with self._connect(to_url(directory)) as client:
            assert client.origin is not None  # it was opened by URL
            root = to_path(client.origin)
            if not self._revision and _contains(root, directory):  # not so behind a symbolic link
                self._nested.update(to_path(url) for url in client._pool.nested_urls)
                return max(root, self._closest(directory), key=len)
            if not self._has_files(client):
                raise NotFoundError(f"{to_url(directory)} is not a directory with files")
            return directory

    def _has_files(self, client: Client) -> bool:
        """Ask the revision if that is known here, since it can answer while the bucket is down."""
        if self._revision:
            with contextlib.suppress(UnknownRevisionError, InvalidError, NotListedError):
                return any(client.at(self._revision).list(delimiter="/", limit=1))
        return any(client.list(delimiter="/", limit=1))
