"""Divides an order into the batches of one rank.

Padding comes last in a step, where accelerate's `gather_for_metrics` cuts it off. Without padding,
the last two steps share their samples, so that all ranks still take equally many steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._datasets.locality import Indices, OwnerMap
from .._datasets.permutation import Permutation, Spans
from .._errors import InvalidError
from .layout import Layout
from .mixture import group_by
from .order import Component, components_of, shuffled

_MAX_REPLACEMENTS = 100  # that are tried for one bad sample


@dataclass(frozen=True)
class Options:
    """The arguments of `DataLoader` that determine its batches, and the size of its group."""

    seed: int
    shuffle: bool
    window: int | None
    batch_size: int
    ranks: int
    drop_last: bool
    padding: bool
    local: bool
    max_bad_samples: int

    @property
    def global_batch_size(self) -> int:
        return self.batch_size * self.ranks

    @property
    def key(self) -> str:
        """The key of the order."""
        return str(self.seed)


class Cursor(NamedTuple):
    """An epoch, and the number of its samples that all ranks together have received."""

    epoch: int
    position: int

    def in_order(self, size: int) -> int:
        """Return the position in the order, if each epoch has `size` samples."""
        return self.epoch * size + self.position


class Plan:
    """Computes a rank's batches. Steps are counted from the cursor at which a pass starts.

    The ranks take equal, consecutive parts of a step, so gathering their batches restores its
    order. If `owners` is given, each instead takes the samples that its host caches. *Padding*
    extends the last step to a multiple of the number of ranks, by repeating the first samples of
    the epoch.

    Without padding, the first ranks get one sample more than the others in the last step. If that
    step has fewer samples than there are ranks, it *borrows* one for each rank from the step before
    it. For example, 2 ranks with a batch size of 4 divide 9 samples as 3 + 3, and then 2 + 1.
    """

    def __init__(
        self,
        layout: Layout,
        options: Options,
        rank: int,
        owners: OwnerMap | None = None,
        components: list[Component] | None = None,
    ) -> None:
        self.layout = layout
        self.options = options
        self.size = layout.root.size
        self._rank = rank
        self.components = components or components_of(layout.root, options.window)
        self._order = shuffled(layout.root, options.key, options.window, self.components)
        self._owners = owners
        self._owner_tables = [
            source._outages.run(source._source.owners_of, owners.owners)
            for source in layout.sources
            if owners
        ]
        if options.drop_last and self.size < options.global_batch_size:
            raise InvalidError(
                f"drop_last would drop all {self.size} samples, because a step takes "
                f"{options.global_batch_size}; use a smaller batch_size"
            )

    def check_divisible(self, start: Cursor) -> None:
        """Raise `InvalidError` if a pass has too few samples for all ranks to take each step."""
        samples, ranks = self._end(start) - start.position, self.options.ranks
        if samples >= self.steps(start) * ranks:
            return
        remedy = "a batch_size of at least 2" if samples > ranks else "fewer ranks"
        which = "remaining samples" if start.position else "samples"
        raise InvalidError(
            f"cannot divide {samples} {which} among {ranks} ranks without padding, because the "
            f"ranks would take different numbers of steps; use {remedy}, or use a loader with "
            "padding=True and leave out what loader.padding marks"
        )

    def steps(self, start: Cursor) -> int:
        """Return the number of batches that each rank gets in a pass."""
        return len(range(start.position, self._end(start), self.options.global_batch_size))

    def after(self, start: Cursor, steps: int) -> Cursor:
        """Return the cursor after some steps of a pass."""
        if self._is_regular(start, steps):
            return Cursor(start.epoch, start.position + steps * self.options.global_batch_size)
        position = int(self._firsts(start, np.array(steps)))
        return Cursor(start.epoch, position if position < self._end(start) else self.size)

    def batch_sizes(self, start: Cursor, steps: range) -> Indices:
        """Return the sizes of this rank's batches. Only the last two of a pass can be short."""
        _, sizes = self._own_spans(start, steps)
        return sizes

    def ids(self, start: Cursor, steps: range) -> Indices:
        """Return this rank's batches, end to end."""
        if self._owners is None:
            return self._ids_at(start.epoch, self._own_positions(start, steps))
        # A step with padding is divided as usual, so that the padding keeps its places. So is a
        # step whose batches differ in size.
        _, (last_size,) = self._spans(start, steps[-1:])
        is_irregular = self.unpadded(start, steps[-1]) or last_size % self.options.ranks
        count = len(steps) - bool(is_irregular)
        ids = self._ids_at(start.epoch, self._all_positions(start, steps[:count]))
        sources, indices = self.layout.locate(ids)
        owners = np.empty(len(ids), np.uint16)
        for source, places in group_by(sources):
            owners[places] = self._owner_tables[source][indices[places]]
        dealt = self._owners.deal(ids, owners, self.options.batch_size, self._rank)
        rest = self._ids_at(start.epoch, self._own_positions(start, steps[count:]))
        return np.append(dealt, rest)

    def padding(self, start: Cursor, step: int) -> NDArray[np.bool_]:
        """Return whether each sample of this rank's batch is padding."""
        if self._is_regular(start, step):
            return np.zeros(self.options.batch_size, np.bool_)
        return self._own_positions(start, range(step, step + 1)) >= self.size

    def unpadded(self, start: Cursor, step: int) -> int:
        """Return how many samples of a step precede its padding, or zero if it has none."""
        left = self.size - start.position - step * self.options.global_batch_size
        return left if left < self.options.global_batch_size and self._end(start) > self.size else 0

    def replacements(self, epoch: int, bad_id: int) -> list[int]:
        """Return the IDs to try, in turn, in place of a bad sample.

        They are samples of the same epoch, so never those of another split. They are random,
        because bad samples are often adjacent.
        """
        permutation = Permutation(self.size, f"{self.options.key}/replacements/{epoch}/{bad_id}")
        positions = permutation(np.arange(min(self.size, _MAX_REPLACEMENTS)))
        ids: list[int] = self._ids_at(epoch, positions).tolist()
        return ids

    def windows_at(self, cursor: Cursor) -> dict[int, Spans]:
        """Return the indices in the current and next windows, by the number of their source."""
        spans = Spans.join(self._order.windows_at(cursor.in_order(self.size)))
        sources, firsts = self.layout.locate(spans.firsts)
        spans = spans._replace(firsts=firsts)
        return {source: spans.take(places) for source, places in group_by(sources)}

    def _end(self, start: Cursor) -> int:
        """Return the position at which a pass ends, after dropping or padding."""
        left = self.size - start.position
        if self.options.drop_last:
            return self.size - left % self.options.global_batch_size
        if self.options.padding:
            return self.size + -left % self.options.ranks
        return self.size

    def _is_regular(self, start: Cursor, step: int) -> bool:
        """Report whether a step is too far from the end to be short, padded or borrowed from.

        The training loop asks about one step at a time, for which NumPy is slow.
        """
        return start.position + (step + 2) * self.options.global_batch_size <= self.size

    def _firsts(self, start: Cursor, numbers: Indices) -> Indices:
        """Return the position in the epoch at which each step begins, or else the pass ends."""
        step_size, ranks, end = self.options.global_batch_size, self.options.ranks, self._end(start)
        firsts = np.minimum(start.position + numbers * step_size, end)
        borrows = (firsts < end) & (end - firsts < ranks)
        return np.where(borrows, firsts - ranks, firsts)

    def _spans(self, start: Cursor, steps: range) -> tuple[Indices, Indices]:
        """Return the first position and the size of each step."""
        numbers = np.arange(steps.start, steps.stop, steps.step)
        firsts = self._firsts(start, numbers)
        return firsts, self._firsts(start, numbers + 1) - firsts

    def _own_spans(self, start: Cursor, steps: range) -> tuple[Indices, Indices]:
        """Return the first position and the size of this rank's part of each step."""
        firsts, sizes = self._spans(start, steps)
        shares, extras = np.divmod(sizes, self.options.ranks)
        before = self._rank * shares + np.minimum(self._rank, extras)
        return firsts + before, shares + (self._rank < extras)

    def _all_positions(self, start: Cursor, steps: range) -> Indices:
        return _positions_in(*self._spans(start, steps))

    def _own_positions(self, start: Cursor, steps: range) -> Indices:
        return _positions_in(*self._own_spans(start, steps))

    def _ids_at(self, epoch: int, positions: Indices) -> Indices:
        positions = positions % self.size  # padding wraps around
        if not self.options.shuffle:
            return self.layout.root.ids(positions)
        return self._order.ids(epoch * self.size + positions)


def _positions_in(firsts: Indices, sizes: Indices) -> Indices:
    """Return the positions of some spans, end to end."""
    offsets = np.arange(sizes.max(initial=0))
    positions: Indices = np.add.outer(firsts, offsets)
    return positions[np.greater.outer(sizes, offsets)]
