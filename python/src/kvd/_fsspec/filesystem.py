"""The file system's options, and what its instances in a process share."""

from __future__ import annotations

import inspect
import os
from typing import Any

from .._base.parse import parse_bool
from .._client import Client
from .._errors import InvalidError
from . import caches
from .changes import Changes
from .listings import ListingCache
from .urls import Roots, is_url

# Options that fsspec and the libraries built on it pass to any file system, and that mean nothing
# to one that is synchronous.
_IGNORED_OPTIONS = {"asynchronous", "auto_mkdir", "client_kwargs", "default_fill_cache", "loop"}
# The library datasets passes these settings of HTTP to any file system. Others, such as the
# endpoint_url of s3fs, may select another bucket, so they must not be ignored.
_IGNORED_CLIENT_KWARGS = {"requote_redirect_url", "trust_env"}

# The directories that this process has created and that hold no file yet, by cluster address.
# fsspec makes a file system for each thread, so they cannot belong to an instance.
_empty_directories: dict[str, set[str]] = {}

# The timeline on which this process first opened each namespace, by cluster address. All its file
# systems use it. Otherwise a job that was fenced after a loss would write its completion marker
# from another thread or a forked child, each of which gets a new file system.
_timelines: dict[str, dict[str, str]] = {}

caches.install()


class KvdFileSystem(Changes):
    """Reads and writes files through kvd.

    A path consists of `kvd://` followed either by a URL, as in `kvd://s3://bucket/key`, or by the
    name of a namespace and a key, as in `kvd://imagenet/key`. In listings, a URL appears with a
    single slash, as in `s3:/bucket/key`.

    As in object stores, a directory exists as long as it contains a file. A directory that was
    created with `mkdir` is visible only to this process until a file is written in the directory.

    `exists`, `glob` and `walk` raise an error if they cannot find out the answer, or if the bucket
    does not exist. A grant on s3://b/runs does not cover an object named "runs". While that
    directory is empty, `exists` therefore raises `DeniedError` for it unless the directory is
    `writable`, but `isdir` works.

    As with any `kvd.Client`, a file that another program replaces may be read in its old version
    for up to a minute. Asking fsspec for the file system again does not help, because fsspec reuses
    its instances. To see the new version immediately, call `invalidate_cache`.

    A file is stored, or the program is told, by the rules of `kvd.Writer`, also if it is written
    through a cache such as `simplecache::`. But a file that is never closed is stored when it is
    garbage-collected, if it appends or replaces nothing.

    Closing a file also syncs it, so you can ignore PyTorch's warning about fsync.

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

    __module__ = "kvd.fsspec"
    protocol = "kvd"

    def __init__(
        self,
        batch_size: int | None = None,
        default_block_size: int | None = None,
        default_cache_type: str | None = None,
        writable: str | None = None,
        use_listings_cache: bool | str | None = None,
        listings_expiry_time: float | str | None = None,
        max_paths: int | str | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        # fsspec passes the values of its variables, such as FSSPEC_KVD_MAX_PATHS, as strings.
        if isinstance(use_listings_cache, str):
            use_listings_cache = parse_bool("use_listings_cache", use_listings_cache or "0")
        if isinstance(listings_expiry_time, str):
            listings_expiry_time = float(listings_expiry_time) if listings_expiry_time else None
        if isinstance(max_paths, str):
            max_paths = int(max_paths) if max_paths else None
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
