"""The client's public methods."""

from __future__ import annotations

import builtins
import copy
import functools
import itertools
import operator
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from ._batch import RAISE, Fetcher, batched, mutate, put_batch
from ._compute import ComputeCache
from ._connection import MAX_KEYS, Connection, Op, Pool, Scope
from ._errors import (
    AgentError,
    DeniedError,
    Error,
    InvalidError,
    NotFoundError,
    from_failure,
)
from ._files import Reader, Writer, describe
from ._into import read_ranges, read_values, writable_bytes
from ._lock import Lock
from ._log import log
from ._ranges import Range, RangeFetcher, encode_ranges
from ._types import (
    Backlog,
    Change,
    Consistency,
    Duration,
    Info,
    Job,
    Key,
    LoaderStats,
    Peer,
    Revision,
    Stats,
    Transport,
    decode_changes,
    decode_items,
    decode_revision,
    encode_consistency,
    encode_duration,
    encode_key,
    encode_keys,
    encode_value,
    require_positive,
    write_options,
)

if TYPE_CHECKING:
    from _typeshed import StrPath
    from typing_extensions import Self

    from ._tensor_bytes import Memory

    Items = Mapping[str, Memory] | Mapping[bytes, Memory] | Iterable[tuple[Key, Memory]]

T = TypeVar("T")
K = TypeVar("K", bound=Key)

DEFAULT_TIMEOUT = 60
_PUT_BYTES = 32 << 20  # maximum size of a put request; larger values are streamed
_REVISION_ID = re.compile("[0-9a-f]{16}")


