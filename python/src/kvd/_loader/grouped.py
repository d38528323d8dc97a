"""A dataset whose items are groups of another's samples."""

from __future__ import annotations

import array
import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar, cast

import numpy as np
import torch.utils.data
from numpy.typing import ArrayLike

from .._datasets.bad_samples import is_sample_error
from .._datasets.locality import Indices
from .._errors import BadSampleError, InvalidError
from .mixture import get_items

T = TypeVar("T")


class GroupedDataset(torch.utils.data.Dataset[T]):
    """Groups of the samples of a dataset, such as the frames of a clip, or short documents.

    `kvd.torch.DataLoader` treats each group as one sample: it shuffles whole groups, gives each
    group to one rank, and counts its position in groups. The loader reads the members of the groups
    in batches and ahead of their use. It reads a sample once for each group that has a part of the
    sample. It refuses to resume if the groups have changed, and its options `window` and `local`
    cannot be used with groups. If the loader skips a bad member, the group keeps its other members.

    As with a `Subset`, the indices are valid for only one revision of the dataset. To be able to
    resume, save that revision, for example with `Dataset.save_revision`.

    Args:
        dataset: A map-style dataset.
        groups: The members of each group. A member is either an index, or `(index, start, stop)`
            for the part `dataset[index][start:stop]`. For example, `[[0, 1], [2]]` defines two
            groups, and the first is `[dataset[0], dataset[1]]`. All members of all groups must have
            the same form. The members are copied, which takes 8 bytes for an index and 24 bytes for
            a part.
        transform: A function that receives the list of a group's members and returns the item. By
            default, the item is the list itself.

    Raises:
        InvalidError: A group is empty or malformed. Reading a group also raises this error if a
            part extends beyond its sample.
        IndexError: An index is beyond the end of the dataset.
    """

    def __init__(
        self,
        dataset: Any,
        groups: Iterable[ArrayLike],
        transform: Callable[[list[Any]], T] | None = None,
    ) -> None:
        self.dataset = dataset
        self.transform = transform
        self._members, self._firsts = _flatten(groups)
        indices = self._members[:, 0]
        if len(indices) and not 0 <= indices.min() <= indices.max() < len(dataset):
            raise IndexError(f"a group has indices beyond its dataset's {len(dataset)} samples")
        digest = hashlib.sha256(self._firsts.data)
        digest.update(self._members.data)
        self._groups_digest = digest.hexdigest()

    def __len__(self) -> int:
        return len(self._firsts) - 1

    def __getitem__(self, index: int) -> T:
        return self._load([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[T]:
        if type(self).__getitem__ is not GroupedDataset.__getitem__:
            return [self[index] for index in indices]
        return self._load(indices)

    def _load(self, indices: Sequence[int]) -> list[T]:
        groups = np.fromiter(map(range(len(self)).__getitem__, indices), np.int64)
        samples = iter(get_items(self.dataset, self._indices_of(groups).tolist()))
        return [
            self._combine(group, {place: next(samples) for place in range(size)})
            for group, size in zip(groups.tolist(), self._sizes_of(groups).tolist(), strict=True)
        ]

    @property
    def _mean_size(self) -> float:
        return len(self._members) / max(len(self), 1)

    def _sizes_of(self, groups: Indices) -> Indices:
        sizes: Indices = self._firsts[groups + 1] - self._firsts[groups]
        return sizes

    def _indices_of(self, groups: Indices) -> Indices:
        """Return the indices of the members of some groups, end to end."""
        sizes = self._sizes_of(groups)
        places = np.arange(sizes.sum()) - np.repeat(sizes.cumsum() - sizes, sizes)
        indices: Indices = self._members[np.repeat(self._firsts[groups], sizes) + places, 0]
        return indices

    def _combine(self, group: int, samples: Mapping[int, Any]) -> T:
        """Return an item, given the samples of its members by their places in the group."""
        members = self._members[self._firsts[group] : self._firsts[group + 1]].tolist()
        parts = [_part_of(sample, members[place]) for place, sample in samples.items()]
        if self.transform is None:
            return cast(T, parts)
        try:
            return self.transform(parts)
        except Exception as error:
            if not is_sample_error(error):
                raise
            raise BadSampleError(f"failed to transform group {group}: {error!r}") from error


def _flatten(groups: Iterable[ArrayLike]) -> tuple[Indices, Indices]:
    """Return a row for each member, and the first row of each group followed by their number.

    With lists, reference counting would gradually copy the groups into every forked worker.
    """
    packed = array.array("q")
    firsts = array.array("q", [0])
    form = None
    for number, group in enumerate(groups):
        members = np.asarray(group)
        if not members.size:
            raise InvalidError(f"group {number} is empty; leave it out")
        if form is None:
            form = members.shape[1:]
        is_list = members.ndim > 0 and members.dtype.kind in "iu"
        if not is_list or members.shape[1:] != form or form not in ((), (3,)):
            raise InvalidError(
                f"group {number} is malformed; all groups must be lists of indices, or all must "
                "be lists of (index, start, stop)"
            )
        packed.frombytes(members.astype(np.int64).tobytes())
        firsts.append(firsts[-1] + len(members))
    return np.array(packed, np.int64).reshape(-1, 3 if form else 1), np.array(firsts, np.int64)


def _part_of(sample: Any, member: list[int]) -> Any:
    if len(member) == 1:
        return sample
    index, start, stop = member
    if isinstance(sample, Mapping) or not hasattr(sample, "__len__"):
        raise InvalidError(
            f"cannot take a part of sample {index}, which is a {type(sample).__name__}; give its "
            "dataset a transform that returns a sequence"
        )
    if not 0 <= start <= stop <= len(sample):
        raise InvalidError(
            f"cannot take the part {start}:{stop} of sample {index}, whose length is "
            f"{len(sample)}; compute the groups from this revision, with this transform"
        )
    return sample[start:stop]
