"""How the ranks of a job compare their loaders."""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from .._datasets.base import placement
from .._errors import InvalidError, RevisionMismatchError
from .epochs import PEERS, EpochCheck

T = TypeVar("T")

_NCCL = "cuda:nccl"  # in the configuration of a group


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
        try:
            result = call()
        except Exception as error:
            self._all_gather((None, repr(error)))
            raise
        outcomes = self._all_gather((result, None))
        for rank, (_, failure) in zip(self.members, outcomes, strict=True):
            if failure:
                raise InvalidError(f"the loader failed on rank {rank}: {failure}")
        return [result for result, _ in outcomes]

    def _all_gather(self, value: object) -> list[Any]:
        assert self._peers
        values: list[Any] = [None] * len(self.members)
        # PyTorch sends objects through the CPU if the group can, and else through the current GPU.
        needs_gpu = dist.get_backend_config(self._peers) == _NCCL
        with torch.cuda.device(_gpu_of(self._peers)) if needs_gpu else contextlib.nullcontext():
            dist.all_gather_object(values, value, self._peers)
        return values

    def _wait_for_collectives(self) -> None:
        """Wait for the collectives that NCCL has queued on the caller's stream."""
        for group in self.group, self._peers:
            if group and _NCCL in dist.get_backend_config(group) and _has_used_cuda():
                torch.cuda.current_stream(_gpu_of(group)).synchronize()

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
        return EpochCheck(groups, store, self._wait_for_collectives)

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


def _has_used_cuda() -> bool:
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def _gpu_of(group: dist.ProcessGroup) -> int:
    """Return the GPU with which this rank takes part in a group.

    The current GPU is 0 in every process that has not selected one, so it cannot decide alone.
    """
    if group.bound_device_id is not None:
        return group.bound_device_id.index
    count = torch.cuda.device_count()
    local = int(os.environ.get("LOCAL_RANK", dist.get_rank())) % count
    if not _has_used_cuda():
        return local
    if selected := torch.cuda.current_device():
        return selected
    # Asking for a GPU's name initializes CUDA without a context, and loading a checkpoint can leave
    # a stray context on GPU 0.
    in_use = [gpu for gpu in range(count) if torch._C._cuda_hasPrimaryContext(gpu)]
    return local if local in in_use or not in_use else in_use[0]
