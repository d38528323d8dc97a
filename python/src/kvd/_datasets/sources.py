"""The numbered keys that a dataset reads."""

from __future__ import annotations

import abc
import array
import bisect
import copy
import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from .._agent.batch import Fetcher, batched
from .._agent.connection import Connection, Op
from .._agent.ranges import EncodedRange, range_fields
from .._base.hidden import is_hidden
from .._base.log import counted, log
from .._client import Client
from .._errors import InvalidError, NotFoundError, OriginDeniedError
from .._types import MAX_KEYS, Info, Key, decode_key, encode_key
from .locality import Indices, Numbers, Owner, OwnerTable

Sample = tuple[Any, memoryview]  # the key, or the range of a sample in a file, and the value

_OWNERS_PER_REQUEST = 1 << 18


class Source(abc.ABC):
    """An immutable sequence of keys."""

    client: Client
    digest: str
    """Identifies the keys, their order and, where they are fixed, their versions."""
    fetcher: Fetcher
    """Reads the results of `select`, and returns a `Sample` for each."""

    @property
    def dataset_client(self) -> Client:
        """The client of the dataset's URL. `client` differs from it if it reads copies."""
        return self.client

    @property
    def revision(self) -> str | None:
        return self.dataset_client.revision

    @abc.abstractmethod
    def __len__(self) -> int: ...

    @abc.abstractmethod
    def select(self, indices: Iterable[int]) -> list[Any]:
        """Return what names these samples to `fetcher`, or raise `IndexError`."""

    @abc.abstractmethod
    def keys(self) -> Iterator[str]: ...

    @abc.abstractmethod
    def at(self, revision: str) -> Source:
        """Return the same prefix or keys in another revision."""

    @abc.abstractmethod
    def owners_of(self, owners: Sequence[Owner]) -> OwnerTable:
        """Return, for each key, the position of its owner in `owners`."""

    def read(self, indices: Iterable[int]) -> list[Sample]:
        return self.fetcher.fetch_all(self.select(indices))

    def _ask_owners(self, owners: Sequence[Owner], fields: list[bytes], **args: int) -> bytes:
        request = {"owners": [owner._asdict() for owner in owners], **args}
        pool, scope = self.client._pool, self.client._scope
        return pool.run(Connection.call, Op.OWNER_OF, fields, request, scope)[0]

    def _checked(self, indices: Iterable[int]) -> Iterator[int]:
        return map(range(len(self)).__getitem__, indices)  # also resolves negative indices


class Listing(Source):
    """The keys with a prefix in one revision. The agent looks them up by position.

    The revision is the client's, or else comes from a new listing of the origin. The client's may
    cover more than the prefix. Its ID is kept all the same, since the user knows it by that.
    """

    def __init__(self, client: Client, prefix: bytes) -> None:
        result = client._call(Op.LISTING, prefix)
        self.client = client._view(revision=client._scope.revision or result["revision"].encode())
        self.prefix = prefix
        self.digest = result["digest"]
        self.skipped: dict[str, Any] = result["skipped"]
        """The count of the names that the origin has and the listing lacks, and an example."""
        self.fetcher = _PositionFetcher(self.client, prefix)
        self._length: int = result["length"]

    def __len__(self) -> int:
        return self._length

    def select(self, indices: Iterable[int]) -> list[int]:
        return list(self._checked(indices))

    def keys(self) -> Iterator[str]:
        if not self._length:
            return
        pool, scope = self.client._pool, self.client._scope
        for body, _ in pool.stream(Op.LIST, [self.prefix], {"keys_only": True}, scope):
            yield from decode_key(body).split("\0")[:-1]

    def at(self, revision: str) -> Listing:
        return Listing(self.client.at(revision, prefix=self.prefix), self.prefix)

    def owners_of(self, owners: Sequence[Owner]) -> Numbers:
        packed = bytearray()
        for start in range(0, len(self), _OWNERS_PER_REQUEST):
            count = min(_OWNERS_PER_REQUEST, len(self) - start)
            packed += self._ask_owners(owners, [self.prefix], start=start, count=count)
        return np.frombuffer(packed, np.uint16)

    def positions(self, keys: Iterable[Key]) -> list[int]:
        """Return, for each key, the number of keys in the listing that are less."""
        pool, scope = self.client._pool, self.client._scope
        positions: list[int] = []
        for batch in batched(map(encode_key, keys), MAX_KEYS):
            body, _ = pool.run(Connection.call, Op.LISTING, [self.prefix, *batch], None, scope)
            positions += memoryview(body).cast("q")
        return positions


