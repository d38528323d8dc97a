"""Threads that an interrupt or the exit can stop while they wait for a bucket."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from concurrent import futures

from .exit import on_exit, skips_finalizers

# The executor cannot be imported once the exit has begun. Importing it now lets a thread that saves
# during the exit still import fsspec. But a process may import kvd only then, for its workers.
with contextlib.suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401

_QUIET_SECONDS = 0.1

_worker = threading.local()


@contextlib.contextmanager
def thread_pool(size: int) -> Iterator[futures.ThreadPoolExecutor]:
    """Like `with ThreadPoolExecutor(size)`, but an exception ends the threads' waits for a bucket.

    Only the main thread gets a `KeyboardInterrupt`. It would otherwise join the others for as long
    as the outage lasts.
    """
    canceled = threading.Event()

    def initialize() -> None:
        _worker.canceled = canceled

    with futures.ThreadPoolExecutor(size, initializer=initialize) as threads:
        try:
            yield threads
        except BaseException:
            canceled.set()
            threads.shutdown(cancel_futures=True)
            raise


def raise_if_canceled() -> None:
    """Raise `CancelledError` in a thread whose results are no longer wanted."""
    canceled = getattr(_worker, "canceled", None)
    if (canceled and canceled.is_set()) or (native_call.is_ending and _is_native()):
        raise futures.CancelledError


class _NativeCalls:
    """Marks a call that releases the interpreter's lock, in case a native thread makes it.

    Libraries such as Arrow read and close files in their own threads, even after the program's last
    line. Python does not wait for those, but ends each one that wants the lock during the shutdown,
    and C++ then aborts the process. So the exit refuses their new calls, and waits until they have
    been quiet for a moment.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.is_ending = False
        self._running: list[None] = []
        self._latest = 0.0

    def __enter__(self) -> None:
        if _is_native():
            self._latest = time.monotonic()
            raise_if_canceled()
            self._running.append(None)

    def __exit__(self, *_: object) -> None:
        if _is_native():
            self._latest = time.monotonic()
            self._running.pop()

    def end(self) -> None:
        self.is_ending = True
        if self._latest and not skips_finalizers():
            self._latest = time.monotonic()
            while self._running or time.monotonic() < self._latest + _QUIET_SECONDS:
                time.sleep(_QUIET_SECONDS / 10)


def _is_native() -> bool:
    """Report whether module `threading` has not started the current thread."""
    return isinstance(threading.current_thread(), threading._DummyThread)


native_call = _NativeCalls()
os.register_at_fork(after_in_child=native_call.reset)
on_exit(native_call.end)
