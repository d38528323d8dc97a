"""The storage writer for `dcp.save` and `dcp.async_save`."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import os
import pickle
import threading
import uuid
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.checkpoint import filesystem, storage
from torch.distributed.checkpoint.metadata import Metadata, StorageMeta
from torch.distributed.checkpoint.planner import SavePlan, SavePlanner, WriteItem
from torch.distributed.checkpoint.storage import WriteResult

from .._client import Client
from .._errors import InvalidError
from . import directory, stage
from .items import ItemWriter

# A rank writes several files at once, so that it uses several cores and nodes.
_MAX_FILES = 4
_MIN_FILE_SIZE = 64 << 20


class _Assignment(NamedTuple):
    """What the coordinator tells a rank."""

    rank: int
    save_id: str
    proposed_id: str | None  # the ID that the rank itself has proposed


class _Save(threading.local):
    """The save that a thread performs. DCP gives each asynchronous save a thread of its own."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.prefix = directory.prefix_of(path)
        self.id = uuid.uuid4().hex


class StorageWriter(storage.StorageWriter):
    """Stores a checkpoint of `torch.distributed.checkpoint` (DCP) through kvd.

    Pass it as `storage_writer` to `dcp.save` or `dcp.async_save`. PyTorch can read the result
    without kvd. `Checkpoints` is simpler for a job that saves every so many steps.

    `dcp.save` copies the tensors through the process's 128 MiB of pinned memory. `dcp.async_save`
    first copies the whole state to pinned memory, so the job may change the state as soon as that
    call returns. The process keeps the memory, and reuses it once the save has ended. If the host
    or the container lacks the memory, `dcp.async_save` raises `ExhaustedError`. Tensors that are
    not plain and dense, or shards of such tensors, are instead copied on their own device.

    As with any writer, only the future that `dcp.async_save` returns reports that save's failure.

    The file `.metadata` is written last, and only if all ranks have stored their data. Each save
    gives its data files new names. If the path already has a checkpoint, that one thus stays whole
    until `.metadata` is replaced, and its files are deleted afterward.

    Args:
        url: The job's directory, or a writable client of it. Use the same one for all checkpoints
            of a job, so that their saves and deletes reach the bucket in order.
        path: The checkpoint's directory relative to `url`, such as "step-100". A `checkpoint_id`
            that is passed to DCP replaces it.
    """

    __module__ = "kvd.torch"

    # With the methods of the same names, these make the writer DCP's `AsyncStager`.
    _synchronize_after_execute = False
    should_synchronize_after_execute = False

    def __init__(self, url: str | Client, path: str | os.PathLike[str] = "") -> None:
        self._path = path
        self._save = _Save(path)
        self._client = directory.connect(url, writable=True)
        self._leases: list[stage.Lease] = []
        self._was_distributed = False  # when the latest state was staged

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_leases": [], "_save": None}  # DCP can pass a save to another process

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _save=_Save(state["_path"]))

    @property
    def checkpoint_id(self) -> str:
        return directory.url_of(self._client, self._save.prefix)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return False  # a path means nothing without the job's directory

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id:
            self._save.prefix = directory.prefix_of(checkpoint_id)

    def stage(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        self._leases = [lease for lease in self._leases if lease.is_active]
        self._was_distributed = dist.is_initialized()
        staged, lease = stage.stage(state_dict)
        self._leases = [*self._leases, lease]
        return staged

    def synchronize_staging(self) -> None:
        pass

    def close(self) -> None:
        pass

    def storage_meta(self) -> StorageMeta:
        return StorageMeta(checkpoint_id=self.checkpoint_id, save_id=self._save.id)

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        # Without a process group, DCP would store one rank's shards as a whole checkpoint.
        if self._was_distributed and not dist.is_initialized():
            raise InvalidError(
                f"destroy_process_group has cut off the save to {self.checkpoint_id}; wait for the "
                "save before that call"
            )
        if not kwargs.get("use_collectives", True):
            raise InvalidError(
                "kvd cannot save with use_collectives=False, because no rank would know when the "
                "checkpoint is complete; omit that argument"
            )

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        self._save.id = uuid.uuid4().hex
        return dataclasses.replace(plan, storage_data=self._save.id)

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        return [
            dataclasses.replace(
                plan, storage_data=_Assignment(rank, self._save.id, plan.storage_data)
            )
            for rank, plan in enumerate(plans)
        ]

    def write_data(
        self, plan: SavePlan, planner: SavePlanner
    ) -> torch.futures.Future[list[WriteResult]]:
        rank, save_id, proposed_id = plan.storage_data
        if proposed_id != self._save.id:  # the planner has reused the plan of an earlier save
            save_id = self._save.id
        leases = [lease for lease in self._leases if lease.is_active]
        items = ItemWriter(planner, leases)
        results: list[WriteResult] = []
        prefix = self._save.prefix
        url = self.checkpoint_id

        def write_file(number: int, share: Sequence[WriteItem]) -> None:
            name = f"__{rank}_{number}.{save_id}.distcp"
            with self._client.open(prefix + name, "wb") as file:
                spans = items.write(file, share)
            for item, span in zip(share, spans, strict=True):
                where = filesystem._StorageInfo(name, span.start, len(span))
                results.append(WriteResult(item.index, len(span), (url, where)))

        try:
            _run_together(write_file, _divide(plan.items), items.stop)
        finally:
            # If the writer serves several saves at once, we cannot tell which lease is ours. It
            # then ends once DCP has dropped the staged state.
            if len(leases) == 1:
                leases[0].end()
        future = torch.futures.Future[list[WriteResult]]()
        future.set_result(results)
        return future

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        metadata.storage_data = {}
        for result in itertools.chain.from_iterable(results):
            path, metadata.storage_data[result.index] = result.storage_data
            if path != self.checkpoint_id:
                raise InvalidError(f"the ranks save to both {path} and {self.checkpoint_id}")
        metadata.storage_meta = self.storage_meta()
        if version := getattr(filesystem, "CURRENT_DCP_VERSION", None):
            metadata.version = version
        replaced = directory.data_files(self._client, self._save.prefix)
        replaced -= {info.relative_path for info in metadata.storage_data.values()}
        self._client.put(self._save.prefix + directory.METADATA, pickle.dumps(metadata))
        self._client.delete_many(self._save.prefix + name for name in sorted(replaced))


def _size_of(item: WriteItem) -> int:
    data = item.tensor_data
    return math.prod(data.chunk.sizes) * data.properties.dtype.itemsize if data else 0


def _divide(items: list[WriteItem]) -> list[list[WriteItem]]:
    """Return the items of each file. They keep their order, which is also that of the stage."""
    sizes = list(map(_size_of, items))
    total = sum(sizes)
    count = max(1, min(_MAX_FILES, total // _MIN_FILE_SIZE))
    files: list[list[WriteItem]] = [[] for _ in range(count)]
    done = 0
    for item, size in zip(items, sizes, strict=True):
        files[(done + size // 2) * count // (total + 1)].append(item)
        done += size
    return [file for file in files if file]


def _run_together(
    function: Callable[[int, Any], None], shares: Sequence[Any], stop: Callable[[], None]
) -> None:
    """Call `function(number, share)` for all shares at once. The first error calls `stop`.

    A save must go on while Python exits, when executors refuse tasks, and some versions refuse new
    threads too. So this thread takes every share that no other thread has taken.
    """
    remaining = list(enumerate(shares))
    errors: list[BaseException] = []

    def work() -> None:
        try:
            while not errors:
                try:
                    task = remaining.pop()
                except IndexError:
                    return
                function(*task)
        except BaseException as error:
            errors.append(error)
            stop()

    threads = []
    with contextlib.suppress(RuntimeError):
        for _ in shares[1:]:
            thread = threading.Thread(target=work, name="kvd-save")
            thread.start()
            threads.append(thread)
    work()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