class KeyList(Source):
    """Keys that the caller has chosen, each with what identifies its listed version, if anything.

    They are packed into one byte string. With a list, reference counting would gradually copy them
    into every forked worker.
    """

    def __init__(self, client: Client, items: Iterable[Key | Info]) -> None:
        self._offsets = array.array("Q", [0])
        # For each revision that versions come from, the common prefix of their keys.
        self._listed_in: dict[str | None, bytes] = {}
        self._live_etags: dict[str, str] = {}  # by key, until `fixed` has checked them
        common: bytes | None = None
        packed = bytearray()
        digest = hashlib.sha256()
        for item in items:
            key = encode_key(item.key if isinstance(item, Info) else item)
            pin = item.pin if isinstance(item, Info) else b""
            packed += len(pin).to_bytes(2, "big") + pin + key
            digest.update(key + b"\0")
            common = _common_prefix(common, key)
            if isinstance(item, Info) and pin:
                listed = self._listed_in.get(item.revision)
                self._listed_in[item.revision] = _common_prefix(listed, key)
                digest.update(item.etag.encode() + b"\0")
            elif isinstance(item, Info) and client.origin:
                self._live_etags[item.key] = item.etag
            self._offsets.append(len(packed))
        self.prefix = (common or b"").decode(errors="ignore").encode()  # of whole characters
        self._packed = bytes(packed)
        self._keys_digest = digest.hexdigest()[:16]
        self._bind(client)

    def fixed(self, client: Client) -> KeyList:
        """Return the same keys in one revision, if they can have one.

        That is the client's, or the one that the keys were listed in, or else a new listing of
        the directory that contains them.
        """
        view = self._choose_revision(client)
        keys = self
        if view is not None:
            self._check_live_etags(client, view)
            keys = self._in(view)
            keys._check_versions()
        keys._live_etags = {}
        return keys

    def _choose_revision(self, client: Client) -> Client | None:
        if client.revision:
            return client
        if len(self._listed_in) == 1 and (listed := next(iter(self._listed_in))):
            return client.at(listed, prefix=self.prefix)
        if not len(self) or not client.origin:
            return None
        directory = self.prefix[: self.prefix.rfind(b"/") + 1]
        try:
            listing = Listing(client, directory)
        except OriginDeniedError as error:
            log.warning("the keys belong to no revision, so their objects may change: %s", error)
            return None
        if not listing:
            name = decode_key(directory)
            raise NotFoundError(f"no keys start with {name!r} in {client.namespace!r}")
        return listing.client

    def _check_live_etags(self, client: Client, view: Client) -> None:
        """Raise `InvalidError` unless `view` has the versions that a live listing has shown."""
        unmatched = dict(self._live_etags)
        # A file that was written through kvd has another ETag in a revision. A new revision has
        # that file if the live client still sees the same.
        for reader in [view] if self._listed_in else [view, client]:
            for item in reader.list(self.prefix) if unmatched else ():
                if unmatched.get(item.key) == item.etag:
                    del unmatched[item.key]
        for key in unmatched:
            raise InvalidError(
                f"revision {view.revision} lacks the version of {key!r} that was listed; "
                "list the keys at a revision, as with client.at().list()"
            )

    def _check_versions(self) -> None:
        """Raise `InvalidError` if the versions were listed from other objects than the client's."""
        for other, prefix in self._listed_in.items():
            for change in self.client.diff(other or "", prefix=prefix):
                raise InvalidError(
                    f"the keys were listed in a revision that differs from {self.revision} at "
                    f"{change.key!r}; list them with client.at({self.revision!r}).list()"
                )

    def _bind(self, client: Client) -> None:
        self.client = client
        self.fetcher = _RecordFetcher(client)
        self.digest = self._keys_digest

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def select(self, indices: Iterable[int]) -> list[bytes]:
        packed, offsets = self._packed, self._offsets
        return [packed[offsets[i] : offsets[i + 1]] for i in self._checked(indices)]

    def keys(self) -> Iterator[str]:
        return map(decode_key, self._encoded_keys())

    def at(self, revision: str) -> KeyList:
        return self._in(self.client.at(revision, prefix=self.prefix))

    def _in(self, view: Client) -> KeyList:
        other = copy.copy(self)
        other._bind(view)
        if not self._listed_in and len(self):
            other.digest += "-" + Listing(other.client, self.prefix).digest
        return other

    def owners_of(self, owners: Sequence[Owner]) -> Numbers:
        batches = batched(self._encoded_keys(), MAX_KEYS)
        packed = b"".join(self._ask_owners(owners, keys) for keys in batches)
        return np.frombuffer(packed, np.uint16)

    def _encoded_keys(self) -> Iterator[bytes]:
        for indices in batched(range(len(self)), MAX_KEYS):
            yield from map(_record_key, self.select(indices))