class Client:
    """Reads and writes one namespace of a kvd cluster.

    A client can be shared by threads, inherited through fork and pickled. Pickles include the
    token. Keys are `bytes` or `str`, which is encoded as UTF-8.

    Without a `revision`, the client of a bucket is *live*. It sees its namespace's writes at once,
    and otherwise what the bucket had after the client was created, and at most a minute ago.

    Arguments that are omitted default to the environment variable in parentheses.

    Args:
        namespace: A URL such as "s3://bucket/prefix", to which keys are then relative, or the name
            of a namespace. A cluster serves a URL through the namespace that covers it, and creates
            one if the token allows that. Without endpoints or a cluster's credentials, the client
            reads a URL through this host's local cache, and each write waits for the bucket.
        writable: Allow writes under the URL. Fail unless the token and the bucket permit them.
        endpoints: `host:port` of one or more nodes (KVD_ENDPOINTS). A namespace's name and a
            cluster's credentials need them.
        consistency: The guarantee of reads that do not specify one. By default they are
            linearizable, except that a read-only cache namespace stays readable without a quorum.
        revision: The ID, tag or file of the revision to read. See `at`.
        timeout: Seconds to wait for the connection, and for each request of a call. A call makes
            one request for each batch of keys, or for each few MiB of a large value. A listing,
            or a read into the shared memory of `kvd.torch`, may take longer for as long as it makes
            progress. Such a read also waits until the nodes give up on a bucket that hangs.
            The default is 60 seconds, which pause while a bucket that has worked is down. Calls
            then log the reason, and wait until it is back or they are interrupted.
        allow_unavailable: Return a client even if the cluster cannot be reached within five
            seconds, so that a job that uses `get_or_compute` can start during an outage. Later
            calls then connect, and raise the errors below. It needs the name of a namespace.
        transport: How values are read. Fallbacks are reported to the logger "kvd".
        require_rdma: Fail unless every reachable node can be read through an RDMA device.
        cluster_id: Fail unless the cluster has this ID.
        token: The access token (KVD_TOKEN).
        token_file: A file that holds the token and is reloaded when it changes (KVD_TOKEN_FILE).
        allow_plaintext_token: Allow sending the token to other hosts without TLS.
        tls: Use TLS with the system's root certificates (KVD_TLS=1).
        ca: Use TLS with this PEM bundle of root certificates (KVD_CA).
        cert: Use TLS with this client certificate (KVD_CERT).
        key: The private key for `cert` (KVD_KEY).
        server_name: The name to verify in node certificates (KVD_SERVER_NAME).
        require_tls: Refuse unencrypted requests and reads.
        allow_plaintext_reads: Exempt RDMA and TCP reads from `require_tls`.

    Raises:
        UnavailableError: No node could be reached.
        DeniedError: The token was rejected.
        UnknownNamespaceError: The namespace does not exist.
        UnknownRevisionError: The revision does not exist.
    """

    def __init__(
        self,
        namespace: str = "default",
        *,
        writable: bool = False,
        endpoints: str | Iterable[str] | None = None,
        consistency: Consistency | None = None,
        revision: StrPath | None = None,
        timeout: Duration | None = None,
        allow_unavailable: bool = False,
        transport: Transport = "auto",
        require_rdma: bool = False,
        cluster_id: str | None = None,
        token: str | None = None,
        token_file: StrPath | None = None,
        allow_plaintext_token: bool = False,
        tls: bool | None = None,
        ca: StrPath | None = None,
        cert: StrPath | None = None,
        key: StrPath | None = None,
        server_name: str | None = None,
        require_tls: bool = False,
        allow_plaintext_reads: bool = False,
        _timeline: str = "",  # of an earlier client, with which this one is fenced
    ) -> None:
        if not isinstance(namespace, str):
            raise TypeError(f"namespace must be str, not {type(namespace).__name__}")
        is_url = "://" in namespace
        if ":" in namespace and "/" not in namespace:  # the agent names the mistakes in a URL
            raise InvalidError(f"{namespace!r} is not a namespace; pass addresses as endpoints=")
        if writable and "/" not in namespace:
            raise InvalidError("writable=True applies only to a URL, not to a namespace's name")
        if allow_unavailable and ("/" in namespace or revision is not None):
            raise InvalidError("allow_unavailable=True does not apply to a URL or a revision")
        if endpoints is None:
            endpoints = os.getenv("KVD_ENDPOINTS") or None
        if token is None and token_file is None:
            token_file = os.getenv("KVD_TOKEN_FILE")
            token = None if token_file else os.getenv("KVD_TOKEN")
        demands = {  # on a cluster, which is therefore meant even if its endpoints are missing
            "require_rdma": require_rdma,
            "cluster_id": cluster_id,
            "token": token,
            "token_file": _absolute(token_file),
            "tls": os.getenv("KVD_TLS") == "1" if tls is None else tls,
            "ca": _absolute(ca or os.getenv("KVD_CA")),
            "cert": _absolute(cert or os.getenv("KVD_CERT")),
            "key": _absolute(key or os.getenv("KVD_KEY")),
            "server_name": server_name or os.getenv("KVD_SERVER_NAME"),
            "require_tls": require_tls,
        }
        configured = endpoints is not None or any(demands.values())
        local = is_url and not configured
        if endpoints is None:
            endpoints = ""
        settings = {
            **demands,
            "namespace": namespace,
            "writable": writable,
            "local": local,
            "endpoints": endpoints if isinstance(endpoints, str) else ",".join(endpoints),
            "timeout": encode_duration("timeout", DEFAULT_TIMEOUT if timeout is None else timeout),
            "await_origin": timeout is None,
            "transport": transport,
            "allow_plaintext_token": allow_plaintext_token,
            "allow_plaintext_reads": allow_plaintext_reads,
            "timeline": _timeline,
        }
        flags = ("tls", "require_", "allow_", "await_", "writable", "local")
        for name, value in settings.items():
            kind = bool if name.startswith(flags) else str
            if name != "timeout" and not isinstance(value, kind | None):
                raise TypeError(f"{name} must be {kind.__name__}, not {type(value).__name__}")
        self.namespace = namespace
        self._scope = Scope(0 if consistency is None else encode_consistency(consistency))
        self._is_view = False
        self._revision_name = _name_for_agent(revision or "")
        self._pool = Pool(settings)
        self._computed = ComputeCache(self._pool, namespace)
        if allow_unavailable:
            self._computed.connect()
        else:
            self._pool.connect()  # to report errors early
        self._endpoints = settings["endpoints"]
        if revision is not None:
            self._scope = self.at(revision)._scope

    def __repr__(self) -> str:
        revision = f", revision={self.revision!r}" if self.revision else ""
        return f"kvd.Client({self.namespace!r}, endpoints={self._endpoints!r}{revision})"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release all locks and connections. Memory views and pickled copies stay valid."""
        if not self._is_view:
            self._computed.close()
            self._pool.close()

    @overload
    def get(self, key: Key, *, consistency: Consistency | None = None) -> bytes: ...
    @overload
    def get(self, key: Key, default: T, *, consistency: Consistency | None = None) -> bytes | T: ...
    def get(self, key: Key, default: Any = RAISE, *, consistency: Consistency | None = None) -> Any:
        """Return the value of `key`.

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
        """Like `get` for each key, but batched. The result is not a snapshot."""
        return Fetcher(self._pool, self._scope_for(consistency), default).fetch_all(
            encode_keys(keys)
        )

    def get_or_compute(
        self,
        keys: Iterable[K],
        compute: Callable[[builtins.list[K]], Iterable[object]],
        *,
        device: object = "cpu",
    ) -> builtins.list[Any]:
        """Return the value of each key, computing and storing those that the cluster lacks.

        A value is `bytes`, a NumPy array, a PyTorch tensor, or a dictionary from strings to those.
        It is stored as a safetensors file. Hits and misses both return the decoded form of that
        file: a contiguous copy that belongs to the caller, and has no gradient.

        If the cluster is down or full, or makes no progress for five seconds, the call computes
        the values, logs one warning, and counts them in `Stats.bypassed`. Later calls skip the
        cluster until a probe in the background succeeds. A full cluster is skipped only for
        the puts of values that are at least as large as one that it has refused. See also the
        client's `allow_unavailable`.

        Args:
            keys: The keys, each of which must name all that its value depends on.
            compute: Is called at most once, with a list of the missing keys in order, without
                duplicates. It must not change the list, and returns or yields one value for each
                key. An array or tensor counts as the list of its rows.
            device: The PyTorch device of the returned tensors.

        Raises:
            DeniedError, UnknownNamespaceError: As for `get` and `put`.
            TypeError, InvalidError: `compute` returned the wrong number of values, or one that
                cannot be encoded. Nothing is stored then, or if `compute` raises an exception.
            FormatError: A key has a value that this method did not store.
        """
        if isinstance(keys, str | bytes):
            raise TypeError("keys must be an iterable of keys, not a single key")
        given = list(keys)

        def compute_at(positions: builtins.list[int]) -> Iterable[object]:
            missing = [given[position] for position in positions]
            argument = missing.copy()
            values = compute(argument)
            if argument != missing:  # the values would be stored under the wrong keys
                raise InvalidError(
                    "compute has changed its list of keys; return the values in the given order"
                )
            return values

        encoded = [_encode_new_key(key) for key in given]
        return self._computed.get_or_compute(self._scope, encoded, compute_at, device)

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

        The batch's memory is leased for as long as any view, or any array or tensor made from one,
        is referenced, so views never become invalid. Drop them promptly: while three batches are
        leased, further batches are copied. Writing to a view does not change the stored value.
        """
        fetcher = Fetcher(self._pool, self._scope_for(consistency), default, views=True)
        return fetcher.fetch_all(encode_keys(keys))

    def get_into(self, key: Key, out: Memory, *, consistency: Consistency | None = None) -> int:
        """Store the value of `key` at the start of `out`, and return its size in bytes.

        See `get_many_into`.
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

        Values may have any size, and are verified. They are read straight into a tensor from
        `kvd.torch.empty` or a view of one, and are copied once into any other memory.

        Nothing writes to `out` after the call ends, so an interrupted call first waits until the
        agent has stopped writing or has died. If it raises, the contents of `out` are undefined. So
        are those after the last value, if `out` is from `kvd.torch.empty` or a key is missing.

        Args:
            keys: The keys to read. The result is not a snapshot.
            out: Contiguous, writable memory of any shape and element type: a buffer such as a
                `bytearray` or NumPy array, or a PyTorch tensor on the CPU, which may be pinned.
                Autograd sees the read as a change in place, like `copy_`.
            default: What to return in place of the size of a key that does not exist. Such a key
                takes no room in `out`, so the next value follows the previous one.
            consistency: The guarantee of the reads.

        Raises:
            NotFoundError: A key does not exist and no `default` is given.
            InvalidError: `out` is too small, not contiguous, or on a GPU. Or it is not a plain,
                dense tensor, or requires a gradient outside `torch.no_grad`.
        """
        scope = self._scope_for(consistency)
        return read_values(self._pool, scope, encode_keys(keys), writable_bytes(out), default)

    def get_ranges(
        self, ranges: Iterable[Range], *, consistency: Consistency | None = None
    ) -> builtins.list[bytes]:
        """Like `get_many` for parts of values, each given as `(key, offset, length)` in bytes.

        Only the 32 KiB blocks that a range overlaps are transferred. The result is not a snapshot,
        even for one key, unless this client reads one revision; see `at`.

        Raises:
            NotFoundError: A key does not exist.
            InvalidError: A range is not entirely within its value.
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
        """Like `get_ranges`, but store them back to back in `out`, and return their total size.

        See `get_many_into` for what `out` can be.
        """
        scope = self._scope_for(consistency)
        return read_ranges(self._pool, scope, encode_ranges(ranges), writable_bytes(out))

    def prefetch(
        self,
        keys: Iterable[Key],
        *,
        batch_size: int = 64,
        depth: int = 2,
        consistency: Consistency | None = None,
    ) -> Iterator[bytes]:
        """Yield the values of `keys` in order, reading `depth` batches ahead in the background."""
        require_positive(batch_size=batch_size, depth=depth)
        batches = batched(encode_keys(keys), min(batch_size, MAX_KEYS))
        fetcher = Fetcher(self._pool, self._scope_for(consistency))
        responses = fetcher.prefetch(batches, depth)
        return (value for _, values in responses for value in values)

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
        """Store `value` durably and return its version.

        Args:
            key: The key to write.
            value: A buffer of any size, such as `bytes` or a NumPy array, or a PyTorch tensor on
                the CPU. Its elements are stored in C order, without their shape or type.
            ttl: Seconds until the value expires. The default is that of the namespace.
            if_absent: Write only if the key does not exist.
            if_version: Write only if the key has this version.
            content_type: A media type to store with the value, such as "image/jpeg".
            metadata: Names and values to store with the value, up to 2 KiB in total. Nothing is
                kept from the key's previous value.

        Raises:
            ConflictError: The condition failed.
            OutcomeUnknownError: The write may have been applied. Other kvd errors mean it was not.
        """
        options = write_options(ttl, if_absent, if_version, content_type, metadata)
        pair = _encode_new_key(key), encode_value(value)
        (result,) = put_batch(self._pool, [pair], options, _PUT_BYTES)
        return _unwrap(result)

    @overload
    def put_many(
        self, items: Items, *, ttl: Duration | None = None, if_absent: bool = False
    ) -> builtins.list[int]: ...
    @overload
    def put_many(
        self,
        items: Items,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        return_exceptions: bool,
    ) -> builtins.list[int | Error]: ...
    def put_many(
        self,
        items: Items,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        return_exceptions: bool = False,
    ) -> builtins.list[Any]:
        """Store a mapping, or an iterable of keys and values, and return the versions in order.

        Writes are concurrent and not atomic. Iterables are consumed gradually, so they may exceed
        memory. The first error is raised, although later items may have been written. With
        `return_exceptions`, every item is attempted and errors take the place of versions.
        """
        options = write_options(ttl, if_absent)
        pairs = items.items() if isinstance(items, Mapping) else items
        # Values are copied because a generator may reuse its buffer before the batch is sent.
        encoded = (
            (
                _encode_new_key(key),
                value if isinstance(value, bytes) else bytes(encode_value(value)),
            )
            for key, value in pairs
        )
        batches = batched(encoded, MAX_KEYS, lambda pair: len(pair[1]), _PUT_BYTES)
        results = itertools.chain.from_iterable(
            put_batch(self._pool, batch, options, _PUT_BYTES) for batch in batches
        )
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

        A large value is not transferred: both keys share its stored bytes. The copy has the
        source's content type, metadata and expiry time unless they are given. The options are
        those of `put` and apply to `destination`, but `if_source_version` applies to `source`.

        Raises:
            NotFoundError: `source` does not exist. Other errors are as for `put`.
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

        `destination` changes atomically, but readers can briefly find the value under both keys.
        `source` is kept if it has been written to in the meantime.

        Raises:
            OutcomeUnknownError: The value is under either key, or both.
        """
        options = write_options(if_absent=if_absent, if_version=if_version)
        return self._copy(source, destination, if_source_version, {**options, "rename": True})

    def delete(self, key: Key, *, if_version: int | None = None) -> bool:
        """Remove `key` and report whether it existed. Raises the same errors as `put`."""
        if if_version is not None:
            require_positive(if_version=if_version)
        return self._delete([encode_key(key)], write_options(if_version=if_version)) > 0

    def delete_many(self, keys: Iterable[Key]) -> int:
        """Remove `keys` concurrently and return how many of them existed."""
        batches = batched(encode_keys(keys), MAX_KEYS)
        return sum(self._delete(batch, write_options()) for batch in batches)

    def wait(self, key: Key, version: int = 0, *, timeout: Duration | None = None) -> int:
        """Wait until the version of `key` differs from `version`, and return the new one.

        Version 0 stands for an absent key, so by default this waits for the key to exist. It
        may skip versions, and outlasts outages of the cluster.

        Raises:
            TimedOutError: `timeout` seconds have passed. The client's timeout does not apply.
        """
        if not 0 <= operator.index(version) < 1 << 64:
            raise InvalidError(f"{version} is not a version")
        args = {"version": operator.index(version), "wait": _encode_wait(timeout)}
        _, trailer = self._pool.run(Connection.call, Op.WAIT, [encode_key(key)], args, self._scope)
        return int(trailer["result"])

    def add(self, key: Key, delta: int = 1, *, ttl: Duration | None = None) -> int:
        """Atomically add `delta` to the value of `key`, a decimal integer, and return the sum.

        An absent key counts as 0, and `ttl` applies only then.

        Raises:
            InvalidError: The value or the sum is no signed 64-bit integer, or the namespace has
                an origin or is immutable. Other errors are as for `put`.
        """
        if not -(1 << 63) <= operator.index(delta) < 1 << 63:
            raise InvalidError(f"delta must fit in a signed 64-bit integer, got {delta}")
        args = {**write_options(ttl), "delta": operator.index(delta)}
        _, trailer = self._pool.run(Connection.mutate, Op.ADD, [encode_key(key)], args)
        return int(trailer["result"])

    def lock(self, key: Key, *, blocking: bool = True, timeout: Duration | None = None) -> Lock:
        """Take the exclusive, advisory lock of `key`, which need not exist. It is not reentrant.

        Callers that wait get the lock in the order of their calls. A suspended process is passed
        over, but keeps the locks that it has.

        The lock is renewed until it is released, the client is closed or the process exits. If
        someone else takes it over, writes raise `LockLostError` until it is released. So do those
        of this host's other clients with the same settings, which share one lease.

        Raises:
            InvalidError: The namespace has an origin.
            LockedError: The lock is held, and `blocking` is false.
            TimedOutError: `timeout` seconds have passed.
        """
        args = {"blocking": bool(blocking), "wait": _encode_wait(timeout)}
        return Lock(self._pool, encode_key(key), args)

    def stat(
        self, key: Key, *, attributes: bool = False, consistency: Consistency | None = None
    ) -> Info:
        """Describe the value of `key`, or raise `NotFoundError`.

        An object of an origin has its content type and metadata only with `attributes=True`, which
        may take a request to the origin, and raises `OriginError` if that fails.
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
        """Yield the keys that start with `prefix`, in byte order.

        With a `delimiter`, keys that contain it after the prefix are grouped like directories.

        The result is not a snapshot, unless this client reads one revision; see `at`. A live client
        asks the bucket each time.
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

    def _oldest_first(self, keys: Iterable[Key]) -> Sequence[Info]:
        """Describe the keys that exist, in the order of their writes."""
        encoded = [encode_key(key) for key in keys]
        common = os.path.commonprefix(encoded) or b""  # noqa: RUF071 (not a path)
        # A bucket refuses a prefix that ends within a character.
        prefix = common.decode(errors="ignore")
        fields = [encode_key(prefix), b"\0".join(encoded)]
        parts = self._pool.stream(Op.WRITE_ORDER, fields, {}, self._scope)
        return [info for body, _ in parts for info in decode_items(body)]

    @overload
    def open(
        self, key: Key, mode: Literal["rb"] = "rb", *, consistency: Consistency | None = None
    ) -> Reader: ...
    @overload
    def open(
        self,
        key: Key,
        mode: Literal["wb", "xb", "ab"],
        *,
        ttl: Duration | None = None,
        if_version: int | None = None,
        content_type: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Writer: ...
    def open(
        self,
        key: Key,
        mode: str = "rb",
        *,
        consistency: Consistency | None = None,
        ttl: Duration | None = None,
        if_version: int | None = None,
        content_type: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Reader | Writer:
        """Open `key` as a binary file, to stream a value of any size in bounded memory.

        Mode "rb" reads the current version. "wb" replaces the value atomically when the file is
        closed, and "xb" does so only if the key does not exist. "ab" adds to the end of the
        value without transferring it, and fails with `ConflictError` if the key changes before
        the file is closed. The options of a write are those of `put`.
        """
        if mode in ("wb", "xb", "ab"):
            options = write_options(ttl, mode == "xb", if_version, content_type, metadata)
            return Writer(self._pool, _encode_new_key(key), options, append=mode == "ab")
        if mode != "rb":
            raise InvalidError(f"mode must be 'rb', 'wb', 'xb' or 'ab', not {mode!r}")
        if (ttl, if_version, content_type, metadata) != (None, None, None, None):
            raise InvalidError("ttl, if_version, content_type and metadata apply only to writes")
        return Reader(self._pool, encode_key(key), self._scope_for(consistency))

    @property
    def origin(self) -> str | None:
        """The URL that the namespace caches, or None if it is replicated."""
        return self._pool.origin or None

    def flush(
        self,
        prefix: Key = "",
        *,
        progress: Callable[[Backlog], object] | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Wait until the origin has every write and delete under `prefix` that has returned.

        That includes those of other clients. The nodes upload them whether or not anybody waits,
        and keep them if this call fails. It also covers what other clients have written.

        Args:
            prefix: The keys to wait for.
            progress: Is called with what is left, a few times per second.
            timeout: Seconds to wait. By default the call also waits out an outage of the origin.

        Raises:
            OriginConflictError, OriginDeniedError, OriginFullError: An operator has to act.
            ValueLostError: No node that answers has the data of a write.
            PossibleLossError: Writes may have been lost, and nobody has acknowledged that. A
                client with `writable=True` ignores the rollbacks from before it was opened.
            FencedError: Writes may have been lost since this client was opened.
        """
        args = {} if timeout is None else {"wait": encode_duration("timeout", timeout)}
        for _, trailer in self._pool.stream(Op.FLUSH, [encode_key(prefix)], args, Scope()):
            if progress and "result" in trailer:
                progress(Backlog(**trailer["result"]))

    @property
    def revision(self) -> str | None:
        """The ID of the revision that this client reads, or None if it is live."""
        return self._scope.revision_id

    def at(self, revision: StrPath = "", *, prefix: Key = "") -> Client:
        """Return a client that reads one revision of its URL, or of a `prefix` under it.

        `revision` is an ID, a tag, or the path or URL of a file from `save_revision`. A path that
        is a string must contain a slash. By default, the call lists the bucket. An ID works on any
        host or cluster while the dataset is unchanged, and a file also after it has grown.

        It sees that revision's keys and versions whatever happens to the origin. An object that
        was replaced or deleted, and is not cached, raises `ChangedError`, unless the revision has
        a tag and the bucket has kept that version. A key outside the listed prefix, or a prefix
        that is listed only in part, raises `NotListedError`. A revision does not fix attributes:
        if the same bytes were written to a key more than once, they may be those of any write.

        The result shares this client's connections, so closing it does nothing.

        Raises:
            UnknownRevisionError: There is no such revision.
            InvalidError: The file is damaged or belongs to another URL, or two URLs that contain
                the dataset have the tag.
        """
        name = _name_for_agent(revision)
        view = self._view(revision=self._call(Op.RESOLVE, name, prefix).encode())
        view._revision_name = name
        return view

    def save_revision(self, file: StrPath, *, prefix: Key = "") -> str:
        """Save the revision that this client reads as a file, and return its ID.

        `file` is a path or URL, which then works in place of a tag on any host or cluster. It
        appears atomically, and lists the keys, sizes and versions under `prefix`, by default all
        that the revision has. A live client lists the bucket first.

        Raises:
            ConflictError: The file exists, and does not have this revision. It is never
                replaced, because a job may need it to resume.
        """
        return str(self._call(Op.SAVE_REVISION, _file_name(file), prefix))

    def revisions(self) -> builtins.list[Revision]:
        """Return the revisions at and under this client's URL, starting with the latest."""
        return list(map(decode_revision, self._call(Op.REVISIONS)))

    def tag(self, name: str, revision: StrPath | None = None) -> str:
        """Name a revision, which keeps it from being collected, and return its ID.

        The tag belongs to this client's URL, and works there and in any directory under it.

        The default is the revision that this client reads, or else a new listing. In a bucket with
        versioning, a tagged revision stays readable after its objects are replaced or deleted. If
        that is not so, or the cluster cannot tell, the logger "kvd" gets a warning.

        Raises:
            ConflictError: The tag names another revision. Tags do not move.
            InvalidError: `name` is not a valid tag.
            NotListedError: The revision is empty, or lists only a part of this client's URL.
        """
        result = self._call(Op.TAG, name, _name_for_agent(revision or self.revision or ""))
        for warning in result["warnings"] or ():
            log.warning("tag %r: %s", name, warning)
        return str(result["revision"])

    def delete_tag(self, name: str) -> None:
        """Remove a tag, or raise `UnknownRevisionError`."""
        self._call(Op.DELETE_TAG, name)

    def diff(
        self, old: StrPath, new: StrPath | None = None, *, prefix: Key = ""
    ) -> Iterator[Change]:
        """Yield the objects that differ between two revisions, in the order of their keys.

        `new` defaults to the revision that this client reads, or else a new listing.
        """
        names = _name_for_agent(old), _name_for_agent(new or self.revision or "")
        fields = [*map(encode_key, names), encode_key(prefix)]
        parts = self._pool.stream(Op.DIFF, fields, None, self._scope)
        return (change for body, _ in parts for change in decode_changes(body))

    def warm(
        self,
        prefix: Key = "",
        *,
        bytes_per_second: int | None = None,
        measure_only: bool = False,
        progress: Callable[[Job], object] | None = None,
        timeout: Duration | None = None,
    ) -> Job:
        """Make the nodes fetch the objects under `prefix` in the revision that this client reads.

        It continues past objects that cannot be read, and then raises the first error. The nodes
        also continue if the call is interrupted or times out.

        Args:
            prefix: The keys to fetch. A live client lists them first.
            bytes_per_second: Limits the rate at which the cluster reads the origin.
            measure_only: Fetch nothing, and only report `cached_bytes`.
            progress: Is called with the job's state, a few times per second.
            timeout: Seconds to wait. By default the call waits until the job has finished.

        Raises:
            NotListedError: This client reads one revision, which does not list the prefix.
            NotFoundError: No key has the prefix.
        """
        args = {"measure_only": bool(measure_only), "wait": _encode_wait(timeout)}
        if bytes_per_second is not None:
            require_positive(bytes_per_second=bytes_per_second)
            args["bytes_per_second"] = operator.index(bytes_per_second)
        for _, trailer in self._pool.stream(Op.WARM, [encode_key(prefix)], args, self._scope):
            job = Job(**trailer["result"])
            if progress:
                progress(job)
        if not job.total_objects:
            raise NotFoundError(f"no keys start with {prefix!r} in {self.namespace!r}")
        return job

    def stats(self) -> Stats:
        """Return counters, the transport in use for each node, and the times of data loaders."""
        bypassed = self._computed.bypassed
        if self._computed.is_skipping and not self._pool.has_connected:  # see allow_unavailable
            return Stats(
                gets={},
                hits=0,
                misses=0,
                bytes={},
                chunks={},
                fallbacks={},
                retries={},
                writes=0,
                peers=[],
                loaders=[],
                agent_pid=0,
                bypassed=bypassed,
            )
        _, trailer = self._pool.run(Connection.call, Op.STATS)
        fields = trailer["result"]
        peers = [Peer(**peer) for peer in fields.pop("peers")]
        loaders = [LoaderStats(**loader) for loader in fields.pop("loaders")]
        return Stats(peers=peers, loaders=loaders, bypassed=bypassed, **fields)

    def _scope_for(self, consistency: Consistency | None) -> Scope:
        if consistency is None:
            return self._scope
        return self._scope._replace(level=encode_consistency(consistency))

    @property
    def _is_revision_shared(self) -> bool:
        """Whether the client was given a revision by a name that means the same on every host."""
        name = self._revision_name
        is_tag = not _REVISION_ID.fullmatch(name) and "/" not in name
        return bool(name) and not (is_tag and self._pool._settings["local"])

    def _view(self, **changes: Any) -> Client:
        """Return a client with the same connections and another `Scope`."""
        view = copy.copy(self)
        view._scope = self._scope._replace(**changes)
        view._is_view = True
        return view

    def _limited(self, limit_ns: int) -> Client:
        """Return a view whose timeout is at most `limit_ns`, and holds while the bucket is down."""
        timeout_ns = self._scope.timeout_ns or self._pool.timeout_ns
        return self._view(timeout_ns=min(timeout_ns, limit_ns))

    def _sibling(self, namespace: str) -> Client:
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
        other._computed = ComputeCache(other._pool, namespace)
        other._pool.connect()
        return other

    def _open_above(self, directory: str) -> Client:
        """Like `_sibling`, for a URL that ends in a slash and that the user has not named.

        If the token does not cover it, the call raises `DeniedError` without asking a node, which
        would log the request as unauthorized.
        """
        if not self._pool.is_granted(directory):
            raise DeniedError(f"the token has no grant on {directory}")
        return self._sibling(directory)

    def _skipped(self, prefix: str) -> dict[str, Any]:
        """List a prefix, and return the count and an example of the names that this omits."""
        fields = [encode_key(prefix), b"", b""]
        parts = self._pool.stream(Op.LIST, fields, {"keys_only": True}, self._scope_for(None))
        trailers = [trailer for _, trailer in parts]
        skipped: dict[str, Any] = trailers[-1]["result"]
        return skipped

    def _call(self, op: int, *names: Key) -> Any:
        """Return the result of a request about revisions."""
        fields = list(map(encode_key, names))
        _, trailer = self._pool.run(Connection.call, op, fields, None, self._scope)
        return trailer.get("result")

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
        return int(trailer["result"])

    def _delete(self, keys: Sequence[bytes], options: dict[str, Any]) -> int:
        results = mutate(self._pool, Connection.delete, keys, options)
        return len([_unwrap(r) for r in results if not isinstance(r, NotFoundError)])


