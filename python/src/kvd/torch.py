"""PyTorch datasets whose samples are the values of kvd keys."""

from __future__ import annotations

import array
import hashlib
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from multiprocessing.reduction import ForkingPickler
from typing import Any, Generic, TypeVar, cast

import torch
import torch.distributed as dist
import torch.utils.data
from torch.utils.data._utils.collate import default_collate_fn_map

from ._batch import PinnedFetcher, batched, pack_pinned, pinned_key
from ._client import Client
from ._connection import MAX_KEYS
from ._errors import InvalidError, NotFoundError
from ._types import Info, Key, decode_key, encode_key, require_positive

__all__ = ["DataLoader", "Dataset", "IterableDataset"]

T = TypeVar("T")

# Convert views in samples to bytes. PyTorch would otherwise collate a view as a sequence of
# integers, and wait forever for a batch that a worker failed to pickle.
default_collate_fn_map.setdefault(memoryview, lambda views, **_: list(map(bytes, views)))
ForkingPickler.register(memoryview, lambda view: (bytes, (view.tobytes(),)))


class _Samples(Generic[T]):
    """The keys of a dataset, and the means to turn them into samples.

    The keys are packed into one byte string. With a list, reference counting would gradually copy
    them into every forked worker.
    """

    def __init__(
        self,
        client: Client,
        keys: Key | Iterable[Key | Info],
        transform: Callable[[str, Any], T] | None,
        views: bool,
    ) -> None:
        if not isinstance(client, Client):
            raise TypeError(f"client must be a kvd.Client, not {type(client).__name__}")
        self.fetcher = PinnedFetcher(client._pool, client._default_level, views=True)
        self._transform, self._views = transform, views
        self._offsets = array.array("Q", [0])
        records, digest = bytearray(), hashlib.sha256()
        for item in client.list(keys) if isinstance(keys, str | bytes) else keys:
            key, pin = (item.key, item.pin) if isinstance(item, Info) else (item, b"")
            records += pack_pinned(encode_key(key), pin)
            digest.update(encode_key(key) + b"\0")
            self._offsets.append(len(records))
        if not records and isinstance(keys, str | bytes):
            raise NotFoundError(f"no keys start with {keys!r} in namespace {client.namespace!r}")
        self._records, self.digest = bytes(records), digest.hexdigest()[:16]

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def records(self, indices: Iterable[int]) -> list[bytes]:
        records, offsets = self._records, self._offsets
        checked = map(range(len(self)).__getitem__, indices)  # resolves negative indices
        return [records[offsets[i] : offsets[i + 1]] for i in checked]

    def convert(self, record: bytes, view: memoryview) -> T:
        # Copying one value at a time keeps it in the CPU cache for the transform.
        data = view if self._views else view.tobytes()
        if self._transform is None:
            return cast(T, data)
        key = decode_key(pinned_key(record))
        try:
            return self._transform(key, data)
        except StopIteration as error:  # propagating it would silently truncate the batch
            raise RuntimeError(f"transform raised StopIteration for key {key!r}") from error


