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

from ._client import Client
from ._errors import DeniedError, InvalidError, NotFoundError, OriginError

# A job that opens files in many directories, without listing their parent, would otherwise make a
# namespace for each.
_MAX_SIBLINGS = 8


def to_path(url: str) -> str:
    """Return the path of a URL. Leave any other string as it is."""
    return re.sub(r"^(file:)/+|^([a-z][a-z0-9]*:)//", r"\1\2/", url).rstrip("/")


def to_url(path: str) -> str:
    scheme, _, rest = path.partition("/")
    return f"{scheme}///{rest}" if scheme == "file:" else f"{scheme}//{rest}"


def is_url(path: str) -> bool:
    return path.partition("/")[0].endswith(":")


def _contains(directory: str, path: str) -> bool:
    return f"{path}/".startswith(f"{directory}/")


class Roots:
    """Finds the *root* of a path: the directory whose client serves it.

    A root is the URL of a whole namespace where possible, so that files can be renamed anywhere in
    it. It is safe for concurrent use.
    """

    def __init__(self, connect: Callable[[str], Client], writable: str | None) -> None:
        self._connect = connect
        self._lock = threading.Lock()
        self._read_only: list[str] = []
        self._writable = {writable} if writable else set()

    def find(self, path: str) -> str:
        with self._lock:
            # A writable root has the latest files, even if a read-only one is narrower.
            for root in (*self._writable, *self._read_only):
                if _contains(root, path):
                    return root
            return self._discover(path)

    def forget(self, root: str) -> None:
        """Ask the cluster again about the paths under a read-only root."""
        with self._lock:
            self._read_only = [other for other in self._read_only if other != root]

    def _discover(self, path: str) -> str:
        if not path.startswith("file:") and "?" in path:  # it would start the URL's parameters
            return self._open_or_missing(posixpath.dirname(path.partition("?")[0]))
        if len(self._read_only) >= _MAX_SIBLINGS:
            common = posixpath.commonpath([path, *self._read_only[-_MAX_SIBLINGS:]])
            if "/" in common:
                with contextlib.suppress(DeniedError, InvalidError, OriginError):
                    self._open(common)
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
            if type(error) is not OriginError:  # a denial or an outage
                raise
            raise NotFoundError(str(error)) from error

    def _open(self, directory: str) -> str:
        with self._connect(to_url(directory)) as client:
            assert client.origin is not None  # it was opened by URL
            root = to_path(client.origin)
            if not _contains(root, directory):  # it is behind a symbolic link
                if not any(client.list(delimiter="/", limit=1)):
                    raise NotFoundError(f"{to_url(directory)} is not a directory with files")
                root = directory
            if client._pool.writes_back:
                self._writable.add(root)
            else:
                self._read_only.append(root)
                self._writable.update(map(to_path, client._pool.writable_urls))
            return root
