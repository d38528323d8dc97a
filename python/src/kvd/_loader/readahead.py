"""Reads the samples of one source before they are needed."""

from __future__ import annotations

import contextlib
import math
import time
from collections import deque
from typing import Any

import numpy as np

from .._agent.batch import Request
from .._datasets.locality import Indices
from .._datasets.sources import Sample, Source
from .._errors import ChangedError, Error, NotFoundError
from .._types import MAX_KEYS

_MIN_REQUEST = 64  # samples, unless they are too large
# A wait of _STALL_SECONDS doubles the requests in flight, up to _MAX_DEPTH. That time is longer
# than cached samples take, and shorter than a request to an object store.
_STALL_SECONDS = 0.01
_MAX_DEPTH = 16
# This many responses in a row without such a wait remove one request. They include all that were in
# flight, so the effect of the last change has been seen.
_SHRINK_AFTER = _MAX_DEPTH + 1
_MAX_TOTAL_DEPTH = 64  # of all sources, because each request takes a connection
# Finding samples inside files has a high cost for each call, so this many are found at a time.
_SELECT_SIZE = 512


class ReadAhead:
    """Reads consecutive parts of a list of indices, with enough in flight to cover the latency.

    From `_offset` on, the list consists of the samples that are ready, those that have been
    requested, those that have been selected, and the rest.
    """

    def __init__(self, source: Source, batch_size: int, max_bytes: int) -> None:
        self._source = source
        self._batch_size = batch_size
        self._max_request = min(math.ceil(_MIN_REQUEST / batch_size) * batch_size, MAX_KEYS)
        self._max_bytes = max_bytes
        self._sample_size = 0  # the mean of the latest response, if there has been one
        self._depth = 1
        self._timely = 0  # responses since the last stall or change of depth
        self._offset = 0
        self._requests: deque[Request] = deque()
        self.expect(np.empty(0, np.int64), share=1)

    def expect(self, indices: Indices, share: float) -> None:
        """Replace the list. `share` is this source's part of the limits on bytes and requests."""
        self._indices = indices
        self._share = share
        self._seek(0)

    def start(self, part: slice) -> None:
        """Request a part without waiting for it, so that several sources are read at once."""
        if part.start == self._offset and self._requested < part.stop:
            with contextlib.suppress(Error):  # `read` tries again, and reports it
                self._request(part.stop)

    def read(self, part: slice) -> list[Sample]:
        """Return the samples of a part of the list. It may be called again after an error."""
        if part.start != self._offset:
            self._seek(part.start)
        count = part.stop - part.start
        try:
            while len(self._ready) < count:
                self._receive(part.stop)
        except (NotFoundError, ChangedError):  # the sample may belong to a later part
            self._seek(part.stop)
            return self._source.read(self._indices[part].tolist())
        except BaseException:
            self._seek(part.start)
            raise
        samples = self._ready[:count]
        del self._ready[:count]
        self._offset = part.stop
        return samples

    def _seek(self, offset: int) -> None:
        while self._requests:
            self._requests.pop().connection.close()
        self._offset = offset
        self._requested = offset  # the end of the last request
        self._ready: list[Sample] = []
        self._selected: list[Any] = []

    def _receive(self, needed: int) -> None:
        """Wait for the next response, having sent the requests that are to follow it."""
        while len(self._requests) <= self._ahead() and self._requested < len(self._indices):
            self._request(needed)
        start = time.monotonic()
        samples = self._source.fetcher.collect(self._requests.popleft())
        self._adapt(time.monotonic() - start)
        self._sample_size = 1 + sum(len(value) for _, value in samples) // len(samples)
        self._ready += samples

    def _adapt(self, waited: float) -> None:
        """Adjust the depth to the seconds for which a response was awaited."""
        self._timely += 1
        if waited >= _STALL_SECONDS:
            self._depth = min(2 * self._depth, _MAX_DEPTH)
            self._timely = 0
        elif self._timely >= _SHRINK_AFTER and self._ahead() > 1:
            self._depth = self._ahead() - 1
            self._timely = 0
            self._source.fetcher.shrink()

    def _affordable(self) -> int:
        """Return how many samples may be read ahead. That is none until their size is known."""
        return int(self._max_bytes * self._share / self._sample_size) if self._sample_size else 0

    def _request_size(self) -> int:
        """Return the samples of a request, in whole batches if possible.

        Samples that are left over keep their buffer in use, so each connection would need two.
        """
        size = max(1, min(self._max_request, self._affordable() // 2))
        return size if size < self._batch_size else size - size % self._batch_size

    def _ahead(self) -> int:
        """Return how many requests may be in flight behind the one that is awaited."""
        by_bytes = self._affordable() // self._request_size()
        return min(self._depth, by_bytes, int(_MAX_TOTAL_DEPTH * self._share))

    def _request(self, needed: int) -> None:
        """Send one request, which reaches at least to the offset `needed` if it can."""
        count = min(max(self._request_size(), needed - self._requested), MAX_KEYS)
        if len(self._selected) < count:
            first = self._requested + len(self._selected)
            indices = self._indices[first : first + max(count, _SELECT_SIZE)]
            self._selected += self._source.select(indices.tolist())
        keys = self._selected[:count]
        self._requests.append(self._source.fetcher.begin(keys))
        del self._selected[:count]
        self._requested += len(keys)