class Part(Source):
    """Some ranges of the positions of another source. It takes no memory for each key.

    `settings` are whatever else the digest must identify.
    """

    has_hidden_classes = False
    """Whether the labels differ from those that would count hidden directories as classes."""

    def __init__(self, whole: Source, ranges: Iterable[range], settings: bytes = b"") -> None:
        self.whole = whole
        self.client = whole.client
        self.fetcher = whole.fetcher
        # Range i holds the indices from _bounds[i] to _bounds[i+1], and begins at _starts[i].
        self._bounds = array.array("q", [0])
        self._starts = array.array("q")
        for positions in ranges:
            self._starts.append(positions.start)
            self._bounds.append(self._bounds[-1] + len(positions))
        contents = whole.digest.encode() + self._bounds.tobytes() + self._starts.tobytes()
        self.digest = hashlib.sha256(contents + settings).hexdigest()[:16]

    def __len__(self) -> int:
        return self._bounds[-1]

    def select(self, indices: Iterable[int]) -> list[Any]:
        return self.whole.select(map(self._position, self._checked(indices)))

    def keys(self) -> Iterator[str]:
        keys = list(self.whole.keys())
        return (keys[self._position(index)] for index in range(len(self)))

    def at(self, revision: str) -> Source:
        """Return all keys in `revision`, from which the part has to be selected again."""
        return self.whole.at(revision)

    def owners_of(self, owners: Sequence[Owner]) -> Numbers:
        bounds = np.array(self._bounds)
        shifts = np.repeat(np.array(self._starts) - bounds[:-1], np.diff(bounds))
        positions: Indices = np.arange(len(self)) + shifts
        return self.whole.owners_of(owners)[positions]

    def _position(self, index: int) -> int:
        i = bisect.bisect_right(self._bounds, index) - 1
        return self._starts[i] + index - self._bounds[i]


def add_position(ranges: list[range], position: int) -> None:
    """Add a position that is greater than all others to a list of ranges."""
    start = ranges.pop().start if ranges and ranges[-1].stop == position else position
    ranges.append(range(start, position + 1))


def without_hidden(source: Source, keys: Iterable[str], prefix: str) -> Source:
    """Return the part of `source` that is not hidden, given all its keys.

    If nothing is hidden, the result keeps the source's digest.
    """
    ranges = []
    start = 0
    for position, key in enumerate(keys):
        if is_hidden(key, prefix):
            if position > start:
                ranges.append(range(start, position))
            start = position + 1
    if not start:
        return source
    part = Part(source, [*ranges, range(start, len(source))])
    log.info("ignoring %s under %r", counted(len(source) - len(part), "hidden file"), prefix)
    return part


def run_owners(client: Client, owners: Sequence[Owner], ranges: Iterable[EncodedRange]) -> Numbers:
    """Return, for each run that each range overlaps, the position of its owner in `owners`."""
    args = {"owners": [owner._asdict() for owner in owners]}
    packed = bytearray()
    for batch in batched(ranges, MAX_KEYS):
        packed += client._pool.run(Connection.call, Op.RUN_OWNERS, range_fields(batch), args)[0]
    return np.frombuffer(packed, np.uint16)


def _common_prefix(prefix: bytes | None, key: bytes) -> bytes:
    """Shorten `prefix`, which is None before the first key, so that `key` begins with it too."""
    if prefix is None:
        return key
    while not key.startswith(prefix):
        prefix = prefix[:-1]
    return prefix


def _record_key(record: bytes) -> bytes:
    return record[2 + (record[0] << 8 | record[1]) :]


class _SampleFetcher(Fetcher):
    _can_stream = False

    def __init__(self, client: Client) -> None:
        super().__init__(client._pool, client._scope, views=True)

    def _key(self, key: Any, result: tuple[bytes, memoryview]) -> bytes:
        return result[0]

    def _size(self, result: Sample) -> int:
        return len(result[1])


class _RecordFetcher(_SampleFetcher):
    def _send(self, connection: Connection, keys: list[bytes], slot: int) -> None:
        connection.send(Op.GET_LISTED, keys, None, self._scope, slot)

    def _results(self, keys: list[bytes], values: list[Any], rest: bytes) -> list[Sample]:
        return list(zip(map(_record_key, keys), values, strict=True))


class _PositionFetcher(_SampleFetcher):
    def __init__(self, client: Client, prefix: bytes) -> None:
        super().__init__(client)
        self._prefix = prefix

    def _send(self, connection: Connection, keys: list[int], slot: int) -> None:
        positions = array.array("q", keys).tobytes()
        connection.send(Op.GET_AT, [self._prefix, positions], None, self._scope, slot)

    def _results(self, keys: list[int], values: list[Any], rest: bytes) -> list[Sample]:
        return list(zip(rest.split(b"\0")[:-1], values, strict=True))
