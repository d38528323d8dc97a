"""Argument and result types, and their conversion to and from the agent's encoding."""

# The annotations are not postponed, because they would be looked up in the module kvd.
import contextlib
import json
import operator
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import TYPE_CHECKING, Any, Literal

from ._base.tensor_bytes import for_reading, is_tensor
from ._errors import InvalidError

if TYPE_CHECKING:
    from ._base.tensor_bytes import Memory

Key = str | bytes
Duration = float | timedelta
Consistency = Literal["linearizable", "stale"]
Transport = Literal["auto", "shm", "verbs", "tcp", "grpc"]

MAX_KEYS = 4096
"""The largest number of keys in one request."""

_LEVELS = {"linearizable": 1, "stale": 2}
_ITEM = struct.Struct("7Q2q")
_IS_PREFIX, _IS_DIRTY = 1, 2  # the flags of an item


@dataclass(slots=True)
class Info:
    """Describes one version of a value."""

    key: str
    """The key. Bytes that are not UTF-8 appear as surrogate escapes, as they do in file names."""
    size: int
    """The length of the value in bytes."""
    version: int
    """Identifies this value among the values that the key has had. Compare it only for equality."""
    expires: datetime | None
    """When the value expires, in UTC, or None if it does not expire."""
    is_prefix: bool
    """Whether `key` is a common prefix in a listing with a delimiter."""
    pin: bytes = field(repr=False)
    """Opaque data from a revision's listing, with which a dataset skips the metadata lookup."""
    modified: datetime | None = None
    """When the value was written, in UTC. In a cache namespace, this is the origin's time."""
    etag: str = ""
    """An opaque string that changes whenever the contents change. A rename or restore keeps it."""
    content_type: str | None = None
    """The media type that the writer gave. Listings do not report it; see `Client.stat`."""
    metadata: dict[str, str] | None = None
    """The names and values that the writer gave. Listings do not report them; see `Client.stat`."""
    revision: str | None = field(default=None, compare=False)
    """The ID of the revision that `Client.list` read, unless the client is live."""
    dirty: bool = field(default=False, compare=False)
    """Whether the value was written to a cache namespace and is not in the origin yet."""


@dataclass(frozen=True)
class Revision:
    """An immutable listing of one prefix of a bucket."""

    id: str
    tags: list[str]
    prefix: str
    """The prefix that the revision lists. Like a key, it is relative to the client's URL."""
    created: datetime
    objects: int
    bytes: int
    """The total size of the objects in bytes."""
    index_bytes: int
    """The size in bytes of one replica of the listing itself. Revisions may share these bytes."""

    @property
    def age(self) -> timedelta:
        return datetime.now(timezone.utc) - self.created


@dataclass(frozen=True)
class Change:
    """A difference between two revisions."""

    key: str
    old: Info | None
    """The object in the old revision, or None if the object was added."""
    new: Info | None
    """The object in the new revision, or None if the object was removed."""


@dataclass(frozen=True)
class Job:
    """The progress or result of `Client.warm`."""

    id: str
    revision: str
    """The ID of the revision that is warmed."""
    objects: int
    """How many objects have been listed or warmed."""
    bytes: int
    """The total size of the objects that have been listed or warmed."""
    skipped: int
    """How many names in the origin are not valid keys."""
    total_objects: int
    total_bytes: int
    failed: int
    """How many objects could not be fetched."""
    fetched_bytes: int
    """The part of `bytes` that was not cached already."""
    cached_bytes: int
    """The part of `total_bytes` that was cached at the end."""
    pending_uploads: int = 0
    """How many writes and deletes must reach the bucket before the job can list the bucket."""


@dataclass(frozen=True)
class Backlog:
    """The writes and deletes that `Client.flush` is still waiting for."""

    changes: int
    """The number of writes and deletes."""
    bytes: int
    """The total size of the changes."""
    sent_bytes: int
    """The part of `bytes` that has been sent ahead, as parts of large values."""
    age_seconds: float
    """The age of the oldest change."""
    error: str | None
    """Why the uploads are failing, or None if they are not failing."""


@dataclass(frozen=True)
class Peer:
    """The connection to one node. `reason` explains why `transport` was chosen.

    A client connects to a node when it first needs that node. Until then, `transport` is empty.
    """

    node: int
    address: str
    connected: bool
    transport: str
    reason: str


@dataclass(frozen=True)
class LoaderStats:
    """How the `kvd.torch` datasets of one rank have spent their time, summed over its workers."""

    job: str
    """The value of KVD_JOB, or else the name of the script and its Slurm job ID."""
    rank: int
    samples: int
    wait_seconds: float
    """Time spent waiting for kvd."""
    transform_seconds: float
    elapsed_seconds: float
    """The workers' total time. A worker stops counting once it has been idle for ten seconds."""
    loop_wait_seconds: float
    """Time that the training loop has spent waiting for its `DataLoader`'s next batch."""
    loop_elapsed_seconds: float
    """The training loop's total time, or zero if kvd cannot observe the loop."""


