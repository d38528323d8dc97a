"""Read-ahead for a map-style dataset, which is asked for one batch at a time."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from ._batch import batched
from ._connection import MAX_KEYS
from ._order import Index
from ._sources import Sample, Source

# A stream reads a batch ahead, or _SAMPLES_AHEAD if that is more, but no more than _BYTES_AHEAD.
_SAMPLES_AHEAD = 64
_BYTES_AHEAD = 64 << 20
# Whenever it waits for _STALL_SECONDS, it doubles the requests in flight, up to _MAX_DEPTH. That is
# longer than cached samples take, and shorter than a request to an object store.
_STALL_SECONDS = 0.01
_MAX_DEPTH = 16
# Finding samples inside files has a high cost for each call, so a stream finds this many at a time.
_SELECT_SIZE = 512


class _Stream(NamedTuple):
    """The batches that are expected next, and their samples."""

    batches: Iterator[list[int]]
    samples: Iterator[Sample]


class _Usage:
    """The mean size of the latest samples, in bytes."""

    sample_size = 1


class ReadAhead:
    """Reads batches, and starts on the next ones as soon as it can predict them.

    Loaders deal out consecutive batches of a sampler's order to ranks and workers in turn, so the
    batches that one process reads are a constant stride apart. Like a kernel's read-ahead, this
    class detects the stride instead of being told. A prediction is used only if it equals the batch
    that is requested, so a wrong one wastes reads but never returns the wrong sample.
    """

    def __init__(self, source: Source) -> None:
        self._source = source
        self._offset = 0  # of the previous batch in its order
        self._stride = 0  # between the previous two batches
        self._usage = _Usage()  # shared with the stream, which must not refer back to this object
        # Holds at most one stream. A read takes it out, so threads never share it and a read that
        # fails discards it.
        self._streams: list[_Stream] = []

    def __reduce__(self) -> tuple[object, ...]:
        return ReadAhead, (self._source,)

    def read(self, indices: Sequence[int]) -> list[Sample]:
        first = indices[0] if len(indices) else None
        if not isinstance(first, Index) or first.order.dataset_size != len(self._source):
            return self._source.fetcher.fetch_all(self._source.select(indices))
        stride = first.offset - self._offset
        is_regular = stride == self._stride and stride >= len(indices)
        self._offset = first.offset
        self._stride = stride

        stream = self._take(indices)
        if stream is None and is_regular:
            self._streams[:] = [self._predict(first, stride, len(indices))]
            stream = self._take(indices)
        if stream is None:
            samples = self._source.fetcher.fetch_all(self._source.select(indices))
        else:
            samples = list(itertools.islice(stream.samples, len(indices)))
            self._streams[:] = [stream]
        self._usage.sample_size = 1 + sum(len(value) for _, value in samples) // len(samples)
        return samples

    def _take(self, indices: Sequence[int]) -> _Stream | None:
        """Remove the stream, and return it if its next batch is `indices`."""
        try:
            stream = self._streams.pop()
        except IndexError:
            return None
        return stream if next(stream.batches, None) == list(indices) else None

    def _predict(self, first: Index, stride: int, batch_size: int) -> _Stream:
        batches = (first.order.read(i, batch_size) for i in itertools.count(first.offset, stride))
        expected, upcoming = itertools.tee(itertools.takewhile(len, batches))
        depth = 1 if batch_size >= _SAMPLES_AHEAD else 2
        max_samples = min(max(batch_size, _SAMPLES_AHEAD // depth), MAX_KEYS)
        indices = itertools.chain.from_iterable(upcoming)
        requests = _requests(self._source, indices, self._usage, max_samples, _BYTES_AHEAD // depth)
        return _Stream(expected, _samples(self._source, requests, self._usage, depth, max_samples))


def _samples(
    source: Source, requests: Iterator[list[Any]], usage: _Usage, depth: int, max_samples: int
) -> Iterator[Sample]:
    """Yield the samples of `requests`, with enough of those in flight to cover their latency."""
    responses = source.fetcher.prefetch(requests, lambda: depth)
    while True:
        start = time.monotonic()
        response = next(responses, None)
        if response is None:
            return
        if time.monotonic() - start >= _STALL_SECONDS:
            affordable = _BYTES_AHEAD // (max_samples * usage.sample_size)
            depth = max(depth, min(2 * depth, affordable, _MAX_DEPTH))
        yield from response[1]


def _requests(
    source: Source, indices: Iterator[int], usage: _Usage, max_samples: int, max_bytes: int
) -> Iterator[list[Any]]:
    """Divide `indices` into requests, each of which has at least one sample."""
    selected = itertools.chain.from_iterable(map(source.select, batched(indices, _SELECT_SIZE)))
    while True:
        count = max(1, min(max_samples, max_bytes // usage.sample_size))
        request = list(itertools.islice(selected, count))
        if not request:
            return
        yield request