@functools.lru_cache(maxsize=64)  # so that walking a tree does not warn once per directory
def warn_of_skipped_names(namespace: str, count: int, example: str) -> None:
    if count:
        message = "the listing of %r omits %d names that kvd cannot serve, such as %s"
        log.warning(message, namespace, count, example)


def _encode_new_key(key: Key) -> bytes:
    """Encode a key to be written. A URL would become a key's name, and never reach its bucket."""
    if isinstance(key, str) and key.startswith(("s3://", "gs://", "az://", "hf://", "file://")):
        directory, _, name = key.rpartition("/")
        raise InvalidError(
            f"{key!r} is a URL, not a key; write {name!r} with "
            f"kvd.Client({directory + '/'!r}, writable=True), or pass bytes for a key of that name"
        )
    return encode_key(key)


def _encode_wait(timeout: Duration | None) -> int:
    return 0 if timeout is None else encode_duration("timeout", timeout)


def _unwrap(result: int | Error) -> int:
    if isinstance(result, Error):
        raise result
    return result


def _name_for_agent(revision: StrPath) -> str:
    """Return an ID or a tag as it is, and the name of a file as the agent needs it."""
    if isinstance(revision, str) and "/" not in revision:
        return revision
    return _file_name(revision)


def _file_name(file: StrPath) -> str:
    name = os.fspath(file)
    return name if "://" in name else os.path.abspath(name)


def _absolute(path: StrPath | None) -> str | None:
    """Make `path` absolute, because the agent has a different working directory."""
    return os.path.abspath(path) if path else None
