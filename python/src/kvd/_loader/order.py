"""Shuffled orders. Saved positions depend on every detail of them, including the keys."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np

from .._datasets.locality import Indices
from .._datasets.permutation import Interleaving, Permutation, Spans, Windows
from .layout import Combination, Node
from .mixture import group_by


class Order(Protocol):
    def ids(self, positions: Indices) -> Indices:
        """Return the ID at each position."""

    def windows_at(self, position: int) -> list[Spans]:
        """Return the windows that are in use at a position, and those that follow them."""


class Component(NamedTuple):
    """One of the datasets of a weighted mixture."""

    digest: str
    weight: float
    window: int | None
    """Its share of the loader's window."""
    offset: int
    """Its position in its own order, less the number of samples that the weights give it so far.

    It is zero until the mixture changes. The positions before that change, which padding repeats,
    can then be negative in the dataset's order, so every order extends in both directions.
    """


def components_of(node: Node, window: int | None) -> list[Component]:
    """Return the components with which a weighted mixture begins. Other datasets have none."""
    if not isinstance(node, Combination) or not node.weights or (window and not node.sample_size):
        return []
    components = []
    total = math.fsum(node.weights) * node.sample_size
    for child, weight in zip(node.children, node.weights, strict=True):
        # Each dataset gets its share of the bytes that are read, so all windows last equally long.
        share = math.ceil(window * weight * child.sample_size / total) if window else None
        components.append(Component(child.digest, weight, share, offset=0))
    return components


def continued(
    old: Sequence[Component], stop: int, new: Sequence[Component], start: int, key: str
) -> list[Component]:
    """Adjust `new` so that at the position `start`, each dataset is where `old` had it at `stop`.

    `new` must begin with the datasets of `old`. Those keep their windows, on which their orders
    depend. Any others begin with their first samples.
    """
    old_counts = _interleaving(old, key).counts(stop)
    new_counts = _interleaving(new, key).counts(start)
    components = []
    for number, component in enumerate(new):
        used, window = 0, component.window
        if number < len(old):
            used = old_counts[number] + old[number].offset
            window = old[number].window
        components.append(component._replace(window=window, offset=used - new_counts[number]))
    return components


def shuffled(node: Node, key: str, window: int | None, components: Sequence[Component]) -> Order:
    """Return an order that depends only on the arguments.

    Raises:
        InvalidError: The samples cannot be divided into windows.
    """
    if not isinstance(node, Combination) or not components:
        return _Windowed(node, key, window) if window else _Permuted(node, key)
    orders = []
    for number, (child, component) in enumerate(zip(node.children, components, strict=True)):
        inner = components_of(child, component.window)
        orders.append(shuffled(child, f"{key}/dataset/{number}", component.window, inner))
    offsets = [component.offset for component in components]
    return _Interleaved(orders, offsets, _interleaving(components, key))


def _interleaving(components: Sequence[Component], key: str) -> Interleaving:
    return Interleaving([component.weight for component in components], key)


class _Permuted:
    """One permutation of the samples after another. Each is a *cycle*."""

    def __init__(self, node: Node, key: str) -> None:
        self._node = node
        self._key = key

    def ids(self, positions: Indices) -> Indices:
        cycles, indices = np.divmod(positions, self._node.size)
        for cycle, places in group_by(cycles):
            indices[places] = Permutation(self._node.size, f"{self._key}/{cycle}")(indices[places])
        return self._node.ids(indices)

    def windows_at(self, position: int) -> list[Spans]:
        return []


class _Windowed:
    """Like `_Permuted`, but each cycle proceeds window by window."""

    def __init__(self, node: Node, key: str, window: int) -> None:
        self._size = node.size
        self._spans = node.spans(window)
        self._key = key
        self._window = window
        self._recent: dict[int, Windows] = {}  # by cycle

    def ids(self, positions: Indices) -> Indices:
        cycles, offsets = np.divmod(positions, self._size)
        ids = np.empty_like(positions)
        for cycle, places in group_by(cycles):
            ids[places] = self._windows(cycle)(offsets[places])
        return ids

    def windows_at(self, position: int) -> list[Spans]:
        cycle, offset = divmod(position, self._size)
        windows = self._windows(cycle)
        number = int(windows.starts.searchsorted(offset, "right")) - 1
        if windows.starts[number + 1] < self._size:
            return [windows.spans(number, 2)]
        return [windows.spans(number, 1), self._windows(cycle + 1).spans(0, 1)]

    def _windows(self, cycle: int) -> Windows:
        if cycle not in self._recent:
            self._recent = {c: kept for c, kept in self._recent.items() if abs(c - cycle) == 1}
            self._recent[cycle] = Windows(self._spans, self._window, f"{self._key}/{cycle}")
        return self._recent[cycle]


class _Interleaved:
    """The order of a weighted mixture, in which each dataset advances through its own order."""

    def __init__(self, orders: list[Order], offsets: list[int], interleaving: Interleaving) -> None:
        self._orders = orders
        self._offsets = offsets
        self._interleaving = interleaving

    def ids(self, positions: Indices) -> Indices:
        parts, counts = self._interleaving(positions)
        ids = np.empty_like(positions)
        for part, places in group_by(parts):
            ids[places] = self._orders[part].ids(counts[places] + self._offsets[part])
        return ids

    def windows_at(self, position: int) -> list[Spans]:
        windows = []
        for part, count in self._interleaving.counts(position).items():
            windows += self._orders[part].windows_at(count + self._offsets[part])
        return windows
