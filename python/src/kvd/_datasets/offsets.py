"""Reads the offsets of samples from their indexes. See formats/formats.py for the format."""

from __future__ import annotations

import mmap
from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np

from .._agent.ranges import EncodedRange, RangeFetcher
from .._client import Client
from .._errors import FormatError
from .formats.formats import OFFSET_SIZE, Index
from .locality import Indices

_BLOCK = 4096  # offsets that are read at a time
_MAX_ENTRIES = 1 << 24  # 128 MiB
_OFFSET_BITS = 48


class Offsets:
    """The indexes of some files, read in blocks on demand.

    The offsets of all files are numbered consecutively, and kept in a direct-mapped cache. Forked
    workers share its memory, so that it outlives them. Each entry is one word, which holds both an
    offset and the tag that says which offset it is, so that the processes need no lock.
    """

    def __init__(self, client: Client, indexes: Sequence[Index]) -> None:
        self._client = client
        self._indexes = indexes
        self._fetcher = RangeFetcher(client._pool, client._scope)
        self._firsts = np.append(0, np.cumsum([index.samples + 1 for index in indexes]))
        entries = min(int(self._firsts[-1]), _MAX_ENTRIES)
        self._cache = np.frombuffer(mmap.mmap(-1, entries * OFFSET_SIZE), np.int64)

    def __reduce__(self) -> tuple[object, ...]:
        return Offsets, (self._client, self._indexes)

    def locate(self, files: Indices, samples: Indices) -> tuple[Indices, Indices]:
        """Return the offsets and lengths of samples, given by file and number within the file."""
        bounds = self._look_up(np.append(files, files), np.append(samples, samples + 1))
        starts = bounds[: len(files)]
        lengths = bounds[len(files) :] - starts
        for file in files[lengths <= 0]:
            raise self.mismatch(file, "its offsets do not increase")
        return starts, lengths

    def samples_before_runs(self) -> Iterator[Indices]:
        """Yield the table that follows the offsets in each file's index."""
        ranges = []
        for index in self._indexes:
            start = (index.samples + 1) * OFFSET_SIZE
            ranges.append((index.key.encode(), start, index.schema_offset - start))
        return (np.frombuffer(table, "<i8") for table in self._fetcher.fetch_all(ranges))

    def mismatch(self, file: int, reason: object) -> FormatError:
        index = self._indexes[file]
        what = "" if index.copy_size is None else "the copy of "
        command = "python -m kvd.index" + ("" if index.copy_size is None else " --unpack")
        return FormatError(
            f"the index {index.key!r} in {self._client.namespace!r} does not fit "
            f"{what}{index.file.key!r}: {reason}; delete the index, and run {command}"
        )

    def _look_up(self, files: Indices, numbers: Indices) -> Indices:
        tags, slots = self._place(self._firsts[files] + numbers)
        entries = self._cache[slots]
        offsets = entries & ((1 << _OFFSET_BITS) - 1)

        misses: dict[tuple[int, int], list[int]] = defaultdict(list)  # by file and block's start
        for i in np.flatnonzero(entries >> _OFFSET_BITS != tags).tolist():
            misses[int(files[i]), int(numbers[i]) // _BLOCK * _BLOCK].append(i)
        blocks = self._fetcher.fetch_all(self._range(*block, _BLOCK) for block in misses)
        for ((file, first), wanted), data in zip(misses.items(), blocks, strict=True):
            block = np.frombuffer(data, "<i8")
            self._check(file, first, block)
            offsets[wanted] = block[numbers[wanted] - first]
            tags, slots = self._place(self._firsts[file] + first + np.arange(len(block)))
            self._cache[slots] = tags << _OFFSET_BITS | block
        return offsets

    def _place(self, positions: Indices) -> tuple[Indices, Indices]:
        """Return the tags and slots of offsets. No tag is zero, which marks an empty slot."""
        laps, slots = np.divmod(positions, len(self._cache))
        return laps + 1, slots

    def _range(self, file: int, first: int, limit: int) -> EncodedRange:
        samples = self._indexes[file].samples
        key = self._indexes[file].key.encode()
        return key, first * OFFSET_SIZE, min(limit, samples + 1 - first) * OFFSET_SIZE

    def _check(self, file: int, first: int, block: Indices) -> None:
        size = self._indexes[file].data_size
        is_last = first + len(block) > self._indexes[file].samples
        is_inside = block.min() >= 0 and block.max() <= size
        if not is_inside or (first == 0 and block[0] != 0) or (is_last and block[-1] != size):
            raise self.mismatch(file, f"its offsets do not run from 0 to the file's size, {size}")
