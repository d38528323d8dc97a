"""PyTorch datasets whose samples are the values of kvd keys.

The datasets are map-style, so PyTorch and the frameworks built on it shuffle and shard them like
any other. `Sampler` adds read-ahead and resuming in mid-epoch.
"""

from __future__ import annotations

import array
import contextlib
import hashlib
import io
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from multiprocessing.reduction import ForkingPickler
from typing import Any, BinaryIO, TypeVar, cast

import torch.utils.data
from torch.utils.data._utils.collate import default_collate_fn_map

from ._batch import PinnedFetcher, pack_pinned, pinned_key
from ._client import Client
from ._errors import NotFoundError, TransformError
from ._meter import TRANSFORM, WAIT, Meter
from ._readahead import ReadAhead
from ._sampler import Index, Sampler, placement
from ._types import Info, Key, decode_key, encode_key

__all__ = ["Dataset", "ImageFolder", "Sampler"]

T = TypeVar("T")

# Convert views in samples to bytes. PyTorch would otherwise collate a view as a sequence of
# integers, and wait forever for a batch that a worker failed to pickle.
default_collate_fn_map.setdefault(memoryview, lambda views, **_: list(map(bytes, views)))
ForkingPickler.register(memoryview, lambda view: (bytes, (view.tobytes(),)))


class _Records:
    """The keys of a dataset, each with what identifies its listed version.

    They are packed into one byte string. With a list, reference counting would gradually copy them
    into every forked worker.
    """

    def __init__(self, items: Iterable[Key | Info]) -> None:
        self._offsets = array.array("Q", [0])
        packed = bytearray()
        digest = hashlib.sha256()
        for item in items:
            key, pin = (item.key, item.pin) if isinstance(item, Info) else (item, b"")
            packed += pack_pinned(encode_key(key), pin)
            digest.update(encode_key(key) + b"\0")
            self._offsets.append(len(packed))
        self._packed = bytes(packed)
        self.digest = digest.hexdigest()[:16]

    def __len__(self) -> int:
        return len(self._offsets) - 1

    def select(self, indices: Iterable[int]) -> list[bytes]:
        packed, offsets = self._packed, self._offsets
        checked = map(range(len(self)).__getitem__, indices)  # resolves negative indices
        return [packed[offsets[i] : offsets[i + 1]] for i in checked]


