"""How the ranks of a job compare their loaders."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import torch.distributed as dist

from .._datasets.base import placement
from .._errors import InvalidError, RevisionMismatchError
from .epochs import PEERS, EpochCheck

T = TypeVar("T")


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

    def epoch_check(self) -> EpochCheck:
        """Return a new check that all peers share. It is a collective."""
        if len(self.members) == 1:
            return EpochCheck({})
        assert self.group and self._peers
        groups = {PEERS: self._peers}
        if self.group is not self._peers:
            first_rank = min(dist.get_process_group_ranks(self.group))
            groups[f"group-{first_rank}"] = self.group
        name = self.gather(uuid.uuid4)[0]
        shared = dist.distributed_c10d._get_default_store()
        store = dist.PrefixStore(f"kvd/{name}", shared)  # type: ignore[attr-defined]
        return EpochCheck(groups, store)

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
