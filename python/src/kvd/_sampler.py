"""The order in which a job reads a dataset. See docs/design/clients.md."""

from __future__ import annotations

import abc
import functools
import hashlib
import math
import numbers
import os
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import ConcatDataset, DistributedSampler, Subset

from ._client import Client
from ._errors import InvalidError
from ._job import Roster, check_same_order, name_sampler
from ._locality import Indices, Numbers, Owner, OwnerMap, OwnerTable
from ._log import log
from ._order import Index, Order, Version
from ._permutation import Permutation, Windows
from ._ranges import CHUNK_SIZE, EncodedRange
from ._samples import FileSamples
from ._windows import WindowHints

T = TypeVar("T")

# A rank computes this many positions at a time. Read-ahead stops at the end of each such segment,
# so with `local`, where a rank computes the positions of all ranks, there is also a least length.
_SEGMENT = 1 << 19
_MIN_SEGMENT_STEPS = 128
# Up to this many samples, the order is PyTorch's, which every rank has to store. The choice depends
# only on the size, so that wrapping a dataset keeps its order, and with it the saved positions.
_MAX_STORED_ORDER = 1 << 22


@dataclass(frozen=True)
class Shard:
    """One rank's share of the rest of an epoch.

    An epoch is a permutation of the dataset that does not depend on the number of ranks. A position
    counts samples from its beginning. The ranks take turns, starting at position `start`. Within
    a step, which is `batch_size` turns, they may exchange samples.
    """

    size: int
    start: int
    rank: int
    ranks: int
    drop_last: bool
    batch_size: int = 1

    def __len__(self) -> int:
        padding = 0 if self.drop_last else self.ranks - 1
        return (self.size - self.start + padding) // self.ranks

    def positions(self, turns: range) -> Indices:
        """Return this rank's positions in some turns. Padding wraps around to the beginning."""
        first = self.start + turns.start * self.ranks + self.rank
        return np.arange(first, first + len(turns) * self.ranks, self.ranks) % self.size

    def all_positions(self, turns: range) -> Indices:
        """Like `positions`, for all ranks."""
        first = self.start + turns.start * self.ranks
        return np.arange(first, first + len(turns) * self.ranks) % self.size

    def position_after(self, samples: int) -> int:
        """Return the position once every rank has consumed `samples` samples of its shard."""
        if samples >= len(self):
            return self.size
        # The samples of an unfinished step are not the first in the permutation, so it is repeated.
        return self.start + (samples - samples % self.batch_size) * self.ranks


class Revisioned(abc.ABC):
    """A dataset that may read a revision, as far as its sampler is concerned."""

    @property
    @abc.abstractmethod
    def revision(self) -> str | None: ...

    @abc.abstractmethod
    def _version(self) -> Version:
        """Return what the dataset's copies in workers need in order to have its samples."""

    @abc.abstractmethod
    def _return_to(self, revision: str | None, digest: str) -> None:
        """Switch to `revision`, if that is allowed and gives the dataset this digest."""

    @abc.abstractmethod
    def _with_client(self, call: Callable[[Client], T]) -> T:
        """Pass the dataset's client to `call`, and repeat that during an outage."""

    @abc.abstractmethod
    def _owners_of(self, owners: Sequence[Owner]) -> OwnerTable:
        """Return, for each sample, the position of its owner in `owners`."""

    def _file_samples(self) -> FileSamples | None:
        """Return the samples, if they are ranges of files."""
        return None


