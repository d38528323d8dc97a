"""The file system's methods that read and write files, one at a time or in bulk."""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import os
import re
import secrets
from collections.abc import Callable, Iterable
from typing import Any

from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.core import get_compression
from fsspec.implementations.local import LocalFileSystem

from .._agent import saves
from .._client import Client
from .._errors import ConflictError, Error, InvalidError
from .._types import encode_key, write_options
from .directories import Directories
from .entries import _ancestors, _attributes, _details, _stat_if_present
from .files import COPY_BLOCK, CompressedFile, ReadFile, TextFile, WriteFile
from .listings import changing
from .patterns import expand, literal, plan
from .urls import is_url

GROUP_OPTION = "_group"  # by which `pipe` passes its group to each file's write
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
            self._check_writable(client, path)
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

    def _check_writable(self, client: Client, path: str) -> None:
        if is_url(self._strip_protocol(path)) and not client._pool.writes_back:
            raise InvalidError(
                f"{path} is read-only; to write there, pass the URL of a directory above it as "
                "the option writable, or set FSSPEC_KVD_WRITABLE to it"
            )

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

    def expand_path(
        self,
        path: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        assume_literal: bool = False,
        **_: Any,
    ) -> list[str]:
        """Return the names that paths select. Unlike in `glob`, brackets alone are no pattern."""
        if assume_literal:
            paths = [path] if isinstance(path, str | os.PathLike) else path
            path = [literal(os.fspath(name)) for name in paths]
        return expand(self, path, recursive, maxdepth)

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
            if self.batch_size > 1:  # otherwise the caller may rely on the order of the files
                options[GROUP_OPTION] = secrets.token_hex(8)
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
        pairs = plan(self, rpath, LocalFileSystem(), lpath, recursive, maxdepth)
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
        """Upload files. See `kvd.Client.upload_prefix` for their order, and for equal files."""
        pairs = plan(LocalFileSystem(), lpath, self, rpath, recursive, maxdepth)
        if len(pairs) == 1 or (self.batch_size == 1 and isinstance(lpath, list)):
            self._transfer(self.put_file, pairs, callback, options)
            return
        callback.set_size(len(pairs))
        files = []
        for source, target in pairs:
            # A name such as /dev/fd/3 would mean another file in the agent's process.
            if os.path.isfile(resolved := os.path.realpath(source)):
                files.append((resolved, target))
            else:
                self.put_file(source, target, **options)
        callback.relative_update(len(pairs) - len(files))
        if self._intrans or options.get("compression"):  # only `open` can do these
            for source, target in self._send("upload", files, {"dry_run": True}):
                self.put_file(source, target, **options)
                callback.relative_update()
            return
        exclusive = options.get("mode") == "create"
        write = write_options(if_absent=exclusive, **_attributes(options))
        try:
            self._send("upload", files, {**write, "exclusive": exclusive}, callback)
        except ConflictError as error:
            if not exclusive:
                raise
            raise FileExistsError(errno.EEXIST, str(error)) from error

    def _send(
        self,
        call: str,
        pairs: list[tuple[str, str]],
        options: dict[str, Any],
        callback: Callback = DEFAULT_CALLBACK,
    ) -> list[tuple[str, str]]:
        """Have the agent upload, copy or rename files, and return those that it has, in order.

        That takes one request for each pair of roots. Sources that do not exist are left out.
        """
        by_roots: dict[tuple[str, str], dict[tuple[bytes, bytes], tuple[str, str]]] = {}
        for source, target in pairs:
            target_root, target_key = self._split(target)
            root, key = (target_root, source) if call == "upload" else self._split(source)
            if key and target_key:
                name = os.fsencode(key) if call == "upload" else encode_key(key)
                names = by_roots.setdefault((root, target_root), {})
                names[name, encode_key(target_key)] = source, target
                if call == "rename":  # the marker of a directory
                    names[name + b"/", encode_key(target_key + "/")] = source, target
            elif key and (call == "upload" or not self.isdir(source)):
                self._check_file(target, target_key)
        done: list[tuple[str, str]] = []

        def finished(client: Client, paths: list[tuple[str, str]], index: int) -> None:
            done.append(paths[index])
            if "dry_run" not in options:
                target = self._strip_protocol(paths[index][1])
                self._file_created(target)
                saves.note_stored(client._pool, [encode_key(self._split(target)[1])])
            callback.relative_update()

        changed = [path for pair in pairs for path in (pair if call == "rename" else pair[1:])]
        # A nested root goes first, because a marker above it may stand for its files too.
        for (root, target_root), names in sorted(by_roots.items(), reverse=True):
            with (
                self._resolve(target_root) as (target_client, _),
                self._resolve(root) as (client, _),
                changing(*self._strip_protocol(changed)),
            ):
                self._check_writable(target_client, target_root)
                client._change_files(
                    call,
                    itertools.chain.from_iterable(names),
                    options,
                    target=target_client,
                    finished=functools.partial(finished, target_client, list(names.values())),
                )
        return done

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
