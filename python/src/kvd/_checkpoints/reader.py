"""The storage reader for `dcp.load`."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import io
import math
import os
import pickle
import uuid
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch.distributed.checkpoint import storage
from torch.distributed.checkpoint.metadata import Metadata, StorageMeta
from torch.distributed.checkpoint.planner import LoadItemType, LoadPlan, LoadPlanner, ReadItem

from .._agent.batch import batched
from .._agent.inbound import Read, read_tensors
from .._base.tensor_bytes import await_copies
from .._client import Client
from .._datasets.prefetch import Prefetcher
from .._errors import ChangedError, FormatError, InvalidError, NotFoundError
from .._types import MAX_KEYS, encode_key
from . import archive, directory

_DECODE_BYTES = 64 << 20  # of the items that are read together for PyTorch to decode


class _Extent(NamedTuple):
    """Where an item is."""

    key: str
    offset: int
    size: int


class StorageReader(storage.StorageReader):
    """Loads a checkpoint of `torch.distributed.checkpoint` (DCP) through kvd.

    Pass it as `storage_reader` to `dcp.load`. It reads the checkpoints of `StorageWriter` and of
    PyTorch's `FileSystemWriter`, with any number of ranks. `.metadata` is a pickle, so load only
    checkpoints that you trust, as with PyTorch's own reader.

    A rank fetches all that it needs at once, and copies it to its tensors through the process's 128
    MiB of pinned memory. If the rank needs only some rows of a stored shard, it reads only those.
    If it needs only some columns, it reads the whole shard, and PyTorch decodes that.

    A load whose checkpoint is replaced or deleted meanwhile fails. As in any failed load, some
    tensors may have been changed by then.

    Args:
        url: The job's directory, or a client of it.
        path: The checkpoint's directory relative to `url`, such as "step-100". A `checkpoint_id`
            that is passed to DCP replaces it.
    """

    __module__ = "kvd.torch"

    def __init__(self, url: str | Client, path: str | os.PathLike[str] = "") -> None:
        self._prefix = directory.prefix_of(path)
        self._client = directory.connect(url, writable=False)
        self._digest = b""  # of the .metadata that this rank has read
        self._storage_data: dict[Any, Any] = {}

    @property
    def checkpoint_id(self) -> str:
        return directory.url_of(self._client, self._prefix)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return False  # a path means nothing without the job's directory

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        if checkpoint_id:
            self._prefix = directory.prefix_of(checkpoint_id)

    # Without **kwargs, DCP does not look for the metadata of single ranks if this fails.
    def read_metadata(self) -> Metadata:
        try:
            pickled = self._client.get(self._prefix + directory.METADATA)
        except NotFoundError:
            raise NotFoundError(
                f"{self.checkpoint_id} has no complete checkpoint: it lacks {directory.METADATA}"
            ) from None
        self._digest = hashlib.sha256(pickled).digest()
        metadata: Metadata = pickle.loads(pickled)
        metadata.storage_meta = metadata.storage_meta or StorageMeta()
        metadata.storage_meta.load_id = uuid.uuid4().hex
        return metadata

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        self._storage_data = metadata.storage_data

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return dataclasses.replace(plan, storage_data=self._digest)

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        if len({plan.storage_data for plan in plans}) > 1:
            raise ChangedError(
                f"the ranks have found different checkpoints at {self.checkpoint_id}; give all of "
                "them the same path, and load it again if it was being replaced"
            )
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> torch.futures.Future[None]:
        located = sorted(((self._locate(item), item) for item in plan.items), key=lambda p: p[0])
        keys = list({extent.key: None for extent, _ in located})
        before = [self._client.stat(key) for key in keys]
        self._read(located, planner)
        # PyTorch's own writer reuses the names of its files.
        if before != [self._client.stat(key) for key in keys]:
            raise ChangedError(f"{self.checkpoint_id} changed during the load; load it again")
        future = torch.futures.Future[None]()
        future.set_result(None)
        return future

    def _locate(self, item: ReadItem) -> _Extent:
        info = self._storage_data[item.storage_index]
        if getattr(info, "transform_descriptors", None):
            raise FormatError(
                f"{self.checkpoint_id} was saved with an extension of DCP, such as compression; "
                "mount the directory, and load it with PyTorch's FileSystemReader"
            )
        return _Extent(self._prefix + info.relative_path, info.offset, info.length)

    def _read(self, located: list[tuple[_Extent, ReadItem]], planner: LoadPlanner) -> None:
        layouts = self._describe([e for e, item in located if item.type == LoadItemType.TENSOR])
        reads = []
        to_decode: dict[_Extent, list[ReadItem]] = {}
        for extent, item in located:
            stored = layouts.get(extent)
            if stored and (read := _plan_read(extent, stored, item, planner)):
                reads.append(read)
            else:
                to_decode.setdefault(extent, []).append(item)

        # The nodes fetch what they lack of all ranges, while we read only a few at a time.
        prefetcher = Prefetcher(self._client)
        try:
            if self._client.origin:
                whole = [(encode_key(key), offset, size) for key, offset, size in to_decode]
                prefetcher.start([*(read.range for read in reads), *whole])
            read_tensors(self._client._pool, self._client._scope, reads)
            for extents in batched(to_decode, MAX_KEYS, lambda extent: extent.size, _DECODE_BYTES):
                for extent, data in zip(extents, self._client.get_ranges(extents), strict=True):
                    _decode(data, to_decode[extent], planner)
        finally:
            prefetcher.close()

    def _describe(self, extents: list[_Extent]) -> dict[_Extent, archive.Stored | None]:
        """Read both ends of some archives, and return the layouts of their tensors."""
        extents = list(dict.fromkeys(extents))
        ranges: list[tuple[str, int, int]] = []
        for key, offset, size in extents:
            edge = min(size, archive.EDGE_SIZE)
            ranges += (key, offset, edge), (key, offset + size - edge, edge)
        edges = iter(self._client.get_ranges(ranges))
        return {e: archive.describe(next(edges), next(edges), e.size) for e in extents}


def _plan_read(
    extent: _Extent, stored: archive.Stored, item: ReadItem, planner: LoadPlanner
) -> Read | None:
    """Return the read for an item, if the elements that it wants lie together in the archive."""
    if not _is_within(item, stored.shape) or not math.prod(item.lengths):
        return None
    # PyTorch's writer keeps a tensor's strides, so a transposed one is stored column by column.
    order = sorted(range(len(stored.shape)), key=lambda dimension: -stored.strides[dimension])
    count = 1
    for dimension in reversed(order):
        if item.lengths[dimension] > 1 and stored.strides[dimension] != count:
            return None
        count *= item.lengths[dimension]
    skipped = sum(n * s for n, s in zip(item.storage_offsets, stored.strides, strict=True))
    offset = extent.offset + stored.offset + skipped * stored.dtype.itemsize
    resolved: list[torch.Tensor] = []

    def target() -> torch.Tensor:
        resolved.append(_resolve(item, planner))
        return resolved[0].permute(order)

    def done(_: torch.Tensor) -> None:
        planner.commit_tensor(item, resolved.pop())

    where = encode_key(extent.key), offset, count * stored.dtype.itemsize
    return Read(where, stored.dtype, target, done)


def _is_within(item: ReadItem, shape: Sequence[int]) -> bool:
    ends = [start + n for start, n in zip(item.storage_offsets, item.lengths, strict=True)]
    return len(ends) == len(shape) and all(end <= n for end, n in zip(ends, shape, strict=True))


def _resolve(item: ReadItem, planner: LoadPlanner) -> torch.Tensor:
    target = planner.resolve_tensor(item).detach()
    if target.shape != item.lengths:
        raise InvalidError(
            f"cannot load {item.dest_index.fqn!r}: the planner has given a tensor of shape "
            f"{tuple(target.shape)} for {tuple(item.lengths)} elements"
        )
    await_copies(target)
    return target


def _decode(data: bytes, items: list[ReadItem], planner: LoadPlanner) -> None:
    """Load the items that want parts of one stored item, as PyTorch's reader does."""
    load = functools.cache(lambda: torch.load(io.BytesIO(data), "cpu", weights_only=True))
    for item in items:
        if item.type == LoadItemType.BYTE_IO:
            planner.load_bytes(item, io.BytesIO(data))
            continue
        part = load()
        for dimension, length in enumerate(item.lengths):
            if length != part.shape[dimension]:
                part = part.narrow(dimension, item.storage_offsets[dimension], length)
        target = _resolve(item, planner)
        target.copy_(part)
        planner.commit_tensor(item, target)