class Dataset(torch.utils.data.Dataset[T]):
    """A map-style dataset that fetches each batch with one call.

    It reports the time that it waits for kvd and the time that it spends in `transform`; see
    `Stats.loaders`.

    Args:
        client: The client for the dataset's namespace.
        keys: A prefix to list, or an iterable of keys or results of `Client.list`.
        transform: Makes a sample from a key and its value. By default, the value is the sample. If
            it raises an exception, the dataset raises a `TransformError` that names the key.
        views: Pass values to `transform` as `memoryview` instead of `bytes`, which saves a copy.
            See `Client.get_views`.

    Raises:
        NotFoundError: No key has the prefix.
    """

    digest: str
    """Identifies the keys and their order."""

    def __init__(
        self,
        client: Client,
        keys: Key | Iterable[Key | Info] = "",
        transform: Callable[[str, Any], T] | None = None,
        *,
        views: bool = False,
    ) -> None:
        _check_client(client)
        is_prefix = isinstance(keys, str | bytes)
        self._records = _Records(client.list(keys) if isinstance(keys, str | bytes) else keys)
        if is_prefix and not self._records:
            raise NotFoundError(f"no keys start with {keys!r} in namespace {client.namespace!r}")
        self.digest = self._records.digest
        self._pool = client._pool
        self._fetcher = PinnedFetcher(client._pool, client._default_level, views=True)
        self._read_ahead = ReadAhead(self._fetcher, self._records.select)
        self._transform = transform
        self._views = views
        self._parent_rank = 0

    def __getstate__(self) -> dict[str, Any]:
        # A worker that is not forked has no process group, so it cannot look up its rank.
        return {**vars(self), "_parent_rank": self._rank()}

    def __len__(self) -> int:
        return len(self._records)

    def __getitem__(self, index: int) -> T:
        return self._load([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[T]:
        if type(self).__getitem__ is Dataset.__getitem__:
            return self._load(indices)
        with self._measure(TRANSFORM):  # a subclass's override is its transform
            return [self[index] for index in indices]

    def _load(self, indices: Sequence[int]) -> list[T]:
        records = self._records.select(indices)
        with self._measure(WAIT) as meter:
            first = indices[0] if records else None
            if isinstance(first, Index) and first.shard.size == len(self._records):
                values = self._read_ahead.read(indices, first)
            else:
                values = self._fetcher.fetch_all(records)
            meter.enter(TRANSFORM)
            samples = list(map(self._convert, records, values))
            meter.count(len(samples))
        return samples

    def _convert(self, record: bytes, view: memoryview) -> T:
        # Copying one value at a time keeps it in the CPU cache for the transform.
        data = view if self._views else view.tobytes()
        key = decode_key(pinned_key(record))
        try:
            return self._make_sample(key, data)
        except Exception as error:
            raise TransformError(f"failed to transform key {key!r}: {error!r}") from error

    def _make_sample(self, key: str, data: Any) -> T:
        return cast(T, data) if self._transform is None else self._transform(key, data)

    def _rank(self) -> int:
        place = placement()
        return place[0] if place else self._parent_rank

    @contextlib.contextmanager
    def _measure(self, phase: int) -> Iterator[Meter]:
        meter = Meter.of_thread(self._pool, self._rank())
        previous = meter.enter(phase)
        try:
            yield meter
        finally:
            meter.enter(previous)


def _check_client(client: Client) -> None:
    if not isinstance(client, Client):
        raise TypeError(f"client must be a kvd.Client, not {type(client).__name__}")


def _load_image(file: BinaryIO) -> Any:
    from PIL import Image  # only ImageFolder needs Pillow

    return Image.open(file).convert("RGB")


class ImageFolder(Dataset[tuple[Any, Any]]):
    """Pairs of image and class index, from keys of the form ROOT/CLASS/NAME.

    It replaces `torchvision.datasets.ImageFolder`, and has the same samples in the same order. A
    directory that holds no file at all does not exist in kvd, so it is not a class, and the
    classes after it have lower indices than in torchvision.

    Args:
        client: The client for the dataset's namespace.
        root: The directory that contains one directory for each class.
        transform: Is applied to each image.
        target_transform: Is applied to each class index.
        loader: Decodes an image from a binary file, where torchvision passes a path. The default
            returns an RGB image from Pillow.
        is_valid_file: Selects the samples by key. The default selects the `extensions`.
        allow_empty: Accept classes that have no valid file.

    Raises:
        FileNotFoundError: There are no classes, or a class has no valid file.
    """

    extensions = (".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp")

    classes: list[str]
    """The sorted names of the classes."""
    class_to_idx: dict[str, int]
    targets: list[int]
    """The class index of each sample."""

    def __init__(
        self,
        client: Client,
        root: str | os.PathLike[str] = "",
        transform: Callable[[Any], Any] | None = None,
        target_transform: Callable[[int], Any] | None = None,
        loader: Callable[[BinaryIO], Any] = _load_image,
        is_valid_file: Callable[[str], bool] | None = None,
        allow_empty: bool = False,
    ) -> None:
        _check_client(client)
        root = os.fspath(root)
        self.root = root
        self.transform = transform
        self.target_transform = target_transform
        self.loader = loader
        self._prefix = f"{root.rstrip('/')}/" if root.rstrip("/") else ""
        self._samples: tuple[tuple[str, int], ...] | None = None

        files = [item for item in client.list(self._prefix) if "/" in item.key[len(self._prefix) :]]
        self.classes = sorted({self._class_of(item.key) for item in files})
        self.class_to_idx = {name: index for index, name in enumerate(self.classes)}
        where = f"{root!r} of namespace {client.namespace!r}"
        if not self.classes:
            raise FileNotFoundError(f"found no class directories in {where}")

        is_valid_file = is_valid_file or (lambda key: key.lower().endswith(self.extensions))
        images = [item for item in files if is_valid_file(item.key)]
        # torchvision sorts by class, then directory, then name. That is not the order of the keys.
        images.sort(key=lambda item: (self._class_of(item.key), item.key.rpartition("/")))
        self.targets = [self._target_of(item.key) for item in images]
        targets = set(self.targets)
        empty = [name for index, name in enumerate(self.classes) if index not in targets]
        if empty and not allow_empty:
            raise FileNotFoundError(
                f"found no valid file for the classes {', '.join(empty)} in {where}; "
                "pass allow_empty=True to keep them, or is_valid_file to accept other files"
            )
        super().__init__(client, images)

    @property
    def samples(self) -> tuple[tuple[str, int], ...]:
        """The key and class index of each sample.

        Unlike torchvision's list, it is read-only. Select samples with `is_valid_file` or a
        `Subset`, and change labels with `target_transform`.
        """
        if self._samples is None:
            records = self._records.select(range(len(self._records)))
            keys = (decode_key(pinned_key(record)) for record in records)
            self._samples = tuple((key, self._target_of(key)) for key in keys)
        return self._samples

    imgs = samples

    def _class_of(self, key: str) -> str:
        return key[len(self._prefix) :].partition("/")[0]

    def _target_of(self, key: str) -> int:
        return self.class_to_idx[self._class_of(key)]

    def _make_sample(self, key: str, data: Any) -> tuple[Any, Any]:
        image = self.loader(io.BytesIO(data))
        target = self._target_of(key)
        if self.transform is not None:
            image = self.transform(image)
        if self.target_transform is not None:
            target = self.target_transform(target)
        return image, target
