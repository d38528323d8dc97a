"""The file system's methods that copy, move and delete files."""

from __future__ import annotations

import collections
import errno
import shutil
from collections.abc import Collection
from typing import Any

from .._errors import InvalidError, NotFoundError
from .._types import encode_key, write_options
from .entries import _ancestors, _attributes
from .files import COPY_BLOCK
from .listings import changing
from .patterns import plan
from .transfers import _SKIP_REMEDY, Transfers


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
        """Copy files. See `kvd.Client.copy_prefix` for their order, and for equal files.

        If a directory contains names that kvd cannot serve, such as `a//b`, the call raises
        `InvalidError` and copies nothing, unless `skip_invalid` is set.
        """
        ignore_missing = on_error == "ignore" or (on_error is None and recursive)
        pairs = plan(self, path1, self, path2, recursive, maxdepth)
        if recursive and not skip_invalid:
            self._check_complete(path1, pairs, _SKIP_REMEDY)
        is_series = len(pairs) == 1 or (self.batch_size == 1 and isinstance(path1, list))
        for ready in self._rounds(pairs):
            if is_series:
                done = [pair for pair in ready if self._copy_if_present(*pair, options)]
            elif self._intrans:  # it needs files that it can commit later
                ordered = self._send("copy", ready, {"dry_run": True})
                done = [pair for pair in ordered if self._copy_if_present(*pair, options)]
            else:
                done = self._send("copy", ready, write_options(**_attributes(options)))
            if not ignore_missing:
                self._check_found(ready, done)

    def _copy_if_present(self, source: str, target: str, options: dict[str, Any]) -> bool:
        try:
            self.cp_file(source, target, **options)
        except FileNotFoundError:
            if self.exists(source):  # the target's namespace is missing
                raise
            return False
        return True

    def _check_found(self, pairs: list[tuple[str, str]], done: list[tuple[str, str]]) -> None:
        """Raise `FileNotFoundError` if a transfer has left out a source that is no directory."""
        found = {name for source, _ in done for name in (source, *_ancestors(source))}
        for source, _ in pairs:
            if source not in found and not self.isdir(source):
                raise FileNotFoundError(errno.ENOENT, "no such file or directory", source)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy a file. Within a namespace, a large file's bytes are shared and not transferred."""
        attributes = _attributes(options)
        try:
            # The cluster copies at once, so a transaction needs a file that it can commit later.
            if self._intrans or not self._same_namespace(path1, path2):
                self._stream(path1, path2, attributes)
                return
            with self._resolve(path1) as (client, _), changing(self._strip_protocol(path2)):
                client._copy(self._key(path1), self._key(path2), None, write_options(**attributes))
            self._file_created(self._strip_protocol(path2))
        except (FileNotFoundError, IsADirectoryError):
            if not self.isdir(path1):  # recursive copies include directories
                raise

    def mv(
        self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any
    ) -> None:
        """Rename files. Each target changes atomically, but a directory is moved file by file.

        To finish an interrupted move of a directory, repeat it with a slash after `path1`. Without
        that, fsspec's rules put the rest of the source inside the target, which now exists.

        The move takes effect immediately, even in a transaction. If a directory contains names that
        kvd cannot serve, such as a broken link, the call raises `InvalidError` and moves nothing.
        """
        # Do not use the base class's mv. After copying, it deletes everything that matches path1,
        # which can include the new copies.
        if path1 == path2:
            return
        self._listings.clear()  # see rm
        pairs = plan(self, path1, self, path2, recursive, maxdepth)
        if not pairs and not recursive and isinstance(path1, str):
            raise IsADirectoryError(errno.EISDIR, "moving a directory needs recursive=True", path1)
        for target, count in collections.Counter(target for _, target in pairs).items():
            if count > 1:
                raise InvalidError(f"cannot move {count} files to {target!r}; move them one by one")
        if recursive:
            self._check_not_into_itself(pairs)
            self._check_complete(path1, pairs, "rename the directory there")
        # A pattern that matches one file may be the rest of an interrupted move.
        is_one_file = [source for source, _ in pairs] == [self._strip_protocol(path1)]
        for ready in self._rounds(pairs):
            moves = [(source, target) for source, target in ready if source != target]
            if is_one_file and moves and self._rename_file(*moves[0]):
                return
            self._check_found(moves, self._send("rename", moves, {}))
        self._empty_directories.difference_update(self._strip_protocol([s for s, _ in pairs]))

    def _check_not_into_itself(self, pairs: list[tuple[str, str]]) -> None:
        """Refuse a move that could not be resumed, because a repeat would move the copies again."""
        for pair in pairs:
            source, target = self._strip_protocol(list(pair))
            if target.startswith(source + "/") and self.isdir(source):
                raise InvalidError(
                    f"cannot move the directory {source!r} into itself; go through a temporary name"
                )

    def _rename_file(self, source: str, target: str) -> bool:
        """Rename a file within a namespace, which needs no listing. Report whether it is one."""
        if not self._same_namespace(source, target) or not self._split(source)[1]:
            return False
        with self._resolve(source) as (client, key), changing(source, target):
            try:
                client.rename(key, self._key(target))
            except NotFoundError:
                return False
        self._file_created(target)
        return True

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

    def _stream(self, source: str, target: str, options: dict[str, Any]) -> None:
        """Copy a file's bytes through this process."""
        with self._resolve(source) as (client, _):
            reader = client.open(self._key(source))
        with reader:
            kept = {"content_type": reader.info.content_type, "metadata": reader.info.metadata}
            with self.open(target, "wb", **{**kept, **options}) as writer:
                shutil.copyfileobj(reader, writer, COPY_BLOCK)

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
                    client._change_files("delete", map(encode_key, keys), {})
                else:
                    client.delete_many(keys)
        self._empty_directories.difference_update(paths)
