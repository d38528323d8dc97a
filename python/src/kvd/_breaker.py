"""Circuit breakers, with which `get_or_compute` skips a cluster that has failed.

A breaker is *closed* while requests go to the cluster. A failure *opens* it. Callers then skip
their requests, and offer them to a *probe*, which tries the latest one in the background and closes
the breaker if that works. A probe thus needs no key or right of its own, and tests the shards and
nodes that the job needs.

A lack of room says nothing about smaller values, since one value may exceed a quota that the others
fit into. So it opens the breaker only for requests that are at least as large as the refused one.

The processes of a data loader share the state of a client's breakers. Otherwise each new worker
would wait for the cluster again and repeat the warning, and its counts would end with it.

The probe is a thread, because it must advance while the caller computes. A fork ends it in the
child, which starts its own when it first skips a request.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from ._buffer import create_memfd
from ._errors import CorruptError, Error, ExhaustedError, OutcomeUnknownError, UnavailableError
from ._log import log

OUTAGE_ERRORS = (UnavailableError, OutcomeUnknownError, CorruptError)
"""The errors that the cluster has caused, and the caller cannot correct."""

_PROBE_INTERVAL = 1.0
_NUMBER = struct.Struct("q")


class SharedNumbers:
    """Integers, initially zero, which forked children and pickled copies on this host share.

    A pickled copy that cannot reach the original has numbers of its own.
    """

    def __init__(self) -> None:
        self._name = f"kvd-{os.urandom(16).hex()}"
        self._own(create_memfd(self._name))

    def _own(self, fd: int) -> None:
        self._fd = fd
        weakref.finalize(self, os.close, fd).atexit = False  # a probe may still be running

    def __getstate__(self) -> tuple[str, str]:
        return self._name, f"/proc/{os.getpid()}/fd/{self._fd}"

    def __setstate__(self, state: tuple[str, str]) -> None:
        self._name, path = state
        with contextlib.suppress(OSError):
            # On another host, or after the original has gone, the path can name any file.
            if os.readlink(path).startswith(f"/memfd:{self._name}"):
                self._own(os.open(path, os.O_RDWR))
                return
        self._own(create_memfd(self._name))

    def get(self, index: int) -> int:
        data = os.pread(self._fd, _NUMBER.size, index * _NUMBER.size)
        return int(_NUMBER.unpack(data)[0]) if data else 0

    def swap(self, index: int, value: int) -> int:
        """Atomically replace a number, and return the old one."""
        with self._lock():
            old = self.get(index)
            self._set(index, value)
        return old

    def add(self, index: int, delta: int) -> None:
        with self._lock():
            self._set(index, self.get(index) + delta)

    def _set(self, index: int, value: int) -> None:
        os.pwrite(self._fd, _NUMBER.pack(value), index * _NUMBER.size)

    @contextlib.contextmanager
    def _lock(self) -> Iterator[None]:
        # The lock belongs to an open file, so each caller opens its own to exclude other threads.
        with open(f"/proc/self/fd/{self._fd}", "rb", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            try:
                yield
            finally:
                fcntl.flock(file, fcntl.LOCK_UN)  # a child that was forked meanwhile has the file


class Breaker:
    """A circuit breaker. It is safe for concurrent use.

    Its state is the number at `index`: the least size in bytes of the requests that callers skip,
    or zero if it is closed.
    """

    def __init__(self, numbers: SharedNumbers, index: int) -> None:
        self._numbers = numbers
        self._index = index
        self._request: Callable[[], object] | None = None  # the next one for the probe
        self._probes: dict[int, threading.Thread] = {}  # by process, since a fork ends a thread

    def __reduce__(self) -> tuple[Any, ...]:
        return Breaker, (self._numbers, self._index)

    @property
    def is_open(self) -> bool:
        return bool(self.min_skipped_size)

    @property
    def min_skipped_size(self) -> int:
        return self._numbers.get(self._index)

    def open(self, min_size: int = 1) -> None:
        """Have callers skip the requests of at least `min_size` bytes, by default all."""
        self._numbers.swap(self._index, min_size)

    def probe(self, request: Callable[[], object]) -> None:
        """Have the probe call `request`, which raises if it fails, in place of earlier ones."""
        self._request = request
        thread = threading.Thread(target=self._run_probe, name="kvd-probe", daemon=True)
        if self._probes.setdefault(os.getpid(), thread) is thread:
            thread.start()

    def stop_probe(self) -> None:
        """End this process's probe after its current request."""
        self._request = None

    def _run_probe(self) -> None:
        try:
            while (request := self._request) and not self._try(request):
                time.sleep(_PROBE_INTERVAL)
        finally:
            self._request = None
            del self._probes[os.getpid()]

    def _try(self, request: Callable[[], object]) -> bool:
        """Make one request, and report whether it has closed the breaker."""
        try:
            request()
        except OUTAGE_ERRORS:
            return False
        except ExhaustedError:
            # This value may never fit, so only a later request is worth another attempt.
            if self._request is request:
                self._request = None
            return False
        except Error:
            # A denial, for example, is no outage. Once the breaker is closed, the next call gets
            # the same error from the cluster, and raises it.
            pass
        if self._numbers.swap(self._index, 0):
            log.info("get_or_compute uses the cluster again")
        return True
