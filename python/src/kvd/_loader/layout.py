"""Finds the sources inside a dataset, and translates its indices to their samples' IDs."""

from __future__ import annotations

import abc
import hashlib
import math
from collections.abc import Sequence, Sized
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, IterableDataset, Subset

from .._datasets.base import BaseDataset, indexes_like
from .._datasets.locality import Indices
from .._datasets.permutation import Spans
from .._datasets.samples import FileSamples
from .._datasets.sources import Source
from .._errors import InvalidError
from .grouped import GroupedDataset
from .mixture import Mixture, check_no_omissions, group_by, locate


def stored_samples(dataset: Any) -> Source | None:
    """Return a dataset's values in kvd, unless it is not kvd's or a subclass renumbers them."""
    if isinstance(dataset, BaseDataset) and len(dataset) == len(dataset._source):
        return dataset._source
    return None


class Node(abc.ABC):
    """A dataset, or one that it wraps."""

    size: int
    digest: str
    """Identifies the samples and their order."""
    sample_size: float
    """The mean bytes of a sample. Only samples inside files count, as only they need windows."""
    has_weights = False
    """Whether the samples come from a weighted mixture, and so may repeat."""

    @abc.abstractmethod
    def ids(self, indices: Indices) -> Indices: ...

    def check_complete(self, is_shuffled: bool) -> None:
        """Raise `InvalidError` if a mixture would leave out the same samples in every epoch."""
        return

    def spans(self, window: int) -> Spans:
        """Return runs of consecutive IDs that cover the samples, in the order of their indices."""
        raise InvalidError(
            "window cannot be used with this dataset; use a TarDataset, JsonLinesDataset, "
            "ParquetDataset or TokenDataset, a Mixture of those, or a Subset of one whose indices "
            "are a range"
        )


class Leaf(Node):
    """A source, whose IDs begin at `first`."""

    def __init__(self, dataset: Any, first: int) -> None:
        self._first = first
        self.size = len(dataset)
        self.digest = _hash(self.size, _digest_of(dataset))
        stored = stored_samples(dataset)
        self._files = stored if isinstance(stored, FileSamples) else None
        self.sample_size = self._files.size / self.size if self._files else 0
        self.has_weights = isinstance(dataset, Mixture) and bool(dataset.weights)  # a subclass

    def ids(self, indices: Indices) -> Indices:
        return self._first + indices

    def spans(self, window: int) -> Spans:
        if self._files is None:
            return super().spans(window)
        spans = self._files.spans(window)
        return spans._replace(firsts=self.ids(spans.firsts))


class Groups(Leaf):
    """A `GroupedDataset`. It is a source, but the loader reads its members from `child`."""

    def __init__(self, dataset: GroupedDataset[Any], first: int, child: Node) -> None:
        super().__init__(dataset, first)
        self.sample_size = child.sample_size * dataset._mean_size
        self.has_weights = child.has_weights
        # An index beyond one source would otherwise select a sample of the next.
        if self.size and dataset._members[:, 0].max() >= child.size:
            raise IndexError(f"a group has indices beyond its dataset's {child.size} samples")


class Selection(Node):
    """A `Subset`. A range of indices takes no memory."""

    def __init__(self, child: Node, indices: Sequence[int]) -> None:
        if child.has_weights:
            raise InvalidError(
                "cannot split a Mixture that has weights: it repeats samples, so two parts could "
                "have the same; split each of its datasets, and mix the parts. To shorten it, pass "
                "samples="
            )
        self._child = child
        self._indices = indices if isinstance(indices, range) else np.asarray(indices, np.int64)
        self.size = len(indices)
        self.sample_size = child.sample_size
        if isinstance(self._indices, range):
            self.digest = _hash(child.digest, indices)
            extremes = np.array([*indices[:1], *indices[-1:]])
        else:
            self.digest = _hash(child.digest, hashlib.sha256(self._indices.tobytes()).digest())
            extremes = self._indices
        # An index beyond one source would otherwise select a sample of the next.
        if self.size and not -child.size <= extremes.min() <= extremes.max() < child.size:
            raise IndexError(f"a Subset has indices beyond its dataset's {child.size} samples")

    def ids(self, indices: Indices) -> Indices:
        if isinstance(self._indices, range):
            selected = self._indices.start + indices * self._indices.step
        else:
            selected = self._indices[indices]
        return self._child.ids(selected % self._child.size)

    def spans(self, window: int) -> Spans:
        selected = self._indices
        if not isinstance(selected, range) or selected.step != 1 or selected.start < 0:
            return super().spans(window)
        return self._child.spans(window).between(selected.start, selected.stop)


