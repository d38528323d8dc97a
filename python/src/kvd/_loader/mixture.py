"""Datasets that combine other datasets."""

from __future__ import annotations

import bisect
import math
import operator
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

import numpy as np
import torch.utils.data

from .._datasets.locality import Indices
from .._datasets.permutation import Interleaving
from .._errors import InvalidError
from .._types import require_positive

T = TypeVar("T")


class Mixture(torch.utils.data.Dataset[T]):
    """The samples of several datasets, one after another or in given proportions.

    With weights, every run of consecutive samples has each dataset's share, to within a few
    samples. For example, with the weights 3 and 1, any 100 consecutive samples include about 75
    from the first dataset. Each dataset supplies its samples in order, and starts over once it has
    supplied all of them. The mixture takes no memory per sample.

    `kvd.torch.DataLoader` shuffles a weighted mixture by shuffling each dataset separately. In each
    epoch, every dataset continues where the previous epoch left it. The shares therefore still
    hold, and no sample is repeated before its dataset is used up. Without `shuffle`, every epoch
    has the same samples. To resume with a different mixture, see the loader's
    `allow_mixture_change`.

    Any other loader, a wrapper, or a subclass that overrides `__getitem__` reads the mixture by
    index, so it can only reorder the samples that the unshuffled mixture has. If the unshuffled
    mixture repeats a sample, reading by index raises `InvalidError`. The reason is that the indices
    may come from `random_split`, whose parts would then overlap: the same sample could be in both
    the training set and the validation set. Split the datasets before you mix them instead. You can
    still look at single samples before the first repeat, such as `mixture[0]`.

    Args:
        datasets: Map-style datasets, which may be mixtures themselves.
        weights: Each dataset's share of the samples, as positive numbers with any sum. Without
            weights, the datasets are concatenated.
        samples: The length of a weighted mixture. The default is the sum of the datasets' lengths.
            Unless the mixture is shuffled, that length may never reach some samples. For example,
            datasets of 100 and 10 samples with equal weights supply 55 samples each. The loader
            refuses such a mixture unless you pass `samples`.
    """

    def __init__(
        self,
        datasets: Iterable[torch.utils.data.Dataset[T]],
        weights: Iterable[float] | None = None,
        *,
        samples: int | None = None,
    ) -> None:
        if isinstance(datasets, torch.utils.data.Dataset):
            raise TypeError("datasets must be a list of datasets, not one dataset")
        self.datasets: tuple[Any, ...] = tuple(datasets)
        self.weights = None if weights is None else tuple(map(float, weights))
        self._samples = None if samples is None else operator.index(samples)
        if not self.datasets:
            raise InvalidError("a mixture needs at least one dataset")
        if self.weights is None:
            if samples is not None:
                raise InvalidError("samples needs weights; use a Subset to shorten a concatenation")
            return
        if len(self.weights) != len(self.datasets):
            raise InvalidError(f"got {len(self.weights)} weights for {len(self.datasets)} datasets")
        if not all(0 < weight < math.inf for weight in self.weights):
            raise InvalidError(f"weights must be positive and finite, got {self.weights}")
        if not all(map(len, self.datasets)):
            raise InvalidError("an empty dataset cannot supply its share; leave it out")
        require_positive(samples=len(self))

    def __len__(self) -> int:
        # The lengths are not kept, because they change when a loader restores older revisions.
        return sum(map(len, self.datasets)) if self._samples is None else self._samples

    def __getitem__(self, index: int) -> T:
        self._check_distinct(range(len(self))[index] + 1)
        return self._load([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[T]:
        self._check_distinct(len(self))  # so that a loader fails at once, and not in mid-epoch
        if type(self).__getitem__ is not Mixture.__getitem__:
            return [self[index] for index in indices]
        return self._load(indices)

    def _check_distinct(self, length: int) -> None:
        """Raise `InvalidError` if the first `length` samples include a repeat."""
        if self.weights is None:
            return
        for part, count in _unshuffled(self.weights).counts(length).items():
            if count > len(self.datasets[part]):
                raise InvalidError(
                    f"cannot read this Mixture by index: it repeats samples of datasets[{part}], "
                    "so the parts of a split would overlap; split each of its datasets, and give "
                    "the mixture itself to kvd.torch.DataLoader. For another loader, shorten it "
                    "with samples=, or use a ConcatDataset and a WeightedRandomSampler"
                )

    def _load(self, indices: Sequence[int]) -> list[T]:
        checked = np.fromiter(map(range(len(self)).__getitem__, indices), np.int64)
        parts, inner = locate(list(map(len, self.datasets)), self.weights, checked)
        wanted = defaultdict(list)
        for part, index in zip(parts.tolist(), inner.tolist(), strict=True):
            wanted[part].append(index)
        loaded = {part: iter(get_items(self.datasets[part], wanted[part])) for part in wanted}
        return [next(loaded[part]) for part in parts.tolist()]


def locate(
    sizes: Sequence[int], weights: Sequence[float] | None, indices: Indices
) -> tuple[Indices, Indices]:
    """Return, for each index of a mixture, the number of its dataset and the index in that."""
    if weights is None:
        starts = np.cumsum([0, *sizes])
        parts = starts.searchsorted(indices, "right") - 1
        return parts, indices - starts[parts]
    parts, counts = _unshuffled(weights)(indices)
    return parts, counts % np.array(sizes)[parts]


def check_no_omissions(sizes: Sequence[int], weights: Sequence[float]) -> None:
    """Raise `InvalidError` if an unshuffled mixture of the default length lacks some samples."""
    interleaving = _unshuffled(weights)

    def omitted(length: int) -> int:
        counts = interleaving.counts(length)
        return sum(max(size - counts[part], 0) for part, size in enumerate(sizes))

    length = sum(sizes)
    if not omitted(length):
        return
    enough = bisect.bisect_left(range(1 << 62), True, key=lambda each: not omitted(each))
    raise InvalidError(
        f"a Mixture that is not shuffled would never read {omitted(length)} of its {length} "
        "samples; pass shuffle=True, and do not put the mixture inside a concatenation. Or omit "
        f"its weights to read each sample once, or choose its length: samples={enough} reads all "
        f"samples, and samples={length} keeps the omission"
    )


def _unshuffled(weights: Sequence[float]) -> Interleaving:
    return Interleaving(weights, "unshuffled")


def group_by(values: Indices) -> Iterator[tuple[int, Indices]]:
    """Yield each distinct value, and the places at which it occurs, in ascending order."""
    places = np.argsort(values, kind="stable")
    distinct, starts = np.unique(values[places], return_index=True)
    return zip(distinct.tolist(), np.split(places, starts)[1:], strict=True)


def get_items(dataset: Any, indices: list[int]) -> Any:
    """Read a batch of any map-style dataset, as PyTorch's loader does."""
    if read_batch := getattr(dataset, "__getitems__", None):
        return read_batch(indices)
    return [dataset[index] for index in indices]
