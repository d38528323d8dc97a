"""Reads a list of IDs in consecutive parts, with bad samples as results instead of exceptions."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from .._datasets.bad_samples import is_sample_error
from .._datasets.base import unidentified_source
from .._datasets.locality import Indices
from .._errors import BadSampleError
from .layout import Layout, stored_samples
from .mixture import get_items, group_by
from .readahead import ReadAhead

MISSING = object()
"""Takes the place of a bad sample, and of a group that has no other members."""


class Part(NamedTuple):
    """Consecutive samples of a stream."""

    samples: Any
    """A list, unless there are no errors and a single source has returned another type."""
    errors: list[tuple[int, BadSampleError]]
    """The place of each bad sample, or of the group that it belongs to, and its error."""


class Stream:
    """Reads from each source separately, so that mixing them does not make requests smaller.

    Args:
        read_aheads: By the number of the source. Sources without one are read on demand.
        window: The loader's.
        share: This stream's part of the limits on reading ahead.
    """

    def __init__(
        self,
        layout: Layout,
        ids: Indices,
        read_aheads: Mapping[int, ReadAhead],
        window: int | None,
        share: float = 1,
    ) -> None:
        self._numbers, all_indices = layout.locate(ids)
        self._offset = 0
        self._sources: dict[int, _SourceStream | _GroupStream] = {}
        for number, places in group_by(self._numbers):
            source, indices = layout.sources[number], all_indices[places]
            own_share = share * len(indices) / len(ids)
            if grouped := layout.grouped.get(number):
                member_ids = grouped.ids(source._indices_of(indices))
                members = Stream(layout, member_ids, read_aheads, window, own_share)
                self._sources[number] = _GroupStream(source, indices, members)
                continue
            if read_ahead := read_aheads.get(number):
                read_ahead.expect(indices, own_share)
            has_digest = bool(layout.digests[number])
            self._sources[number] = _SourceStream(source, indices, read_ahead, window, has_digest)

    def take(self, count: int) -> Part:
        """Return the next samples, or as many as are left. An exception ends the stream."""
        numbers = self._numbers[self._offset : self._offset + count]
        self._offset += count
        counts = Counter(numbers.tolist())
        if len(counts) == 1:
            return self._sources[int(numbers[0])].take(len(numbers))
        for number, size in counts.items():
            self._sources[number].start(size)
        merged = Part([MISSING] * len(numbers), [])
        for number, places in group_by(numbers):
            samples, errors = self._sources[number].take(len(places))
            for place, sample in zip(places.tolist(), samples, strict=True):
                merged.samples[place] = sample
            merged.errors.extend((int(places[inner]), error) for inner, error in errors)
        return merged


class _SourceStream:
    def __init__(
        self,
        source: Any,
        indices: Indices,
        read_ahead: ReadAhead | None,
        window: int | None,
        has_digest: bool,
    ) -> None:
        self._source = source
        self._stored = stored_samples(source)
        self._indices = indices
        self._read_ahead = read_ahead
        self._window = window
        self._has_digest = has_digest
        self._offset = 0

    def start(self, count: int) -> None:
        """Request the next samples without waiting, so that several sources are read at once."""
        if self._read_ahead:
            self._read_ahead.start(slice(self._offset, self._offset + count))

    def take(self, count: int) -> Part:
        part = slice(self._offset, self._offset + count)
        self._offset = part.stop
        indices = self._indices[part].tolist()
        read = functools.partial(self._read_ahead.read, part) if self._read_ahead else None
        try:
            return Part(self._load(indices, read), [])
        except Exception as error:
            if not is_sample_error(error):
                raise
        # A dataset fails a batch as a whole, so only single samples show which are bad.
        return self._take_singly(indices)

    def _take_singly(self, indices: list[int]) -> Part:
        part = Part([MISSING] * len(indices), [])
        for place, index in enumerate(indices):
            try:
                part.samples[place] = self._load_one(index)
            except BadSampleError as error:
                if not is_sample_error(error):
                    raise
                part.errors.append((place, error))
        return part

    def _load_one(self, index: int) -> Any:
        try:
            (sample,) = self._load([index], None)
        except Exception as error:
            if isinstance(error, BadSampleError) or not is_sample_error(error):
                raise
            name = f"sample {index} of a {type(self._source).__name__}"
            raise BadSampleError(f"failed to load {name}: {error!r}") from error
        return sample

    def _load(self, indices: list[int], read: Callable[[], Any] | None) -> Any:
        if self._stored:
            read = read or functools.partial(self._stored.read, indices)
            return self._source._load_from(read, indices, self._window)
        token = unidentified_source.set(None if self._has_digest else type(self._source).__name__)
        try:
            return get_items(self._source, indices)
        finally:
            unidentified_source.reset(token)


class _GroupStream:
    def __init__(self, source: Any, indices: Indices, members: Stream) -> None:
        self._source = source
        self._indices = indices
        self._members = members
        self._offset = 0

    def start(self, count: int) -> None:
        pass  # the stream of the members starts its own sources

    def take(self, count: int) -> Part:
        groups = self._indices[self._offset : self._offset + count]
        self._offset += count
        ends = self._source._sizes_of(groups).cumsum()
        members, member_errors = self._members.take(int(ends[-1]))
        errors = [(int(ends.searchsorted(place, "right")), error) for place, error in member_errors]
        part = Part([MISSING] * count, errors)
        start = 0
        for place, (group, end) in enumerate(zip(groups.tolist(), ends.tolist(), strict=True)):
            good = {i: each for i, each in enumerate(members[start:end]) if each is not MISSING}
            start = end
            if not good:
                continue
            try:
                part.samples[place] = self._source._combine(group, good)
            except BadSampleError as error:
                part.errors.append((place, error))
        return part
