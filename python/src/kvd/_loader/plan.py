"""Divides an order into the batches of one rank."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from .._errors import InvalidError
from .._locality import Indices, OwnerMap
from .._permutation import Spans
from .layout import Layout
from .mixture import group_by
from .order import Component, components_of, shuffled


@dataclass(frozen=True)
class Options:
    """The arguments of `DataLoader` that determine its batches, and the size of its group."""

    seed: int
    shuffle: bool
    window: int | None
    batch_size: int
    ranks: int
    drop_last: bool
    local: bool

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

    The ranks take turns at the samples of a step, unless `owners` is given. Then each takes those
    that its host caches. *Padding* extends the last step to a multiple of the number of ranks, by
    repeating the first samples of the epoch.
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
        self._turns = np.arange(rank, options.global_batch_size, options.ranks)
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

    def steps(self, start: Cursor) -> int:
        """Return the number of batches that each rank gets in a pass."""
        return len(range(start.position, self._end(start), self.options.global_batch_size))

    def after(self, start: Cursor, steps: int) -> Cursor:
        """Return the cursor after some steps of a pass."""
        position = start.position + steps * self.options.global_batch_size
        return Cursor(start.epoch, position if position < self._end(start) else self.size)

    def ids(self, start: Cursor, steps: range) -> Indices:
        """Return this rank's batches, end to end. Only the last of a pass can be short."""
        ranks = self.options.ranks
        if self._owners is None:
            return self._ids_at(start.epoch, self._positions(start, steps, self._turns))
        positions = self._positions(start, steps, np.arange(self.options.global_batch_size))
        ids = self._ids_at(start.epoch, positions)
        # The ranks still take turns at the last samples, so that padding keeps its places.
        unpadded = int(np.count_nonzero(positions < self.size))
        even, rest = np.split(ids, [unpadded - unpadded % ranks])
        sources, indices = self.layout.locate(even)
        owners = np.empty(len(even), np.uint16)
        for source, places in group_by(sources):
            owners[places] = self._owner_tables[source][indices[places]]
        dealt = self._owners.deal(even, owners, self.options.batch_size, self._rank)
        return np.append(dealt, rest[self._rank :: ranks])

    def padding(self, start: Cursor, step: int) -> NDArray[np.bool_]:
        """Return whether each sample of this rank's batch is padding."""
        return self._positions(start, range(step, step + 1), self._turns) >= self.size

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
        return self.size + -left % self.options.ranks

    def _positions(self, start: Cursor, steps: range, offsets: Indices) -> Indices:
        """Return the positions in the epoch that are at `offsets` within each step."""
        numbers = np.arange(steps.start, steps.stop, steps.step)
        firsts = start.position + numbers * self.options.global_batch_size
        positions: Indices = np.add.outer(firsts, offsets).ravel()
        return positions[positions < self._end(start)]

    def _ids_at(self, epoch: int, positions: Indices) -> Indices:
        positions = positions % self.size  # padding wraps around
        if not self.options.shuffle:
            return self.layout.root.ids(positions)
        return self._order.ids(epoch * self.size + positions)
