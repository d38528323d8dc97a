"""Locks, which the agent holds for as long as their connections last."""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING, Any

from .._errors import AgentError, LockLostError
from .._types import Duration, encode_duration
from .connection import Connection, Op, Pool

if TYPE_CHECKING:
    from typing_extensions import Self

_POLL_NS = 100_000_000  # for a loss that comes before the deadline


class Lock:
    """A lock that `Client.lock` has taken.

    Always release the lock, by calling `release` or by using `with`, even if the lock has been
    lost. The lock belongs to the process that took it, so a forked child sees the lock as lost.
    """

    token: int
    """The fencing token, which is greater than the token of every earlier holder of the key's lock.

    To protect another system, send the token with each request, and make the system reject tokens
    below the highest one that it has seen. For example, after token 34 it must reject token 33.
    """

    def __init__(self, pool: Pool, key: bytes, args: dict[str, Any]) -> None:
        self._pool = pool
        self._lost = False
        self._connection, _ = pool.begin(self._acquire, key, args)
        pool.locks.add(self._connection)

    def _acquire(self, connection: Connection, key: bytes, args: dict[str, Any]) -> None:
        slot, buffer = connection.buffer(8)
        _, trailer = connection.call(Op.LOCK, [key], args, slot=slot)
        while "more" in trailer:  # the agent takes no lock for a process that is suspended
            _, trailer = connection.proceed()
        connection.ready = False  # so that an interrupt cannot return it to the pool with its lock
        self.token = trailer["result"]
        self._deadline = memoryview(buffer.memory).cast("q")  # the agent keeps it current

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @property
    def lost(self) -> bool:
        """Whether the lock may have been lost, or has been released.

        This property becomes true before anyone else can get the lock.
        """
        if self._connection.closed or self._remaining_ns() <= 0:
            self._lost = True
        return self._lost

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Wait until `lost` is true or `timeout` seconds have passed, and return `lost`."""
        limit = math.inf if timeout is None else encode_duration("timeout", timeout)
        end = time.monotonic_ns() + limit
        while not self.lost and (left := end - time.monotonic_ns()) > 0:
            pause = min(left, self._remaining_ns(), _POLL_NS)
            time.sleep(max(pause, 0) / 1e9)
        return self.lost

    def release(self) -> None:
        """Release the lock. Further calls do nothing.

        Raises:
            LockLostError: The lock may have been lost before the call. The lock is released anyway.
        """
        if self._connection.closed:
            return
        was_lost = self.lost
        self._lost = True
        try:
            with contextlib.suppress(AgentError):  # the lock then expires
                self._connection.call(Op.UNLOCK)
        finally:
            self._connection.close()
            self._pool.locks.discard(self._connection)
        if was_lost:
            raise LockLostError("lock lost: it was not renewed within the cluster's --lock-ttl")

    def _remaining_ns(self) -> int:
        return self._deadline[0] - time.monotonic_ns()
