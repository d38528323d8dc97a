"""Lets child processes leave unfinished work to the program's main process.

Nobody looks at the exit status of a pool's worker, and a loader kills a worker that is slow to end.
A child therefore posts what it still owes, such as an upload, in a *ledger*. The ledger's *owner*
is the topmost process that has imported kvd, and reads the ledger when it exits.

A ledger is an anonymous file in the owner's memory, so it leaves nothing behind, and no token
reaches a disk. Children open it through /proc, which fails once the owner is gone. Its address is
in a dictionary that `multiprocessing` hands down with every start method.

If only the workers have imported kvd, no process can keep such a file until the end. They then
*fall back* on a file in /dev/shm, and ask an ancestor to read and remove it at exit. They can
write there, because the semaphores of the workers' queues are in it too. Failing each task that
ends with an open file would be simpler, but a later task may close that file.

Each entry is a line that holds a flag, some JSON and padding. Lines are appended atomically and
never move, so no lock is needed that a killed child could leave held.
"""

from __future__ import annotations

import contextlib
import copy
import ctypes
import errno
import hmac
import io
import json
import multiprocessing
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from . import processes, relay

_PENDING = b"+"
_SETTLED = b"-"
_PADDING = 128  # bytes by which an entry can grow in its place


class Entry(NamedTuple):
    """The place of a line in a ledger."""

    offset: int
    size: int


class Ledger:
    """One ledger, which this process creates unless it has inherited one of that name."""

    def __init__(self, name: str) -> None:
        self._name = f"kvd-{name}"
        self._path = ""
        if self._name in _inherited() or processes.is_worker():
            return
        # Some builds of Python lack os.memfd_create.
        fd = ctypes.CDLL(None).memfd_create(self._name.encode(), 1)  # MFD_CLOEXEC
        if fd >= 0:
            _inherited()[self._name] = os.getpid(), fd, os.fstat(fd).st_ino

    @property
    def is_owner(self) -> bool:
        return bool(_inherited().get(self._name, [0])[0] == os.getpid())

    @property
    def is_reachable(self) -> bool:
        try:
            self._open("rb").close()
        except OSError:
            return False
        return True

    def fall_back(self, take_over: Callable[[str], None]) -> None:
        """In a worker that can reach no owner, continue in a file that its siblings share.

        If that file exists when the nearest ancestor that is no worker exits, that ancestor calls
        `take_over` with the path. Only the worker's siblings and ancestors can settle its entries.
        """
        if self._shared_path() or not processes.is_worker() or self.is_reachable:
            return
        path = self._path_under(processes.current_child()._parent_pid)
        if relay.call_at_exit_above(take_over, path):
            _inherited()[f"{self._name}-path"] = path

    def of_workers(self) -> list[Ledger]:
        """Return the ledgers that workers have fallen back on, since this process lacked kvd."""
        ledgers = []
        for path in relay.received_paths():
            ledgers.append(copy.copy(self))
            ledgers[-1]._path = path
        return ledgers

    def post(self, fields: dict[str, Any], entry: Entry | None = None) -> Entry | None:
        """Write an entry, in place of `entry` if given. Return None if the owner cannot get it."""
        line = _PENDING + json.dumps(fields).encode()
        try:
            if entry and len(line) < entry.size:
                with self._open("r+b") as file:
                    os.pwrite(file.fileno(), line.ljust(entry.size - 1), entry.offset)
                return entry
            line += b" " * _PADDING + b"\n"
            with self._open("ab") as file:
                if file.write(line) != len(line):
                    return None
                appended = Entry(file.tell() - len(line), len(line))
        except OSError:
            return None
        if entry:
            self.settle(entry)
        return appended

    def settle(self, entry: Entry) -> None:
        """Withdraw an entry. Any process may do that."""
        with contextlib.suppress(OSError), self._open("r+b") as file:
            os.pwrite(file.fileno(), _SETTLED, entry.offset)

    def read(self) -> dict[Entry, dict[str, Any]]:
        """Return the fields of the entries that are not settled."""
        try:
            with self._open("rb") as file:
                return _parse(file.readall())
        except (FileNotFoundError, PermissionError, ProcessLookupError):
            return {}

    def _shared_path(self) -> str:
        return self._path or str(_inherited().get(f"{self._name}-path", ""))

    def _path_under(self, parent_pid: int) -> str:
        # Only this program's processes have the key, so no other user can predict the name.
        key = multiprocessing.current_process().authkey
        digest = hmac.new(key, b"%d" % parent_pid, "sha256").hexdigest()
        return f"/dev/shm/{self._name}-{digest[:32]}"

    def _open(self, mode: str) -> io.FileIO:
        if path := self._shared_path():
            return io.FileIO(path, mode, opener=lambda name, flags: os.open(name, flags, 0o600))
        if address := _inherited().get(self._name):
            pid, fd, inode = address
            path = f"/proc/{pid}/fd/{fd}"
            if os.stat(path).st_ino == inode:  # both numbers in the path may have been reused
                return io.FileIO(path, mode)
        raise FileNotFoundError(errno.ENOENT, "no running process owns the ledger", self._name)


def take_file(path: str) -> list[dict[str, Any]]:
    """Remove the file of `Ledger.fall_back`, and return the entries that are not settled."""
    with open(path, "rb") as file:
        os.remove(path)
        return list(_parse(file.read()).values())


def _parse(contents: bytes) -> dict[Entry, dict[str, Any]]:
    entries = {}
    offset = 0
    for line in contents.splitlines(keepends=True):
        if line.startswith(_PENDING):
            with contextlib.suppress(ValueError):  # a running child is writing this line
                entries[Entry(offset, len(line))] = json.loads(line[1:])
        offset += len(line)
    return entries


def _inherited() -> dict[str, Any]:
    config: dict[str, Any] = vars(multiprocessing.current_process())["_config"]
    return config
