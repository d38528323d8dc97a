"""The client's methods that read and list keys."""

from __future__ import annotations

import builtins
import functools
import itertools
import operator
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar, overload

from .._agent.batch import RAISE, Fetcher, batched
from .._agent.connection import Connection, Op
from .._agent.files import describe
from .._agent.into import read_ranges, read_values
from .._agent.ranges import Range, RangeFetcher, encode_ranges
from .._base.log import log
from .._errors import AgentError, InvalidError
from .._types import (
    MAX_KEYS,
    Consistency,
    Duration,
    Info,
    Key,
    decode_items,
    encode_key,
    encode_keys,
    require_positive,
)
from .base import BaseClient, _encode_wait

if TYPE_CHECKING:
    from .._base.tensor_bytes import Memory

T = TypeVar("T")


class Reads(BaseClient):
    """The part of `Client` that reads."""

    @overload
    def get(self, key: Key, *, consistency: Consistency | None = None) -> bytes: ...
    @overload
    def get(self, key: Key, default: T, *, consistency: Consistency | None = None) -> bytes | T: ...
    def get(self, key: Key, default: Any = RAISE, *, consistency: Consistency | None = None) -> Any:
        """Return the value of `key` as `bytes`, or `default` if the key does not exist.

        Raises:
            NotFoundError: The key does not exist and no `default` is given.
        """
        pool, key, scope = self._pool, encode_key(key), self._scope_for(consistency)
        value, failures = pool.run(Connection.get, key, scope, pool.buffer_size)
        if failures:
            return Fetcher(pool, scope, default).resolve([key], [value], failures)[0]
        return value

    @overload
    def get_many(
        self, keys: Iterable[Key], *, consistency: Consistency | None = None
    ) -> builtins.list[bytes]: ...
    @overload
    def get_many(
        self, keys: Iterable[Key], default: T, *, consistency: Consistency | None = None
    ) -> builtins.list[bytes | T]: ...
    def get_many(
        self, keys: Iterable[Key], default: Any = RAISE, *, consistency: Consistency | None = None
    ) -> builtins.list[Any]:
        """Like `get` for each key, but read the keys in batches and return a list in their order.

        The result is not a snapshot. For example, if another client writes "a" and then "b" during
        the call, the result may have the old value of "a" and the new value of "b".
        """
        return Fetcher(self._pool, self._scope_for(consistency), default).fetch_all(
            encode_keys(keys)
        )

    @overload
    def get_views(
        self, keys: Iterable[Key], *, consistency: Consistency | None = None
    ) -> builtins.list[memoryview]: ...
    @overload
    def get_views(
        self, keys: Iterable[Key], default: T, *, consistency: Consistency | None = None
    ) -> builtins.list[memoryview | T]: ...
    def get_views(
        self, keys: Iterable[Key], default: Any = RAISE, *, consistency: Consistency | None = None
    ) -> builtins.list[Any]:
        """Like `get_many`, but return views of the memory that the values were read into.

        A view never becomes invalid, because the memory of its batch stays reserved as long as any
        view of the batch is referenced. An array or tensor that was created from a view counts as
        such a reference. Drop the views promptly: while three batches are reserved, the values of
        further batches have to be copied. Writing to a view does not change the stored value.
        """
        fetcher = Fetcher(self._pool, self._scope_for(consistency), default, views=True)
        return fetcher.fetch_all(encode_keys(keys))

    def get_into(self, key: Key, out: Memory, *, consistency: Consistency | None = None) -> int:
        """Store the value of `key` at the start of `out`, and return the value's size in bytes.

        See `get_many_into` for what `out` can be, and for the errors.
        """
        return self.get_many_into([key], out, consistency=consistency)[0]

    @overload
    def get_many_into(
        self, keys: Iterable[Key], out: Memory, *, consistency: Consistency | None = None
    ) -> builtins.list[int]: ...
    @overload
    def get_many_into(
        self,
        keys: Iterable[Key],
        out: Memory,
        default: T,
        *,
        consistency: Consistency | None = None,
    ) -> builtins.list[int | T]: ...
    def get_many_into(
        self,
        keys: Iterable[Key],
        out: Memory,
        default: Any = RAISE,
        *,
        consistency: Consistency | None = None,
    ) -> builtins.list[Any]:
        """Store the values of `keys` back to back in `out`, and return their sizes in bytes.

        For example, values of 3 and 5 bytes fill the first 8 bytes of `out`, and the result is `[3,
        5]`. Values are checked for corruption. If `out` is a tensor from `kvd.torch.empty` or a
        view of such a tensor, the values are read directly into it. Any other memory costs one
        copy.

        Nothing writes to `out` after the call has ended. An interrupted call therefore first waits
        until the agent, which is the helper process that performs the reads, has stopped writing or
        has died. If the call raises an exception, the contents of `out` are undefined. The bytes
        after the last value are also undefined if `out` is from `kvd.torch.empty`, or if a key is
        missing.

        Args:
            keys: The keys to read. As with `get_many`, the result is not a snapshot.
            out: Contiguous, writable memory of any shape and element type. It can be a buffer such
                as a `bytearray` or NumPy array, or a PyTorch tensor on any device. Autograd treats
                the read as an in-place change, like `copy_`. A read into a GPU follows the work on
                the current stream, and a read into pinned memory first waits for the GPUs.
            default: What to return in place of the size of a key that does not exist. A missing key
                takes no room in `out`, so the next value directly follows the previous value.
            consistency: The guarantee of the reads.

        Raises:
            NotFoundError: A key does not exist and no `default` is given.
            InvalidError: `out` is too small, is not contiguous, is not a plain, dense tensor, or
                requires a gradient outside `torch.no_grad`.
        """
        scope = self._scope_for(consistency)
        return read_values(self._pool, scope, encode_keys(keys), out, default)

    def get_ranges(
        self, ranges: Iterable[Range], *, consistency: Consistency | None = None
    ) -> builtins.list[bytes]:
        """Like `get_many` for parts of values, each given as `(key, offset, length)` in bytes.

        Only the 32 KiB blocks that a range overlaps are transferred. The result is not a snapshot
        unless this client reads one revision; see `at`. Even two ranges of the same key may
        otherwise come from different versions of the value.

        Raises:
            NotFoundError: A key does not exist.
            InvalidError: A range is not entirely within its value. For example, `(key, 90, 20)` of
                a 100-byte value is an error, not a short read.
        """
        fetcher = RangeFetcher(self._pool, self._scope_for(consistency))
        return fetcher.fetch_all(encode_ranges(ranges))

    def get_ranges_into(
        self,
        ranges: Iterable[Range],
        out: Memory,
        *,
        consistency: Consistency | None = None,
    ) -> int:
        """Like `get_ranges`, but store the ranges back to back in `out`.

        Return the total size of the ranges in bytes. See `get_many_into` for what `out` can be.

        Raises:
            ChangedError: `out` is on a GPU, and the value of a range above 8 MiB has been replaced
                during the call. The other errors are the same as for `get_ranges`.
        """
        scope = self._scope_for(consistency)
        return read_ranges(self._pool, scope, encode_ranges(ranges), out)

    def prefetch(
        self,
        keys: Iterable[Key],
        *,
        batch_size: int = 64,
        depth: int = 2,
        consistency: Consistency | None = None,
    ) -> Iterator[bytes]:
        """Yield the values of `keys` in order, while reading ahead in the background.

        The keys are read in batches of up to `batch_size` keys, and up to `depth` batches are read
        ahead of the batch that the caller is consuming. If a key does not exist, the iteration
        raises `NotFoundError`.
        """
        require_positive(batch_size=batch_size, depth=depth)
        batches = batched(encode_keys(keys), min(batch_size, MAX_KEYS))
        fetcher = Fetcher(self._pool, self._scope_for(consistency))
        responses = fetcher.prefetch(batches, depth)
        return (value for _, values in responses for value in values)

    def wait(self, key: Key, version: int = 0, *, timeout: Duration | None = None) -> int:
        """Wait until the version of `key` differs from `version`, and return the new version.

        Version 0 stands for an absent key, so by default the call waits for the key to exist. The
        call may skip versions. For example, if the key is written twice in quick succession, the
        call may return only the second version. It can also miss a key that is created and deleted
        immediately. A write through the cluster wakes the call right away. Under a URL, the call
        also asks the bucket once per second. It keeps waiting through outages of the cluster.

        Raises:
            TimedOutError: `timeout` seconds have passed. The client's own timeout does not apply.
        """
        if not 0 <= operator.index(version) < 1 << 64:
            raise InvalidError(f"{version} is not a version")
        args = {"version": operator.index(version), "wait": _encode_wait(timeout)}
        _, trailer = self._pool.run(Connection.call, Op.WAIT, [encode_key(key)], args, self._scope)
        return int(trailer["result"])

    def stat(
        self, key: Key, *, attributes: bool = False, consistency: Consistency | None = None
    ) -> Info:
        """Describe the value of `key`, or raise `NotFoundError` if the key does not exist.

        For an object of an origin, the result includes the content type and metadata only with
        `attributes=True`. Getting these attributes may take a request to the origin, and the call
        raises `OriginError` if that request fails.
        """
        scope = self._scope_for(consistency)
        return self._pool.run(describe, Op.STAT, encode_key(key), scope, {"attributes": attributes})

    def list(
        self,
        prefix: Key = "",
        *,
        start_after: Key = "",
        delimiter: Key = "",
        limit: int | None = None,
        consistency: Consistency | None = None,
    ) -> Iterator[Info]:
        """Yield an `Info` for each key that starts with `prefix`, in byte order.

        With a `delimiter`, the keys that contain the delimiter after the prefix are grouped like
        directories. For example, with the delimiter "/", the keys "a/1", "a/2" and "b" are listed
        as "a/" and "b", and the entry "a/" has `is_prefix` set.

        The result is not a snapshot unless this client reads one revision; see `at`. A live client
        asks the bucket for a new listing on each call.
        """
        fields = [encode_key(prefix), encode_key(start_after), encode_key(delimiter)]
        args = {"limit": operator.index(limit or 0)}

        def items() -> Iterator[Info]:
            scope = self._scope_for(consistency)
            revision = scope.revision_id
            while True:
                last = None
                try:
                    for body, trailer in self._pool.stream(Op.LIST, fields, args, scope):
                        if skipped := trailer.get("result"):
                            warn_of_skipped_names(self.namespace, **skipped)
                        for last in decode_items(body):
                            last.revision = revision
                            yield last
                    return
                except AgentError:
                    if last is None:
                        raise
                    fields[1] = encode_key(last.key)

        return itertools.islice(items(), limit)

    def _skipped(self, prefix: str) -> dict[str, Any]:
        """List a prefix, and return the count and an example of the names that this omits."""
        fields = [encode_key(prefix), b"", b""]
        parts = self._pool.stream(Op.LIST, fields, {"keys_only": True}, self._scope_for(None))
        trailers = [trailer for _, trailer in parts]
        skipped: dict[str, Any] = trailers[-1]["result"]
        return skipped


@functools.lru_cache(maxsize=64)  # so that walking a tree does not warn once per directory
def warn_of_skipped_names(namespace: str, count: int, example: str) -> None:
    if count:
        message = "the listing of %r omits %d names that kvd cannot serve, such as %s"
        log.warning(message, namespace, count, example)
