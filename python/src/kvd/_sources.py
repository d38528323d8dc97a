"""The numbered keys that a dataset reads."""

from __future__ import annotations

import abc
import array
import bisect
import copy
import hashlib
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from ._batch import Fetcher, batched
from ._client import Client
from ._connection import MAX_KEYS, Connection, Op
from ._errors import InvalidError, NotListedError
from ._locality import Numbers, Owner, OwnerTable
from ._ranges import EncodedRange, range_fields
from ._types import Info, Key, decode_key, encode_key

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
    def revision(self) -> str | None:
        return self.client.revision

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

    The revision is the client's, or else the current one after the prefix has been listed.
    """

    def __init__(self, client: Client, prefix: bytes) -> None:
        result = client._open_listing(prefix, client._scope)
        self.client = client._view(revision=result["revision"].encode())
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
        return Listing(self.client.at(revision), self.prefix)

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
        self._listed_in: set[str | None] = set()  # the revisions that the versions come from
        packed = bytearray()
        digest = hashlib.sha256()
        for item in items:
            key = encode_key(item.key if isinstance(item, Info) else item)
            pin = item.pin if isinstance(item, Info) else b""
            packed += len(pin).to_bytes(2, "big") + pin + key
            digest.update(key + b"\0")
            if isinstance(item, Info) and pin:
                self._listed_in.add(item.revision)
                digest.update(item.etag.encode() + b"\0")
            self._offsets.append(len(packed))
        self._packed = bytes(packed)
        self._keys_digest = digest.hexdigest()[:16]
        self._bind(client)

    @property
    def has_versions(self) -> bool:
        return bool(self._listed_in)

    @property
    def listed_revision(self) -> str | None:
        """The revision that all versions come from, if there is one."""
        return next(iter(self._listed_in)) if len(self._listed_in) == 1 else None

    def check_versions(self) -> None:
        """Raise `InvalidError` if the versions were listed from other objects than the client's."""
        for other in self._listed_in - {self.revision}:
            source = self.client.at(other or "")
            for change in source.diff(self.revision or "", prefix=self._common_prefix()):
                raise InvalidError(
                    f"the keys were listed in revision {source.revision}, which differs from "
                    f"{self.revision} at {change.key!r}; list them with "
                    f"client.at({self.revision!r}).list()"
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
        other = copy.copy(self)
        other._bind(self.client.at(revision))
        if not self.has_versions and len(self):
            try:
                versions = Listing(other.client, self._common_prefix()).digest
            except NotListedError:  # the keys span several listed prefixes
                versions = str(other.revision)
            other.digest += "-" + versions
        return other

    def owners_of(self, owners: Sequence[Owner]) -> Numbers:
        batches = batched(self._encoded_keys(), MAX_KEYS)
        packed = b"".join(self._ask_owners(owners, keys) for keys in batches)
        return np.frombuffer(packed, np.uint16)

    def listings(self) -> list[Listing]:
        """Return the listings that hold the keys, in their revision or else the current one.

        The result is empty if a key is not under a listed prefix.
        """
        if not self.client.origin or not len(self):
            return []
        listed = self.listed_revision
        known = self.client.revisions()
        revision = next((r for r in known if (r.id == listed if listed else r.is_current)), None)
        if revision is None:
            return []
        prefixes = sorted(map(encode_key, revision.prefixes))
        used = {_prefix_of(key, prefixes) for key in self._encoded_keys()}
        if None in used:
            return []
        client = self.client.at(revision.id)
        return [Listing(client, prefix) for prefix in prefixes if prefix in used]

    def _common_prefix(self) -> bytes:
        extremes = [min(self._encoded_keys()), max(self._encoded_keys())]
        return os.path.commonprefix(extremes) or b""  # noqa: RUF071 (it need not be a directory)

    def _encoded_keys(self) -> Iterator[bytes]:
        for indices in batched(range(len(self)), MAX_KEYS):
            yield from map(_record_key, self.select(indices))


def run_owners(client: Client, owners: Sequence[Owner], ranges: Iterable[EncodedRange]) -> Numbers:
    """Return, for each run that each range overlaps, the position of its owner in `owners`."""
    args = {"owners": [owner._asdict() for owner in owners]}
    packed = bytearray()
    for batch in batched(ranges, MAX_KEYS):
        packed += client._pool.run(Connection.call, Op.RUN_OWNERS, range_fields(batch), args)[0]
    return np.frombuffer(packed, np.uint16)


def _prefix_of(key: bytes, prefixes: list[bytes]) -> bytes | None:
    """Return the prefix that `key` has. The prefixes are sorted, and none begins with another."""
    i = bisect.bisect_right(prefixes, key) - 1
    return prefixes[i] if i >= 0 and key.startswith(prefixes[i]) else None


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
