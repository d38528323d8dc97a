"""How the ranks of a job compare their loaders."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch.distributed as dist

from .._errors import InvalidError, RevisionMismatchError

T = TypeVar("T")

# Timing a batch costs a request to the store, so a longer pass is taken to overlap any other.
_TIMED_BATCHES = 32
_VERBS = {True: "finished", False: "restarted"}


def placement() -> tuple[int, int] | None:
    """Return this process's rank and the number of ranks, if it is part of a distributed job."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank(), dist.get_world_size()
    if "RANK" in os.environ and "WORLD_SIZE" in os.environ:  # set by torchrun
        return int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    return None


class Job:
    """The ranks that create one loader together. See `DataLoader` for `group` and `peers`."""

    def __init__(self, group: dist.ProcessGroup | None, peers: dist.ProcessGroup | None) -> None:
        self.group = group
        self._peers = peers
        self.rank = 0
        self.ranks = 1
        self.members = [0]
        """The global ranks of the peers."""
        self.is_leader = True
        """Whether this is the first of the peers."""
        self.check_group()
        if group is None:
            return
        self._peers = dist.group.WORLD if peers is None else peers
        if not (
            isinstance(group, dist.ProcessGroup) and isinstance(self._peers, dist.ProcessGroup)
        ):
            raise TypeError(
                "group and peers must be process groups that include this rank, "
                'such as mesh["dp"].get_group()'
            )
        self.rank = dist.get_rank(group)
        self.ranks = dist.get_world_size(group)
        self.members = dist.get_process_group_ranks(self._peers)
        self.is_leader = dist.get_rank(self._peers) == 0
        if not set(dist.get_process_group_ranks(group)) <= set(self.members):
            raise InvalidError("peers must include all ranks of group")

    def check_group(self) -> None:
        """Raise `InvalidError` if there are other ranks, which may have started only by now."""
        _, ranks = placement() or (0, 1)
        if self.group is None and ranks > 1:
            raise InvalidError(
                f"the job has {ranks} ranks, but the loader does not know which of them divide the "
                "data; create it after init_process_group, with group=torch.distributed.group.WORLD"
                ", or with the data-parallel group under tensor or pipeline parallelism"
            )

    def gather(self, call: Callable[[], T]) -> list[T]:
        """Return the result of `call` on each peer. If it fails on one, all raise an error."""
        if len(self.members) == 1:
            return [call()]
        outcomes: list[Any] = [None] * len(self.members)
        try:
            result = call()
        except Exception as error:
            dist.all_gather_object(outcomes, (None, repr(error)), self._peers)
            raise
        dist.all_gather_object(outcomes, (result, None), self._peers)
        for rank, (_, failure) in zip(self.members, outcomes, strict=True):
            if failure:
                raise InvalidError(f"the loader failed on rank {rank}: {failure}")
        return [result for result, _ in outcomes]

    def outcomes(self) -> Outcomes:
        """Return a new record that all peers share. It is a collective."""
        if len(self.members) == 1:
            return Outcomes()
        name = self.gather(uuid.uuid4)[0]
        return Outcomes(dist.distributed_c10d._get_default_store(), f"kvd/{name}")

    def check_equal(self, states: Sequence[Mapping[str, Any]]) -> None:
        """Raise an error unless the peers' states describe the same batches."""
        first, leader = states[0], self.members[0]
        for rank, state in zip(self.members, states, strict=True):
            # Revisions may differ in files that are not samples, so the digests decide.
            if state["digests"] != first["digests"] and state["revisions"] != first["revisions"]:
                raise RevisionMismatchError(
                    f"the ranks disagree about the samples: rank {leader} has the revisions "
                    f"{first['revisions']}, but rank {rank} has {state['revisions']}; restart the "
                    "job, or give all ranks the same ID or file as revision="
                )
            for name, value in state.items():
                if name != "revisions" and value != first[name]:
                    raise InvalidError(
                        f"the ranks disagree about {name}, and so would miss samples: it is "
                        f"{first[name]} on rank {leader}, but {value} on rank {rank}; give all "
                        "ranks the same dataset, arguments and state, or pass peers= if only some "
                        "of them load this data"
                    )


class _Outcome(NamedTuple):
    """How a pass has ended, and the times of its beginning and of its latest batch."""

    is_finished: bool
    began: int
    ended: int


class Outcomes:
    """Checks that all peers end a pass in the same way: they finish it, or they restart it.

    Ctrl-C can reach one rank before an epoch's last batch, and another after it. If both iterate
    again, one restarts the epoch and the other begins the next, so their shares overlap.

    A collective cannot check that, because the second rank would not join it. Instead, the first
    rank to end a pass records how in the job's store, and each other rank compares. None waits.
    Without a store, there is nothing to check.

    Passes conflict only if they overlap in time. One that had its last batch before another began
    shared no collective with it, so the rank was only looking at some batches by itself. Time is a
    counter in the store, which the beginning of each pass increments.
    """

    def __init__(self, store: Any = None, prefix: str = "") -> None:
        self._prefix = prefix
        self._store = store
        self._passes = Counter[int]()  # the number of the next record to compare with, by epoch
        self._began = 0
        self._ended = 0
        self._conflict = ""

    def begin(self) -> None:
        """Note that a pass begins."""
        self._began = self._ended = self._time(increment=1)

    def advance(self, batches: int) -> None:
        """Note that the caller has received this many batches of the pass, but not the last."""
        self._ended = self._time() if batches <= _TIMED_BATCHES else sys.maxsize

    def record(self, epoch: int, is_finished: bool) -> None:
        """Raise `InvalidError` if a peer has done otherwise, and from then on until `resolve`."""
        if self._store is not None and not self._conflict:
            ours = _Outcome(is_finished, self._began, self._time() if is_finished else self._ended)
            # The rank that serves the store may already have finished the job.
            with contextlib.suppress(dist.DistError):
                if self._has_conflict(epoch, ours):
                    self._conflict = (
                        f"this rank has {_VERBS[is_finished]} epoch {epoch}, but another has "
                        f"{_VERBS[not is_finished]} it"
                    )
        if self._conflict:
            raise InvalidError(
                f"the ranks are out of step: {self._conflict}; leave the loop on all ranks, and "
                f"call set_epoch({epoch}) on each. Also call that after looking at several "
                "batches on only one, while the others were iterating"
            )

    def resolve(self) -> None:
        """Note that the caller has selected an epoch."""
        self._conflict = ""

    def _time(self, increment: int = 0) -> int:
        if self._store is not None:
            with contextlib.suppress(dist.DistError):
                return int(self._store.add(f"{self._prefix}/time", increment))
        return 0

    def _has_conflict(self, epoch: int, ours: _Outcome) -> bool:
        """Compare with the first record of the same pass, and pass over those of earlier ones."""
        while True:
            first = self._publish(f"{self._prefix}/{epoch}/{self._passes[epoch]}", ours)
            agrees = first.is_finished == ours.is_finished
            if not agrees and ours.ended < first.began:
                return False  # that record is for this rank's next pass
            self._passes[epoch] += 1
            if agrees or ours.began <= first.ended:
                return not agrees

    def _publish(self, key: str, ours: _Outcome) -> _Outcome:
        """Return a record, which is ours if there was none. One that agrees lasts until our end."""
        expected, wanted = "", ours
        while True:
            expected = self._store.compare_set(key, expected, json.dumps(wanted)).decode()
            first = _Outcome(*json.loads(expected))
            if first.is_finished != ours.is_finished or first.ended >= ours.ended:
                return first
            wanted = first._replace(ended=ours.ended)
