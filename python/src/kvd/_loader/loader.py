"""The loader, as the training loop sees it."""

from __future__ import annotations

import contextlib
import dataclasses
import operator
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NoReturn

import torch.distributed as dist
import torch.utils.data

from .._compat import LOADER_STATE, check_state
from .._errors import InvalidError, NotListedError, UnknownRevisionError
from .._locality import OwnerMap
from .._log import log
from .._ranges import CHUNK_SIZE
from .._types import require_positive
from .cache import Hints, LoopTimer, agree_on_owners
from .job import Job
from .layout import BaseDataset, Layout, advise_revisions
from .order import Component, components_of, continued
from .plan import Cursor, Options, Plan
from .progress import Progress
from .reader import Reader, Task, Tasks


# Frameworks rebuild and shard instances of PyTorch's class, and leave other iterables alone. That
# is why this is not a subclass.
class DataLoader:
    """Shuffles a dataset, divides it among ranks, reads ahead, and resumes in mid-epoch.

    Each iteration is an epoch, in a new order. The samples of a step, over all ranks, depend only
    on the dataset, `shuffle`, `seed`, `window` and the global batch size. The order takes no memory
    per sample.

    All ranks get equally many batches, of equal sizes, so that no collective waits forever. The
    last step of an epoch therefore repeats fewer samples than there are ranks; see `padding`.

    An unfinished iteration consumes nothing: the next starts at the same place, so it is safe to
    look at a batch. Until then, `state_dict` counts that batch, which may have been trained on. To
    abandon a shuffled epoch after more than one, call `set_epoch`. An iterator that has raised an
    error tries the same batch again.

    Creating the loader and `load_state_dict` are collectives among `peers`. With NCCL, call
    `torch.cuda.set_device` first. Peers that list a changing dataset can get different revisions.
    In a cluster, the loader moves all to those of the first peer, as `load_state_dict` would.

    Args:
        dataset: Any map-style dataset. The loader finds kvd's datasets inside a `Mixture`, `Subset`
            or `ConcatDataset`. Of others it can check only the length, and a string `digest`.
            With several ranks, one that reads a dataset of kvd's must have that digest.
        batch_size: The number of samples in a batch of one rank.
        shuffle: Use a different random order in each epoch.
        seed: Determines the orders.
        group: The data-parallel process group, whose ranks get different samples. A job of several
            ranks must give it. For DDP and FSDP, it is `torch.distributed.group.WORLD`.
        peers: The process group of all ranks that create this loader, by default the world. Pass it
            if some do not, such as the middle stages of a pipeline.
        drop_last: Omit the last step of an epoch unless all its batches are full.
        window: For tar, JSON Lines, Parquet or token files larger than the cache, the number of
            bytes to shuffle at a time. The datasets of a mixture share it. The nodes fetch the next
            window during the current one, so use at most a third of the cache.
        local: Give each sample of a step to a rank on the host that caches it, as far as possible,
            according to the nodes that exist now. `group` must have all of `peers`.
        allow_batch_change: Accept a state that was saved with another global batch size. That is
            exact unless the caller also counts the batches of an epoch, as most frameworks do.
        allow_mixture_change: Accept the state of a shuffled `Mixture` that had other weights,
            another length, or only the first of these datasets. Each dataset continues where it
            was, and so does the epoch, up to its new length. A dataset keeps its share of `window`,
            so that of a new one is additional. A mixture inside the mixture cannot change.
        allow_padding: Accept repeated samples in the last step, because the loop leaves `padding`
            out of its results, or only trains. A group of several ranks needs this, `shuffle` or
            `drop_last`.
        num_workers, options: As for PyTorch's loader, such as `collate_fn`, `pin_memory` and
            `persistent_workers`. Those that would change the order are refused.

    Raises:
        RevisionMismatchError: The peers have different samples, and cannot move to one revision.
        InvalidError: They differ in anything else that determines the batches, `group` or
            `allow_padding` is missing, or an option cannot be used with the dataset.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int = 1,
        shuffle: bool = False,
        *,
        seed: int = 0,
        group: dist.ProcessGroup | None = None,
        peers: dist.ProcessGroup | None = None,
        drop_last: bool = False,
        window: int | None = None,
        local: bool = False,
        allow_batch_change: bool = False,
        allow_mixture_change: bool = False,
        allow_padding: bool = False,
        num_workers: int = 0,
        **options: Any,
    ) -> None:
        self._dataset = dataset
        self._job = Job(group, peers)
        self._allow_batch_change = allow_batch_change
        self._allow_mixture_change = allow_mixture_change
        self._torch_options = {"num_workers": num_workers, **options}
        self._owners: OwnerMap | None = None
        self._size_at_len: int | None = None  # the dataset's, when __len__ was last called
        self._options = Options(
            seed=operator.index(seed),
            shuffle=bool(shuffle),
            window=None if window is None else operator.index(window),
            batch_size=operator.index(batch_size),
            ranks=self._job.ranks,
            drop_last=bool(drop_last),
            local=bool(local),
        )

        def describe_sources() -> tuple[list[str | None], list[str]]:
            _check_options(self._options, options)
            if not (allow_padding or shuffle):
                _refuse_padding(self._options)
            layout = Layout(dataset)
            if allow_mixture_change and not (shuffle and components_of(layout.root, None)):
                raise InvalidError(
                    "allow_mixture_change needs shuffle=True, and a Mixture that has weights"
                )
            return layout.cluster_revisions(), layout.digests

        revisions, digests = self._job.gather(describe_sources)[0]
        self._agree_on(lambda: self._build(_move_to(dataset, revisions, digests)))
        if local:
            layout = self._pipeline.plan.layout
            self._owners = agree_on_owners(self._job, layout)
            self._agree_on(lambda: self._build(layout))

    @property
    def dataset(self) -> Any:
        return self._dataset

    @property
    def batch_size(self) -> int:
        return self._options.batch_size

    @property
    def global_batch_size(self) -> int:
        """The number of samples in one batch of each rank of the group."""
        return self._options.global_batch_size

    @property
    def epoch(self) -> int:
        """The epoch of the next batch, counting from zero."""
        return self._pipeline.progress.start.epoch

    @property
    def padding(self) -> torch.Tensor:
        """Which samples of the latest batch are repeats, and must be left out of a metric.

        It is a boolean tensor on the CPU, with an element for each sample that `collate_fn` got.
        Only the last sample of an epoch's last batch can be padding, but that may be its only one.
        Code that fetches batches ahead of their use must read this along with each.
        """
        latest = self._pipeline.latest
        if latest is None:
            return torch.zeros(0, dtype=torch.bool)
        return torch.from_numpy(self._pipeline.plan.padding(latest.start, latest.step))

    @property
    def sampler(self) -> NoReturn:
        """Refuses code that would build another loader from this one's parts."""
        raise AttributeError(
            "kvd.torch.DataLoader has no sampler, and must not be sharded again or skip batches; "
            "iterate over it directly, and use its set_epoch and load_state_dict. With accelerate, "
            "pass it to register_for_checkpointing; with Transformers, use kvd.transformers.Trainer"
        )

    batch_sampler = sampler

    def __len__(self) -> int:
        """Return the number of batches that each rank gets in a whole epoch."""
        plan = self._pipeline.plan
        self._size_at_len = plan.size
        return plan.steps(Cursor(0, 0))

    def __iter__(self) -> Iterator[Any]:
        self._job.check_group()
        return _Pass(lambda: self._pipeline)

    def set_epoch(self, epoch: int) -> None:
        """Select the epoch of the next iteration. A restored position in that epoch is kept.

        All ranks must select the same. That is not checked, because this is not a collective.
        """
        if epoch < 0:
            raise InvalidError(f"epoch must not be negative, got {epoch}")
        self._pipeline.progress.select(operator.index(epoch))

    def state_dict(self) -> dict[str, Any]:
        """Return the state after the batches that the caller has received.

        It consists of values that JSON can hold, and is equal on all ranks, so any can save it. It
        does not include the state of random transforms.
        """
        return {
            "format": LOADER_STATE.newest,
            **self._pipeline.state(),
            "revisions": list(self._revisions),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, which may have been saved with other ranks and workers.

        kvd's datasets return to the revisions in the state, which may change their lengths, unless
        they were given a revision, or are inside a `Subset` or `ConcatDataset`.

        Raises:
            InvalidError: The state has other samples, another order or another global batch size,
                or the peers have different states.
            IncompatibleError: This version of kvd does not support the format of the state.
            UnknownRevisionError: The cache does not have a revision of the state.
        """
        self._agree_on(lambda: self._restore(state))

    def _restore(self, state: Mapping[str, Any]) -> _Pipeline:
        current = self.state_dict()
        if current.keys() & state.keys():  # otherwise it comes from another library
            check_state(state)
        if missing := sorted(current.keys() - state.keys()):
            raise InvalidError(
                f"cannot resume: this is not a loader's state, as it lacks {missing}"
            )
        for name in "seed", "shuffle", "window":
            if state[name] != current[name]:
                raise InvalidError(
                    f"cannot resume: {name} changed from {state[name]} to {current[name]}"
                )
        if state["global_batch_size"] != self.global_batch_size and not self._allow_batch_change:
            raise InvalidError(
                f"cannot resume: the global batch size changed from {state['global_batch_size']} "
                f"to {self.global_batch_size}, so code that counts batches would skip samples; "
                "adjust batch_size or, in a loop of your own, pass allow_batch_change=True"
            )
        if state["epoch"] < 0 or not 0 <= state["position"] <= state["size"]:
            raise InvalidError("cannot resume: the state's epoch or position is out of range")

        layout = self._pipeline.plan.layout
        if self._allow_mixture_change or len(state["digests"]) == len(layout.digests):
            layout.return_to(state["revisions"], state["digests"])
        layout = Layout(self._dataset)
        size = layout.root.size
        old = [Component(*fields) for fields in state["components"]]
        new = components_of(layout.root, self._options.window)
        if layout.root.digest != state["dataset"]:
            if not (self._options.shuffle and _begins_with(new, old)):
                raise InvalidError(f"cannot resume: {_describe_change(state, layout)}")
            if not self._allow_mixture_change:
                raise InvalidError(
                    "cannot resume: the mixture has other weights, more datasets or another "
                    "length; pass allow_mixture_change=True to continue each dataset where it was"
                )
        # Lightning, for one, ends each epoch after the length that it saw before it resumed.
        if self._size_at_len is not None and self._size_at_len < size:
            advice = advise_revisions(state["revisions"], current["revisions"])
            raise InvalidError(
                f"cannot resume: the loader has reported the length of {self._size_at_len} "
                f"samples, but the state's revisions have {size}{advice}"
            )

        saved = Cursor(state["epoch"], state["position"])
        cursor = Cursor(saved.epoch, min(saved.position, size))
        stop, start = saved.in_order(state["size"]), cursor.in_order(size)
        components = continued(old, stop, new, start, self._options.key)
        is_extended = saved.position == state["size"] and size > state["size"]
        return self._build(layout, cursor, components, is_extended)

    def _build(
        self,
        layout: Layout,
        restored: Cursor | None = None,
        components: list[Component] | None = None,
        is_extended: bool = False,
    ) -> _Pipeline:
        plan = Plan(layout, self._options, self._job.rank, self._owners, components)
        progress = Progress(plan.size, restored, is_extended)
        return _Pipeline(plan, progress, self._job.is_leader, self._torch_options)

    def _agree_on(self, prepare: Callable[[], _Pipeline]) -> None:
        """Use the result of `prepare`, if all peers succeed and get the same batches."""
        pipeline: _Pipeline

        def describe() -> dict[str, Any]:
            nonlocal pipeline
            pipeline = prepare()
            return dataclasses.asdict(self._options) | pipeline.state()

        states = self._job.gather(describe)
        self._job.check_equal(states)
        self._pipeline: _Pipeline = pipeline
        self._revisions: list[str | None] = states[0]["revisions"]
        if self._job.group is None:
            return  # other ranks may yet start, as Lightning's do, and have not been compared
        for source in pipeline.plan.layout.sources:
            if isinstance(source, BaseDataset):
                source._is_agreed = True


def _move_to(dataset: Any, revisions: list[str | None], digests: list[str]) -> Layout:
    """Move a dataset to the first peer's revisions as far as possible, and return its layout."""
    before = Layout(dataset)
    if before.digests == digests:
        return before
    # That peer may have another URL or cluster, which the comparison of the ranks then reports.
    with contextlib.suppress(UnknownRevisionError, NotListedError):
        before.return_to(revisions, digests)
    after = Layout(dataset)
    if after.digests != before.digests:
        log.warning(
            "the dataset changed while the ranks were listing it; this rank now reads the "
            "revisions %s with %d samples, instead of %s with %d",
            after.revisions,
            after.root.size,
            before.revisions,
            before.root.size,
        )
    return after


def _begins_with(new: list[Component], old: list[Component]) -> bool:
    """Report whether both are mixtures, and `new` has the datasets of `old` in the same places.

    Matching them in any other way would take a dataset that has changed for a new one, and so
    repeat its samples.
    """
    digests = [component.digest for component in old]
    return bool(old) and digests == [component.digest for component in new[: len(old)]]


def _describe_change(state: Mapping[str, Any], layout: Layout) -> str:
    advice = advise_revisions(state["revisions"], layout.revisions[: len(state["revisions"])])
    if state["components"] and state["shuffle"]:
        return (
            "the mixture must keep the datasets that it had, with the same samples and in the "
            f"same order, before any new ones{advice}"
        )
    if state["size"] != layout.root.size:
        return f"the dataset had {state['size']} samples, and has {layout.root.size}{advice}"
    if state["digests"] != layout.digests:
        return f"the dataset's samples or their order have changed{advice}"
    return (
        "the samples are selected or combined differently; give each Mixture and Subset "
        f"exactly the same arguments as before{advice}"
    )


def _check_options(options: Options, torch_options: Mapping[str, Any]) -> None:
    require_positive(batch_size=options.batch_size)
    has_sampler = any(name in torch_options for name in ("sampler", "batch_sampler"))
    if has_sampler or not torch_options.get("in_order", True):
        raise InvalidError(
            "the loader determines the order, so it takes no sampler, batch_sampler or "
            "in_order=False; use a Mixture or Subset, or PyTorch's loader"
        )
    if options.shuffle and torch_options.get("generator") is not None:
        raise InvalidError("a generator would not affect the order; pass seed= instead")
    if options.window is None:
        return
    if options.window < 1 or not options.shuffle:
        raise InvalidError("window must be a positive number of bytes, and needs shuffle=True")
    if options.window < CHUNK_SIZE:
        log.warning("window=%d hardly shuffles, because it counts bytes", options.window)


def _refuse_padding(options: Options) -> None:
    # The dataset's length does not matter, or a job could begin to fail once a file is added.
    if options.ranks > 1 and not options.drop_last:
        raise InvalidError(
            f"cannot divide the samples among {options.ranks} ranks: the last step may repeat "
            "some, which Lightning's self.log and accelerate's gather_for_metrics would count; "
            "pass allow_padding=True and, to evaluate, add up results[~loader.padding] over all "
            "batches and ranks, as torchmetrics.MeanMetric does, instead of averaging each batch"
        )


class _Pipeline:
    """All that depends on the dataset's revisions. Restoring replaces it, with its workers."""

    def __init__(
        self, plan: Plan, progress: Progress, sends_hints: bool, options: Mapping[str, Any]
    ) -> None:
        self.plan = plan
        self.progress = progress
        self.latest: Task | None = None  # of the batch that the caller has received last
        self.timer = LoopTimer(plan.layout)
        window = plan.options.window
        self.hints = Hints(plan, window) if window and sends_hints and plan.size else None
        self._tasks = Tasks()
        reader = Reader(plan, options["num_workers"])
        self._loader = torch.utils.data.DataLoader(reader, batch_sampler=self._tasks, **options)

    def batches(self, start: Cursor, steps: range) -> Iterator[Any]:
        if not self.plan.layout.is_current():
            raise InvalidError(
                "the dataset has changed since the loader was created; if another loader has "
                "returned it to an older revision, create this one afterwards"
            )
        self._tasks.start = start
        self._tasks.steps = steps
        return iter(self._loader)

    def state(self) -> dict[str, Any]:
        layout, options = self.plan.layout, self.plan.options
        return {
            **self.progress.cursor._asdict(),
            "seed": options.seed,
            "shuffle": options.shuffle,
            "window": options.window,
            "global_batch_size": options.global_batch_size,
            "size": layout.root.size,
            "dataset": layout.root.digest,
            "digests": list(layout.digests),
            "revisions": list(layout.revisions),
            # torch.distributed.checkpoint would load only as many dictionaries as there are now.
            "components": list(map(list, self.plan.components)),
        }


class _Pass(Iterator[Any]):
    """One iteration over a loader.

    It begins with its first batch, because frameworks create iterators that they never use. It is
    not a generator, which after an error would report the end of the epoch.
    """

    def __init__(self, current: Callable[[], _Pipeline]) -> None:
        self._current = current
        self._token: object = None
        self._start = Cursor(0, 0)
        self._steps = range(0)  # those that are left
        self._batches: Iterator[Any] | None = None

    def __next__(self) -> Any:
        pipeline = self._current()
        plan, progress = pipeline.plan, pipeline.progress
        if self._token is None:
            self._begin(plan, progress)
        if not self._steps:
            progress.end(self._token)
            raise StopIteration
        if self._token is not progress.current:
            raise InvalidError(
                "cannot continue an iteration after set_epoch, load_state_dict or another "
                "iteration over the same loader; create a new iterator, or a second loader"
            )
        with pipeline.timer.waiting():
            batch = self._fetch(pipeline)
        pipeline.latest = Task(self._start, self._steps.start)
        self._steps = self._steps[1:]
        progress.advance(plan.after(self._start, self._steps.start), is_last=not self._steps)
        return batch

    def _begin(self, plan: Plan, progress: Progress) -> None:
        progress.check_can_begin(plan.options.shuffle)
        self._token = progress.begin()
        self._start = progress.start
        self._steps = range(plan.steps(self._start))

    def _fetch(self, pipeline: _Pipeline) -> Any:
        if pipeline.hints:
            pipeline.hints.advance(pipeline.progress.cursor)
        # PyTorch's iterator would skip a batch that fails, so it is kept only after a success.
        batches, self._batches = self._batches, None
        if batches is None:
            batches = pipeline.batches(self._start, self._steps)
        try:
            batch = next(batches)
        except StopIteration as error:
            raise RuntimeError("collate_fn raised StopIteration") from error
        if len(self._steps) > 1:
            self._batches = batches
        return batch
