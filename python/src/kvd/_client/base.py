"""What all methods of a client share: its connections, and the scope of its reads."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any

from .._agent.connection import Pool, Scope
from .._computed.compute import ComputeCache
from .._errors import DeniedError
from .._types import Consistency, Duration, encode_consistency, encode_duration

if TYPE_CHECKING:
    from typing_extensions import Self


class BaseClient:
    """The state of a `Client`, whose constructor sets these attributes."""

    namespace: str
    _pool: Pool
    _scope: Scope
    _computed: ComputeCache
    _is_view: bool
    _revision_name: str

    @property
    def origin(self) -> str | None:
        """The URL that the namespace caches, or None if the namespace has no origin."""
        return self._pool.origin or None

    def _scope_for(self, consistency: Consistency | None) -> Scope:
        if consistency is None:
            return self._scope
        return self._scope._replace(level=encode_consistency(consistency))

    def _view(self, **changes: Any) -> Self:
        """Return a client with the same connections and another `Scope`."""
        view = copy.copy(self)
        view._scope = self._scope._replace(**changes)
        view._is_view = True
        return view

    def _limited(self, limit_ns: int) -> Self:
        """Return a view whose timeout is at most `limit_ns`, and holds while the bucket is down."""
        timeout_ns = self._scope.timeout_ns or self._pool.timeout_ns
        return self._view(timeout_ns=min(timeout_ns, limit_ns))

    def _sibling(self, namespace: str) -> Self:
        """Return a client that reads another namespace or URL, with the same settings."""
        if not isinstance(namespace, str):
            raise TypeError(f"expected a URL or a kvd.Client, not {type(namespace).__name__}")
        other = copy.copy(self)
        other.namespace = namespace
        other._scope = Scope()
        other._is_view = False
        other._revision_name = ""
        changes = {"namespace": namespace, "writable": False, "timeline": ""}
        if self._scope.timeout_ns:  # opening a URL can wait for the bucket too
            changes["await_origin"] = False
        other._pool = Pool(self._pool._settings | changes)
        other._computed = ComputeCache(other._pool)
        other._pool.connect()
        return other

    def _open_above(self, directory: str) -> Self:
        """Like `_sibling`, for a URL that ends in a slash and that the user has not named.

        If the token does not cover it, the call raises `DeniedError` without asking a node, which
        would log the request as unauthorized.
        """
        if not self._pool.is_granted(directory):
            raise DeniedError(f"the token has no grant on {directory}")
        return self._sibling(directory)


def _encode_wait(timeout: Duration | None) -> int:
    return 0 if timeout is None else encode_duration("timeout", timeout)
