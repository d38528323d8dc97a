"""Calls that keep the order of writes in a bucket, so that no marker outlasts its files."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence

from .._agent.connection import Connection, Op
from .._client import Client
from .._types import decode_items, encode_key


def new_group() -> str:
    """Return a name under which the writes of one bulk operation count as concurrent.

    The cluster then uploads them together, and a later delete removes them together. They still
    follow everything that was written before the operation.
    """
    return secrets.token_hex(8)


def waves_oldest_first(client: Client, keys: Sequence[str], copy: bool = False) -> list[list[str]]:
    """Return the keys that exist, in the order of their writes, with concurrent ones together.

    Raises:
        DeniedError: The client may not delete a key, and `copy` is false.
    """
    waves: list[list[str]] = []
    args = {"copy": copy}
    for body, trailer in client._pool.stream(Op.WRITE_ORDER, _fields(keys), args, client._scope):
        joins_wave = iter(trailer.get("result", ()))
        for info in decode_items(body):
            if not next(joins_wave, False):
                waves.append([])
            waves[-1].append(info.key)
    return waves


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
