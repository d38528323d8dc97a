"""Threads that an interrupt can stop while they wait for a bucket."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import CancelledError, ThreadPoolExecutor

_worker = threading.local()


@contextlib.contextmanager
def thread_pool(size: int) -> Iterator[ThreadPoolExecutor]:
    """Like `with ThreadPoolExecutor(size)`, but an exception ends the threads' waits for a bucket.

    Only the main thread gets a `KeyboardInterrupt`. It would otherwise join the others for as long
    as the outage lasts.
    """
    canceled = threading.Event()

    def initialize() -> None:
        _worker.canceled = canceled

    with ThreadPoolExecutor(size, initializer=initialize) as threads:
        try:
            yield threads
        except BaseException:
            canceled.set()
            threads.shutdown(cancel_futures=True)
            raise


def raise_if_canceled() -> None:
    """Raise `CancelledError` in a thread of a `thread_pool` whose results are no longer wanted."""
    canceled = getattr(_worker, "canceled", None)
    if canceled and canceled.is_set():
        raise CancelledError
