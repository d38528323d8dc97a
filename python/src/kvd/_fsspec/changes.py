"""The file system's methods that copy, move and delete files."""

from __future__ import annotations

import collections
import contextlib
import errno
import itertools
import shutil
from collections.abc import Collection
from typing import Any

from .._errors import ConflictError, InvalidError
from .._types import write_options
from .entries import _ancestors, _attributes
from .files import COPY_BLOCK
from .listings import changing
from .transfers import _SKIP_REMEDY, GROUP_OPTION, Transfers, _Planner
from .write_order import delete_newest_first, new_group, waves_oldest_first


class Changes(Transfers):
    """The part of `KvdFileSystem` that copies, moves and deletes files."""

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

        Within a writable directory of a bucket, the files of a directory or a pattern are copied in
        the order of their writes, so that a completion marker follows its checkpoint.

        If a directory contains names that kvd cannot serve, such as `a//b`, the call raises
        `InvalidError` and copies nothing, unless `skip_invalid` is set.
        """
        ignore_missing = on_error == "ignore" or (on_error is None and recursive)

        def copy_file(source: str, target: str, grouped: dict[str, Any]) -> None:
            try:
                self.cp_file(source, target, **grouped)
            except FileNotFoundError:
                if not ignore_missing or self.exists(source):  # the target's namespace is missing
                    raise

        pairs = _Planner(self).plan("copy", path1, path2, recursive, maxdepth)
        if recursive and not skip_invalid:
            self._check_complete(path1, pairs, _SKIP_REMEDY)
        rounds = self._rounds(pairs)
        if not isinstance(path1, list):
            rounds = [wave for ready in rounds for wave in self._waves(ready)]
        for ready in rounds:
            grouped = itertools.repeat(self._as_group(options))
            self._map(copy_file, *zip(*ready, strict=True), grouped)

    def _waves(self, pairs: list[tuple[str, str]]) -> list[list[tuple[str, str]]]:
        """Divide copies by the order in which their sources were written, if a bucket keeps it."""
        if len(pairs) == 1 or not self._writes_back([path for pair in pairs for path in pair]):
            return [pairs]
        by_key = {self._split(source)[1]: (source, target) for source, target in pairs}
        with self._resolve(pairs[0][0]) as (client, _):
            keys = waves_oldest_first(client, list(by_key), copy=True)
        waves = [[by_key.pop(key) for key in wave] for wave in keys]
        # The rest are directories, and files that have been deleted since they were listed.
        return [list(by_key.values()), *waves] if by_key else waves

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy a file. Within a namespace, a large file's bytes are shared and not transferred."""
        attributes = _attributes(options)
        group = options.get(GROUP_OPTION)
        try:
            # The cluster copies at once, so a transaction needs a file that it can commit later.
            if self._intrans or not self._same_namespace(path1, path2):
                self._stream(path1, path2, not self._intrans, {**attributes, GROUP_OPTION: group})
                return
            with self._resolve(path1) as (client, _), changing(self._strip_protocol(path2)):
                write = {**write_options(**attributes), "group": group}
                client._copy(self._key(path1), self._key(path2), None, write)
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

        for ready in self._rounds(pairs):
            self._map(move, *zip(*ready, strict=True))
        self._empty_directories.difference_update(sources)

    def _writes_back(self, paths: list[str]) -> bool:
        """Report whether the paths are all in one writable cache namespace."""
        with self._resolve(paths[0]) as (client, _):
            return client._pool.writes_back and self._same_namespace(min(paths), max(paths))

    def _move_in_write_order(self, targets: dict[str, str]) -> None:
        """Move files so that the bucket never has a marker without the files written before it."""
        namespace = self._split(next(iter(targets)))[0]
        with self._resolve(namespace) as (client, _):
            keys = [self._split(source)[1] for source in targets]
            copied = {}

            def copy(key: str, group: str) -> None:
                target = targets[f"{namespace}/{key.removesuffix('/')}"]
                marker = "/" if key.endswith("/") else ""
                # The listing can name another version than the one that a copy reads.
                version = client.stat(key).version
                options = {**write_options(), "group": group}
                client._copy(key, self._key(target) + marker, version, options)
                copied[key] = version
                self._file_created(target)

            for wave in waves_oldest_first(client, keys + [key + "/" for key in keys]):
                self._map(copy, wave, itertools.repeat(new_group()))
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

    def _rounds(self, pairs: list[tuple[str, str]]) -> list[list[tuple[str, str]]]:
        """Divide transfers so that no file is overwritten before it has served as a source."""
        pending = [(self._strip_protocol(s), self._strip_protocol(t)) for s, t in pairs]
        rounds = []
        while pending:
            sources = {source for source, target in pending if source != target}
            ready = [(s, t) for s, t in pending if t not in sources]
            pending = [(s, t) for s, t in pending if t in sources]
            if not ready:
                raise InvalidError(f"cannot swap {pending[0][0]!r}; go through a temporary name")
            rounds.append(ready)
        return rounds

    def _stream(self, source: str, target: str, autocommit: bool, options: dict[str, Any]) -> int:
        """Copy a file's bytes through this process, and return the version that was read."""
        with self._resolve(source) as (client, _):
            reader = client.open(self._key(source))
        with reader:
            kept = {"content_type": reader.info.content_type, "metadata": reader.info.metadata}
            with self.open(target, "wb", autocommit=autocommit, **{**kept, **options}) as writer:
                shutil.copyfileobj(reader, writer, COPY_BLOCK)
        return reader.info.version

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
