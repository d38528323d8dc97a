"""Waits for a writer's own uploads when its client is closed, or when its process exits.

The agent answers each change with a version that stands for the client's changes so far. This
module keeps the highest one for each client, and also for the process, because a client may be
garbage-collected long before the exit. A child process starts with none.

Python keeps the version itself, because a client can outlive its agent.
"""

from __future__ import annotations

import os
import sys
import time
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

from .._base.exit import on_normal_exit
from .._base.log import counted, log
from .._base.parse import parse_bool

_VARIABLE = "KVD_WAIT_FOR_UPLOADS"
_FIRST_REPORT_SECONDS = 1  # a shorter wait is silent
_REPORT_SECONDS = 5


class Pool(Protocol):
    """What this module needs of the `Pool` in connection.py, which reports its changes here."""

    @property
    def url(self) -> str: ...
    @property
    def settings_key(self) -> str: ...
    def clone(self) -> Pool: ...
    def flush(self, prefix: bytes, args: dict[str, int]) -> Iterator[dict[str, Any]]: ...


class _Unflushed(NamedTuple):
    """The changes of all clients in this process that have the same settings."""

    version: int
    pool: Pool  # a clone, which the clients cannot close


_by_client: weakref.WeakKeyDictionary[Pool, int] = weakref.WeakKeyDictionary()
_by_settings: dict[str, _Unflushed] = {}

os.register_at_fork(after_in_child=_by_client.clear)
os.register_at_fork(after_in_child=_by_settings.clear)


def is_wait_enabled() -> bool:
    """Report whether the environment lets a writer wait for its uploads when it ends."""
    return parse_bool(_VARIABLE, os.getenv(_VARIABLE) or "1")


def add(pool: Pool, version: int) -> None:
    """Record that a client has made a change that the bucket may lack."""
    data = sys.modules.get("torch.utils.data")
    if data and data.get_worker_info():  # its loader waits only a few seconds for it to exit
        return
    _by_client[pool] = max(version, unflushed(pool))
    key = pool.settings_key
    if key in _by_settings:
        version = max(version, _by_settings[key].version)
    _by_settings[key] = _Unflushed(version, pool.clone())
    on_normal_exit(_wait_for_all)
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing and multiprocessing.current_process().daemon:
        # Its parent ends it with SIGTERM, as at the end of `with Pool()`, so it cannot wait later.
        wait_for_client(pool)


def unflushed(pool: Pool) -> int:
    """Return the version that stands for a client's changes, or 0 if the bucket has them."""
    return _by_client.get(pool, 0)


def forget(pool: Pool, version: int) -> None:
    """Wait no more for the changes up to a result of `unflushed`."""
    if unflushed(pool) <= version:
        _by_client.pop(pool, None)
    changes = _by_settings.get(pool.settings_key)
    if changes and changes.version <= version:
        _by_settings.pop(pool.settings_key, None)


def wait_for_client(pool: Pool) -> None:
    """Wait for a client's changes. A failure is raised only here, and not again at exit."""
    if version := unflushed(pool):
        try:
            _wait(pool, version)
        finally:
            forget(pool, version)


def _wait_for_all() -> None:
    changes = list(_by_settings.values())
    _by_settings.clear()
    for version, pool in changes:
        _wait(pool, version)


def _wait(pool: Pool, version: int) -> None:
    if not is_wait_enabled():
        return
    due = time.monotonic() + _FIRST_REPORT_SECONDS
    try:
        for left in pool.flush(b"", {"through": version}):
            if (left["changes"] or left["error"]) and time.monotonic() >= due:
                due = time.monotonic() + _REPORT_SECONDS
                _report(pool.url, left)
    except KeyboardInterrupt:
        log.warning("stopped waiting for the uploads to %s; the cluster keeps uploading", pool.url)
        raise


def _report(url: str, left: dict[str, Any]) -> None:
    message = f"waiting for the uploads to {url}"
    if left["changes"]:
        mebibytes = (left["bytes"] - left["sent_bytes"]) / 2**20
        message += f": {counted(left['changes'], 'change')} ({mebibytes:,.1f} MiB) left"
    if left["error"]:
        message += f"; {left['error']}"
    log.warning("%s", message)
