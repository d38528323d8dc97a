"""Reads the batches of a plan, in a worker or in the training process."""

from __future__ import annotations

import contextvars
import functools
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch.utils.data

from .._locality import Indices
from .._readahead import ReadAhead
from .layout import stored_samples
from .mixture import get_items, group_by
from .plan import Cursor, Plan

# A worker computes this many of its samples at a time. Read-ahead stops at the end of each such
# segment. With `local` it computes those of all ranks, so there is also a least number of steps.
_SEGMENT = 1 << 16
_MIN_SEGMENT_STEPS = 32
_BYTES_AHEAD = 64 << 20  # for each worker, over all sources

unidentified_source = contextvars.ContextVar[str | None]("kvd_unidentified_source", default=None)
"""The class of the source that is being read, if the ranks could compare only its length.

A dataset of kvd's that is read meanwhile is inside a wrapper, which may select any of its samples.
"""


class Task(NamedTuple):
    """Asks for one batch of the pass that began at `start`."""

    start: Cursor
    step: int


class Tasks:
    """The batch sampler of the inner PyTorch loader, which cannot be replaced between passes."""

    def __init__(self) -> None:
        self.start = Cursor(0, 0)
        self.steps = range(0)

    def __iter__(self) -> Iterator[list[Task]]:
        start = self.start
        return ([Task(start, step)] for step in self.steps)


class Reader(torch.utils.data.Dataset[Any]):
    """The dataset of the inner PyTorch loader.

    PyTorch gives tasks to its workers in turn, so a worker knows which it will get next. Only speed
    depends on that: after any other task, it starts again from there.
    """

    def __init__(self, plan: Plan, workers: int) -> None:
        self._plan = plan
        self._stride = max(workers, 1)
        self._expected: Task | None = None
        self._batches: Iterator[Any] = iter(())
        self._sources = _Sources(plan, self._stride)

    def __reduce__(self) -> tuple[object, ...]:
        return Reader, (self._plan, self._stride)

    def __getitems__(self, tasks: list[Task]) -> Any:
        (task,) = tasks
        if task != self._expected:
            steps = range(task.step, self._plan.steps(task.start), self._stride)
            self._batches = self._sources.read(task.start, steps)
        self._expected = None  # an error ends the generator
        batch = next(self._batches)
        self._expected = Task(task.start, task.step + self._stride)
        return batch


class _Sources:
    """Reads from each source separately, so that mixing them does not make requests smaller."""

    def __init__(self, plan: Plan, workers: int) -> None:
        self._plan = plan
        options = plan.options
        max_bytes = _BYTES_AHEAD
        if options.window:  # together, the workers must stay within the prefetched windows
            max_bytes = min(max_bytes, options.window // (4 * options.ranks * workers))
        self._read_aheads = {
            number: ReadAhead(stored, options.batch_size, max_bytes)
            for number, source in enumerate(plan.layout.sources)
            if (stored := stored_samples(source))
        }

    def read(self, start: Cursor, steps: range) -> Iterator[Any]:
        """Yield the samples of each step."""
        options = self._plan.options
        computed = options.global_batch_size if options.local else options.batch_size
        length = max(_SEGMENT // computed, _MIN_SEGMENT_STEPS)
        for first in range(0, len(steps), length):
            yield from self._read_segment(self._plan.ids(start, steps[first : first + length]))

    def _read_segment(self, ids: Indices) -> Iterator[Any]:
        numbers, all_indices = self._plan.layout.locate(ids)
        indices = {number: all_indices[places] for number, places in group_by(numbers)}
        for number, read_ahead in self._read_aheads.items():
            expected = indices.get(number, all_indices[:0])
            read_ahead.expect(expected, share=len(expected) / len(ids))

        done = dict.fromkeys(indices, 0)
        batch_size = self._plan.options.batch_size
        for first in range(0, len(ids), batch_size):
            batch = numbers[first : first + batch_size].tolist()
            parts = {}
            for number, count in Counter(batch).items():
                parts[number] = slice(done[number], done[number] + count)
                done[number] += count
            if len(parts) == 1:
                yield self._load(batch[0], indices[batch[0]], parts[batch[0]])
                continue
            for number in parts.keys() & self._read_aheads.keys():
                self._read_aheads[number].start(parts[number])
            loaded = {n: iter(self._load(n, indices[n], part)) for n, part in parts.items()}
            yield [next(loaded[number]) for number in batch]

    def _load(self, number: int, indices: Indices, part: slice) -> Any:
        source = self._plan.layout.sources[number]
        if number not in self._read_aheads:
            has_digest = bool(self._plan.layout.digests[number])
            token = unidentified_source.set(None if has_digest else type(source).__name__)
            try:
                return get_items(source, indices[part].tolist())
            finally:
                unidentified_source.reset(token)
        read = functools.partial(self._read_aheads[number].read, part)
        return source._load_from(read, indices[part].tolist(), self._plan.options.window)