class Dataset(torch.utils.data.Dataset[T]):
    """A map-style dataset that fetches each batch with one call.

    Args:
        client: The client for the dataset's namespace.
        keys: A prefix to list, or an iterable of keys or results of `Client.list`.
        transform: Makes a sample from a key and its value. By default, the value is the sample.
        views: Pass values to `transform` as `memoryview` instead of `bytes`, which saves a copy.
            See `Client.get_views`.

    Raises:
        NotFoundError: No key has the prefix.
    """

    def __init__(
        self,
        client: Client,
        keys: Key | Iterable[Key | Info] = "",
        transform: Callable[[str, Any], T] | None = None,
        *,
        views: bool = False,
    ) -> None:
        self._samples = _Samples(client, keys, transform, views)

    def __len__(self) -> int:
        return len(self._samples)

    def __getitem__(self, index: int) -> T:
        return self._fetch([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[T]:
        if type(self).__getitem__ is not Dataset.__getitem__:  # respect a subclass's override
            return [self[index] for index in indices]
        return self._fetch(indices)

    def _fetch(self, indices: Sequence[int]) -> list[T]:
        records = self._samples.records(indices)
        return list(map(self._samples.convert, records, self._samples.fetcher.fetch_all(records)))


class IterableDataset(torch.utils.data.IterableDataset[T]):
    """A prefetching dataset that is shuffled, sharded by rank and worker, and resumable.

    Each rank gets the same samples as it would from `DistributedSampler`, so all ranks have the
    same length. Call `set_epoch` before each epoch.

    Args:
        client, keys, transform, views: See `Dataset`.
        shuffle: Use a different random order in each epoch.
        seed: Determines the order. It must be the same on all ranks.
        drop_last: Equalize the ranks by dropping samples instead of repeating some.
        rank, world_size: The defaults come from `torch.distributed`.
        prefetch: The number of samples that each worker reads ahead.
    """

    def __init__(
        self,
        client: Client,
        keys: Key | Iterable[Key | Info] = "",
        transform: Callable[[str, Any], T] | None = None,
        *,
        views: bool = False,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        rank: int | None = None,
        world_size: int | None = None,
        prefetch: int = 64,
    ) -> None:
        require_positive(prefetch=prefetch)
        self._rank, self._world_size = _placement(rank, world_size)
        self._samples = _Samples(client, keys, transform, views)
        self._shuffle, self._seed, self._drop_last = shuffle, seed, drop_last
        self._fetch_size = min((prefetch + 1) // 2, MAX_KEYS)
        self._batch_size = 1  # set by DataLoader
        # Positions count the samples of all ranks, so they remain valid with another world size.
        self._position = 0
        # Shared memory makes updates visible to persistent workers. _start is the position at which
        # the next iteration begins. Workers set _untracked if the loader is not a kvd DataLoader,
        # in which case the position is unknown.
        shared = torch.zeros(3, dtype=torch.int64).share_memory_()  # type: ignore[no-untyped-call]
        self._epoch, self._start, self._untracked = shared
        self._tracked_by_loader = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        # Deep copies and ordinary pickles put tensors in private memory.
        vars(self).update(state)
        for tensor in self._epoch, self._start, self._untracked:
            tensor.share_memory_()

    def __len__(self) -> int:
        """Return the number of samples that this rank gets in a whole epoch."""
        return self._per_rank(len(self._samples))

    def set_epoch(self, epoch: int) -> None:
        """Select the order of an epoch. A restored position within that epoch is kept."""
        if epoch != self.epoch:
            self._seek(epoch, 0)

    @property
    def epoch(self) -> int:
        return int(self._epoch)

    def state_dict(self) -> dict[str, Any]:
        """Return the epoch and the position within it, which are the same on all ranks."""
        if self._untracked or torch.utils.data.get_worker_info():
            raise InvalidError("saving the position with workers requires kvd.torch.DataLoader")
        return {"epoch": self.epoch, "position": self._position, **self._order_settings()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Make the next iteration continue from `state`, with any number of ranks and workers."""
        for name, value in self._order_settings().items():
            if state[name] != value:
                raise InvalidError(f"cannot resume: {name} changed from {state[name]} to {value}")
        self._seek(state["epoch"], state["position"])

    def __iter__(self) -> Iterator[T]:
        indices = self._indices()
        worker = torch.utils.data.get_worker_info()
        if worker is None:
            return self._track(self._read(indices), 1)
        self._untracked.fill_(not self._tracked_by_loader)
        # Assign batches to the workers round-robin. The loader collects them in the same order, so
        # this rank's samples keep their order.
        batch = torch.arange(len(indices)) // self._batch_size
        return self._read(indices[batch % worker.num_workers == worker.id])

    def _order_settings(self) -> dict[str, Any]:
        return {"seed": self._seed, "shuffle": self._shuffle, "keys": self._samples.digest}

    def _seek(self, epoch: int, position: int) -> None:
        self._position = position
        self._epoch.fill_(epoch)
        self._start.fill_(position)
        self._untracked.zero_()

    def _per_rank(self, samples: int) -> int:
        return (samples + (0 if self._drop_last else self._world_size - 1)) // self._world_size

    def _indices(self) -> torch.Tensor:
        """Return this rank's share of the rest of the epoch."""
        total, start = len(self._samples), int(self._start)
        steps = torch.arange(self._per_rank(total - start))
        positions = (start + self._rank + steps * self._world_size) % max(total, 1)
        if not self._shuffle:
            return positions
        generator = torch.Generator().manual_seed(self._seed + self.epoch)
        return torch.randperm(total, generator=generator)[positions]

    def _read(self, indices: torch.Tensor) -> Iterator[T]:
        batches = map(self._samples.records, batched(indices.tolist(), self._fetch_size))
        for records, views in self._samples.fetcher.prefetch(batches, depth=2):
            yield from map(self._samples.convert, records, views)

    def _track(self, items: Iterator[T], samples_per_item: int) -> Iterator[T]:
        """Advance the position as the training loop receives `items`."""
        self._position, total = int(self._start), len(self._samples)
        for item in items:
            self._position = min(total, self._position + samples_per_item * self._world_size)
            yield item
        self._start.zero_()


class DataLoader(torch.utils.data.DataLoader[T]):
    """A `torch.utils.data.DataLoader` that tracks an `IterableDataset`'s position for resuming.

    Workers run ahead of the training loop, so only the loader knows which samples were consumed.
    It also makes the batches independent of the number of workers.
    """

    dataset: IterableDataset[T]

    def __init__(self, dataset: IterableDataset[T], *args: Any, **kwargs: Any) -> None:
        if not isinstance(dataset, IterableDataset):
            raise TypeError("kvd.torch.DataLoader requires a kvd.torch.IterableDataset")
        if not kwargs.get("in_order", True):
            raise InvalidError("the dataset position cannot be tracked with in_order=False")
        super().__init__(dataset, *args, **kwargs)

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        dataset = self.dataset
        if not self.num_workers:
            return super().__iter__()  # the dataset counts its own samples
        dataset._batch_size, dataset._tracked_by_loader = self.batch_size or 1, True
        try:
            return dataset._track(super().__iter__(), dataset._batch_size)
        finally:  # the workers have copied the dataset by now
            dataset._batch_size, dataset._tracked_by_loader = 1, False

    def state_dict(self) -> dict[str, Any]:
        return self.dataset.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.dataset.load_state_dict(state)


def _placement(rank: int | None, world_size: int | None) -> tuple[int, int]:
    if rank is None and world_size is None:
        if dist.is_available() and dist.is_initialized():
            return dist.get_rank(), dist.get_world_size()
        # torchrun sets these environment variables before the process group is initialized.
        rank, world_size = int(os.getenv("RANK", "0")), int(os.getenv("WORLD_SIZE", "1"))
    if rank is None or world_size is None or not 0 <= rank < world_size:
        raise InvalidError(f"expected 0 <= rank < world_size, got {rank} and {world_size}")
    return rank, world_size
