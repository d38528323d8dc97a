"""Calls that keep the order of writes in a bucket, so that no marker outlasts its files."""

from __future__ import annotations

import os
from collections.abc import Sequence

from .._agent.connection import Connection, Op
from .._client import Client
from .._types import Info, decode_items, encode_key


def oldest_first(client: Client, keys: Sequence[str]) -> list[Info]:
    """Describe the keys that exist, in the order of their writes."""
    parts = client._pool.stream(Op.WRITE_ORDER, _fields(keys), {}, client._scope)
    return [info for body, _ in parts for info in decode_items(body)]


def delete_newest_first(client: Client, keys: Sequence[str], versions: Sequence[int] = ()) -> None:
    """Delete keys in the reverse order of their writes, and concurrently where they have none.

    Raises:
        ConflictError: A key was rewritten during the call, or no longer has its entry of
            `versions`. That key and the older ones remain.
    """
    args = {"delete": True, "versions": versions}
    client._pool.run(Connection.mutate, Op.WRITE_ORDER, _fields(keys), args)


def _fields(keys: Sequence[str]) -> list[bytes]:
    encoded = [encode_key(key) for key in keys]
    common = os.path.commonprefix(encoded) or b""  # noqa: RUF071 (not a path)
    # A bucket refuses a prefix that ends within a character.
    prefix = common.decode(errors="ignore")
    return [encode_key(prefix), b"\0".join(encoded)]
