"""Divides an order into the batches of one rank."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from .._errors import InvalidError
from .._locality import Indices, OwnerMap
from .._permutation import Spans
from .layout import Layout
from .mixture import group_by
from .order import shuffled


@dataclass(frozen=True)
class Options:
    """The arguments of `DataLoader` that determine its batches, and the size of its group."""

    seed: int
    shuffle: bool
    window: int | None
    batch_size: int
    ranks: int
    drop_last: bool
    pad: bool
    local: bool

    @property
    def global_batch_size(self) -> int:
        return self.batch_size * self.ranks


class Cursor(NamedTuple):
    """An epoch, and the number of its samples that all ranks together have received."""

    epoch: int
    position: int


class Plan:
    """Computes a rank's batches. Steps are counted from the cursor at which a pass starts.

    The ranks take turns at the samples of a step, unless `owners` is given. Then each takes those
    that its host caches.
    """

    def __init__(
        self, layout: Layout, options: Options, rank: int, owners: OwnerMap | None = None
    ) -> None:
        self.layout = layout
        self.options = options
        self.size = layout.root.size
        self._rank = rank
        self._order = shuffled(layout.root, str(options.seed), options.window)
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

    def steps(self, start: Cursor) -> int:
        """Return the number of batches that this rank gets in a pass."""
        first = start.position + self._rank
        return len(range(first, self._end(start), self.options.global_batch_size))

    def after(self, start: Cursor, steps: int) -> Cursor:
        """Return the cursor after some steps of a pass."""
        position = start.position + steps * self.options.global_batch_size
        return Cursor(start.epoch, position if position < self._end(start) else self.size)

    def ids(self, start: Cursor, steps: range) -> Indices:
        """Return this rank's batches, end to end. Only the last of a pass can be short."""
        ranks, step_size = self.options.ranks, self.options.global_batch_size
        if self._owners is None:
            return self._ids_at(start, steps, np.arange(self._rank, step_size, ranks))
        ids = self._ids_at(start, steps, np.arange(step_size))
        even, rest = np.split(ids, [len(ids) - len(ids) % ranks])
        sources, indices = self.layout.locate(even)
        owners = np.empty(len(even), np.uint16)
        for source, places in group_by(sources):
            owners[places] = self._owner_tables[source][indices[places]]
        dealt = self._owners.deal(even, owners, self.options.batch_size, self._rank)
        return np.append(dealt, rest[self._rank :: ranks])

    def windows_at(self, cursor: Cursor) -> dict[int, Spans]:
        """Return the indices in the current and next windows, by the number of their source."""
        spans = Spans.join(self._order.windows_at(cursor.epoch * self.size + cursor.position))
        sources, firsts = self.layout.locate(spans.firsts)
        spans = spans._replace(firsts=firsts)
        return {source: spans.take(places) for source, places in group_by(sources)}

    def _end(self, start: Cursor) -> int:
        """Return the position at which a pass ends, after dropping or padding."""
        left = self.size - start.position
        if self.options.drop_last:
            return self.size - left % self.options.global_batch_size
        if self.options.pad:
            return self.size + -left % self.options.ranks
        return self.size

    def _ids_at(self, start: Cursor, steps: range, offsets: Indices) -> Indices:
        numbers = np.arange(steps.start, steps.stop, steps.step)
        firsts = start.position + numbers * self.options.global_batch_size
        positions = np.add.outer(firsts, offsets).ravel()
        positions = positions[positions < self._end(start)] % self.size  # padding wraps around
        if not self.options.shuffle:
            return self.layout.root.ids(positions)
        return self._order.ids(start.epoch * self.size + positions)