class Sampler(DistributedSampler[int]):
    """Shuffles a dataset, shards it by rank, and resumes in mid-epoch with any number of ranks.

    It takes the arguments of `DistributedSampler`. As with that class, only `set_epoch` selects
    another order, so call it before each epoch; the sampler warns if you do not. In addition:

    - The rank is looked up when an epoch starts, so the sampler can be created before the process
      group. If accelerate has prepared the loader, sharding is left to accelerate.
    - torchdata's `StatefulDataLoader` saves and restores its position. With PyTorch's loader, use
      `state_after` and `resume`.
    - A `kvd.torch.Dataset` reads ahead in the sampler's order, and resumes on its revision.

    For up to 2**22 samples, it yields the same indices as `DistributedSampler`. The order of a
    larger dataset is computed piece by piece, and so takes no memory for each sample.

    Args:
        dataset: Any dataset that has a length.
        num_replicas, rank: The number of data-parallel ranks, and this one's. The defaults come
            from `torch.distributed`.
        shuffle: Use a different random order in each epoch.
        seed: Determines the order. It must be the same on all ranks.
        drop_last: Equalize the ranks by dropping samples instead of repeating some.
        local: Give each sample to a rank on the host that caches it, as far as possible. The ranks
            together still get the same samples in each step, but each gets other ones than from
            `DistributedSampler`. It needs a process group, and kvd datasets of a cache namespace,
            which may be inside a `Subset` or `ConcatDataset`.
        batch_size: With `local`, the number of samples per rank in one step of the optimizer.
        window: For a dataset of tar, JSON Lines or token files that is larger than the cache, the
            number of bytes to shuffle at a time. Each window is a random selection of spans of the
            files. The nodes fetch the next window during the current one, so use at most a third
            of the cache.

    Raises:
        InvalidError: `local` or `window` cannot be used with the dataset. When an epoch starts:
            the ranks of the process group have different samples, seeds or windows; or `local` is
            set, and the loader has another batch size or would shard the sampler again.
    """

    # Lightning and others do not shard a DistributedSampler again, which is why this is one. The
    # base class's constructor is not called, because it needs the process group.
    def __init__(
        self,
        dataset: Any,
        num_replicas: int | None = None,
        rank: int | None = None,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        *,
        local: bool = False,
        batch_size: int | None = None,
        window: int | None = None,
    ) -> None:
        if not isinstance(dataset, Sized):
            raise TypeError(f"dataset must have a length, but {type(dataset).__name__} has none")
        if local != (batch_size is not None) or (batch_size is not None and batch_size < 1):
            raise InvalidError("pass both local=True and a positive batch_size, or neither")
        if local:
            _check_has_owners(dataset)
        if window is not None:
            if not isinstance(window, numbers.Integral) or window < 1 or not shuffle:
                raise InvalidError("window must be a positive integer of bytes, and needs shuffle")
            window = int(window)
            _windowed_samples(dataset)
            if window < CHUNK_SIZE:
                log.warning("window=%d hardly shuffles, because it counts bytes", window)
        self.dataset: Any = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.drop_last = drop_last
        self.epoch = 0
        self._rank = rank
        self._ranks = num_replicas
        # Ranks that are given their numbers may belong to several groups, each with its own data.
        self._name = name_sampler(sys._getframe(1)) if num_replicas is None else None
        self._local = local
        self._batch_size = batch_size or 1
        self._window = window
        self._hinted: set[EncodedRange] = set()  # see WindowHints
        # A pass changes neither epoch nor _restored, so ranks agree even if one makes an extra one.
        self._restored: dict[int, int] = {}  # position by epoch
        self._caller_sets_epoch = False
        self._needs_set_epoch = False
        self._yielded = 0  # indices since set_epoch or resume
        self._latest: _Pass | None = None  # of this epoch
        self._size_at_len: int | None = None  # the dataset's, when __len__ was last called
        self._announce()

    @property
    def rank(self) -> int:  # type: ignore[override]
        return self._shard(0).rank

    @property
    def num_replicas(self) -> int:  # type: ignore[override]
        return self._shard(0).ranks

    def __len__(self) -> int:
        """Return the number of samples that this rank gets in a whole epoch."""
        self._size_at_len = len(self.dataset)
        return len(self._shard(0))

    def __iter__(self) -> Iterator[int]:
        return _Iterator(self)

    def set_epoch(self, epoch: int) -> None:
        """Select the order of an epoch. A restored position within that epoch is kept."""
        self._caller_sets_epoch = True
        self._needs_set_epoch = False
        # Selecting a finished epoch again repeats its order, so the next pass must still warn.
        is_finished = self._latest is not None and self._yielded >= len(self._latest.shard)
        if epoch != self.epoch or not is_finished:
            self._yielded = 0
        if epoch not in self._restored:
            self._restored = {}
        if epoch != self.epoch:
            self.epoch = epoch
            self._latest = None
        self._announce()

    def state_after(self, samples: int) -> dict[str, Any]:
        """Return the state from which `resume` continues. It is the same on all ranks.

        Args:
            samples: How many samples this rank has trained on since its loop over the loader began.
                The sampler cannot count them, because the loader's workers run ahead. With `local`,
                the number is rounded down to whole steps.
        """
        if samples < 0:
            raise InvalidError(f"samples must not be negative, got {samples}")
        if self._latest is None:
            return self._initial_state()
        if self._latest.sharded_by_accelerate:
            raise InvalidError(
                "cannot save the position of a loader that accelerate has prepared; "
                "use its skip_first_batches or use_stateful_dataloader"
            )
        return self._latest.state_after(samples)

    def resume(self, state: Mapping[str, Any]) -> None:
        """Set `epoch`, and continue from `state` until `set_epoch` selects another epoch.

        If the origin has been refreshed since, a `kvd.torch.Dataset` returns to the state's
        revision, which may change its length.

        Raises:
            InvalidError: The state belongs to other keys, another subset of them, or another seed
                or window.
            UnknownRevisionError: The state's revision has been collected.
        """
        if isinstance(self.dataset, Revisioned):
            self.dataset._return_to(state["revisions"][0], state["keys"])
        for name, value in self._order().items():
            if state[name] != value:
                advice = advise_revisions(state["revisions"], _revisions(self.dataset))
                raise InvalidError(
                    f"cannot resume: {name} changed from {state[name]} to {value}{advice}"
                )
        self.epoch = state["epoch"]
        self._restored = {state["epoch"]: state["position"]}
        self._needs_set_epoch = False
        self._yielded = 0
        self._latest = None
        if state["position"] >= len(self.dataset):
            self.epoch += 1

    def _resume_loader(self, state: Mapping[str, Any]) -> None:
        """Like `resume`, for a loader that applies its state only when the next pass begins.

        The caller may have selected an epoch since it gave the state to the loader.
        """
        # Lightning, for one, ends each epoch after the length that it saw before it resumed.
        if self._size_at_len is not None and self._size_at_len < state["size"]:
            advice = advise_revisions(state["revisions"], _revisions(self.dataset))
            raise InvalidError(
                f"cannot resume: the loader has reported the length of {self._size_at_len} "
                f"samples, but the state has {state['size']}{advice}"
            )
        selected = self.epoch
        self.resume(state)
        if not self._caller_sets_epoch:
            return
        if selected < state["epoch"]:
            raise InvalidError(
                f"cannot resume: the state is from epoch {state['epoch']}, but set_epoch selected "
                f"epoch {selected}; save the epoch in the checkpoint and continue from it"
            )
        self.epoch = selected

    def _start(self) -> int:
        """Return the position at which the next pass begins."""
        return self._restored.get(self.epoch, 0)

    def _order(self) -> dict[str, Any]:
        """Return what determines the samples at each position of an epoch."""
        samples = {"size": len(self.dataset), "keys": _digest(self.dataset)}
        return {**samples, "seed": self.seed, "shuffle": self.shuffle, "window": self._window}

    def _initial_state(self) -> dict[str, Any]:
        where = {"epoch": self.epoch, "position": self._start()}
        return {**where, "revisions": _revisions(self.dataset), **self._order()}

    def _shard(self, start: int) -> Shard:
        rank, ranks = placement() or (0, 1)
        if _called_by_accelerate():
            if self._local:
                raise InvalidError(
                    "accelerate would shard the samples again, and so move them to other hosts; "
                    "do not prepare the loader, or omit local=True"
                )
            if self._ranks not in (None, 1):
                raise InvalidError(
                    "accelerate would shard this sampler's shard again; "
                    "omit num_replicas and rank, or do not prepare the loader"
                )
            rank, ranks = 0, 1
        if self._ranks is not None:
            ranks = self._ranks
        if self._rank is not None:
            rank = self._rank
        if not 0 <= rank < ranks:
            raise InvalidError(f"expected 0 <= rank < num_replicas, got {rank} and {ranks}")
        return Shard(len(self.dataset), start, rank, ranks, self.drop_last, self._batch_size)

    def _announce(self) -> None:
        """Announce this rank early, so that another can begin a pass without waiting for it."""
        if self._local and dist.is_available() and dist.is_initialized():
            self._with_roster(self._shard(0), Roster.announce)

    def _with_roster(self, shard: Shard, call: Callable[[Roster], T]) -> T:
        dataset: Revisioned = _parts(self.dataset)[0]
        return dataset._with_client(lambda client: call(Roster(client, shard.rank, shard.ranks)))

    def _plan(self, shard: Shard) -> _Plan:
        where = None
        segment = _SEGMENT
        if self._local and shard.ranks > 1:
            where = self._with_roster(shard, lambda roster: roster.decide(self.epoch))
            steps = max(_SEGMENT // (shard.batch_size * shard.ranks), _MIN_SEGMENT_STEPS)
            segment = steps * shard.batch_size

        permutation: Callable[[Indices], Indices]
        hints = None
        key = f"{self.seed}/{self.epoch}"
        if not self.shuffle:
            permutation = np.asarray
        elif self._window:
            samples = _windowed_samples(self.dataset)
            windows = functools.partial(Windows, samples.spans(self._window), self._window)
            permutation = windows(key)
            job_rank, _ = placement() or (shard.rank, shard.ranks)
            if job_rank == 0:
                following = functools.partial(windows, f"{self.seed}/{self.epoch + 1}")
                hints = WindowHints(samples, permutation, following, shard.ranks, self._hinted)
        elif shard.size > _MAX_STORED_ORDER:
            permutation = Permutation(shard.size, key)
        else:
            permutation = functools.partial(_randperm, shard.size, self.seed + self.epoch)
            segment = len(shard)  # PyTorch can compute only the whole permutation
        return _Plan(self.dataset, shard, permutation, segment, where, self._window, hints)

    def _check_callers(self) -> None:
        """Raise `InvalidError` unless this rank's batches will add up to the sampler's steps."""
        for frame, _ in traceback.walk_stack(None):
            if frame.f_code.co_name not in ("__iter__", "__next__"):
                continue
            caller = frame.f_locals.get("self")
            if isinstance(caller, DistributedSampler) and caller is not self:
                raise InvalidError(
                    f"{type(caller).__name__} would shard the samples again; "
                    "give the sampler to the loader directly"
                )
            # torchdata's batch sampler has an iterator of its own.
            if "BatchSampler" not in type(caller).__name__:
                continue
            loaded = getattr(caller, "batch_size", None)
            if loaded and self._batch_size % loaded:
                raise InvalidError(
                    f"the sampler has batch_size={self._batch_size}, but the loader has {loaded}; "
                    "give the sampler the loader's, times the steps of gradient accumulation"
                )

    def _follow_accelerate(self) -> None:
        """Select the epoch of accelerate's loader, if one is using the sampler.

        That loader passes its epoch on, except if it both skips batches and shards them, as in a
        Trainer that has resumed. The job would then skip the batches of another epoch's order.
        """
        for wrapper in _accelerate_wrappers():
            if hasattr(wrapper, "iteration"):
                self.set_epoch(wrapper.iteration)
                return

    def _begin_pass(self) -> _Pass:
        if self._local:
            self._check_callers()
        if not self._caller_sets_epoch:
            self._follow_accelerate()
        start = self._start()
        if self._needs_set_epoch:
            raise InvalidError(
                f"cannot begin another pass: it would skip the first {start} samples, as the "
                f"resumed epoch {self.epoch} did; call set_epoch before each epoch"
            )
        state = self._initial_state()
        if self._name and self._latest is None:
            check_same_order(self._name, state)
        self._needs_set_epoch = start > 0
        self._latest = _Pass(state, self._shard(start), _called_by_accelerate())
        # Looking at a few batches before training is no mistake, so only a whole epoch counts.
        if self.shuffle and self._yielded >= len(self._latest.shard) > 0:
            warnings.warn(
                f"kvd.torch.Sampler is repeating the order of epoch {self.epoch}; call set_epoch "
                "with a new number before each epoch, or pass shuffle=False if the order does not "
                "matter",
                stacklevel=1,
            )
        return self._latest


@dataclass(frozen=True)
class _Pass:
    """One iteration over a sampler."""

    initial_state: dict[str, Any]
    shard: Shard
    sharded_by_accelerate: bool

    def state_after(self, samples: int) -> dict[str, Any]:
        return {**self.initial_state, "position": self.shard.position_after(samples)}


@dataclass(frozen=True)
class _Plan:
    """Computes a rank's indices for a pass, in segments."""

    dataset: Any
    shard: Shard
    permutation: Callable[[Indices], Indices]  # from positions to indices
    segment_size: int
    where: OwnerMap | None  # if the ranks exchange samples
    window: int | None
    hints: WindowHints | None  # if this rank sends them

    def segment(self, offset: int) -> Order:
        shard, dataset = self.shard, self.dataset
        turns = range(offset, self._segment_end(offset))
        if self.where is None:
            indices = self.permutation(shard.positions(turns))
        else:
            everyone = self.permutation(shard.all_positions(turns))
            owners = _owners_of(dataset, self.where.owners, everyone)
            indices = self.where.deal(everyone, owners, shard.batch_size, shard.rank)
        version = dataset._version() if isinstance(dataset, Revisioned) else None
        return Order(indices.data, offset, shard.size, version, self.window)

    def _segment_end(self, offset: int) -> int:
        shard = self.shard
        end = min(offset + self.segment_size, len(shard))
        if not isinstance(self.permutation, Windows):
            return end
        # Stop with the window's last step, or workers would read ahead into uncached windows.
        starts = self.permutation.starts
        position = shard.start + offset * shard.ranks
        window_end = int(starts[starts.searchsorted(position, "right")])
        steps = math.ceil((window_end - shard.start) / (shard.batch_size * shard.ranks))
        return min(end, steps * shard.batch_size)

    def send_hint(self, offset: int) -> None:
        position = self.shard.start + offset * self.shard.ranks
        if (hints := self.hints) and hints.due <= position < self.shard.size:
            self.dataset._with_client(lambda _: hints.send(position))


def _randperm(size: int, seed: int, positions: Indices) -> Indices:
    """Return the indices that `DistributedSampler` has at `positions`."""
    generator = torch.Generator().manual_seed(seed)
    epoch: Indices = torch.randperm(size, generator=generator, device="cpu").numpy()
    return epoch[positions]


class _Iterator(Iterator[int]):
    """Iterates over a sampler, and has the methods with which torchdata saves the position.

    The sampler itself has no `state_dict`. With PyTorch's loader it would count the samples that
    workers have merely read ahead, and a resumed job would skip them.

    The pass begins with the first index, because loaders create iterators that they never use.
    """

    def __init__(self, sampler: Sampler) -> None:
        self._sampler = sampler
        self._pass: _Pass | None = None
        self._plan: _Plan | None = None  # of the pass
        self._indices: Iterator[Index] = iter(())  # the rest of the current segment
        self._offset = 0

    def __next__(self) -> int:
        if self._pass is None or self._plan is None:
            began = self._sampler._begin_pass()
            self._plan = self._sampler._plan(began.shard)
            self._indices = iter(())
            self._pass = began
        if self._plan.hints:
            self._plan.send_hint(self._offset)
        index = next(self._indices, None)
        if index is None:
            if self._offset == len(self._plan.shard):
                raise StopIteration
            self._indices = iter(self._plan.segment(self._offset))
            index = next(self._indices)
        self._offset += 1
        self._sampler._yielded += 1
        return index

    def state_dict(self) -> dict[str, Any]:
        if self._pass is None:
            return self._sampler._initial_state()
        return self._pass.state_after(self._offset)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._sampler._resume_loader(state)
        self._pass = None
        self._offset = 0


def _digest(dataset: Any) -> str | None:
    """Identify a dataset's samples and their order, looking through PyTorch's wrappers."""
    if isinstance(dataset, Subset) and isinstance(dataset.indices, range):
        contents = repr((_digest(dataset.dataset), dataset.indices)).encode()
    elif isinstance(dataset, Subset):
        indices = torch.as_tensor(dataset.indices, dtype=torch.int64, device="cpu")
        contents = repr(_digest(dataset.dataset)).encode() + indices.numpy().tobytes()
    elif isinstance(dataset, ConcatDataset):
        parts = [_digest(part) for part in dataset.datasets]
        contents = repr((parts, dataset.cumulative_sizes)).encode()
    else:
        return getattr(dataset, "digest", None)
    return hashlib.sha256(contents).hexdigest()[:16]


def _parts(dataset: Any) -> list[Any]:
    """Return the datasets inside PyTorch's wrappers."""
    if isinstance(dataset, Subset):
        return _parts(dataset.dataset)
    if isinstance(dataset, ConcatDataset):
        return [part for wrapped in dataset.datasets for part in _parts(wrapped)]
    return [dataset]


def _revisions(dataset: Any) -> list[str | None]:
    return [part.revision if isinstance(part, Revisioned) else None for part in _parts(dataset)]


def _check_has_owners(dataset: Any) -> None:
    clusters = set()
    for part in _parts(dataset):
        if not isinstance(part, Revisioned) or not part._with_client(lambda client: client.origin):
            raise InvalidError(
                f"local=True cannot tell where the samples of this {type(part).__name__} are; "
                "use a kvd.torch.Dataset of a namespace that caches an origin"
            )
        clusters.add(part._with_client(lambda client: client._pool.cluster))
    if len(clusters) > 1:
        raise InvalidError("local=True needs all parts of the dataset in one cluster")


def _owners_of(dataset: Any, owners: Sequence[Owner], indices: Indices) -> Numbers:
    """Return, for each of `indices`, the position of its owner in `owners`."""
    if isinstance(dataset, Subset):
        _check_length(dataset, len(dataset.indices))
        return _owners_of(dataset.dataset, owners, np.asarray(dataset.indices, np.int64)[indices])
    if isinstance(dataset, ConcatDataset):
        bounds = [0, *dataset.cumulative_sizes]
        _check_length(dataset, bounds[-1])
        found = np.empty(len(indices), np.uint16)
        for part, start, end in zip(dataset.datasets, bounds, bounds[1:], strict=False):
            inside = (start <= indices) & (indices < end)
            found[inside] = _owners_of(part, owners, indices[inside] - start)
        return found
    table: OwnerTable = dataset._owners_of(owners)
    _check_length(dataset, len(table))
    return table[indices]


def _check_length(dataset: Any, length: int) -> None:
    if length != len(dataset):
        raise InvalidError(
            f"local=True cannot tell where the samples of this {type(dataset).__name__} are, "
            f"because it has {len(dataset)} samples for {length} keys; select with a Subset"
        )


def _windowed_samples(dataset: Any) -> FileSamples:
    samples = dataset._file_samples() if isinstance(dataset, Revisioned) else None
    if samples is None or len(samples) != len(dataset):
        raise InvalidError(
            f"window cannot be used with this {type(dataset).__name__}; use a TarDataset, "
            "JsonLinesDataset or TokenDataset directly, and select its files with a list of keys"
        )
    return samples


def advise_revisions(saved: list[str | None], current: list[str | None]) -> str:
    """Return the end of a message that says how to resume from the `saved` revisions."""
    if saved == current or not any(saved):
        return ""
    if not any(current):
        return "; if the dataset is now inside a wrapper class, copy its digest to the wrapper"
    if len(saved) == 1:
        return f"; create the dataset with revision={saved[0]!r}"
    return f"; create the datasets with the revisions {saved}, in this order"


def placement() -> tuple[int, int] | None:
    """Return this process's rank and the number of ranks, if it is part of a distributed job."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:  # set by torchrun
        return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    return None


def _called_by_accelerate() -> bool:
    """Report whether a loader that accelerate has prepared is using the sampler.

    Such a loader shards whatever its sampler yields, even a `DistributedSampler`, and does not tell
    the sampler. The call stack is the only evidence that holds for all of accelerate's settings.
    """
    # SkipBatchSampler also wraps loaders that are not prepared.
    return any(type(wrapper).__name__ != "SkipBatchSampler" for wrapper in _accelerate_wrappers())


def _accelerate_wrappers() -> list[Any]:
    """Return accelerate's loaders and batch samplers on the call stack, from the innermost."""
    return [
        frame.f_locals.get("self")
        for frame, _ in traceback.walk_stack(sys._getframe())
        if frame.f_globals.get("__name__") == "accelerate.data_loader"
    ]
