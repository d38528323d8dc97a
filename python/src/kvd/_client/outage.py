"""How a dataset waits for an origin or a cluster that is unavailable."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeVar

from .._agent.connection import OUTAGE_LOG_SECONDS
from .._base.log import log
from .._errors import AgentError, UnavailableError
from .._types import Duration, encode_duration
from . import Client

T = TypeVar("T")

_DEFAULT_TIMEOUT = 600
_FIRST_PAUSE, _MAX_PAUSE = 0.1, 5.0


class OutagePolicy:
    """Repeats a read until it succeeds or a timeout has passed.

    One request with the whole timeout would wait just as well, but could not say why.

    By default, attempts have the client's own timeout, so they wait for a bucket if that does.
    """

    def __init__(self, client: Client, timeout: Duration | None = None) -> None:
        timeout_ns = encode_duration("timeout", _DEFAULT_TIMEOUT if timeout is None else timeout)
        self.attempt_ns = 0 if timeout is None else min(timeout_ns, client._pool.timeout_ns)
        """The `Scope.timeout_ns` for the requests of one attempt."""
        self._attempt_seconds = (self.attempt_ns or client._pool.timeout_ns) / 1e9
        self._timeout = timeout_ns / 1e9
        self._namespace = client.namespace

    def run(self, read: Callable[..., T], *args: Any) -> T:
        since = None  # when the outage began
        next_log = 0.0
        pause = _FIRST_PAUSE
        while True:
            start = time.monotonic()
            try:
                result = read(*args)
                break
            except AgentError:
                raise  # a local failure, which has already been retried
            except UnavailableError as error:
                now = time.monotonic()
                if since is None:  # a long listing may have made progress before it failed
                    since = max(start, now - self._attempt_seconds)
                left = since + self._timeout - now
                if left <= 0:
                    raise
                if now >= next_log:
                    message = "waiting up to %.0f s more for %r: %s"
                    log.warning(message, left, self._namespace, error)
                    next_log = now + OUTAGE_LOG_SECONDS
            time.sleep(min(pause, left))
            pause = min(2 * pause, _MAX_PAUSE)
        if since is not None:
            waited = time.monotonic() - since
            log.warning("%r is available again after %.0f s", self._namespace, waited)
        return result