@dataclass(frozen=True)
class Stats:
    """Cumulative counters, shared by the clients of a job that have the same settings."""

    gets: dict[str, int]
    """Completed gets by transport. In a cache namespace, only metadata lookups are counted here."""
    hits: int
    """Gets that returned a value, if the namespace evicts. Each key of a batch is one get."""
    misses: int
    """Gets that found no value, if the namespace evicts. A failed get is neither hit nor miss.

    An open file counts as a miss if its key is absent or a read raises `ChangedError`, and
    otherwise as a hit when it is closed.
    """
    bytes: dict[str, int]
    """Bytes of values by the transport that carried them, such as "verbs", "tcp" or "grpc"."""
    chunks: dict[str, int]
    """Reads of up to 1 MiB in a cache namespace, by source: "memory", "disk", "peer" or "origin".

    "peer" means that the node that was asked got the data from another node's cache.
    """
    fallbacks: dict[str, int]
    """Gets that were served over gRPC instead of directly from a node's memory, by reason."""
    retries: dict[str, int]
    """Direct reads of a node's memory that had to be repeated, by reason."""
    writes: int
    peers: list[Peer]
    loaders: list[LoaderStats]
    """One entry for each rank that shares this process's agent and has loaded samples."""
    agent_pid: int
    bypassed: int = 0
    """Values that `Client.get_or_compute` did not store, as the cluster was down, full or slow."""


def encode_key(key: Key) -> bytes:
    if isinstance(key, str):
        return key.encode("utf-8", "surrogateescape")
    if isinstance(key, bytes):
        return key
    raise TypeError(f"key must be str or bytes, not {type(key).__name__}")


def decode_key(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def encode_keys(keys: Iterable[Key]) -> Iterable[bytes]:
    if isinstance(keys, str | bytes):
        raise TypeError("keys must be an iterable of keys, not a single key")
    if isinstance(keys, list) and len(keys) <= MAX_KEYS:
        with contextlib.suppress(TypeError, UnicodeError):
            return list(map(str.encode, keys))  # avoids a Python call per key
    return map(encode_key, keys)


def encode_value(value: "Memory") -> memoryview:
    """Return the bytes of `value` in C order, without a copy if they are contiguous."""
    if is_tensor(value):
        return for_reading(value)
    try:
        view = memoryview(value)  # type: ignore[arg-type]  # see Array
    except TypeError:
        raise TypeError(f"value must be a buffer or a tensor, not {type(value).__name__}") from None
    if holds_objects(view):
        raise TypeError("value must not be an array of Python objects")
    return view.cast("B") if view.c_contiguous and view.nbytes else memoryview(view.tobytes())


def holds_objects(view: memoryview) -> bool:
    return "O" in "".join(view.format.split(":")[::2])  # skip struct field names (":name:")


def encode_consistency(name: Consistency) -> int:
    if name not in _LEVELS:
        raise InvalidError(f"consistency must be one of {', '.join(_LEVELS)}, not {name!r}")
    return _LEVELS[name]


def encode_duration(name: str, duration: Duration) -> int:
    """Return `duration` in nanoseconds."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, int | float):
        raise TypeError(f"{name} must be seconds or a timedelta, not {type(duration).__name__}")
    if not 1 <= seconds * 1e9 < 2**63:
        raise InvalidError(f"{name} must be positive and below 292 years, not {duration!r}")
    return int(seconds * 1e9)


def write_options(
    ttl: Duration | None = None,
    if_absent: bool = False,
    if_version: int | None = None,
    content_type: str | None = None,
    metadata: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    if content_type is not None:
        _check_text("content_type", content_type)
    if metadata is not None:
        metadata = dict(metadata)
        for name, value in metadata.items():
            _check_text("a metadata name", name)
            _check_text(f"metadata {name!r}", value)
    if if_version is not None:
        if if_absent:
            raise InvalidError("if_absent and if_version are mutually exclusive")
        if (if_version := operator.index(if_version)) < 0:
            raise InvalidError(f"if_version must not be negative, got {if_version}")
    return {
        "ttl": 0 if ttl is None else encode_duration("ttl", ttl),
        "if_version": 0 if if_absent else if_version,
        "content_type": content_type,
        "metadata": metadata,
    }


def _check_text(name: str, text: object) -> None:
    """Reject what JSON would silently convert. The agent checks the other limits."""
    if not isinstance(text, str):
        raise TypeError(f"{name} must be str, not {type(text).__name__}")
    try:
        text.encode()
    except UnicodeError:
        raise InvalidError(f"{name} must be valid UTF-8, not {text!r}") from None


def decode_items(body: bytes) -> Iterator[Info]:
    end = 0
    while end < len(body):
        key_size, pin_size, etag_size, json_size, size, version, flags, expires, modified = (
            _ITEM.unpack_from(body, end)
        )
        key_start = end + _ITEM.size
        pin_start = key_start + key_size
        etag_start = pin_start + pin_size
        json_start = etag_start + etag_size
        end = json_start + json_size
        info = Info(
            decode_key(body[key_start:pin_start]),
            size,
            version,
            _decode_time(expires),
            bool(flags & _IS_PREFIX),
            body[pin_start:etag_start],
            _decode_time(modified),
            body[etag_start:json_start].decode(),
            dirty=bool(flags & _IS_DIRTY),
        )
        if json_size:
            attributes = json.loads(body[json_start:end])
            info.content_type = attributes.get("content_type")
            info.metadata = attributes.get("metadata")
        yield info


def decode_revision(fields: dict[str, Any]) -> Revision:
    created = datetime.fromtimestamp(fields.pop("created") / 1000, timezone.utc)
    return Revision(created=created, **fields)


def decode_changes(body: bytes) -> Iterator[Change]:
    items = decode_items(body)
    for old, new in zip(items, items, strict=True):  # an absent item has no key
        yield Change(old.key or new.key, old if old.key else None, new if new.key else None)


def _decode_time(unix_ms: int) -> datetime | None:
    try:
        return datetime.fromtimestamp(unix_ms / 1000, timezone.utc) if unix_ms else None
    except ValueError:  # outside the years 1 to 9999
        return None


def require_positive(**arguments: int) -> None:
    for name, value in arguments.items():
        if operator.index(value) < 1:
            raise InvalidError(f"{name} must be at least 1, not {value}")
