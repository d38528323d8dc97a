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

from . import _unclosed, _uploads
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

    A client can be shared by threads, inherited through fork, and pickled. A pickled client
    includes the token, so keep it as secret as the token itself. A key is either `bytes` or a
    `str`, which is encoded as UTF-8. Timeouts and other durations are seconds or a `timedelta`.

    A client of a bucket that has no `revision` is called *live*. A live client sees the writes to
    its namespace immediately. It can miss a change that another program makes directly in the
    bucket, but for at most a minute, and only if the change was made after the client was created.
    For example, an object that is replaced at 12:00 may be read in its old version until 12:01.

    If an argument is omitted, it defaults to the environment variable that is named in parentheses.

    Args:
        namespace: The name of a namespace, or a URL such as "s3://bucket/prefix". Keys are relative
            to the URL. A cluster serves a URL through the namespace that covers the URL, and
            creates that namespace if the token allows it. If there are neither endpoints nor
            credentials for a cluster, the client reads the URL through this host's local cache, and
            each write waits until the bucket has the value.
        writable: Allow writes under the URL. Creating the client fails unless both the token and
            the bucket permit writes.
        endpoints: The `host:port` of one or more nodes (KVD_ENDPOINTS). Endpoints are required if
            `namespace` is a name and `allow_unavailable` is not set, or if credentials for a
            cluster are given.
        consistency: The guarantee of the reads that do not specify their own. By default, reads are
            linearizable, except that a read-only cache namespace stays readable without a quorum.
        revision: The ID, tag or file of the revision to read. See `at`.
        timeout: Seconds to wait for the connection, and for each request of a call. A call makes
            one request for each batch of keys, or for each few MiB of a large value. A listing, or
            a read into the shared memory of `kvd.torch`, may take longer as long as it makes
            progress. If the bucket hangs, a read into shared memory also waits until the nodes give
            up on the bucket. The default is 60 seconds, not counting the time during which a bucket
            that has worked before is down. With the default, a call logs the reason for such an
            outage, and waits until the bucket is back or the call is interrupted.
        allow_unavailable: Return a client even if the cluster cannot be reached within five
            seconds, so that a job that uses `get_or_compute` can start during an outage. Later
            calls then try to connect, and raise the errors listed below. `namespace` must be a
            name, not a URL. If there are neither endpoints nor credentials for a cluster,
            `get_or_compute` keeps its values in this host's local cache.
        transport: How values are read: "auto", "shm" (shared memory), "verbs" (RDMA), "tcp" or
            "grpc". Fallbacks to another transport are reported to the logger "kvd".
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
            "tls": tls,
            "ca": _absolute(ca or os.getenv("KVD_CA")),
            "cert": _absolute(cert or os.getenv("KVD_CERT")),
            "key": _absolute(key or os.getenv("KVD_KEY")),
            "server_name": server_name or os.getenv("KVD_SERVER_NAME"),
            "require_tls": require_tls,
        }
        configured = endpoints is not None or any(demands.values())
        local = (is_url or allow_unavailable) and not configured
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
            "kvd_tls": os.getenv("KVD_TLS") if tls is None else None,  # which the agent parses
        }
        flags = ("tls", "require_", "allow_", "await_", "writable", "local")
        for name, value in settings.items():
            kind = bool if name.startswith(flags) else str
            if name != "timeout" and not isinstance(value, kind | None):
                raise TypeError(f"{name} must be {kind.__name__}, not {type(value).__name__}")
        _uploads.is_wait_enabled()  # to report a mistyped value before the job has run
        self.namespace = namespace
        self._scope = Scope(0 if consistency is None else encode_consistency(consistency))
        self._is_view = False
        self._revision_name = _name_for_agent(revision or "")
        self._pool = Pool(settings)
        self._computed = ComputeCache(self._pool)
        if allow_unavailable:
            self._computed.connect()
        else:
            self._pool.connect()  # to report errors early
        if allow_unavailable or self._pool.evicts:
            self._computed.drain_at_exit()  # for the values of workers, which exit without waiting
        self._endpoints = settings["endpoints"]
        if revision is not None:
            self._scope = self.at(revision)._scope

    def __repr__(self) -> str:
        revision = f", revision={self.revision!r}" if self.revision else ""
        return f"kvd.Client({self.namespace!r}, endpoints={self._endpoints!r}{revision})"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.close()
        else:  # if the program survives the exception, it waits for the uploads when it exits
            self._disconnect()

    def close(self) -> None:
        """Wait until the bucket has the client's writes, and release its locks and connections.

        The wait covers the writes and deletes that this process has made through the client, and
        logs its progress. A process that exits normally waits in the same way for the clients that
        it has not closed, and exits with status 1 if the wait fails. Neither waits in a data
        loader's worker, or if the environment has KVD_WAIT_FOR_UPLOADS=0. Any other daemonic
        process, such as a worker of `multiprocessing.Pool`, waits in each write instead.

        Both also wait for up to five seconds until the values of `get_or_compute` are stored.

        The client is closed even if the call raises or is interrupted, and the cluster then keeps
        uploading. Memory views that the client has returned stay valid, and so do pickled copies
        of the client.

        Raises:
            UnavailableError: The uploads have made no progress for two minutes. The other errors
                are the same as for `flush`.
        """
        try:
            if not self._is_view:
                self._computed.drain()
                _uploads.wait_for_client(self._pool)
        finally:
            self._disconnect()

    def _disconnect(self) -> None:
        if not self._is_view:
            self._computed.close()
            self._pool.close()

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

    def get_or_compute(
        self,
        keys: Iterable[K],
        compute: Callable[[builtins.list[K]], Iterable[object]],
        *,
        device: object = "cpu",
    ) -> builtins.list[Any]:
        """Return the value of each key, computing and storing the values that the cluster lacks.

        A value is `bytes`, a string, a number, a NumPy array, a PyTorch tensor, or a dictionary
        from strings to values of these types. Each value is stored as a safetensors file. Both a
        hit and a miss return the decoded form of that file, which is a contiguous copy that belongs
        to the caller and has no gradient.

        In a namespace that evicts, the call does not wait until its values are stored. This client
        and its copies in a loader's workers see them at once, and other clients a moment later. A
        value that is not stored within five seconds is discarded.

        If the cluster is down or full, or makes no progress for five seconds, the call computes the
        values anyway, logs one warning, and counts the values in `Stats.bypassed`. Later calls skip
        the cluster until a probe in the background succeeds. If the cluster is merely full, they
        skip only the puts of values that are at least as large as a value that the cluster has
        refused. A drop of a namespace that evicts counts as an outage once the job has used it. See
        also the client's argument `allow_unavailable`.

        Args:
            keys: The keys to look up. Each key must name everything that its value depends on. For
                example, the key of an embedding must identify the model as well as the input, or a
                new model would get the old model's embeddings.
            compute: A function that is called at most once, with a list of the missing keys in
                order and without duplicates. It must not change the list, and must return or yield
                one value for each key. A returned array or tensor counts as the list of its rows,
                so a tensor of shape (3, 512) gives three keys one value of shape (512,) each.
                To cache several results of a model, such as embeddings and a mask, return a list
                with one dictionary for each key.
            device: The PyTorch device of the returned tensors.

        Raises:
            DeniedError, UnknownNamespaceError: As for `get` and `put`.
            TypeError, InvalidError: `compute` changed its list, or returned the wrong number of
                values, a tuple of batches, or a value that cannot be encoded. In these cases, and
                if `compute` raises an exception, nothing is stored.
            FormatError: A key has a value that this method did not store.
        """
        if isinstance(keys, str | bytes):
            raise TypeError("keys must be an iterable of keys, not a single key")
        given = list(keys)
        encoded = list(map(_encode_new_key, given))
        return self._computed.get_or_compute(self._scope, given, encoded, compute, device)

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
                as a `bytearray` or NumPy array, or a PyTorch tensor on the CPU, which may be
                pinned. Autograd treats the read as an in-place change, like `copy_`.
            default: What to return in place of the size of a key that does not exist. A missing key
                takes no room in `out`, so the next value directly follows the previous value.
            consistency: The guarantee of the reads.

        Raises:
            NotFoundError: A key does not exist and no `default` is given.
            InvalidError: `out` is too small, is not contiguous, is on a GPU, is not a plain, dense
                tensor, or requires a gradient outside `torch.no_grad`.
        """
        scope = self._scope_for(consistency)
        return read_values(self._pool, scope, encode_keys(keys), writable_bytes(out), default)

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
                on the CPU. Only the elements are stored, in C order, without their shape or type.
                For example, a float32 array of shape (2, 3) is read back as 24 bytes.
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

    def wait(self, key: Key, version: int = 0, *, timeout: Duration | None = None) -> int:
        """Wait until the version of `key` differs from `version`, and return the new version.

        Version 0 stands for an absent key, so by default the call waits for the key to exist. The
        call may skip versions. For example, if the key is written twice in quick succession, the
        call may return only the second version. It keeps waiting through outages of the cluster.

        Raises:
            TimedOutError: `timeout` seconds have passed. The client's own timeout does not apply.
        """
        if not 0 <= operator.index(version) < 1 << 64:
            raise InvalidError(f"{version} is not a version")
        args = {"version": operator.index(version), "wait": _encode_wait(timeout)}
        _, trailer = self._pool.run(Connection.call, Op.WAIT, [encode_key(key)], args, self._scope)
        return int(trailer["result"])

    def add(self, key: Key, delta: int = 1, *, ttl: Duration | None = None) -> int:
        """Atomically add `delta` to the value of `key`, and return the sum.

        The value is an integer in decimal text. For example, adding 1 to `b"41"` stores `b"42"`. An
        absent key counts as 0, and `ttl` applies only if the call creates the key.

        Raises:
            InvalidError: The value or the sum is not a signed 64-bit integer, or the namespace has
                an origin or is immutable. The other errors are the same as for `put`.
        """
        if not -(1 << 63) <= operator.index(delta) < 1 << 63:
            raise InvalidError(f"delta must fit in a signed 64-bit integer, got {delta}")
        args = {**write_options(ttl), "delta": operator.index(delta)}
        _, trailer = self._pool.run(Connection.mutate, Op.ADD, [encode_key(key)], args)
        return int(trailer["result"])

    def lock(self, key: Key, *, blocking: bool = True, timeout: Duration | None = None) -> Lock:
        """Take the exclusive, advisory lock of `key`. The key need not exist.

        The lock is not reentrant, so a caller that asks again for a lock that it holds waits for
        itself. Waiting callers get the lock in the order of their calls. A suspended process is
        skipped when its turn comes, but keeps the locks that it already holds.

        The lock is renewed until it is released, the client is closed or the process exits. If
        someone else takes the lock over, this client's writes raise `LockLostError` until the lock
        is released. The writes of other clients on this host that have the same settings also raise
        that error, because these clients share one lease.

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
        """Open `key` as a binary file, to stream a value of up to 5 TiB in bounded memory.

        The modes are:

        - "rb" reads the current version.
        - "wb" replaces the value atomically when the file is closed.
        - "xb" is like "wb", but writes only if the key does not exist.
        - "ab" appends to the value without transferring the existing bytes. It fails with
          `ConflictError` if the key changes before the file is closed. The value keeps its content
          type and expiry time, but not its metadata.

        The options for writing are the same as for `put`.
        """
        if mode in ("wb", "xb", "ab"):
            options = write_options(ttl, mode == "xb", if_version, content_type, metadata)
            _unclosed.raise_if_any()
            writer = Writer(self._pool, _encode_new_key(key), options, append=mode == "ab")
            _unclosed.watch(writer)
            return writer
        if mode != "rb":
            raise InvalidError(f"mode must be 'rb', 'wb', 'xb' or 'ab', not {mode!r}")
        if (ttl, if_version, content_type, metadata) != (None, None, None, None):
            raise InvalidError("ttl, if_version, content_type and metadata apply only to writes")
        return Reader(self._pool, encode_key(key), self._scope_for(consistency))

    @property
    def origin(self) -> str | None:
        """The URL that the namespace caches, or None if the namespace has no origin."""
        return self._pool.origin or None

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
        """
        args = {} if timeout is None else {"wait": encode_duration("timeout", timeout)}
        _unclosed.raise_if_any()
        own = _uploads.unflushed(self._pool)
        for left in self._pool.flush(encode_key(prefix), args):
            if progress:
                progress(Backlog(**left))
        if not prefix:
            _uploads.forget(self._pool, own)

    @property
    def revision(self) -> str | None:
        """The ID of the revision that this client reads, or None if the client is live."""
        return self._scope.revision_id

    def at(self, revision: StrPath = "", *, prefix: Key = "") -> Client:
        """Return a client that reads one revision of this client's URL, or of a `prefix` under it.

        A revision is an immutable listing of keys and their versions. `revision` is an ID, a tag,
        or the path or URL of a file from `save_revision`. A path that is given as a string must
        contain a slash. For example, "./v1" names a file, whereas "v1" names a tag. By default, the
        call lists the bucket to create a revision. An ID works on any host or cluster as long as
        the dataset is unchanged. A file also works after the dataset has grown.

        The returned client sees the revision's keys and versions, whatever happens to the origin.
        Reading an object that was replaced or deleted, and is not cached, raises `ChangedError`,
        unless the revision has a tag and the bucket has kept the old version.

        A key outside the listed prefix raises `NotListedError`, and so does a prefix that the
        revision lists only in part. For example, a revision of "train/" can list "train/cats/", but
        can neither get "test/a.jpg" nor list "t".

        A revision does not record attributes. If the same bytes were written to a key more than
        once, the client may report the content type and metadata of any of those writes.

        The returned client shares this client's connections, so closing the returned client does
        nothing.

        Raises:
            UnknownRevisionError: There is no such revision.
            InvalidError: The file is damaged or belongs to another URL. Or the tag is ambiguous,
                because two URLs that contain the dataset both have a tag of that name.
        """
        name = _name_for_agent(revision)
        view = self._view(revision=self._call(Op.RESOLVE, name, prefix).encode())
        view._revision_name = name
        return view

    def save_revision(self, file: StrPath, *, prefix: Key = "") -> str:
        """Save the revision that this client reads as a file, and return the revision's ID.

        `file` is a path or a URL. Afterwards, it can be passed in place of a tag on any host or
        cluster. The file appears atomically, and lists the keys, sizes and versions under `prefix`.
        By default, it lists everything that the revision has. A live client lists the bucket first.

        Raises:
            ConflictError: The file exists and does not contain this revision. An existing file is
                never replaced, because a job may need it to resume.
        """
        return str(self._call(Op.SAVE_REVISION, _file_name(file), prefix))

    def revisions(self) -> builtins.list[Revision]:
        """Return the revisions at and under this client's URL, starting with the latest."""
        return list(map(decode_revision, self._call(Op.REVISIONS)))

    def tag(self, name: str, revision: StrPath | None = None) -> str:
        """Give a revision a name, and return the revision's ID.

        A tagged revision is never garbage collected. The tag belongs to this client's URL, and also
        works in any directory under that URL. For example, a tag of s3://b/data also works for a
        client of s3://b/data/train.

        `revision` defaults to the revision that this client reads or, for a live client, to a new
        listing. In a bucket with versioning, a tagged revision stays readable after its objects are
        replaced or deleted. If the revision would not stay readable, or if the cluster cannot tell,
        the call logs a warning to the logger "kvd".

        Raises:
            ConflictError: The tag already names another revision. Tags do not move.
            InvalidError: `name` is not a valid tag.
            NotListedError: The revision is empty, or lists only a part of this client's URL.
        """
        result = self._call(Op.TAG, name, _name_for_agent(revision or self.revision or ""))
        for warning in result["warnings"] or ():
            log.warning("tag %r: %s", name, warning)
        return str(result["revision"])

    def delete_tag(self, name: str) -> None:
        """Remove a tag, or raise `UnknownRevisionError` if there is no such tag."""
        self._call(Op.DELETE_TAG, name)

    def diff(
        self, old: StrPath, new: StrPath | None = None, *, prefix: Key = ""
    ) -> Iterator[Change]:
        """Yield a `Change` for each object that differs between two revisions, in key order.

        `old` and `new` name revisions as for `at`. `new` defaults to the revision that this client
        reads or, for a live client, to a new listing.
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

        If some objects cannot be read, the call continues with the other objects, and then raises
        the first error. The nodes keep fetching even if the call is interrupted or times out.

        Args:
            prefix: The prefix of the keys to fetch. A live client first lists these keys in the
                bucket.
            bytes_per_second: Limits the rate at which the cluster reads the origin.
            measure_only: Fetch nothing, and only report `cached_bytes`.
            progress: A function that is called a few times per second with the state of the `Job`.
            timeout: Seconds to wait. By default the call waits until the job has finished.

        Raises:
            NotListedError: This client reads one revision, and that revision does not list the
                prefix.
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
        """Return counters, the transport in use for each node, and the times of data loaders.

        The call first waits until the values of `get_or_compute` are stored or discarded.
        """
        if self._pool.has_connected:
            _, trailer = self._pool.run(Connection.call, Op.STATS)
            fields = trailer["result"]
        else:  # see allow_unavailable
            fields = self._computed.stats()
        fields["bypassed"] += self._computed.unreported
        peers = [Peer(**peer) for peer in fields.pop("peers")]
        loaders = [LoaderStats(**loader) for loader in fields.pop("loaders")]
        return Stats(peers=peers, loaders=loaders, **fields)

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
        other._computed = ComputeCache(other._pool)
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
    # The agent expands a leading ~, but has a different working directory.
    return name if "://" in name or re.match(r"~[\w.-]*/", name) else os.path.abspath(name)


def _absolute(path: StrPath | None) -> str | None:
    return _file_name(path) if path else None
