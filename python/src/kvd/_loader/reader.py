"""Reads the batches of a plan, in a worker or in the training process."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch.utils.data

from .._datasets.bad_samples import is_sample_error
from .._datasets.locality import Indices
from .._errors import BadSampleError
from .failures import Failure
from .layout import stored_samples
from .plan import Cursor, Plan
from .readahead import ReadAhead
from .streams import MISSING, Part, Stream

# A worker computes this many of its samples at a time. Read-ahead stops at the end of each such
# segment. With `local` it computes those of all ranks, so there is also a least number of steps.
_SEGMENT = 1 << 16
_MIN_SEGMENT_STEPS = 32
_BYTES_AHEAD = 64 << 20  # for each worker, over all sources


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


class BadSample(NamedTuple):
    message: str
    failure: Failure
    """The error for a caller that has not allowed this many bad samples."""


class Batch(NamedTuple):
    """The answer to a task."""

    data: Any
    replaced: list[int]
    """The places at which another sample stands in for a bad one."""
    bad_samples: list[BadSample]
    """Those in the plan's padding are omitted, since the epoch has had them before."""
    failure: Failure | None = None
    """Why there is no data, if it is the samples' fault, so that another attempt would fail too."""


def collate_batch(collate: Callable[[Any], Any], batch: Batch) -> Batch:
    """Apply the caller's `collate_fn` to the samples."""
    if batch.failure:
        return batch
    try:
        return batch._replace(data=collate(batch.data))
    except StopIteration as error:
        raise RuntimeError("collate_fn raised StopIteration") from error
    except Exception as error:
        if not is_sample_error(error):
            raise
        return batch._replace(data=None, failure=Failure(error))


class Reader(torch.utils.data.Dataset[Any]):
    """The dataset of the inner PyTorch loader.

    PyTorch gives tasks to its workers in turn, so a worker knows which it will get next. Only speed
    depends on that: after any other task, it starts again from there.

    If padding is allowed, it always replaces bad samples. Only the training process knows whether
    there are too many.
    """

    def __init__(self, plan: Plan, workers: int) -> None:
        self._plan = plan
        self._stride = max(workers, 1)
        self._expected: Task | None = None
        self._batches: Iterator[Batch] = iter(())
        options = plan.options
        max_bytes = _BYTES_AHEAD
        if options.window:  # together, the workers must stay within the prefetched windows
            max_bytes = min(max_bytes, options.window // (4 * options.ranks * self._stride))
        self._reads_per_batch = math.ceil(options.batch_size * plan.layout.group_size)
        self._read_aheads = {
            number: ReadAhead(stored, self._reads_per_batch, max_bytes)
            for number, source in enumerate(plan.layout.sources)
            if (stored := stored_samples(source))
        }

    def __reduce__(self) -> tuple[object, ...]:
        return Reader, (self._plan, self._stride)

    def __getitems__(self, tasks: list[Task]) -> Batch:
        (task,) = tasks
        if task != self._expected:
            steps = range(task.step, self._plan.steps(task.start), self._stride)
            self._batches = self._read(task.start, steps)
        self._expected = None  # an error ends the generator
        batch = next(self._batches)
        self._expected = Task(task.start, task.step + self._stride)
        return batch

    def _read(self, start: Cursor, steps: range) -> Iterator[Batch]:
        options = self._plan.options
        computed = options.global_batch_size if options.local else self._reads_per_batch
        length = max(_SEGMENT // computed, _MIN_SEGMENT_STEPS)
        for first in range(0, len(steps), length):
            yield from self._read_segment(start, steps[first : first + length])

    def _read_segment(self, start: Cursor, steps: range) -> Iterator[Batch]:
        plan = self._plan
        ids = plan.ids(start, steps)
        for read_ahead in self._read_aheads.values():  # this segment may not have all sources
            read_ahead.expect(ids[:0], share=0)
        stream = Stream(plan.layout, ids, self._read_aheads, plan.options.window)
        for step, size in zip(steps, plan.batch_sizes(start, steps).tolist(), strict=True):
            part = stream.take(size)
            if not part.errors:
                yield Batch(part.samples, [], [])
            elif plan.options.padding:
                yield self._replace_bad(Task(start, step), ids, part)
            else:
                advice = (
                    "max_bad_samples does not apply without padding; leave it out with a Subset"
                )
                yield Batch(None, [], [], _describe(part.errors[0][1], advice).failure)
            ids = ids[size:]

    def _replace_bad(self, task: Task, ids: Indices, part: Part) -> Batch:
        """Return the batch of `part`, whose IDs are at the start of `ids`."""
        replaced = [place for place, sample in enumerate(part.samples) if sample is MISSING]
        for place in replaced:
            part.samples[place] = self._find_replacement(task.start.epoch, int(ids[place]))
            if part.samples[place] is MISSING:
                reason = "max_bad_samples cannot help, as all that could replace it are bad too"
                return Batch(None, [], [], _describe(part.errors[0][1], reason).failure)
        limit = self._plan.options.max_bad_samples
        advice = f"to skip such samples, set the loader's max_bad_samples to {limit + 1} or more"
        padding = self._plan.padding(task.start, task.step)
        bad = [_describe(error, advice) for place, error in part.errors if not padding[place]]
        return Batch(part.samples, replaced, bad)

    def _find_replacement(self, epoch: int, bad_id: int) -> Any:
        plan = self._plan
        for candidate in plan.replacements(epoch, bad_id):
            stream = Stream(plan.layout, np.array([candidate]), {}, plan.options.window)
            (sample,) = stream.take(1).samples
            if sample is not MISSING:
                return sample
        return MISSING


def _describe(error: BadSampleError, advice: str) -> BadSample:
    message = str(error)
    error.args = (f"{message}; {advice}",)
    return BadSample(message, Failure(error))
