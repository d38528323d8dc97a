"""The file system's methods that read and write files, one at a time or in bulk."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import re
from collections.abc import Callable, Iterable
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.core import get_compression

from .._base.log import log
from .._errors import Error, InvalidError
from .._types import write_options
from .directories import Directories
from .entries import _ancestors, _attributes, _details, _stat_if_present
from .files import (
    COPY_BLOCK,
    CompressedFile,
    ReadFile,
    TextFile,
    WriteFile,
    is_upload_of_failed_save,
)
from .urls import is_url
from .write_order import new_group

GROUP_OPTION = "_group"  # by which a bulk operation passes its group to each file's write
_SKIP_REMEDY = "pass skip_invalid=True to do without them"


class Transfers(Directories):
    """The part of `KvdFileSystem` that reads and writes files."""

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
            if autocommit:  # a transaction commits its files in order
                write["group"] = options.get(GROUP_OPTION)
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

    def flush(self, path: str, **options: Any) -> None:
        """Wait until the bucket has what was written under `path`. See `kvd.Client.flush`."""
        with self._resolve(path) as (client, key):
            client.flush(key, **options)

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
            options = self._as_group(options)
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
        self._transfer(self.put_file, pairs, callback, self._as_group(options))

    def _as_group(self, options: dict[str, Any]) -> dict[str, Any]:
        """Return the options for the writes of a bulk operation, which have no order among them."""
        if self.batch_size == 1:  # the caller may rely on their order
            return options
        return {**options, GROUP_OPTION: new_group()}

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


class _Planner:
    """Finds the files that one of fsspec's bulk transfers would handle, without transferring them.

    fsspec's rules for globs, trailing slashes and existing directories are not available on their
    own, so the planner runs the base class's method in place of the file system.
    """

    def __init__(self, fs: Transfers) -> None:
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
