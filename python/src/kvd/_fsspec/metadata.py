"""The file system's methods that describe one path."""

from __future__ import annotations

import errno
import os
from datetime import datetime, timedelta, timezone
from typing import Any

from .._client import Client
from .._errors import DeniedError, NotFoundError
from .._types import Info
from .base import BaseFileSystem
from .entries import Details, _details, _directory, _stat_if_present
from .listings import changing
from .urls import Roots, is_prefix, to_url


class _UnknownFileError(DeniedError):
    """A path is not a directory, and the token may not see whether it is a file."""


class Metadata(BaseFileSystem):
    """The part of `KvdFileSystem` that describes files."""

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
        with self._explaining_lost_scheme(path):  # PyArrow asks this before it lists or reads
            return self._info(self._strip_protocol(path))

    def _info(self, path: str) -> Details:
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
