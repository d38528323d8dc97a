"""The loader, as the training loop sees it."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import operator
import signal
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NoReturn

import torch.distributed as dist
import torch.utils.data

from .._agent.ranges import CHUNK_SIZE
from .._base.compat import LOADER_STATE, check_state
from .._base.log import log
from .._datasets.base import HAD_HIDDEN_FILES, BaseDataset, advise_revisions, placement
from .._datasets.locality import OwnerMap
from .._errors import InvalidError, NotListedError, UnknownRevisionError
from .._types import require_positive
from .cache import Hints, LoopTimer, agree_on_owners
from .epochs import EpochCheck
from .failures import Failure, OutOfStepError, break_cycle
from .hooks import make_logged_means_exact
from .job import Job
from .layout import Layout
from .order import Component, components_of, continued
from .padding import AcceleratePass, Padding
from .plan import Cursor, Options, Plan
from .progress import Progress
from .reader import Batch, Reader, Task, Tasks, collate_batch


# Frameworks rebuild and shard instances of PyTorch's class, and leave other iterables alone. That
# is why this is not a subclass.
class DataLoader:
    """Shuffles a dataset, divides it among ranks, reads ahead, and resumes in mid-epoch.

    Each iteration over the loader is one epoch, and with `shuffle`, each epoch has a new order. In
    one step, each rank gets one batch. The samples of a step, taken over all ranks, depend only on
    the dataset, `shuffle`, `seed`, `window` and the global batch size. For example, 8 ranks with a
    batch size of 32 get the same 256 samples in each step as 4 ranks with a batch size of 64. The
    order takes no memory per sample.

    All ranks get the same number of batches, and the batches of a step have the same size, so that
    no collective waits forever. The last step of an epoch may therefore repeat some samples, but
    always fewer than there are ranks. For example, if 10 samples remain for 4 ranks, each rank gets
    3 samples, and 2 of these 12 are repeats. `padding` marks the repeats. With `padding=False`,
    there are no repeats, and the ranks instead get 3, 3, 2 and 2 samples.

    If the caller leaves an iteration early, with `break` or Ctrl-C, the next iteration of a
    shuffled loader is the next epoch, unless `set_epoch` selects another epoch. Until the next
    iteration begins, `state_dict` still has the position in the unfinished epoch. To make the next
    iteration finish that epoch, call `loader.load_state_dict(loader.state_dict())`. A loader that
    does not shuffle starts again where the unfinished iteration started.

    An iteration that takes only one batch, such as `next(iter(loader))`, is called a *look*. After
    a look, the next iteration begins with the same batch again, unless that batch is the whole
    epoch. But `state_dict` counts the batch as used, so call `loader.set_epoch(loader.epoch)`
    before you save. After three looks in a row, iterating over a shuffled loader raises
    `InvalidError` until `set_epoch` is called.

    If some ranks take more batches than others, or the ranks select different epochs, their samples
    would overlap. The ranks then raise `InvalidError`, provided that `group` or `peers` has had a
    collective. If every step has a collective, the error comes within 2 to 33 steps. To avoid the
    error, call `torch.distributed.barrier` and then `set_epoch` on all ranks.

    A *bad sample* is a sample that its dataset fails to decode or transform, such as a truncated
    JPEG file. The loader replaces a bad sample with another sample, and marks the replacement in
    `padding`. The replacement does not depend on the number of ranks or workers. Errors of kvd, a
    system call, a GPU or a bucket's client library are never skipped. The iterator raises such an
    error, and tries the same batch again when the caller asks for the next batch. See
    `kvd.BadSampleError` for the exact rules.

    If `collate_fn` raises an error and there is only one rank, the iterator continues with the next
    batch, as PyTorch's iterator does. With several ranks, the failed rank would then be one batch
    behind the others. The iterator therefore raises an error that is not an `Exception`, which
    `except Exception` does not catch. The same happens after 100 bad replacements in a row. Decode
    samples in the dataset's transform, and not in `collate_fn`, so that the loader can skip them.

    Creating the loader and calling `load_state_dict` are collectives, so all `peers` must make
    these calls. With NCCL, they run on the `device_id` of `init_process_group`, or else on the GPU
    that the process has selected or used, or else on that of `LOCAL_RANK`. Peers that list a
    dataset while it is changing can get different revisions. In a cluster, the loader then moves
    all peers to the first peer's revisions, as `load_state_dict` would.

    Args:
        dataset: Any map-style dataset. The loader finds kvd's datasets inside a `Mixture`,
            `GroupedDataset`, `Subset` or `ConcatDataset`. For any other dataset, the loader can
            check only the length and, if the dataset has one, the string attribute `digest`. The
            loader cannot read ahead through a wrapper of your own, so prefer `Subset` and
            `with_transform`. With several ranks, a wrapper that reads one of kvd's datasets must
            have a `digest`, which identifies the dataset's `digest` and the indices that the
            wrapper selects. The wrapped dataset then needs a `revision`.
        batch_size: The number of samples in a batch of one rank. With None, as in PyTorch, each
            sample is a batch by itself, and the batch size counts as one.
        shuffle: Use a different random order in each epoch.
        seed: Determines the random order of every epoch.
        group: The data-parallel process group, whose ranks get different samples. A job with
            several ranks must pass this argument. For DDP and FSDP, pass
            `torch.distributed.group.WORLD`.
        peers: The process group of all ranks that create this loader. The default is the world.
            Pass this argument if some ranks do not create the loader, such as the middle stages of
            a pipeline.
        drop_last: Omit the last step of an epoch unless all of that step's batches are full.
        padding: Allow repeated samples. With False, a pass has each sample exactly once, and the
            ranks' last batches may differ in size by one, so `all_gather` and accelerate's
            `gather_for_metrics` cannot gather their rows. The ranks still take equally many steps:
            if the last step has too few samples, it takes some from the step before it. That is
            impossible if the batch size is 1 and the ranks do not divide the samples, or if there
            are fewer samples than ranks. Creating the loader then fails, as does loading a state
            with such a rest of an epoch. A bad sample fails its batch, like an error of
            `collate_fn`.
        ignore_padding: Allow a pass without `shuffle` that neither reads `padding` nor steps an
            optimizer of PyTorch for its first batch. Pass this if repeats do no harm, as in a
            training loop that accumulates gradients, uses `GradScaler` or fetches batches ahead.
        window: The number of bytes to shuffle at a time, for tar, JSON Lines, Parquet or token
            files that are larger than the cache. The datasets of a mixture share the window. The
            nodes fetch the next window while the job reads the current window, so use at most a
            third of the cache. For example, use at most 100 GiB with a cache of 300 GiB. Each
            window consists of random parts of the files.
        local: As far as possible, give each sample of a step to a rank on the host that caches the
            sample, according to the nodes that exist when the loader is created. `group` must
            contain all of `peers`.
        allow_batch_change: Accept a state that was saved with another global batch size. The loader
            then resumes at exactly the right sample, unless the caller also counts the batches of
            an epoch, as most frameworks do.
        allow_mixture_change: Accept the state of a shuffled `Mixture` that had other weights, had
            another length, or had fewer datasets. New datasets must come last. For example, a
            mixture of [a, b] can resume as [a, b, c], but not as [c, a, b]. Each dataset continues
            where it was, and the epoch continues up to its new length. A longer mixture lengthens
            the state's epoch even if that epoch had ended, so begin your loop at `epoch`. Each old
            dataset keeps its share of `window`, so the share of a new dataset comes on top of
            `window`. A mixture inside the mixture cannot change.
        max_bad_samples: How many bad samples each rank may skip in one iteration; see `skipped`. A
            batch that exceeds the limit raises `BadSampleError` once. If the caller catches the
            error, it gets the same batch next, with the bad samples replaced, so that the ranks
            stay in step.
        num_workers, options: As for PyTorch's loader, such as `collate_fn`, `pin_memory` and
            `persistent_workers`. Options that would change the order, such as `sampler`, are
            refused.

    Raises:
        RevisionMismatchError: The peers have different samples, and cannot move to one revision.
        InvalidError: The peers differ in something else that determines the batches, such as
            `seed`. Or `group` is missing, or an option cannot be used with the dataset. Or a
            `Mixture` that is not shuffled would never read some of its samples. Or `padding` is
            False, but the samples cannot be divided or `max_bad_samples` is set.
    """

    _informs_accelerate = True
    _allows_omissions = False

    def __init__(
        self,
        dataset: Any,
        batch_size: int | None = 1,
        shuffle: bool = False,
        *,
        seed: int = 0,
        group: dist.ProcessGroup | None = None,
        peers: dist.ProcessGroup | None = None,
        drop_last: bool = False,
        padding: bool = True,
        ignore_padding: bool = False,
        window: int | None = None,
        local: bool = False,
        allow_batch_change: bool = False,
        allow_mixture_change: bool = False,
        max_bad_samples: int = 0,
        num_workers: int = 0,
        **options: Any,
    ) -> None:
        self._dataset = dataset
        self._job = Job(group, peers)
        self._allow_batch_change = allow_batch_change
        self._allow_mixture_change = allow_mixture_change
        self._torch_options = {"num_workers": num_workers, **options}
        self._is_batched = batch_size is not None
        self._collate = _collate_of(options.get("collate_fn"), self._is_batched)
        self._padding = Padding(must_be_read=not shuffle and not ignore_padding)
        self._owners: OwnerMap | None = None
        self._size_at_len: int | None = None  # the dataset's, when __len__ was last called
        self._options = Options(
            seed=operator.index(seed),
            shuffle=bool(shuffle),
            window=None if window is None else operator.index(window),
            batch_size=1 if batch_size is None else operator.index(batch_size),
            ranks=self._job.ranks,
            drop_last=bool(drop_last),
            padding=bool(padding),
            local=bool(local),
            max_bad_samples=_count(max_bad_samples),
        )

        def describe_sources() -> tuple[list[str | None], list[str]]:
            _check_options(self._options, options)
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
        if not padding and self._job.ranks > 1:
            make_logged_means_exact()

    @property
    def dataset(self) -> Any:
        return self._dataset

    @property
    def batch_size(self) -> int:
        return self._options.batch_size

    @property
    def global_batch_size(self) -> int:
        """The number of samples in a full step, which is `batch_size` times the size of `group`."""
        return self._options.global_batch_size

    @property
    def epoch(self) -> int:
        """The epoch of the next batch, counting from zero.

        As long as the iterator of an unfinished epoch exists, this property is the unfinished
        epoch.
        """
        return self._pipeline.progress.epoch

    @property
    def padding(self) -> torch.Tensor:
        """Which samples of the latest batch are repeats, and must be left out of a metric.

        The result is a one-dimensional boolean tensor on the CPU, with one element for each sample
        that `collate_fn` received. For example, `losses[~loader.padding].sum()` adds up only the
        losses of the real samples. The loader uses padding to fill the last step of an epoch, and
        to replace bad samples. A batch can consist entirely of padding. Code that fetches batches
        ahead of their use must read this property right after it fetches each batch.

        Without `shuffle`, if the last step of a pass has padding on any rank, the loop must have
        read this property or stepped an optimizer when it asks for its second batch. Otherwise,
        every rank raises `InvalidError` then. Calling `gather_for_metrics` or training under
        accelerate or Lightning also counts. A pass of one batch gets the error at its end or, if
        the loop stops by counting the batches, the process fails at exit. See also the arguments
        `padding` and `ignore_padding`.
        """
        return torch.from_numpy(self._padding.read())

    @property
    def skipped(self) -> int:
        """The number of bad samples that this rank has skipped in the latest iteration.

        Each skipped sample is also logged. The number is not part of `state_dict`, because the
        state must be equal on all ranks.
        """
        return self._pipeline.skipped

    @property
    def sampler(self) -> NoReturn:
        """Raises `AttributeError`, to stop code that would build another loader from this one."""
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
        self._padding.is_counted = True
        return plan.steps(Cursor(0, 0))

    def __iter__(self) -> Iterator[Any]:
        self._job.check_group()
        # Gathered rows are the samples of a step only if each rank adds a row for each of its own.
        _, world_size = placement() or (0, 1)
        gathers_step = self._is_batched and self._job.ranks == world_size
        return _Pass(lambda: self._pipeline, self._padding, self._informs_accelerate, gathers_step)

    def set_epoch(self, epoch: int) -> None:
        """Select the epoch of the next iteration.

        If `load_state_dict` has restored a position in the selected epoch, the position is kept.
        All ranks must select the same epoch. This method is not a collective, so a mismatch is
        detected only when the ranks iterate.
        """
        if epoch < 0:
            raise InvalidError(f"epoch must not be negative, got {epoch}")
        self._pipeline.progress.select(operator.index(epoch))
        self._pipeline.epoch_check.resolve()

    def state_dict(self) -> dict[str, Any]:
        """Return the loader's state after the batches that the caller has received.

        The state consists of values that JSON can hold. It is equal on all ranks, so any rank can
        save it. It does not include the state of random transforms.
        """
        if self._pipeline.progress.counts_look:
            log.warning(
                "the loader's state counts the one batch of its latest iteration as used; if that "
                "was only a look, call loader.set_epoch(loader.epoch) before saving the state"
            )
        return self._state()

    def _state(self) -> dict[str, Any]:
        return {
            "format": LOADER_STATE.newest,
            **self._pipeline.state(),
            "revisions": list(self._revisions),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from `state`, which may have been saved with other numbers of ranks and workers.

        kvd's datasets return to the revisions that are recorded in the state, which may change
        their lengths. For example, files that were added since the state was saved are left out. A
        dataset does not change its revision if it was created with `revision`, or if it is inside a
        `GroupedDataset`, `Subset` or `ConcatDataset`.

        Raises:
            InvalidError: The state has other samples, another order or another global batch size,
                or the peers have different states. Or `padding` is False, and the rest of the
                epoch cannot be divided among the ranks.
            IncompatibleError: This version of kvd does not support the format of the state.
            UnknownRevisionError: The cache does not have one of the state's revisions.
        """
        self._agree_on(lambda: self._restore(state))

    def _restore(self, state: Mapping[str, Any]) -> _Pipeline:
        current = self._state()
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
                "adjust batch_size or, in a loop of your own, "
                "pass allow_batch_change=True to DataLoader"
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
            if layout.had_hidden_files(state["digests"]):
                raise InvalidError(f"cannot resume: {HAD_HIDDEN_FILES}")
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
        if not self._allows_omissions:
            layout.root.check_complete(self._options.shuffle)
        plan = Plan(layout, self._options, self._job.rank, self._owners, components)
        plan.check_divisible(Cursor(0, 0))
        if restored:
            plan.check_divisible(restored)
        progress = Progress(plan.size, self._options.shuffle, restored, is_extended)
        options = self._torch_options | {"collate_fn": self._collate}
        return _Pipeline(plan, progress, self._job.is_leader, options)

    def _pin_by_default(self) -> None:
        """Pin the batches of later passes, unless the creator has chosen `pin_memory`."""
        if "pin_memory" not in self._torch_options:
            self._torch_options["pin_memory"] = True
            self._pipeline.replace_workers(pin_memory=True)

    def _agree_on(self, prepare: Callable[[], _Pipeline]) -> None:
        """Use the result of `prepare`, if all peers succeed and get the same batches."""
        pipeline: _Pipeline

        def describe() -> dict[str, Any]:
            nonlocal pipeline
            pipeline = prepare()
            return dataclasses.asdict(self._options) | pipeline.state()

        states = self._job.gather(describe)
        self._job.check_equal(states)
        if self._options.shuffle:  # otherwise all epochs have the same batches
            pipeline.epoch_check = self._job.epoch_check()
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
    if options.max_bad_samples and not options.padding:
        raise InvalidError(
            "max_bad_samples cannot be used with padding=False, because the replacements of bad "
            "samples are repeats; omit one of them, or leave the bad samples out with a Subset"
        )
    if options.window is None:
        return
    if options.window < 1 or not options.shuffle:
        raise InvalidError("window must be a positive number of bytes, and needs shuffle=True")
    if options.window < CHUNK_SIZE:
        log.warning("window=%d hardly shuffles, because it counts bytes", options.window)


