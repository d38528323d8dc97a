"""Finds the sources inside a dataset, and translates its indices to their samples' IDs."""

from __future__ import annotations

import abc
import hashlib
import math
from collections.abc import Callable, Sequence, Sized
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, IterableDataset, Subset

from .._errors import InvalidError
from .._locality import Indices
from .._meter import Meter
from .._outage import OutagePolicy
from .._permutation import Spans
from .._samples import FileSamples
from .._sources import Sample, Source
from .grouped import GroupedDataset
from .mixture import Mixture, check_no_omissions, group_by, locate

HAD_HIDDEN_FILES = (
    "the state is from a version of kvd that took hidden files or directories, such as .DS_Store, "
    "for samples or classes, so the samples or their labels would shift; resume with that version, "
    "or load the model without this state"
)


class BaseDataset(abc.ABC):
    """What the loader needs of kvd's datasets."""

    _source: Source
    _outages: OutagePolicy
    _is_agreed: bool
    """Whether all ranks are known to have the same samples."""

    @abc.abstractmethod
    def __len__(self) -> int: ...

    @abc.abstractmethod
    def _return_to(self, revision: str | None, digest: str) -> None:
        """Switch to `revision`, if that is allowed and gives the dataset this digest."""

    @abc.abstractmethod
    def _had_hidden_files(self, digest: str) -> bool:
        """Report whether `digest` identifies the dataset's samples together with hidden files."""

    @abc.abstractmethod
    def _load_from(
        self, read: Callable[[], list[Sample]], indices: list[int], window: int | None
    ) -> list[Any]:
        """Like `__getitems__`, but get the values at `indices` from `read`."""

    @abc.abstractmethod
    def _meter(self, loop: bool = False) -> Meter:
        """Return the calling thread's meter."""


def stored_samples(dataset: Any) -> Source | None:
    """Return a dataset's values in kvd, unless it is not kvd's or a subclass renumbers them."""
    if isinstance(dataset, BaseDataset) and len(dataset) == len(dataset._source):
        return dataset._source
    return None


def indexes_like(dataset: Any, base: type) -> bool:
    """Report whether `dataset` is a `base` that overrides none of the methods that read it."""
    methods = "__getitem__", "__getitems__", "__len__"
    return isinstance(dataset, base) and all(
        getattr(type(dataset), name, None) is getattr(base, name, None) for name in methods
    )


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


def advise_revisions(saved: list[str | None], current: list[str | None]) -> str:
    """Return the end of a message that says how to resume from the `saved` revisions."""
    if saved == current or not any(saved):
        return ""
    if not any(current):
        return "; if the dataset is now inside a wrapper class, copy its digest to the wrapper"
    saved = [revision for revision in saved if revision]
    if len(saved) == 1:
        return (
            f"; create the dataset with revision={saved[0]!r} or, on another host or cluster, "
            "with the file that has this revision"
        )
    return (
        f"; create the datasets with the revisions {saved}, in this order, or, on another host or "
        "cluster, with the files that have them"
    )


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
