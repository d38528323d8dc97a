"""What the training process tells the cache, and asks of it."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from .._agent.connection import Connection, Op
from .._agent.meter import IDLE, WAIT
from .._base.log import log
from .._datasets.base import BaseDataset
from .._datasets.locality import Owner, OwnerMap
from .._datasets.samples import FileSamples
from .._datasets.windows import WindowHints
from .._errors import Error, InvalidError
from .job import Job
from .layout import Layout, stored_samples
from .plan import Cursor, Plan

_CHECKS_PER_WINDOW = 16


class Hints:
    """Keeps the windows of all sources in the cache. One rank does so for the job."""

    def __init__(self, plan: Plan, window: int) -> None:
        self._plan = plan
        self._interval = window / plan.layout.root.sample_size / _CHECKS_PER_WINDOW
        self._checked: tuple[int, float] | None = None  # the latest epoch and interval
        self._hints = {
            number: WindowHints(stored)
            for number, source in enumerate(plan.layout.sources)
            if isinstance(stored := stored_samples(source), FileSamples)
        }

    def advance(self, cursor: Cursor) -> None:
        """Note that the job has finished with the samples before `cursor`."""
        interval = cursor.epoch, cursor.position // self._interval
        if interval == self._checked:
            return
        windows = self._plan.windows_at(cursor)
        for number, hints in self._hints.items():
            self._plan.layout.sources[number]._outages.run(hints.send, windows.get(number))
        self._checked = interval


class LoopTimer:
    """Reports the training loop's waits to the status page, through each client that it reads."""

    def __init__(self, layout: Layout) -> None:
        ours = (source for source in layout.sources if isinstance(source, BaseDataset))
        self._datasets = list({id(each._source.client._pool): each for each in ours}.values())

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        meters = []
        # Another thread may be prefetching for the loop, and then waits although the loop does not.
        if threading.current_thread() is threading.main_thread():
            with contextlib.suppress(Error):  # the workers can still deliver the batch
                meters = [dataset._meter(loop=True) for dataset in self._datasets]
        for meter in meters:
            meter.enter(WAIT)
        try:
            yield
        finally:
            for meter in meters:
                meter.enter(IDLE)


def agree_on_owners(job: Job, layout: Layout) -> OwnerMap:
    """Return the same map on all ranks, even if they see different nodes. It is a collective."""
    if job.ranks != len(job.members):
        raise InvalidError(
            "local=True cannot be used with tensor or pipeline parallelism, because ranks that "
            "need the same samples may be on different hosts; omit it"
        )

    def describe_host() -> tuple[int, list[int], list[Owner]]:
        nodes = list_owners(layout)
        local_ids = [node["id"] for node in nodes if node["local"]]
        owners = [Owner(node["id"], node["weight"]) for node in nodes] if job.rank == 0 else []
        return job.rank, local_ids, owners

    _, local_ids, owners = zip(*sorted(job.gather(describe_host)), strict=True)
    if job.is_leader and not any(local_ids):
        log.warning("local=True has no effect, because no rank has a kvd node on its host")
    return OwnerMap.of(owners[0], local_ids)


def list_owners(layout: Layout) -> list[dict[str, Any]]:
    """Return the ID and weight of each node that caches the sources, and whether it is local."""
    clients = []
    for source in layout.sources:
        stored = stored_samples(source)
        if stored is None or not stored.client.origin:
            raise InvalidError(
                f"local=True cannot tell where the samples of this {type(source).__name__} are; "
                "use kvd's datasets of a bucket or directory, and select samples with a Subset"
            )
        clients.append(stored.client)
    if len({client._pool.cluster for client in clients}) > 1:
        raise InvalidError("local=True needs all parts of the dataset in one cluster")
    request = Connection.call, Op.OWNERS, (), None, clients[0]._scope
    _, trailer = layout.sources[0]._outages.run(clients[0]._pool.run, *request)
    return list(trailer["result"])
