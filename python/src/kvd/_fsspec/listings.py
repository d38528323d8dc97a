"""The cache behind fsspec's options `use_listings_cache` and `listings_expiry_time`."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Hashable, Iterator
from typing import TypeVar, cast

from fsspec.dircache import DirCache

T = TypeVar("T")

# fsspec makes a file system for each thread, so a change must reach the caches of all of them.
_caches: weakref.WeakValueDictionary[int, ListingCache] = weakref.WeakValueDictionary()


class ListingCache:
    """Remembers the answers to queries about each path. The arguments are those of `DirCache`."""

    def __init__(self, enabled: bool, expiry_seconds: float | None, max_paths: int | None) -> None:
        self._paths = DirCache(enabled, expiry_seconds, max_paths)
        if enabled:
            _caches[id(self)] = self

    def get(self, path: str, query: Hashable, ask: Callable[[], T]) -> T:
        """Return the answer to a query about `path`, and call `ask` if it is not cached."""
        # The path gets its entry before the query is sent. A change during the query removes that
        # entry, so an answer that may predate the change is not kept.
        answers = self._paths.setdefault(path, {})
        if query not in answers:
            answers[query] = ask()
        return cast(T, answers[query])

    def clear(self) -> None:
        self._paths.clear()

    def forget(self, path: str) -> None:
        """Drop the answers about `path` and the directories that contain it."""
        while path:
            with contextlib.suppress(KeyError):
                del self._paths[path]
            path = path.rpartition("/")[0]


@contextlib.contextmanager
def changing(*paths: str) -> Iterator[None]:
    """Make all caches forget `paths` after the block, which may change them even if it fails."""
    try:
        yield
    finally:
        for reference in _caches.valuerefs():  # a copy, since other threads may add caches
            if cache := reference():
                for path in paths:
                    cache.forget(path)