def _count(max_bad_samples: int) -> int:
    if isinstance(max_bad_samples, bool) or operator.index(max_bad_samples) < 0:
        raise InvalidError(f"max_bad_samples must be a number of samples, got {max_bad_samples}")
    return operator.index(max_bad_samples)


def _collate_of(collate_fn: Callable[[Any], Any] | None, is_batched: bool) -> Callable[[Any], Any]:
    """Return the function that makes a batch from a list of samples."""
    if is_batched:
        return collate_fn or torch.utils.data.default_collate
    return functools.partial(_convert_only, collate_fn or torch.utils.data.default_convert)


def _convert_only(convert: Callable[[Any], Any], samples: Any) -> Any:
    (sample,) = samples
    return convert(sample)


def _start_persistent_worker(worker_init_fn: Callable[[int], None] | None, number: int) -> None:
    # Ctrl-C reaches all processes of a terminal or notebook, but the next pass needs this one.
    signal.signal(signal.SIGINT, lambda *_: None)
    if worker_init_fn:
        worker_init_fn(number)


class _Pipeline:
    """All that depends on the dataset's revisions. Restoring replaces it, with its workers."""

    def __init__(
        self, plan: Plan, progress: Progress, sends_hints: bool, options: Mapping[str, Any]
    ) -> None:
        self.plan = plan
        self.progress = progress
        self.epoch_check = EpochCheck({})
        self.skipped = 0
        self.has_lost_batch = False
        """Whether this rank has had an error in place of a batch that other ranks have got."""
        self.reported: set[Task] = set()
        """The batches whose bad samples have been raised. Any later pass gets past them."""
        self.timer = LoopTimer(plan.layout)
        window = plan.options.window
        self.hints = Hints(plan, window) if window and sends_hints and plan.size else None
        self._tasks = Tasks()
        self.has_workers = options["num_workers"] > 0
        self._options = dict(options)
        self._options["collate_fn"] = functools.partial(collate_batch, options["collate_fn"])
        if options.get("persistent_workers"):
            start = functools.partial(_start_persistent_worker, options.get("worker_init_fn"))
            self._options["worker_init_fn"] = start
        self.replace_workers()

    def replace_workers(self, **changed_options: Any) -> None:
        self._options |= changed_options
        reader = Reader(self.plan, self._options["num_workers"])
        self._loader = torch.utils.data.DataLoader(
            reader, batch_sampler=self._tasks, **self._options
        )

    def batches(self, start: Cursor, steps: range) -> Iterator[Batch]:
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

    def __init__(
        self,
        current: Callable[[], _Pipeline],
        padding: Padding,
        informs_accelerate: bool,
        gathers_step: bool,
    ) -> None:
        self._current = current
        self._padding = padding
        self._informs_accelerate = informs_accelerate
        self._gathers_step = gathers_step
        self._accelerate: AcceleratePass | None = None
        self._token: object = None
        self._start = Cursor(0, 0)
        self._steps = range(0)  # those that are left
        self._batches: Iterator[Batch] | None = None

    def __next__(self) -> Any:
        pipeline = self._current()
        if pipeline.has_lost_batch:
            raise OutOfStepError(
                "cannot continue after a batch has failed, because this rank would take a step "
                "fewer than the others; raise the error in the dataset's transform, where "
                "max_bad_samples can skip the sample, or handle it inside collate_fn"
            )
        pipeline.epoch_check.verify(is_end=self._token is not None and not self._steps)
        if self._token is None:
            self._begin(pipeline)
        if not self._steps:
            self._end(pipeline)
            raise StopIteration
        if self._token is not pipeline.progress.current:
            raise InvalidError(
                "cannot continue an iteration after set_epoch, load_state_dict or another "
                "iteration over the same loader; create a new iterator, or a second loader"
            )
        self._padding.check()
        # PyTorch's iterator would skip a batch that fails, so it is kept only after a success.
        batches, self._batches = self._batches, None
        with pipeline.timer.waiting():
            batch, batches = self._fetch(pipeline, batches)
        if failure := self._excess(pipeline, batch):
            self._batches = itertools.chain([batch], batches)
            failure.reraise()
        if batch.failure and pipeline.plan.options.ranks > 1:
            pipeline.has_lost_batch = True
            batch.failure.reraise()
        self._advance(pipeline, batch)
        if self._steps:
            self._batches = batches
        if batch.failure:
            batch.failure.reraise()
        return batch.data

    def _begin(self, pipeline: _Pipeline) -> None:
        plan, progress = pipeline.plan, pipeline.progress
        self._start = progress.start
        self._steps = range(plan.steps(self._start))
        self._token = progress.begin()
        weakref.finalize(self, progress.abandon, self._token)
        pipeline.epoch_check.begin(self._start.epoch)
        pipeline.skipped = 0
        has_padding = bool(self._steps and plan.unpadded(self._start, self._steps[-1]))
        self._padding.begin_pass(has_padding)
        if self._informs_accelerate:
            self._accelerate = AcceleratePass(self._padding, self._gathers_step)
            weakref.finalize(self, self._accelerate.close)  # the caller may abandon the pass

    def _end(self, pipeline: _Pipeline) -> None:
        pipeline.progress.end(self._token)
        if self._accelerate:
            self._accelerate.close()
        self._padding.end_pass()

    def _fetch(
        self, pipeline: _Pipeline, batches: Iterator[Batch] | None
    ) -> tuple[Batch, Iterator[Batch]]:
        """Return the next batch, and the iterator of those after it."""
        if pipeline.hints:
            pipeline.hints.advance(pipeline.progress.cursor)
        try:
            if batches is None:
                batches = pipeline.batches(self._start, self._steps)
            return next(batches), batches
        except BaseException as error:
            if pipeline.has_workers:
                pipeline.replace_workers()  # one may have died, or its batch may be half received
                break_cycle(error)
            raise

    def _excess(self, pipeline: _Pipeline, batch: Batch) -> Failure | None:
        """Return the error of the first bad sample beyond the limit, only once for each batch."""
        allowed = max(pipeline.plan.options.max_bad_samples - pipeline.skipped, 0)
        task = Task(self._start, self._steps.start)
        if len(batch.bad_samples) <= allowed or task in pipeline.reported:
            return None
        pipeline.reported.add(task)
        return batch.bad_samples[allowed].failure

    def _advance(self, pipeline: _Pipeline, batch: Batch) -> None:
        """Note that the caller receives a batch."""
        plan, step = pipeline.plan, self._steps.start
        is_last = len(self._steps) == 1
        pipeline.epoch_check.claim(step + 1, is_last)
        for bad_sample in batch.bad_samples:
            log.warning("skipping a bad sample: %s", bad_sample.message)
        pipeline.skipped += len(batch.bad_samples)
        mask = plan.padding(self._start, step)
        mask[batch.replaced] = True
        self._padding.begin_batch(mask, is_last)
        if is_last and self._accelerate:
            self._accelerate.reach_end(plan.unpadded(self._start, step), bool(batch.replaced))
        self._steps = self._steps[1:]
        pipeline.progress.advance(plan.after(self._start, step + 1), is_last)
