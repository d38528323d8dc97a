"""How a client is opened and closed, and the methods that return files, locks and statistics."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from .._agent import saves, uploads
from .._agent.connection import Connection, Op, Pool, Scope
from .._agent.files import Reader, Writer
from .._agent.lock import Lock
from .._computed.compute import ComputeCache
from .._errors import InvalidError
from .._types import (
    Consistency,
    Duration,
    Key,
    LoaderStats,
    Peer,
    Stats,
    Transport,
    encode_consistency,
    encode_duration,
    encode_key,
    write_options,
)
from .base import _encode_wait
from .reads import Reads
from .revisions import Revisions, _file_name, _name_for_agent
from .trees import Trees
from .writes import _encode_new_key

if TYPE_CHECKING:
    from _typeshed import StrPath
    from typing_extensions import Self


K = TypeVar("K", bound=Key)

DEFAULT_TIMEOUT = 60


class Client(Reads, Trees, Revisions):
    """Reads and writes one namespace of a kvd cluster.

    A client can be shared by threads, inherited through fork, and pickled. A pickled client
    includes the token, so keep it as secret as the token itself. Clients with equal settings have
    equal pickles, so `datasets.map` finds its earlier results. A key is either `bytes` or a `str`,
    which is encoded as UTF-8. Timeouts and other durations are seconds or a `timedelta`.

    A client of a bucket that has no `revision` is called *live*. A live client sees the writes to
    its namespace immediately. It can miss a change that another program makes directly in the
    bucket, but for at most a minute, and only if the change was made after the client was created.
    For example, an object that is replaced at 12:00 may be read in its old version until 12:01.

    A write that is interrupted, or raises `OutcomeUnknownError`, may still have been applied. An
    interrupted call first waits briefly for its write to end, so that write can overtake your next
    write only if the cluster is not answering.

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
            `get_or_compute` keeps its values in this host's local cache. The namespace is then
            created on first use, and can have any name but "default". Gets, `stat`, `list` and
            deletes work on this host's values. Other writes, copies, counters, locks and `wait`
            raise `InvalidError`, because other hosts would not see them.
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
        uploads.is_wait_enabled()  # to report a mistyped value before the job has run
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
        it has not closed, and exits with status 1 if the wait fails. The main process also waits
        for the uploads that its children leave behind, such as those of a data loader's workers.
        A worker of `multiprocessing.Pool` waits in each write instead, and the write raises if the
        wait fails. So does any other worker if the main process has not imported kvd. Nothing waits
        if the environment has KVD_WAIT_FOR_UPLOADS=0.

        Closing and a normal exit also wait for up to five seconds until the values of
        `get_or_compute` are stored.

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
                uploads.wait_for_client(self._pool)
        finally:
            self._disconnect()

    def _disconnect(self) -> None:
        if not self._is_view:
            self._computed.close()
            self._pool.close()

    def get_or_compute(
        self,
        keys: Iterable[K],
        compute: Callable[[list[K]], Iterable[object]],
        *,
        device: object = "cpu",
    ) -> list[Any]:
        """Return the value of each key, computing and storing the values that the cluster lacks.

        A value is `bytes`, a string, a number, a NumPy array, a PyTorch tensor, or a dictionary
        from strings to values of these types. Integers and elements may have up to 64 bits, and
        tensors may also be bfloat16 or float8. Each value is stored as a safetensors file. Both a
        hit and a miss return the decoded form of that file, which is a contiguous copy that belongs
        to the caller and has no gradient. A `bytearray` or `memoryview` comes back as `bytes`, a
        NumPy scalar as an array, and any mapping as a `dict`. If two callers compute a key, the
        first value stays.

        In a namespace that evicts, the call does not wait until its values are stored. The agent,
        which is the helper process of a process group, queues the values and stores them in
        batches. `torchrun` gives each rank its own group. The queue has these rules:

        - A call waits for the put of a value above 16 MiB. Calls also wait until a first put has
          shown that the token may write.
        - This client sees its queued values at once. So do its copies in a loader's workers, and
          the process's other clients with the same settings. The writes, deletes and unlocks of
          these clients first wait for the queue.
        - Other clients and ranks see a value once it is stored, normally after about 0.1 seconds. A
          value that is not stored within five seconds is discarded.
        - The queue holds 64 MiB or 16,384 values, and fewer if a batch has waited for a second. If
          the queue is full, a call waits while the cluster makes progress, and otherwise does not
          store its values.
        - The queue is discarded if the namespace is dropped, or if a successor replaces the
          cluster. A job may get the values of a dropped namespace for another second.
        - `close`, `stats` and a normal exit wait for the queue. Killing a worker loses no values,
          but killing the agent loses its queue and its counters.

        If the cluster is down or full, the call computes the values anyway, and counts them in
        `Stats.bypassed`. To start a job during such an outage, give the client `allow_unavailable`.
        An outage has these rules:

        - A call gives up on the cluster once one request, or two together, have taken five seconds.
          A large batch takes a request for each 16 MiB.
        - Later calls skip the cluster until a probe in the background succeeds. If the cluster is
          merely full, they skip only the puts of values that are at least as large as a value that
          the cluster has refused. While puts fail, calls try to store one value per second.
        - If the agent hangs, one call in each process waits for up to six seconds, and later calls
          skip the agent until it answers. If the agent cannot be reached, calls try again after a
          second.
        - The logger "kvd" gets one warning for each outage. Failures within a minute of each other
          count as one outage.
        - A wrong token or a missing namespace is an error and not an outage, even if kvd finds it
          in the background. But once the job has read from a namespace that evicts, it is an outage
          if the namespace is dropped, or if the token is revoked or expires.

        Args:
            keys: The keys to look up. Each key must name everything that its value depends on. For
                example, the key of an embedding must identify the model as well as the input, or a
                new model would get the old model's embeddings.
            compute: A function that is called at most once, with a list of the missing keys in
                order and without duplicates. It must not change the list, and must return or yield
                one value for each key, in a sequence, iterator, array or tensor. The last two count
                as lists of their rows, so a tensor of shape (3, 512) gives three values of (512,).
                To cache several results of a model, such as embeddings and a mask, return a list
                with one dictionary for each key.
            device: The PyTorch device of the returned tensors. Small tensors are copied to and from
                a GPU together, through up to 8 MiB of its memory.

        Raises:
            DeniedError, UnknownNamespaceError: As for `get` and `put`. With a token that may only
                read, every call that misses raises `DeniedError`.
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

    def lock(self, key: Key, *, blocking: bool = True, timeout: Duration | None = None) -> Lock:
        """Take the exclusive, advisory lock of `key`. The key need not exist.

        The lock is not reentrant, so a caller that asks again for a lock that it holds waits for
        itself. Waiting callers get the lock in the order of their calls, unless the servers elect a
        new leader. A suspended process is skipped when its turn comes, which delays the next caller
        by half a second. Such a process keeps the locks that it already holds. Mounts, and callers
        that do not block, do not join the queue.

        The lock is renewed until it is released, the client is closed or the process exits. If
        someone else takes the lock over, this client's writes raise `LockLostError` until the lock
        is released. The writes of other clients on this host that have the same settings also raise
        that error, because these clients share one lease. None of these clients can write until
        they have released their locks.

        Raises:
            InvalidError: The namespace has an origin.
            LockedError: The lock is held, and `blocking` is false.
            TimedOutError: `timeout` seconds have passed.
        """
        args = {"blocking": bool(blocking), "wait": _encode_wait(timeout)}
        return Lock(self._pool, encode_key(key), args)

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
            encoded = _encode_new_key(key)
            saves.raise_unclosed(self._pool, encoded)
            return Writer(self._pool, encoded, options, append=mode == "ab")
        if mode != "rb":
            raise InvalidError(f"mode must be 'rb', 'wb', 'xb' or 'ab', not {mode!r}")
        if (ttl, if_version, content_type, metadata) != (None, None, None, None):
            raise InvalidError("ttl, if_version, content_type and metadata apply only to writes")
        return Reader(self._pool, encode_key(key), self._scope_for(consistency))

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


def _absolute(path: StrPath | None) -> str | None:
    return _file_name(path) if path else None
