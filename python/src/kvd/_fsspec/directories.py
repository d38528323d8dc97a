"""The file system's methods that create, list and search directories."""

from __future__ import annotations

import contextlib
import errno
import os
import re
from collections.abc import Iterable
from typing import Any

from .._errors import InvalidError, OriginDeniedError
from .entries import Details, _ancestors, _details, _directory
from .listings import changing
from .metadata import Metadata, _UnknownFileError
from .patterns import literal


class Directories(Metadata):
    """The part of `KvdFileSystem` that works with directories."""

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
        names = sorted(map(literal, found))
        return [found[name] for name in names] if detail else names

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
        names = sorted(literal(name) for name in found if withdirs or found[name]["type"] == "file")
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


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error
