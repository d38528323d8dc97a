"""Deals the samples of each step to the ranks beside their owners.

The method is from Yang and Cong, "Accelerating Data Loading in Deep Neural Network Training",
HiPC 2019. See docs/design/clients.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

Numbers = NDArray[np.uint16]  # of owners or hosts; NumPy sorts this type in linear time
Indices = NDArray[np.int64]

_BLOCK = 1 << 16  # samples that are dealt at a time, so that they stay in the CPU's cache


class Owner(NamedTuple):
    """What determines the objects that a node caches."""

    id: int
    weight: int


class OwnerTable(Protocol):
    """The owner of each sample of a dataset, as a position in a list of owners."""

    def __len__(self) -> int: ...

    def __getitem__(self, indices: Indices, /) -> Numbers: ...


class OwnerMap(NamedTuple):
    """Where a job's samples and ranks are. Hosts are numbered from zero."""

    owners: list[Owner]
    owner_hosts: list[int]
    """The host of each owner. Those without ranks have the number after the last host."""
    rank_hosts: list[int]

    @classmethod
    def of(cls, owners: Sequence[Owner], local_ids: Sequence[Sequence[int]]) -> OwnerMap:
        """Group the ranks by host, given the IDs of the owners that are local to each."""
        hosts: dict[int, int] = {}  # by owner ID
        rank_hosts = []
        count = 0
        for ids in local_ids:
            host = next((hosts[i] for i in ids if i in hosts), count)
            count = max(count, host + 1)
            rank_hosts.append(host)
            for i in ids:
                hosts.setdefault(i, host)
        return cls(list(owners), [hosts.get(owner.id, count) for owner in owners], rank_hosts)

    def deal(self, indices: Indices, sample_owners: Numbers, batch_size: int, rank: int) -> Indices:
        """Return one rank's indices.

        Args:
            indices: Those of all ranks, a multiple of their number. A step is the next `batch_size`
                for each rank, or what is left.
            sample_owners: For each of `indices`, the position in `owners` of its owner.
        """
        ranks = len(self.rank_hosts)
        step = batch_size * ranks
        whole = len(indices) // step * step
        block = max(_BLOCK // step, 1) * step
        blocks = [(start, min(start + block, whole)) for start in range(0, whole, block)]
        if whole < len(indices):
            blocks.append((whole, len(indices)))

        owner_hosts = np.array(self.owner_hosts, np.uint16)
        ranks_by_host = np.bincount(self.rank_hosts, minlength=max(self.rank_hosts) + 2)
        host = self.rank_hosts[rank]
        ranks_before = int(ranks_by_host[:host].sum())
        turn = self.rank_hosts[:rank].count(host)
        shares = [indices[:0]]
        for start, end in blocks:
            steps = indices[start:end].reshape(-1, min(step, end - start))
            hosts = owner_hosts[sample_owners[start:end]].reshape(steps.shape)
            size = steps.shape[1] // ranks
            seats = _seat(steps, hosts, ranks_by_host * size)
            ours = seats[:, ranks_before * size :][:, : ranks_by_host[host] * size]
            # The host's ranks take turns, which spreads the remote samples among them.
            shares.append(ours[:, turn :: ranks_by_host[host]].flatten())
        return np.concatenate(shares)


def _seat(steps: Indices, hosts: Numbers, quotas: NDArray[np.intp]) -> Indices:
    """Reorder each row of `steps` so that it has `quotas[h]` samples for each host h in turn.

    A host gets as many of its own samples as it can. The surplus fills the remaining seats.
    """
    rows = np.arange(len(steps))[:, None]
    columns = np.arange(steps.shape[1])
    cells = rows * len(quotas) + hosts
    counts = np.bincount(cells.ravel(), minlength=len(steps) * len(quotas)).reshape(len(steps), -1)
    kept = np.minimum(counts, quotas)

    order = np.argsort(hosts, axis=1, kind="stable")
    by_host = steps[rows, order]
    kept_ends = counts.cumsum(axis=1) - counts + kept
    stays = columns < kept_ends[rows, hosts[rows, order]]

    filled_ends = quotas.cumsum() - quotas + kept
    is_filled = columns < np.repeat(filled_ends, quotas, axis=1)
    seats = np.empty_like(steps)
    # Both masks select equally many in each row, and for each host.
    seats[is_filled] = by_host[stays]
    seats[~is_filled] = by_host[~stays]
    return seats