class Combination(Node):
    """A `Mixture` or `ConcatDataset`."""

    def __init__(
        self,
        children: list[Node],
        weights: Sequence[float] | None,
        size: int,
        has_chosen_size: bool = False,
    ) -> None:
        self._has_chosen_size = has_chosen_size
        self.children = children
        self.weights = weights
        self.size = size
        self.digest = _hash([child.digest for child in children], weights, size)
        self.has_weights = bool(weights) or any(child.has_weights for child in children)
        self._sizes = [child.size for child in children]
        shares = weights or self._sizes
        parts = zip(shares, children, strict=True)
        total = math.fsum(share * child.sample_size for share, child in parts)
        self.sample_size = total / math.fsum(shares) if total else 0

    def ids(self, indices: Indices) -> Indices:
        parts, inner = locate(self._sizes, self.weights, indices)
        ids = np.empty_like(indices)
        for part, places in group_by(parts):
            ids[places] = self.children[part].ids(inner[places])
        return ids

    def spans(self, window: int) -> Spans:
        if self.weights:
            return super().spans(window)
        return Spans.join([child.spans(window) for child in self.children])

    def check_complete(self, is_shuffled: bool) -> None:
        # Only a weighted mixture shuffles each of its datasets; see `shuffled` in order.py.
        for child in self.children:
            child.check_complete(is_shuffled and bool(self.weights))
        if self.weights and not is_shuffled and not self._has_chosen_size:
            check_no_omissions(self._sizes, self.weights)


class Layout:
    """The structure that a dataset has at one time."""

    def __init__(self, dataset: Any) -> None:
        self.sources: list[Any] = []
        """A source that is used several times is listed for each use."""
        self.grouped: dict[int, Node] = {}
        """What each `GroupedDataset` takes its members from, by the number of that source."""
        self.group_size = 1.0
        """The mean size of a group, in the source that has the largest."""
        self._sizes: list[int] = []
        self._fixed: list[int] = []  # the numbers of the sources that must keep their revisions
        self.root = self._add(dataset, is_fixed=False)
        self.digests = list(map(_digest_of, self.sources))
        self.revisions = [
            source._source.revision if isinstance(source, BaseDataset) else None
            for source in self.sources
        ]

    def _add(self, dataset: Any, is_fixed: bool) -> Node:
        if isinstance(dataset, IterableDataset | str) or not isinstance(dataset, Sized):
            raise TypeError(f"expected a map-style dataset, not {type(dataset).__name__}")
        wrapper: Any = dataset
        if indexes_like(wrapper, Mixture):
            children = [self._add(child, is_fixed) for child in wrapper.datasets]
            has_chosen_size = wrapper._samples is not None
            return Combination(children, wrapper.weights, len(wrapper), has_chosen_size)
        # PyTorch's wrappers keep indices or lengths, which would be wrong in another revision.
        if indexes_like(wrapper, ConcatDataset):
            children = [self._add(child, is_fixed=True) for child in wrapper.datasets]
            return Combination(children, None, sum(child.size for child in children))
        if indexes_like(wrapper, Subset):
            return Selection(self._add(wrapper.dataset, is_fixed=True), wrapper.indices)
        leaf: Leaf
        if indexes_like(wrapper, GroupedDataset):
            child = self._add(wrapper.dataset, is_fixed=True)
            leaf = Groups(wrapper, sum(self._sizes), child)
            self.grouped[len(self.sources)] = child
            self.group_size = max(self.group_size, wrapper._mean_size)
        else:
            leaf = Leaf(dataset, first=sum(self._sizes))
        if is_fixed:
            self._fixed.append(len(self.sources))
        self.sources.append(dataset)
        self._sizes.append(leaf.size)
        return leaf

    def locate(self, ids: Indices) -> tuple[Indices, Indices]:
        """Return, for each ID, the number of its source and the index in that."""
        return locate(self._sizes, None, ids)

    def is_current(self) -> bool:
        """Report whether the sources still have the same samples."""
        sizes = list(map(len, self.sources))
        return sizes == self._sizes and list(map(_digest_of, self.sources)) == self.digests

    def cluster_revisions(self) -> list[str | None]:
        """Like `revisions`, but with None for those of a local cache, which other hosts lack."""
        return [
            revision if revision and source._source.dataset_client._pool.cluster else None
            for source, revision in zip(self.sources, self.revisions, strict=True)
        ]

    def had_hidden_files(self, digests: Sequence[str]) -> bool:
        """Report whether one of the saved digests of the sources includes hidden files."""
        return any(
            isinstance(source, BaseDataset) and source._had_hidden_files(digest)
            for source, digest in zip(self.sources, digests, strict=False)
        )

    def return_to(self, revisions: Sequence[str | None], digests: Sequence[str]) -> None:
        """Switch the first sources to saved revisions where that is safe, outdating the layout."""
        if len(revisions) > len(self.sources):
            return
        fixed = {id(self.sources[number]) for number in self._fixed}
        for source, revision, digest in zip(self.sources, revisions, digests, strict=False):
            if isinstance(source, BaseDataset) and id(source) not in fixed:
                source._return_to(revision, digest)


def _digest_of(source: Any) -> str:
    """Identify a source's samples as far as possible. It may be a subclass of a wrapper."""
    if isinstance(source, Subset):
        return Layout(Subset(source.dataset, source.indices)).root.digest
    if isinstance(source, ConcatDataset | Mixture):
        weights = source.weights if isinstance(source, Mixture) else None
        return Layout(Mixture(source.datasets, weights)).root.digest
    if isinstance(source, GroupedDataset):
        return _hash(Layout(source.dataset).root.digest, source._groups_digest)
    digest = getattr(source, "digest", "")
    return digest if isinstance(digest, str) else ""


def _hash(*contents: object) -> str:
    return hashlib.sha256(repr(contents).encode()).hexdigest()[:16]
