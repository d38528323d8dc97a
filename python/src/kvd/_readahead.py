"""Read-ahead for a map-style dataset, which is asked for one batch at a time."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from ._batch import Fetcher, batched
from ._connection import MAX_KEYS
from ._sampler import Index, Shard

_SAMPLES_AHEAD = 64  # at least one batch is always read ahead
_MIN_REQUEST = 32


class _Stream(NamedTuple):
    """The batches that are expected next, and the values of their samples."""

    batches: Iterator[list[int]]
    values: Iterator[memoryview]


class ReadAhead:
    """Reads batches, and starts on the next ones as soon as it can predict them.

    Loaders deal out consecutive batches of a sampler's shard to ranks and workers in turn, so the
    batches that one process reads are a constant stride apart. Like a kernel's read-ahead, this
    class detects the stride instead of being told. A prediction is used only if it equals the batch
    that is requested, so a wrong one wastes reads but never returns the wrong sample.
    """

    def __init__(self, fetcher: Fetcher, records: Callable[[Iterable[int]], list[bytes]]) -> None:
        self._fetcher = fetcher
        self._records = records
        self._offset = 0  # of the previous batch in its shard
        self._stride = 0  # between the previous two batches
        # Holds at most one stream. A read takes it out, so threads never share it and a read that
        # fails discards it.
        self._streams: list[_Stream] = []

    def __reduce__(self) -> tuple[object, ...]:
        return ReadAhead, (self._fetcher, self._records)

    def read(self, indices: Sequence[int], first: Index) -> list[memoryview]:
        """Return the values of a batch whose first index is `first`."""
        stride = first.offset - self._offset
        is_regular = stride == self._stride and stride >= len(indices)
        self._offset = first.offset
        self._stride = stride

        stream = self._take(indices)
        if stream is None and is_regular:
            self._streams[:] = [self._predict(first.shard, first.offset, stride, len(indices))]
            stream = self._take(indices)
        if stream is None:
            return self._fetcher.fetch_all(self._records(indices))
        values = list(itertools.islice(stream.values, len(indices)))
        self._streams[:] = [stream]
        return values

    def _take(self, indices: Sequence[int]) -> _Stream | None:
        """Remove the stream, and return it if its next batch is `indices`."""
        try:
            stream = self._streams.pop()
        except IndexError:
            return None
        return stream if next(stream.batches, None) == list(indices) else None

    def _predict(self, shard: Shard, offset: int, stride: int, batch_size: int) -> _Stream:
        order = shard.indices()
        starts = range(offset, len(order), stride)
        expected, upcoming = itertools.tee(order[i : i + batch_size].tolist() for i in starts)
        request_size = min(max(batch_size, _MIN_REQUEST), MAX_KEYS)
        requests = map(
            self._records, batched(itertools.chain.from_iterable(upcoming), request_size)
        )
        responses = self._fetcher.prefetch(requests, math.ceil(_SAMPLES_AHEAD / request_size))
        return _Stream(expected, (value for _, values in responses for value in values))
