"""Random orders that are computed per position, so that they take no memory per sample."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from .locality import Indices

_ROUNDS = 8
_MIN_BITS = 6  # narrower halves have too few round functions to give all orders equal chances
_TABLE_BITS = 12  # up to here, encrypting all numbers once is faster than walking cycles
_BLOCK = 1 << 15  # positions that are computed at a time, so that they stay in the CPU's cache


class Permutation:
    """A permutation of `range(size)` that depends only on `size` and `key`.

    It is a Feistel network over the next power of two. A result that is out of range is passed
    through the network again, which is the cycle walking of Black and Rogaway, "Ciphers with
    Arbitrary Finite Domains", CT-RSA 2002. Saved positions depend on every constant here.
    """

    def __init__(self, size: int, key: str) -> None:
        self._size = size
        self._bits = max((size - 1).bit_length(), _MIN_BITS)
        self._round_keys = np.frombuffer(hashlib.shake_128(key.encode()).digest(8 * _ROUNDS), "<u8")

    def __call__(self, positions: Indices) -> Indices:
        """Return the number at each position. All positions must be less than the size."""
        numbers = positions.astype(np.uint64)
        table = None
        if self._bits <= _TABLE_BITS:
            table = self._encrypt(np.arange(1 << self._bits, dtype=np.uint64))
        for start in range(0, len(numbers), _BLOCK):
            block = numbers[start : start + _BLOCK]
            pending = np.arange(len(block))
            while len(pending):
                inputs = block[pending]
                block[pending] = self._encrypt(inputs) if table is None else table[inputs]
                pending = pending[block[pending] >= self._size]
        return numbers.view(np.int64)

    def _encrypt(self, numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
        left_bits = self._bits // 2
        right_bits = self._bits - left_bits
        left, right = np.divmod(numbers, np.uint64(1 << right_bits))
        for key in self._round_keys:
            left, right = right, left ^ (_mix(right + key) >> np.uint64(64 - left_bits))
            left_bits, right_bits = right_bits, left_bits
        joined: NDArray[np.uint64] = left << np.uint64(right_bits) | right
        return joined


def _mix(x: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return the finalizer of SplitMix64, but for its last step, which affects only low bits."""
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    return (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)


class Interleaving:
    """An endless sequence of parts, in which each occurs in proportion to its weight.

    The parts are split into two halves, recursively. If the lighter half has 1/n of the weight, it
    gets one position in each *stratum* of n consecutive ones, as in stratified sampling. Up to any
    position, each level of halves is thus off by about one at most. The position within a stratum
    is random, because a fixed period would give some ranks only one of the parts.
    """

    def __init__(self, weights: Sequence[float], key: str, first: int = 0) -> None:
        self._first = first  # the number of the first part
        self._weight = math.fsum(weights)
        self._key = np.frombuffer(hashlib.shake_128(key.encode()).digest(8), "<u8")
        self._halves: list[Interleaving] = []  # the lighter one first
        if middle := len(weights) // 2:
            left = Interleaving(weights[:middle], f"{key}/left", first)
            right = Interleaving(weights[middle:], f"{key}/right", first + middle)
            self._halves = [left, right] if left._weight <= right._weight else [right, left]

    def __call__(self, positions: Indices) -> tuple[Indices, Indices]:
        """Return the part at each position, and how often that part has occurred before."""
        parts = np.full_like(positions, self._first)
        counts = positions.copy()
        if self._halves and len(positions):
            light, heavy = self._halves
            is_light, before = self._split(positions)
            parts[is_light], counts[is_light] = light(before[is_light])
            parts[~is_light], counts[~is_light] = heavy((positions - before)[~is_light])
        return parts, counts

    def counts(self, position: int) -> dict[int, int]:
        """Return how often each part occurs before a position."""
        if not self._halves:
            return {self._first: position}
        light, heavy = self._halves
        before = int(self._split(np.array([position]))[1][0])
        return light.counts(before) | heavy.counts(position - before)

    def _split(self, positions: Indices) -> tuple[NDArray[np.bool_], Indices]:
        """Return whether the lighter half has each position, and how many it has before that."""
        length = min(self._weight / self._halves[0]._weight, 2.0**60)

        def start_of(strata: Indices) -> Indices:
            starts: Indices = np.floor(strata * length + 0.5).astype(np.int64)
            return starts

        strata = np.floor(positions / length).astype(np.int64)
        strata += start_of(strata + 1) <= positions  # a start may have been rounded down
        starts = start_of(strata)
        noise = (_mix(strata.view(np.uint64) + self._key) >> np.uint64(11)) / 2.0**53
        chosen = starts + (noise * (start_of(strata + 1) - starts)).astype(np.int64)
        return positions == chosen, strata + (positions > chosen)


class Spans(NamedTuple):
    """Runs of consecutive samples. None is empty, or crosses the end of a file."""

    firsts: Indices
    counts: Indices
    sizes: NDArray[np.float64]
    """In bytes, if all samples of a file have the same size."""

    def take(self, which: Indices | slice) -> Spans:
        return Spans(self.firsts[which], self.counts[which], self.sizes[which])

    def between(self, start: int, stop: int) -> Spans:
        """Return the samples from the `start`th up to the `stop`th, counting through all spans."""
        ends = self.counts.cumsum()
        starts = ends - self.counts
        skipped = np.maximum(start - starts, 0)
        counts = np.minimum(ends, stop) - starts - skipped
        cut = Spans(self.firsts + skipped, counts, self.sizes * counts / self.counts)
        return cut.take(np.flatnonzero(counts > 0))

    @staticmethod
    def join(parts: Sequence[Spans]) -> Spans:
        return Spans(*map(np.concatenate, zip(*parts, strict=True)))


class Windows:
    """A permutation that finishes with one part of the data, a window, before it begins the next.

    The spans are shuffled and dealt into equal windows of up to `size` bytes, give or take a span.
    The samples of each window are then shuffled.
    """

    starts: Indices
    """The position at which each window begins, and then the number of samples."""

    def __init__(self, spans: Spans, size: int, key: str) -> None:
        self._key = key
        count = len(spans.firsts)
        self._spans = spans.take(Permutation(count, f"{key}/spans")(np.arange(count)))
        self._span_starts = np.append(0, self._spans.counts.cumsum())

        ends = self._spans.sizes.cumsum()
        equal_size = ends[-1] / np.ceil(ends[-1] / size)
        windows = (ends - self._spans.sizes / 2) // equal_size
        self._first_spans = np.append(np.unique(windows, return_index=True)[1], count)
        self.starts = self._span_starts[self._first_spans]

    def __call__(self, positions: Indices) -> Indices:
        """Return the sample at each position."""
        places = np.empty_like(positions)  # among the samples of the shuffled spans
        windows = self.starts.searchsorted(positions, "right") - 1
        changes = np.flatnonzero(np.diff(windows, prepend=-1, append=-1)).tolist()
        for run in map(slice, changes, changes[1:]):
            window = int(windows[run.start])
            start, end = self.starts[window : window + 2].tolist()
            permutation = Permutation(end - start, f"{self._key}/window/{window}")
            places[run] = start + permutation(positions[run] - start)
        spans = self._span_starts.searchsorted(places, "right") - 1
        within: Indices = places - self._span_starts[spans]
        return self._spans.firsts[spans] + within

    def spans(self, first: int, count: int) -> Spans:
        """Return the spans of up to `count` windows."""
        bounds = self._first_spans[first : first + count + 1]
        return self._spans.take(slice(bounds[0], bounds[-1]))
