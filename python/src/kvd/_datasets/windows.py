"""Keeps a job's windows in the cache, and notices a job that needs smaller ones.

The user chooses the window's size. If kvd derived it from the size of the cache, the order of the
samples, and so every checkpoint, would depend on the cluster.
"""

from __future__ import annotations

import contextlib
import time
import weakref

from .._agent.ranges import CHUNK_SIZE, EncodedRange
from .._base.log import log
from .._errors import Error
from .permutation import Spans
from .prefetch import Prefetcher, cache_capacity
from .samples import FileSamples
from .sources import Sample

_FIRST_CHECK = 16  # batches; the number doubles with each check
_MAX_FETCHED_PER_USED = 3


class WindowHints:
    """Tells the nodes which parts of a dataset's files to fetch, and which to evict first."""

    def __init__(self, samples: FileSamples) -> None:
        self._samples = samples
        self._prefetcher = Prefetcher(samples.client)
        self._ranges: list[EncodedRange] | None = None  # of the latest hint

    def send(self, spans: Spans | None) -> None:
        """Fetch `spans`, and release the rest of the previous hint, unless they are the same."""
        ranges = self._samples.ranges_of(spans) if spans else []
        if ranges == self._ranges:
            return
        if self._ranges is None:
            # An earlier job may have filled the cache with any part of the files. Mixed with chunks
            # that are in use, that would outlast the next window, so this hint releases it all.
            finished = set(self._samples.outside(ranges))
        else:
            finished = set(self._ranges).difference(ranges)
        self._prefetcher.start(ranges, release=sorted(finished))
        self._ranges = ranges


class FetchMonitor:
    """Warns once if a job shuffles more than the cache holds, and fetches far more than it uses.

    The counters alone cannot show that. Any job fetches more than it uses at first, and samples
    that are read in order each count the chunk that they miss together.

    Datasets that are read alternately, as the parts of a `Mixture` are, count together.
    """

    def __init__(self, samples: FileSamples) -> None:
        self._samples = samples
        self._batches = 0
        self._previous = 0  # the first index of the previous batch
        self._descents = 0  # batches that began before the previous one
        self._began = 0.0  # the time of the first batch
        self._latest = 0.0  # the time of the latest shuffled batch
        self._next_check = _FIRST_CHECK
        self._has_warned = False

    def observe(self, first: int, batch: list[Sample], window: int | None) -> None:
        """Note a batch that has been read, its first index, and the loader's window."""
        now = time.monotonic()
        self._began = self._began or now
        self._batches += 1
        self._descents += int(first) < self._previous
        self._previous = int(first)
        if self._descents <= self._batches // 8:
            return
        self._latest = now
        _shuffled.add(self)
        if self._batches >= self._next_check and not self._has_warned:
            self._next_check = 2 * self._batches
            sample_size = sum(len(value) for _, value in batch) // len(batch)
            with contextlib.suppress(Error):  # the reads report an outage
                self._check(window, sample_size)

    def _check(self, window: int | None, sample_size: int) -> None:
        parts = [monitor for monitor in _shuffled.copy() if monitor._latest >= self._began]
        if any(part._has_warned for part in parts):
            return
        sizes = {part._samples.digest: part._samples.size for part in parts}
        size = sum(sizes.values())
        client = self._samples.client
        capacity = cache_capacity(client)
        needed = min(2 * window, size) if window else size
        if not capacity or needed <= capacity:
            return
        stats = client.stats()
        fetched = stats.chunks.get("origin", 0) * CHUNK_SIZE
        used = sum(loader.samples for loader in stats.loaders) * sample_size
        if not used or fetched <= _MAX_FETCHED_PER_USED * used:
            return
        self._has_warned = True
        # Two windows are cached at a time, and the nodes' shares of them are uneven.
        log.warning(
            "this job fetches about %d times the bytes that it uses from the origin, because it "
            "shuffles %d MiB and the cache holds %d MiB; use kvd.torch.DataLoader with "
            "window=%d * 2**20",
            fetched // used,
            min(window or size, size) >> 20,
            capacity >> 20,
            max(capacity // 3 >> 20, 1),
        )


_shuffled: weakref.WeakSet[FetchMonitor] = weakref.WeakSet()
