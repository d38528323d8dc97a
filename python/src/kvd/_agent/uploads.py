"""Waits for a writer's own uploads when its client is closed, or when its process exits.

The rule is that some process that the user watches waits for each upload, and fails if it fails:

- Every process waits at exit, except a loader's worker, which would be killed for the delay.
- A child also posts its uploads in a ledger, so the main process waits for any that remain.
- A worker that cannot reach the ledger waits in each write instead, which fails its task. So does a
  worker of `multiprocessing.Pool`, whose results promise that the bucket has the files.

The agent answers each change with a version that stands for the client's changes so far. This
module keeps the highest one for each client, and also for the process, because a client may be
garbage-collected long before the exit. A child process starts with none.

Python keeps the version itself, because a client can outlive its agent.
"""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from .._base import processes
from .._base.exit import has_crashed, on_exit, on_normal_exit
from .._base.ledger import Entry, Ledger
from .._base.log import counted, log
from .._base.parse import parse_bool
from .._errors import Error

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
    def _inheritance(self) -> dict[str, Any]: ...


class _Versions:
    """The highest version that awaits upload.

    It relies on atomic set operations instead of a lock, which a signal handler could find held.
    """

    def __init__(self) -> None:
        self._versions: set[int] = set()

    def highest(self) -> int:
        return max(self._versions.copy(), default=0)

    def add(self, version: int) -> None:
        self._versions.add(version)
        self.forget(self.highest() - 1)

    def forget(self, through: int) -> None:
        self._versions.difference_update([v for v in self._versions.copy() if v <= through])


class _Unflushed(_Versions):
    """The changes of all clients in this process that have the same settings."""

    pool: Pool | None = None  # a clone, which the clients cannot close
    entry: Entry | None = None
    adopted = 0  # the highest version that has been taken over from the ledger

    def post(self) -> bool:
        """Bring the entry in the ledger up to date, and report whether the main process has it."""
        posted = None
        while posted != (version := self.highest()):  # another thread may have posted meanwhile
            posted = version
            if version and self.pool:
                pool = self.pool
                fields = {"version": version, "key": pool.settings_key, "pool": pool._inheritance()}
                self.entry = _ledger.post(fields, self.entry)
            elif self.entry:
                _ledger.settle(self.entry)
        return self.entry is not None


_ledger = Ledger("uploads")
_by_client: weakref.WeakKeyDictionary[Pool, _Versions] = weakref.WeakKeyDictionary()
_by_settings: dict[str, _Unflushed] = {}

os.register_at_fork(after_in_child=_by_client.clear)
os.register_at_fork(after_in_child=_by_settings.clear)


def is_wait_enabled() -> bool:
    """Report whether the environment lets a writer wait for its uploads when it ends."""
    return parse_bool(_VARIABLE, os.getenv(_VARIABLE) or "1")


def add(pool: Pool, version: int) -> None:
    """Record that a client has made a change that the bucket may lack."""
    changes = _remember(pool, version)
    is_posted = not _ledger.is_owner and is_wait_enabled() and changes.post()
    if is_posted and processes.is_loader_worker():
        return
    _by_client.setdefault(pool, _Versions()).add(version)
    on_normal_exit(_wait_for_all)
    if processes.is_killed_when_done() or (processes.is_worker() and not is_posted):
        wait_for_client(pool)


def unflushed(pool: Pool) -> int:
    """Return the version that stands for a client's changes, or 0 if the bucket has them.

    In the main process, it includes the changes of the clients in children that have its settings.
    """
    own = _by_client.setdefault(pool, _Versions())
    for fields in _posted_by_children():
        if fields["key"] == pool.settings_key and _adopt(pool, fields["version"]):
            own.add(fields["version"])
    return own.highest()


def forget(pool: Pool, version: int) -> None:
    """Wait no more for the changes up to a result of `unflushed`."""
    if own := _by_client.get(pool):
        own.forget(version)
    if changes := _by_settings.get(pool.settings_key):
        changes.forget(version)
        if not changes.highest():
            changes.pool = None  # lets the agent close the client
            if changes.highest():  # another thread has just written
                changes.pool = pool.clone()
        if changes.entry:
            changes.post()


def wait_for_client(pool: Pool) -> None:
    """Wait for a client's changes. A failure is raised only here, and not again at exit."""
    if version := unflushed(pool):
        try:
            _wait(pool, version)
        except (Exception, KeyboardInterrupt):  # unlike SystemExit, these tell the program
            forget(pool, version)
            raise
        forget(pool, version)


def wait_for_children_at_exit(restore: Callable[[dict[str, Any]], Pool]) -> None:
    """Make the main process take over its ledger. `restore` is the inverse of `_inheritance`."""

    def adopt_all() -> None:
        for fields in _posted_by_children():
            _adopt(restore(fields["pool"]), fields["version"])

    on_normal_exit(adopt_all)


def _posted_by_children() -> list[dict[str, Any]]:
    return list(_ledger.read().values()) if _ledger.is_owner else []


def _adopt(pool: Pool, version: int) -> bool:
    """Treat a child's change as this process's own, unless that has been done before."""
    changes = _by_settings.setdefault(pool.settings_key, _Unflushed())
    if version <= changes.adopted:
        return False
    changes.adopted = version
    _remember(pool, version)
    on_normal_exit(_wait_for_all)
    return True


def _remember(pool: Pool, version: int) -> _Unflushed:
    changes = _by_settings.setdefault(pool.settings_key, _Unflushed())
    changes.add(version)
    changes.pool = pool.clone()
    return changes


def _wait_for_all() -> None:
    """Wait for all clients. A failed upload stays in the ledger, so the main process fails too."""
    failures = []
    for changes in list(_by_settings.values()):
        pool = changes.pool
        if pool and (version := changes.highest()):
            try:
                _wait(pool, version)
            except Error as error:
                failures.append(str(error))
                changes.forget(version)
            else:
                forget(pool, version)
    if failures:
        raise Error("\n".join(failures))


def _withdraw_after_crash() -> None:
    """Keep the main process from waiting for a child whose exit status is a failure anyway."""
    for changes in list(_by_settings.values()):
        if has_crashed() and changes.entry:
            _ledger.settle(changes.entry)


on_exit(_withdraw_after_crash)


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
