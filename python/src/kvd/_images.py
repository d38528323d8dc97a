"""Selects and orders the samples of an image folder."""

from __future__ import annotations

import array
import bisect
import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from ._locality import Indices, Numbers, Owner
from ._sources import Listing, Source

# For each directory below the root, the starts and ends of the ranges of positions that are images.
Ranges = dict[str, list[int]]


class Images(Source):
    """The images under `prefix`, as ranges of positions in a source whose keys are sorted.

    If `is_valid_file` is None, every file in a class directory is an image.
    """

    class_sizes: dict[str, int]
    """The number of images in each class, in the order of the classes and of the samples."""

    def __init__(
        self, source: Source, prefix: str, is_valid_file: Callable[[str], bool] | None
    ) -> None:
        classes = _list_classes(source, prefix)
        if is_valid_file is None and isinstance(source, Listing):
            ranges = _find_classes(source, prefix, classes)
        else:
            ranges = _scan(source, prefix, is_valid_file or (lambda _: True))
        self._source = source
        self.client = source.client
        self.fetcher = source.fetcher
        self.class_sizes = dict.fromkeys(classes, 0)
        # Range i holds the indices from _bounds[i] to _bounds[i+1], and begins at _starts[i].
        self._bounds = array.array("q", [0])
        self._starts = array.array("q")
        # torchvision sorts by class, then directory, then name. That is not the order of the keys.
        for directory in sorted(ranges, key=lambda name: (name.partition("/")[0], name)):
            first = self._bounds[-1]
            for start, end in zip(ranges[directory][::2], ranges[directory][1::2], strict=True):
                self._starts.append(start)
                self._bounds.append(self._bounds[-1] + end - start)
            name = directory.partition("/")[0]
            self.class_sizes[name] += self._bounds[-1] - first
        contents = source.digest.encode() + self._bounds.tobytes() + self._starts.tobytes()
        self.digest = hashlib.sha256(contents).hexdigest()[:16]

    def __len__(self) -> int:
        return self._bounds[-1]

    def select(self, indices: Iterable[int]) -> list[Any]:
        return self._source.select(map(self._position, self._checked(indices)))

    def keys(self) -> Iterator[str]:
        keys = list(self._source.keys())
        return (keys[self._position(index)] for index in range(len(self)))

    def at(self, revision: str) -> Source:
        """Return all files in `revision`, from which the images have to be selected again."""
        return self._source.at(revision)

    def owners_of(self, owners: Sequence[Owner]) -> Numbers:
        bounds = np.array(self._bounds)
        shifts = np.repeat(np.array(self._starts) - bounds[:-1], np.diff(bounds))
        positions: Indices = np.arange(len(self)) + shifts
        return self._source.owners_of(owners)[positions]

    def _position(self, index: int) -> int:
        i = bisect.bisect_right(self._bounds, index) - 1
        return self._starts[i] + index - self._bounds[i]


def _list_classes(source: Source, prefix: str) -> list[str]:
    """Return the sorted directories under `prefix`. An empty one shifts the labels after it too."""
    entries = source.client.list(prefix, delimiter="/") if source else ()
    return sorted(entry.key[len(prefix) : -1] for entry in entries if entry.is_prefix)


def _find_classes(listing: Listing, prefix: str, names: list[str]) -> Ranges:
    """Look up where each class directory begins and ends, without reading the keys in it."""
    starts = listing.positions(f"{prefix}{name}/" for name in names)
    ends = listing.positions(f"{prefix}{name}0" for name in names)  # "0" follows "/"
    return {name: [start, end] for name, start, end in zip(names, starts, ends, strict=True)}


def _scan(source: Source, prefix: str, is_valid_file: Callable[[str], bool]) -> Ranges:
    ranges: Ranges = defaultdict(list)
    for position, key in enumerate(source.keys()):
        directory = key[len(prefix) :].rpartition("/")[0]
        if not directory or not is_valid_file(key):
            continue
        bounds = ranges[directory]
        if bounds and bounds[-1] == position:
            bounds[-1] += 1
        else:
            bounds += position, position + 1
    return ranges
