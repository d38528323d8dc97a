"""Keeps a job's windows in the cache, and notices a job that needs smaller ones."""

from __future__ import annotations

import contextlib
import math
import time
import weakref
from collections.abc import Callable

from ._errors import Error
from ._log import log
from ._order import Index
from ._permutation import Windows
from ._ranges import CHUNK_SIZE, EncodedRange, Prefetcher, cache_capacity
from ._samples import FileSamples
from ._sources import Sample

_MAX_LAG = 1 << 14  # samples by which a rank's reads may trail the sampler of rank 0
_FIRST_CHECK = 16  # batches; the number doubles with each check
_MAX_FETCHED_PER_USED = 3


class WindowHints:
    """Tells the nodes to fetch the current window and the next, and to evict earlier ones first.

    `following` returns the windows of the next epoch, the first of which follows this one's last.

    `held` is the set of ranges in the latest hint. It is updated in place, and outlives the epoch,
    so that the first hint of an epoch releases the last window of the previous one.
    """

    def __init__(
        self,
        samples: FileSamples,
        windows: Windows,
        following: Callable[[], Windows],
        ranks: int,
        held: set[EncodedRange],
    ) -> None:
        self._samples = samples
        self._windows = windows
        self._following = following
        self._lag = _MAX_LAG * ranks
        self._held = held
        self._prefetcher = Prefetcher(samples.client)
        self.due = 0.0
        """The position from which `send` has something new to say."""

    def send(self, position: int) -> None:
        starts = self._windows.starts
        window = int(starts.searchsorted(position, "right")) - 1
        ranges = self._samples.ranges_of(self._windows.spans(window, 2))
        if window == len(starts) - 2:
            ranges += self._samples.ranges_of(self._following().spans(0, 1))
        # An earlier job may have filled the cache with any part of the files. Mixed with chunks
        # that are in use, that would outlast the next window, so the first hint releases it all.
        finished = self._held.difference(ranges) if self._held else self._samples.outside(ranges)
        self._prefetcher.start(ranges, release=sorted(finished))
        self._held.clear()
        self._held.update(ranges)

        # The next hint releases this window, so it waits until the loaders have left it.
        start, *end = starts[window + 1 : window + 3].tolist()
        self.due = start + min((end[0] - start) // 4, self._lag) if end else math.inf


class FetchMonitor:
    """Warns once if a job shuffles more than the cache holds, and fetches far more than it uses.

    The counters alone cannot show that. Any job fetches more than it uses at first, and samples
    that are read in order each count the chunk that they miss together.

    Datasets that are read alternately, as the parts of a `ConcatDataset` are, count together.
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

    def observe(self, first: int, batch: list[Sample]) -> None:
        """Note a batch that has been read, and its first index."""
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
            window = first.order.window if isinstance(first, Index) else None
            sample_size = sum(len(value) for _, value in batch) // len(batch)
            with contextlib.suppress(Error):  # the reads report an outage
                self._check(window, sample_size)

    def _check(self, window: int | None, sample_size: int) -> None:
        parts = [monitor for monitor in _shuffled.copy() if monitor._latest >= self._began]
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
        for part in parts:
            part._has_warned = True
        # Two windows are cached at a time, and the nodes' shares of them are uneven.
        log.warning(
            "this job fetches about %d times the bytes that it uses from the origin, because it "
            "shuffles %d MiB and the cache holds %d MiB; %suse kvd.torch.Sampler with "
            "window=%d * 2**20",
            fetched // used,
            min(window or size, size) >> 20,
            capacity >> 20,
            "give the files of all its datasets to one, and " if len(sizes) > 1 else "",
            max(capacity // 3 >> 20, 1),
        )


_shuffled: weakref.WeakSet[FetchMonitor] = weakref.WeakSet()
