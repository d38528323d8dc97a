"""The client's methods that change keys, and that wait for the bucket to have the changes."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, overload

from .._agent import saves, uploads
from .._agent.batch import batched, mutate, put_batch
from .._agent.connection import Connection, Op
from .._agent.files import Writer
from .._agent.values import host_bytes
from .._base.tensor_bytes import is_on_device
from .._errors import Error, InvalidError, NotFoundError, from_failure
from .._types import (
    MAX_KEYS,
    Backlog,
    Duration,
    Key,
    encode_duration,
    encode_key,
    encode_keys,
    require_positive,
    write_options,
)
from .base import BaseClient

if TYPE_CHECKING:
    from .._base.tensor_bytes import Memory

    Items = Mapping[str, Memory] | Mapping[bytes, Memory] | Iterable[tuple[Key, Memory]]

_PUT_BYTES = 32 << 20  # maximum size of a put request; larger values are streamed


class Writes(BaseClient):
    """The part of `Client` that writes."""

    def put(
        self,
        key: Key,
        value: Memory,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        if_version: int | None = None,
        content_type: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> int:
        """Store `value` durably under `key`, and return the value's version.

        Args:
            key: The key to write.
            value: A buffer of up to 5 TiB, such as `bytes` or a NumPy array, or a PyTorch tensor
                on any device. Only the elements are stored, in C order, without their shape or
                type. For example, a float32 array of shape (2, 3) is read back as 24 bytes.
            ttl: Seconds until the value expires. The default is the namespace's TTL.
            if_absent: Write only if the key does not exist.
            if_version: Write only if the key has this version.
            content_type: A media type to store with the value, such as "image/jpeg".
            metadata: Names and values to store with the value, up to 2 KiB in total. A put keeps
                none of the metadata of the key's previous value.

        Raises:
            ConflictError: The condition `if_absent` or `if_version` failed.
            OutcomeUnknownError: The write may or may not have been applied. After any other kvd
                error, the write was not applied.
        """
        options = write_options(ttl, if_absent, if_version, content_type, metadata)
        encoded = _encode_new_key(key)
        if is_on_device(value) and value.nbytes > _PUT_BYTES:
            with Writer(self._pool, encoded, {**options, "size": value.nbytes}) as file:
                file.write(value)
            return file.version
        (result,) = self._put_batch([(encoded, host_bytes(value))], options)
        return _unwrap(result)

    @overload
    def put_many(
        self, items: Items, *, ttl: Duration | None = None, if_absent: bool = False
    ) -> list[int]: ...
    @overload
    def put_many(
        self,
        items: Items,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        return_exceptions: bool,
    ) -> list[int | Error]: ...
    def put_many(
        self,
        items: Items,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Store a mapping or an iterable of `(key, value)` pairs, and return the versions in order.

        The writes are concurrent, and the batch is not atomic. An iterable is consumed gradually,
        so its values need not fit in memory together.

        By default, the call raises the first error, although later items may already have been
        written. With `return_exceptions=True`, the call attempts every item, and the result has the
        error of each failed item in place of its version.
        """
        options = write_options(ttl, if_absent)
        pairs = items.items() if isinstance(items, Mapping) else items
        # Values are copied because a generator may reuse its buffer before the batch is sent.
        encoded = (
            (
                _encode_new_key(key),
                value if isinstance(value, bytes) else bytes(host_bytes(value)),
            )
            for key, value in pairs
        )
        batches = batched(encoded, MAX_KEYS, lambda pair: len(pair[1]), _PUT_BYTES)
        results = itertools.chain.from_iterable(self._put_batch(b, options) for b in batches)
        return list(results if return_exceptions else map(_unwrap, results))

    def copy(
        self,
        source: Key,
        destination: Key,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        if_version: int | None = None,
        if_source_version: int | None = None,
        content_type: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> int:
        """Store the value of `source` under `destination`, and return the copy's version.

        A large value is not transferred, because both keys share its stored bytes. The copy has the
        source's content type, metadata and expiry time, unless the call sets them.
        `if_source_version` is a condition on `source`. The other options are the same as for `put`,
        and apply to `destination`.

        Raises:
            NotFoundError: `source` does not exist. The other errors are the same as for `put`.
        """
        options = write_options(ttl, if_absent, if_version, content_type, metadata)
        return self._copy(source, destination, if_source_version, options)

    def rename(
        self,
        source: Key,
        destination: Key,
        *,
        if_absent: bool = False,
        if_version: int | None = None,
        if_source_version: int | None = None,
    ) -> int:
        """Like `copy`, but keep the modification time, and then delete `source`.

        `destination` changes atomically, but readers can briefly find the value under both keys. If
        someone writes to `source` between the copy and the delete, `source` is not deleted.

        Raises:
            OutcomeUnknownError: The value may be under `source`, under `destination`, or under
                both.
        """
        options = write_options(if_absent=if_absent, if_version=if_version)
        return self._copy(source, destination, if_source_version, {**options, "rename": True})

    def delete(self, key: Key, *, if_version: int | None = None) -> bool:
        """Remove `key`, and return whether it existed. The errors are the same as for `put`."""
        if if_version is not None:
            require_positive(if_version=if_version)
        return self._delete([encode_key(key)], write_options(if_version=if_version)) > 0

    def delete_many(self, keys: Iterable[Key]) -> int:
        """Remove `keys` concurrently and return how many of them existed."""
        batches = batched(encode_keys(keys), MAX_KEYS)
        return sum(self._delete(batch, write_options()) for batch in batches)

    def add(self, key: Key, delta: int = 1, *, ttl: Duration | None = None) -> int:
        """Atomically add `delta` to the value of `key`, and return the sum.

        The value is an integer in decimal text. For example, adding 1 to `b"41"` stores `b"42"`. An
        absent key counts as 0, and `ttl` applies only if the call creates the key.

        The addition is applied only once, even if kvd retries it. After `OutcomeUnknownError`, do
        not repeat it yourself.

        Raises:
            InvalidError: The value or the sum is not a signed 64-bit integer, or the namespace has
                an origin or is immutable. The other errors are the same as for `put`.
        """
        if not -(1 << 63) <= operator.index(delta) < 1 << 63:
            raise InvalidError(f"delta must fit in a signed 64-bit integer, got {delta}")
        args = {**write_options(ttl), "delta": operator.index(delta)}
        _, trailer = self._pool.run(Connection.mutate, Op.ADD, [encode_key(key)], args)
        return int(trailer["result"])

    def flush(
        self,
        prefix: Key = "",
        *,
        progress: Callable[[Backlog], object] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Wait until the origin has every write and delete under `prefix` that has returned.

        The call also waits for the writes and deletes of other clients. The nodes upload these
        changes whether or not anybody calls `flush`, and keep the changes if the call fails.

        Args:
            prefix: The prefix of the keys to wait for.
            progress: A function that is called a few times per second with the remaining `Backlog`.
            timeout: Seconds to wait. By default, the call also keeps waiting during an outage of
                the origin.

        Raises:
            OriginConflictError, OriginDeniedError, OriginFullError: An upload cannot continue until
                an operator acts.
            ValueLostError: No responding node has the data of a write.
            PossibleLossError: Writes may have been lost, and nobody has acknowledged the loss. A
                client with `writable=True` ignores the rollbacks from before it was opened.
            FencedError: Writes may have been lost since this client was opened.
            InvalidError: A file under `prefix` has been discarded, as `Writer` describes.
        """
        args = {} if timeout is None else {"wait": encode_duration("timeout", timeout)}
        own = uploads.unflushed(self._pool)
        for left in self._pool.flush(encode_key(prefix), args):
            if progress:
                progress(Backlog(**left))
        if not prefix:
            uploads.forget(self._pool, own)
        saves.raise_losses(self._pool, encode_key(prefix))

    def _put_batch(
        self, pairs: Sequence[tuple[bytes, bytes | memoryview]], options: dict[str, Any]
    ) -> list[int | Error]:
        results = put_batch(self._pool, pairs, options, _PUT_BYTES)
        outcomes = zip(pairs, results, strict=True)
        saves.note_stored(self._pool, (key for (key, _), r in outcomes if isinstance(r, int)))
        return results

    def _copy(
        self, source: Key, destination: Key, if_source_version: int | None, options: dict[str, Any]
    ) -> int:
        if if_source_version is not None:
            require_positive(if_source_version=if_source_version)
            options = {**options, "if_source_version": operator.index(if_source_version)}
        keys = [encode_key(source), _encode_new_key(destination)]
        _, trailer = self._pool.run(Connection.mutate, Op.COPY, keys, options)
        if "failures" in trailer:
            raise from_failure(trailer["failures"][0], keys[0])
        saves.note_stored(self._pool, keys[1:])
        return int(trailer["result"])

    def _delete(self, keys: Sequence[bytes], options: dict[str, Any]) -> int:
        results = mutate(self._pool, Connection.delete, keys, options)
        return len([_unwrap(r) for r in results if not isinstance(r, NotFoundError)])


def _encode_new_key(key: Key) -> bytes:
    """Encode a key to be written. A URL would become a key's name, and never reach its bucket."""
    if isinstance(key, str) and key.startswith(("s3://", "gs://", "az://", "hf://", "file://")):
        directory, _, name = key.rpartition("/")
        raise InvalidError(
            f"{key!r} is a URL, not a key; write {name!r} with "
            f"kvd.Client({directory + '/'!r}, writable=True), or pass bytes for a key of that name"
        )
    return encode_key(key)


def _unwrap(result: int | Error) -> int:
    if isinstance(result, Error):
        raise result
    return result
