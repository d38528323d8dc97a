"""PyTorch datasets whose samples are the values of kvd keys, or parts of those values.

`DataLoader` shuffles a dataset, divides it among the ranks, reads ahead, and can resume in the
middle of an epoch. The datasets are map-style, so any other loader can read them too.
`load_safetensors`, `stream_safetensors` and `empty` let kvd read into tensors without a copy.

Importing this module changes nothing in PyTorch.
"""

from __future__ import annotations

import abc
import contextlib
import contextvars
import functools
import io
import itertools
import operator
import os
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, BinaryIO, TypeVar, cast

import numpy as np
import torch.utils.data
from numpy.typing import DTypeLike

from . import _tar
from ._classes import check_numbers
from ._client import DEFAULT_TIMEOUT, Client, warn_of_skipped_names
from ._compat import LOADER_STATE, check_state
from ._errors import (
    BadSampleError,
    ChangedError,
    FormatError,
    InvalidError,
    NotFoundError,
)
from ._formats import JSON_LINES, PARQUET, TAR, Format, parse_json
from ._images import Images
from ._loader.failures import is_sample_error
from ._loader.grouped import GroupedDataset
from ._loader.job import placement
from ._loader.layout import HAD_HIDDEN_FILES, BaseDataset, advise_revisions, indexes_like
from ._loader.loader import DataLoader
from ._loader.mixture import Mixture
from ._loader.streams import unidentified_source
from ._meter import TRANSFORM, WAIT, Meter
from ._outage import OutagePolicy
from ._ranges import EncodedRange
from ._samples import FileSamples, IndexedSamples, Selection, TokenSamples, open_indexes
from ._selection import check_directories
from ._sources import KeyList, Listing, Part, Sample, Source, without_hidden
from ._tensors import empty, load_safetensors, stream_safetensors
from ._tokens import check_vocabulary
from ._types import Duration, Info, Key, decode_key, encode_key, require_positive
from ._windows import FetchMonitor

__all__ = [
    "DataLoader",
    "Dataset",
    "GroupedDataset",
    "ImageFolder",
    "JsonLinesDataset",
    "Mixture",
    "ParquetDataset",
    "TarDataset",
    "TokenDataset",
    "empty",
    "load_safetensors",
    "stream_safetensors",
]

T = TypeVar("T")
D = TypeVar("D", bound="Dataset[Any]")


@dataclass
class _Batch:
    """A batch that a subclass's `__getitem__` is working through."""

    dataset: Dataset[Any]
    indices: Sequence[int]
    samples: dict[int, Sample] | None = None  # read once the subclass asks for the first index


@dataclass
class _ReadAheadBatch:
    """A batch whose values `DataLoader` has already requested."""

    dataset: Dataset[Any]
    indices: list[int]
    read: Callable[[], list[Sample]]
    window: int | None


# These reach the base class through a subclass's overrides, which pass on only indices.
_read_ahead_batch = contextvars.ContextVar[_ReadAheadBatch | None]("kvd_read_ahead", default=None)
_current_batch = contextvars.ContextVar[_Batch | None]("kvd_batch", default=None)


class Dataset(torch.utils.data.Dataset[T], BaseDataset):
    """A map-style dataset that fetches each batch with one call.

    A dataset of a bucket or directory reads one revision, which is an immutable listing of the
    files. If `keys` is a prefix, such a dataset does not keep a copy of the keys in memory.

    All ranks of a job must have the same samples. kvd's `DataLoader` checks this, but other loaders
    cannot. A job with several ranks that uses another loader must therefore pass `revision`, or
    reading raises `InvalidError`. For example, two ranks that list a growing bucket a second apart
    could otherwise have different samples at the same index. Without a cluster, `revision` must be
    an ID or a file, because each host has its own tags.

    The dataset reports how long it waits for kvd, and how long it spends in `transform`; see
    `Stats.loaders`.

    Args:
        url: A URL such as "s3://bucket/prefix", or a `kvd.Client` of a URL or a namespace.
        keys: A prefix to list, or an iterable of keys or of results of `Client.list`. The files
            under a prefix do not include hidden ones, such as .DS_Store, .git/HEAD or README.md.
        transform: A function that is called as `transform(key, value)` and returns the sample. By
            default, the sample is the value itself. If the function raises an exception, the
            dataset raises a `BadSampleError` that names the key. However, errors of kvd, a system
            call, a GPU or a bucket's client library are raised unchanged.
        revision: The ID, tag or file of the revision to read; see `Client.at`. The default is the
            client's revision. If the client has none, the dataset waits until earlier writes have
            been uploaded, and reads what the bucket has then.
        timeout: Seconds to wait for an origin or a cluster that is unavailable. Meanwhile the
            dataset retries, and logs the reason to the logger "kvd". The default is ten minutes. If
            neither the dataset nor its client is given a timeout, the dataset waits without limit
            for a bucket that has worked before.
        views: Pass values to `transform` as `memoryview` instead of `bytes`, which saves a copy.
            See `Client.get_views`. If the returned sample still contains views, they are copied to
            `bytes`.
        skip_invalid: Start even if the origin has names under the prefix that kvd cannot serve,
            such as broken links. The dataset then omits those names, and logs a warning.
        mix_splits: Read all selected files, even if their names suggest several splits. For
            example, a corpus may have books-0.jsonl beside code-train-0.jsonl.

    Raises:
        NotFoundError: No key has the prefix.
        UnknownRevisionError: The revision does not exist.
        NotListedError: The revision does not list the whole prefix.
        InvalidError: The prefix has names that kvd cannot serve, or `keys` were listed with other
            versions than the revision has. Or the prefix lacks a slash that it needs, as "train"
            does if both train/ and train_heldout/ exist. Or the prefix contains several splits such
            as train/ and test/, a README.md with several configurations, a Delta Lake, Iceberg or
            Hudi table, or the _temporary/ directory of an unfinished Spark job.
    """

    def __init__(
        self,
        url: str | Client,
        keys: Key | Iterable[Key | Info] = "",
        transform: Callable[[str, Any], T] | None = None,
        *,
        revision: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        views: bool = False,
        skip_invalid: bool = False,
        mix_splits: bool = False,
    ) -> None:
        if not isinstance(url, str | Client):
            raise TypeError(f"url must be a string or a kvd.Client, not {type(url).__name__}")
        if callable(keys):
            raise TypeError("the second argument selects keys; pass a function as transform=")
        client_timeout = None if timeout is None else DEFAULT_TIMEOUT
        client = Client(url, timeout=client_timeout) if isinstance(url, str) else url
        self._transform = transform
        self._views = views
        self._mix_splits = mix_splits
        self._parent_placement = 0, 1
        self._outages = OutagePolicy(client, timeout)
        client = client._view(timeout_ns=self._outages.attempt_ns)
        chosen = encode_key(keys) if isinstance(keys, str | bytes) else KeyList(client, keys)
        prefix = chosen if isinstance(chosen, bytes) else chosen.prefix
        self._listed_prefix = decode_key(chosen) if isinstance(chosen, bytes) else None
        if revision:
            client = self._outages.run(lambda: client.at(revision, prefix=prefix))
        self._has_fixed_revision = client.revision is not None
        self._is_agreed = client._is_revision_shared
        if isinstance(chosen, bytes):
            source = self._outages.run(self._open_prefix, client, chosen)
        else:
            source = self._outages.run(chosen.fixed, client)
        if isinstance(source, Listing):
            _check_complete(source, skip_invalid)
            self._outages.run(_check_unambiguous, source)
        if isinstance(chosen, bytes) and source:
            self._outages.run(self._check_prefix, source.client, decode_key(chosen))
        self._use(self._outages.run(self._select, source))
        if isinstance(keys, str | bytes) and not source:
            raise NotFoundError(f"no keys start with {keys!r} in {client.namespace!r}")
        if type(self._source) is Part and not self._source:
            raise NotFoundError(
                f"all keys that start with {keys!r} in {client.namespace!r} are hidden, such as "
                f"{next(source.keys())!r}; to read them, pass a list of keys"
            )

    def _open_prefix(self, client: Client, prefix: bytes) -> Source:
        if not client.origin:
            # A mount stores an empty directory as an empty value whose key ends in a slash.
            items = client.list(prefix)
            return KeyList(client, (i for i in items if i.size or not i.key.endswith("/")))
        return Listing(client, prefix)

    def _check_prefix(self, client: Client, prefix: str) -> None:
        """Raise `InvalidError` if the files under a prefix are not one split of a dataset."""
        remedy = "choose the files with a list of keys"
        check_directories(
            client, prefix, lambda _: True, remedy, has_classes=False, mix_splits=self._mix_splits
        )

    def _select(self, source: Source) -> Source:
        """Return the keys of `source` that are samples, in the dataset's order."""
        if self._listed_prefix is None:
            return source
        return without_hidden(source, self._listed_prefix)

    def _with_hidden(self, part: Part) -> Source:
        """Return the samples of `part` with the hidden files, as some saved states have them."""
        return part.whole

    def _had_hidden_files(self, digest: str) -> bool:
        if not isinstance(self._source, Part) or digest == self.digest:
            return False
        return self._outages.run(self._with_hidden, self._source).digest == digest

    def _use(self, source: Source) -> None:
        self._source = source

    @property
    def revision(self) -> str | None:
        """The ID of the revision that the dataset reads, or None if it reads no revision."""
        return self._source.revision

    @property
    def digest(self) -> str:
        """A string that identifies the keys, their order and, in a revision, their versions."""
        return self._source.digest

    def save_revision(self, file: str | os.PathLike[str]) -> str:
        """Save the dataset's revision to a path or URL, and return the revision's ID.

        Pass the file as `revision` to get the same samples on any host or cluster, even after the
        dataset has grown. If the file already exists and contains another revision, the call leaves
        the file unchanged and raises `ConflictError`.
        """
        if not self.revision:
            raise InvalidError("cannot save the revision: the dataset's keys belong to none")
        return self._outages.run(self._source.dataset_client.save_revision, file)

    def with_transform(self: D, transform: Callable[..., Any] | None) -> D:
        """Return a copy of the dataset that has the same samples, but uses `transform`.

        Creating the copy lists and reads nothing. To give each split its own transform, take a
        `Subset` of such a copy:

            train = Subset(dataset.with_transform(augment), train_indices)
        """
        other = object.__new__(type(self))  # copy.copy would omit what cannot be pickled
        vars(other).update(vars(self))
        other._set_transform(transform)
        other._use(self._source)
        return other

    def _set_transform(self, transform: Callable[..., Any] | None) -> None:
        self._transform = transform

    def __getstate__(self) -> dict[str, Any]:
        # A worker that is not forked has no process group, so it cannot look up its rank.
        return {**vars(self), "_parent_placement": self._placement()}

    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, index: int) -> T:
        return self._load([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[T]:
        if type(self).__getitem__ is Dataset.__getitem__:
            return self._load(indices)
        token = _current_batch.set(_Batch(self, indices))
        try:
            with self._measure(TRANSFORM):  # a subclass's override is its transform
                return [self[index] for index in indices]
        finally:
            _current_batch.reset(token)

    def state_dict(self) -> dict[str, Any]:
        """Return what torchdata's `StatefulDataLoader` saves about the dataset."""
        return {"format": LOADER_STATE.newest, "revision": self.revision, "digest": self.digest}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raise `InvalidError` if the samples have changed since `state` was saved."""
        check_state(state)
        if self._had_hidden_files(state["digest"]):
            raise InvalidError(f"cannot resume: {HAD_HIDDEN_FILES}")
        if state["digest"] != self.digest:
            advice = advise_revisions([state["revision"]], [self.revision])
            raise InvalidError(f"cannot resume: the dataset's samples have changed{advice}")

    def _return_to(self, revision: str | None, digest: str) -> None:
        if digest == self.digest:
            return
        if not indexes_like(self, Dataset):
            return  # the subclass may keep labels by index, which would belong to other samples
        source = self._source
        if revision and self.revision and not self._has_fixed_revision:
            source = self._outages.run(lambda: self._select(self._source.at(revision)))
        # Hidden classes do not return, because the job's other splits would keep their labels.
        if source.digest != digest and isinstance(source, Part) and not source.has_hidden_classes:
            source = self._outages.run(self._with_hidden, source)
        if source.digest == digest:
            self._use(source)

    def _load_from(
        self, read: Callable[[], list[Sample]], indices: list[int], window: int | None
    ) -> list[T]:
        token = _read_ahead_batch.set(_ReadAheadBatch(self, indices, read, window))
        try:
            return self.__getitems__(indices.copy())
        finally:
            _read_ahead_batch.reset(token)

    def _load(self, indices: Sequence[int]) -> list[T]:
        with self._measure(WAIT) as meter:
            values = self._take_from_batch(indices) or self._read(indices)
            meter.enter(TRANSFORM)
            samples = list(itertools.starmap(self._convert, values))
            if self._views:
                samples = list(map(_copy_views, samples))
            meter.count(len(samples))
        return samples

    def _read(self, indices: Sequence[int]) -> list[Sample]:
        batch = _read_ahead_batch.get()
        if batch and batch.dataset is self and batch.indices == list(indices):
            return self._outages.run(batch.read)
        wrapper = unidentified_source.get()
        if wrapper and self._placement()[1] > 1:
            raise InvalidError(
                f"cannot tell whether {wrapper} selects the same samples on all ranks; replace it "
                "with Subset(dataset.with_transform(transform), indices), or give it a string "
                "`digest` that identifies both its dataset's digest and any indices"
            )
        # Scripts often look at the first sample before they create their loader.
        if not self._is_agreed and self.revision and any(indices) and self._placement()[1] > 1:
            namespace = self._source.dataset_client.namespace
            raise InvalidError(
                f"cannot tell whether all ranks have the same samples of "
                f"{namespace!r}; give the dataset to kvd.torch.DataLoader "
                f"first, or create it with revision={self.revision!r} on all ranks. A revision "
                "file also works, and so does a tag in a cluster"
            )
        return self._outages.run(self._source.read, indices)

    def _take_from_batch(self, indices: Sequence[int]) -> list[Sample]:
        """Return the sample that a subclass asks for, if it can be read with its whole batch."""
        batch = _current_batch.get()
        if batch is None or batch.dataset is not self or len(indices) != 1:
            return []
        index = operator.index(indices[0])
        if batch.samples is None:
            batch.samples = {}
            if indices[0] is batch.indices[0]:  # otherwise the subclass translates its indices
                # The subclass may handle the error of one sample, so let that sample raise it.
                with contextlib.suppress(IndexError, NotFoundError, ChangedError):
                    positions = map(operator.index, batch.indices)
                    batch.samples = dict(zip(positions, self._read(batch.indices), strict=True))
        sample = batch.samples.pop(index, None)
        return [sample] if sample else []

    def _convert(self, encoded_key: Any, view: memoryview) -> T:
        # Copying one value at a time keeps it in the CPU cache for the transform.
        data = view if self._views else view.tobytes()
        key = decode_key(encoded_key)
        try:
            return self._make_sample(key, data)
        except Exception as error:
            if not is_sample_error(error):
                raise
            raise BadSampleError(f"failed to transform key {key!r}: {error!r}") from error

    def _make_sample(self, key: str, data: Any) -> T:
        return cast(T, data) if self._transform is None else self._transform(key, data)

    def _placement(self) -> tuple[int, int]:
        return placement() or self._parent_placement

    def _meter(self, loop: bool = False) -> Meter:
        return Meter.of_thread(self._source.client._pool, self._placement()[0], loop)

    @contextlib.contextmanager
    def _measure(self, phase: int) -> Iterator[Meter]:
        meter = self._meter()
        previous = meter.enter(phase)
        try:
            yield meter
        finally:
            meter.enter(previous)


def _copy_views(sample: Any) -> Any:
    """Replace views by bytes.

    PyTorch would collate a view as a sequence of integers, and wait forever for a batch that a
    worker has failed to pickle.
    """
    if isinstance(sample, memoryview):
        return sample.tobytes()
    if type(sample) is dict:
        return {name: _copy_views(value) for name, value in sample.items()}
    if type(sample) in (list, tuple):
        return type(sample)(map(_copy_views, sample))
    if isinstance(sample, tuple) and hasattr(sample, "_make"):  # a named tuple
        return sample._make(map(_copy_views, sample))
    return sample


def _check_complete(listing: Listing, skip_invalid: bool) -> None:
    """Refuse a listing that lacks samples, or whole classes, unless the caller accepts that."""
    namespace = listing.client.namespace
    count, example = listing.skipped["count"], listing.skipped["example"]
    if count and not skip_invalid:
        raise InvalidError(
            f"{decode_key(listing.prefix)!r} in {namespace!r} has {count} names that kvd "
            f"cannot serve, such as {example}; fix them in the bucket, or pass "
            "skip_invalid=True to do without them"
        )
    warn_of_skipped_names(namespace, count, example)


def _check_unambiguous(listing: Listing) -> None:
    """Refuse a prefix such as "train" if it selects both train/ and, say, train_heldout/."""
    prefix = listing.prefix
    if not listing or not prefix or prefix.endswith(b"/"):
        return
    start, end = listing.positions([prefix + b"/", prefix + b"0"])  # "0" follows "/"
    if 0 < end - start < len(listing):
        name = decode_key(prefix)
        raise InvalidError(
            f"{name!r} is a directory, but other keys begin with it too; pass {name + '/'!r} "
            f"for the directory alone, or client.list({name!r}) for all of them"
        )


def _load_image(file: BinaryIO) -> Any:
    from PIL import Image  # only ImageFolder needs Pillow

    return Image.open(file).convert("RGB")


class ImageFolder(Dataset[tuple[Any, Any]]):
    """Pairs of image and class index, from keys of the form ROOT/CLASS/NAME.

    This class replaces `torchvision.datasets.ImageFolder`, and has the same samples in the same
    order. However, hidden files are not samples, and hidden directories are not classes.

    To select the images, the dataset reads through all keys once. It does not keep the keys in
    memory, but only the ranges of the listing that it has selected.

    Args:
        url: As for `Dataset`.
        root: The directory that contains one directory for each class.
        transform: A function that is applied to each image.
        target_transform: A function that is applied to each class index.
        loader: A function that decodes an image. It receives a binary file, whereas torchvision
            passes a path. The default returns an RGB image from Pillow.
        is_valid_file: A function that receives a key and returns whether the key is a sample. The
            default accepts the keys that end in one of the `extensions`.
        allow_empty: Accept classes that have no valid file.
        classes: The names of all classes in the order of their indices, such as the `classes` of
            the training split. They need not all have a directory. The default is the sorted
            directories.
        all_files: Treat every file in the class directories as an image, unless it is hidden. In a
            cache namespace, the images of a class are then in the order of their keys.
        revision, timeout, skip_invalid, mix_splits: As for `Dataset`.

    Raises:
        FileNotFoundError: There are no classes, or a class has no valid file.
        InvalidError: `root` has several splits, and there is no `is_valid_file` to choose files.
            Or `classes` lacks one of the directories. Or there is no `classes`, and a class has
            another index in a training split beside `root`, as it does if val/ lacks one of the
            directories of train/.
    """

    extensions = (".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp")

    classes: list[str]
    """The names of the classes, in the order of their indices."""
    class_to_idx: dict[str, int]

    def __init__(
        self,
        url: str | Client,
        root: str | os.PathLike[str] = "",
        transform: Callable[[Any], Any] | None = None,
        target_transform: Callable[[int], Any] | None = None,
        loader: Callable[[BinaryIO], Any] = _load_image,
        is_valid_file: Callable[[str], bool] | None = None,
        allow_empty: bool = False,
        *,
        classes: Iterable[str] | None = None,
        all_files: bool = False,
        revision: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        skip_invalid: bool = False,
        mix_splits: bool = False,
    ) -> None:
        if all_files and is_valid_file:
            raise InvalidError("all_files and is_valid_file are mutually exclusive")
        if callable(root):
            raise TypeError("the second argument is a directory; pass a function as transform=")
        if isinstance(classes, str | set | frozenset):
            raise TypeError("classes must be a list of names, in the order of their indices")
        self._chosen_classes = None if classes is None else list(classes)
        if self._chosen_classes and len(set(self._chosen_classes)) < len(self._chosen_classes):
            raise InvalidError("classes has a name twice; give each class one index")
        root = os.fspath(root)
        self.root = root
        self.transform = transform
        self.target_transform = target_transform
        self.loader = loader
        self._prefix = f"{root.rstrip('/')}/" if root.rstrip("/") else ""
        self._is_valid_file = is_valid_file
        self._all_files = all_files
        self._allow_empty = allow_empty
        self._samples: tuple[tuple[str, int], ...] | None = None
        self.classes = []
        super().__init__(
            url,
            self._prefix,
            revision=revision,
            timeout=timeout,
            skip_invalid=skip_invalid,
            mix_splits=mix_splits,
        )
        if classes is None:
            client = self._source.client
            if not self._has_fixed_revision:  # the dataset's own revision has only `root`
                client = client._view(revision=b"")
            self._outages.run(check_numbers, client, self._prefix, self.classes)

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__()
        try:
            pickle.dumps(self._is_valid_file)
        except (pickle.PicklingError, AttributeError, TypeError):
            # Only a change of revision needs the function again, so a lambda is allowed.
            state |= {"_is_valid_file": None, "_has_fixed_revision": True}
        return state

    def _has_extension(self, key: str) -> bool:
        return key.lower().endswith(self.extensions)

    def _check_prefix(self, client: Client, prefix: str) -> None:
        def is_image(key: str) -> bool:
            return "/" in key[len(prefix) :] and self._has_extension(key)

        if not self._is_valid_file:
            remedy = "choose the files with is_valid_file"
            check_directories(
                client, prefix, is_image, remedy, has_classes=True, mix_splits=self._mix_splits
            )

    def _find_images(self, source: Source, keep_hidden: bool) -> Images:
        is_valid_file = None if self._all_files else self._is_valid_file or self._has_extension
        return Images(source, self._prefix, is_valid_file, keep_hidden=keep_hidden)

    def _with_hidden(self, part: Part) -> Source:
        return self._find_images(part.whole, keep_hidden=True)

    def _select(self, source: Source) -> Source:
        images = self._find_images(source, keep_hidden=False)
        where = f"{self.root!r} of {source.client.namespace!r}"
        if not images.class_sizes:
            raise FileNotFoundError(f"found no class directories in {where}")
        empty = [name for name, size in images.class_sizes.items() if not size]
        if empty and not self._allow_empty:
            raise FileNotFoundError(
                f"found no valid file for the classes {', '.join(empty)} in {where}; "
                "remove the directories that are not classes, or pass is_valid_file to accept "
                "other files, or allow_empty=True to give each of these classes an index"
            )
        chosen = self._chosen_classes
        if chosen is not None and (unknown := sorted(images.class_sizes.keys() - set(chosen))):
            raise InvalidError(
                f"classes lacks the directories {unknown} of {where}; add them at its end"
            )
        return images

    def _use(self, source: Source) -> None:
        super()._use(source)
        self._class_sizes = cast(Images, source).class_sizes
        self._samples = None
        vars(self).pop("targets", None)
        classes = list(self._chosen_classes or self._class_sizes)
        if self.classes != classes:
            self.classes = classes
            self.class_to_idx = {name: index for index, name in enumerate(self.classes)}

    @functools.cached_property
    def targets(self) -> list[int]:
        """The class index of each sample."""
        sizes = self._class_sizes.items()
        return [self.class_to_idx[name] for name, size in sizes for _ in range(size)]

    @property
    def samples(self) -> tuple[tuple[str, int], ...]:
        """The key and class index of each sample. Reading this copies all keys into memory.

        Unlike torchvision's list, this tuple is read-only. To select samples, use `is_valid_file`
        or a `Subset`. To change labels, use `target_transform`.
        """
        if self._samples is None:
            keys = self._outages.run(lambda: list(self._source.keys()))
            self._samples = tuple((key, self._target_of(key)) for key in keys)
        return self._samples

    imgs = samples

    def _set_transform(self, transform: Callable[..., Any] | None) -> None:
        self.transform = transform

    def _target_of(self, key: str) -> int:
        return self.class_to_idx[key[len(self._prefix) :].partition("/")[0]]

    def _make_sample(self, key: str, data: Any) -> tuple[Any, Any]:
        image = self.loader(io.BytesIO(data))
        target = self._target_of(key)
        if self.transform is not None:
            image = self.transform(image)
        if self.target_transform is not None:
            target = self.target_transform(target)
        return image, target


class _FileDataset(Dataset[T], abc.ABC):
    """A dataset whose samples are ranges of files."""

    _source: FileSamples

    def __init__(
        self,
        url: str | Client,
        keys: Key | Iterable[Key | Info],
        transform: Callable[[Any], T] | None,
        **options: Any,
    ) -> None:
        self.transform = transform
        super().__init__(url, keys, **options)

    @abc.abstractmethod
    def _convert(self, where: Any, view: memoryview) -> T:
        """Decode a sample, and pass it to `_apply_transform`."""

    def _check_prefix(self, client: Client, prefix: str) -> None:
        """Do nothing, because selecting the files checks all their names."""

    def _use(self, source: Source) -> None:
        super()._use(source)
        self._monitor = FetchMonitor(self._source)

    def _read(self, indices: Sequence[int]) -> list[Sample]:
        samples = super()._read(indices)
        worker = torch.utils.data.get_worker_info()
        if samples and self._placement()[0] == 0 and (worker is None or worker.id == 0):
            batch = _read_ahead_batch.get()
            self._monitor.observe(indices[0], samples, batch.window if batch else None)
        return samples

    def _set_transform(self, transform: Callable[..., Any] | None) -> None:
        self.transform = transform

    def _apply_transform(self, where: EncodedRange, sample: Any) -> T:
        if self.transform is None:
            return cast(T, sample)
        try:
            return self.transform(sample)
        except Exception as error:
            if not is_sample_error(error):
                raise
            name = self._source.describe(where)
            raise BadSampleError(f"failed to transform {name}: {error!r}") from error


class _IndexedDataset(_FileDataset[T]):
    """A dataset of files that have indexes."""

    _format: Format
    _source: IndexedSamples
    _columns: Sequence[str] | None = None
    _arrays = False

    def __init__(
        self,
        url: str | Client,
        keys: Key | Iterable[Key | Info] = "",
        transform: Callable[[Any], T] | None = None,
        *,
        index: str | Client,
        pattern: str | Sequence[str] | None = None,
        revision: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        views: bool = False,
        skip_invalid: bool = False,
        mix_splits: bool = False,
    ) -> None:
        self._index = index
        self._pattern = pattern
        options = {"revision": revision, "timeout": timeout, "skip_invalid": skip_invalid}
        super().__init__(url, keys, transform, views=views, mix_splits=mix_splits, **options)

    def _select(self, source: Source) -> Source:
        with contextlib.ExitStack() as on_error:
            revision = source.client._revision_name if self._has_fixed_revision else None
            selection = Selection(
                self._format, self._pattern, self._mix_splits, self._columns, self._arrays, revision
            )
            index = self._index
            if not isinstance(index, Client):
                # An open client would keep the next attempt from seeing the URL become writable.
                index = on_error.enter_context(open_indexes(source, selection, index))
            index = index._view(timeout_ns=self._outages.attempt_ns)
            samples = IndexedSamples(source, selection, index)
            on_error.pop_all()
        return samples

    @abc.abstractmethod
    def _decode(self, where: EncodedRange, view: memoryview) -> Any:
        """Return the one sample that `view` holds, or raise `ValueError` if there is none."""

    def _convert(self, where: EncodedRange, view: memoryview) -> T:
        try:
            sample = self._decode(where, view)
        except ValueError as error:
            raise self._source.mismatch(where, error) from None
        except BadSampleError as error:
            name = self._source.describe(where)
            raise BadSampleError(f"failed to decode {name}: {error}") from None
        return self._apply_transform(where, sample)


class TarDataset(_IndexedDataset[T]):
    """The samples in uncompressed .tar files, in the format of WebDataset.

    A sample consists of consecutive members of a tar file whose names are equal up to the first dot
    of their last path component. As in WebDataset, the sample is a dictionary that maps the rest of
    each name, in lowercase, to the member's bytes. "__key__" is the common part of the names, and
    "__url__" is the key of the tar file. For example, the members a/001.JPG and a/001.cls of
    shard-0.tar become:

        {"__key__": "a/001", "__url__": "shard-0.tar", "jpg": b"...", "cls": b"..."}

    Directories, names without an extension, and the metadata that macOS adds are skipped.

    Args:
        url: The URL of a bucket or directory, or a client of that URL.
        keys: A prefix, or the keys of the tar files.
        transform: A function that is applied to each sample.
        index: The URL at which `python -m kvd.index` has stored the indexes of the files, or a
            client of that URL. A URL is opened with the same settings as the client of the data.
        pattern: Selects the files by the part of their key that follows the prefix, such as
            "train-*.tar". As in `fnmatch`, a star also matches slashes. A list of patterns selects
            the files that match any of the patterns.
        views: Pass the members to `transform` as `memoryview`; see `Dataset`.
        revision, timeout, skip_invalid, mix_splits: As for `Dataset`.

    Raises:
        InvalidError: There is no `pattern`, and a file with another suffix may also hold samples.
            Or the files belong to several splits, or to several configurations of the dataset's
            README.md, and `keys` does not name the files individually.
        NotFoundError: There are no tar files, or one of the files has no index.
        FormatError: A file is compressed. Reading a sample also raises this error if the file does
            not match its index.
    """

    _format = TAR

    def _decode(self, where: EncodedRange, view: memoryview) -> Any:
        return _tar.decode(view, decode_key(where[0]), self._views)


class JsonLinesDataset(_IndexedDataset[T]):
    """The JSON values in .jsonl or .ndjson files. Each line that is not blank is one sample.

    If the files' names also end in .gz or .zst, the dataset reads the copies that `python -m
    kvd.index --unpack` has stored under `index`, and needs kvd's extra [zstd]. Either all files
    must be compressed, or none of them. For example, one dataset cannot have both a.jsonl and
    b.jsonl.gz.

    `python -m kvd.index` accepts lines that are not JSON only with `--allow-bad-lines`. Reading
    such a line raises `BadSampleError`. The arguments and the other errors are the same as for
    `TarDataset`, except that `views` has no effect.
    """

    _format = JSON_LINES

    def _decode(self, where: EncodedRange, view: memoryview) -> Any:
        if self._source.has_copies:
            return self._source.decode_copy(where, view)
        return parse_json(view.tobytes())


class ParquetDataset(_IndexedDataset[T]):
    """The rows of Parquet files, as the dictionaries that pyarrow's `to_pylist` returns.

    A directory such as lang=en/ after the prefix adds a column, in this case "lang". Even if the
    files have different schemas, each column has one type in the whole dataset. A column is None in
    the rows of a file that lacks the column. A value that does not fit its column's type raises
    `FormatError`.

    The dataset reads the copies that `python -m kvd.index --unpack` has stored under `index`, and
    needs kvd's extra [parquet].

    Args:
        url: The URL of a bucket or directory, or a client of that URL.
        columns: The top-level columns that were unpacked with `--columns`. The default is all
            columns.
        arrays: Return each list of numbers as a NumPy array of the column's type, which is much
            faster for long lists. Reading a list that contains a null is then an error.
        keys, transform, index, pattern: As for `TarDataset`.
        revision, timeout, skip_invalid, mix_splits: As for `Dataset`.

    Raises:
        NotFoundError: There are no Parquet files, or one of the files has no copy with exactly
            these columns. For example, a copy of "text" and "id" does not serve `columns=["text"]`.
        InvalidError: As for `TarDataset`.
        FormatError: Two files conflict in one of the selected columns. Reading a sample also raises
            this error if the copy of its file is damaged.
    """

    _format = PARQUET

    def __init__(
        self,
        url: str | Client,
        columns: Iterable[str] | None = None,
        transform: Callable[[dict[str, Any]], T] | None = None,
        *,
        keys: Key | Iterable[Key | Info] = "",
        index: str | Client,
        pattern: str | Sequence[str] | None = None,
        arrays: bool = False,
        revision: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        skip_invalid: bool = False,
        mix_splits: bool = False,
    ) -> None:
        if isinstance(columns, str | bytes):
            raise TypeError("columns must be a list of names; pass a prefix as keys=")
        if columns is not None:
            self._columns = list(dict.fromkeys(columns))
            if not self._columns:
                raise InvalidError("columns is empty; omit it to read all columns")
        self._arrays = arrays
        super().__init__(
            url,
            keys,
            transform,
            index=index,
            pattern=pattern,
            revision=revision,
            timeout=timeout,
            skip_invalid=skip_invalid,
            mix_splits=mix_splits,
        )

    def _decode(self, where: EncodedRange, view: memoryview) -> Any:
        return self._source.decode_copy(where, view)


class TokenDataset(_FileDataset[T]):
    """Sequences of tokens from .bin, .ds or .npy files.

    Each sample is a tensor of `torch.int64` with the shape `(length,)`. The dataset needs no index.

    No sequence crosses the end of a file, so the tokens after a file's last whole sequence are not
    used. For example, with `length=4`, a file of 10 tokens yields two sequences, and its last two
    tokens are unused. If an .npy file has rows, it is an error if a sequence would cross from one
    row into the next.

    Args:
        url: The URL of a bucket or directory, or a client of that URL.
        keys: A prefix, or the keys of the files.
        transform: A function that is applied to each sequence.
        length: The number of tokens in a sequence.
        stride: The number of tokens from the start of one sequence to the start of the next. The
            default is `length`. To predict every next token, use `length - 1`, so that the last
            token of each sequence is also the first token of the next sequence.
        dtype: The NumPy type of the stored tokens, such as "uint16". It is optional if the files
            have NumPy's header, which names the type.
        header: The number of bytes before the tokens in each file. By default, .npy files have
            NumPy's header, and other files have no header.
        vocab_size: The number of distinct tokens. Reading a token outside `range(vocab_size)` is an
            error, which usually reveals a wrong `dtype` or `header`. Without `vocab_size`, a file
            that does not record its type is refused if it looks like the halves of wider tokens.
        pattern: As for `TarDataset`.
        revision, timeout, skip_invalid, mix_splits: As for `Dataset`.

    Raises:
        NotFoundError: There are no token files.
        InvalidError: The type of the tokens cannot hold `vocab_size` of them.
        FormatError: A file is compressed, has a damaged header, has another type than `dtype`, or
            is truncated. A .bin file that was truncated after a whole token looks like a shorter
            file, so this damage is not detected. When a .bin file is first read, its first bytes
            are checked for compression and for well-known headers, and its type is checked against
            the metadata of Megatron or datatrove.
    """

    _source: TokenSamples

    def __init__(
        self,
        url: str | Client,
        keys: Key | Iterable[Key | Info] = "",
        transform: Callable[[torch.Tensor], T] | None = None,
        *,
        length: int,
        stride: int | None = None,
        dtype: DTypeLike | None = None,
        header: int | None = None,
        vocab_size: int | None = None,
        pattern: str | Sequence[str] | None = None,
        revision: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        skip_invalid: bool = False,
        mix_splits: bool = False,
    ) -> None:
        self._length = operator.index(length)
        self._stride = self._length if stride is None else operator.index(stride)
        self._dtype = dtype
        self._header = header
        self._vocab_size = vocab_size
        self._pattern = pattern
        require_positive(length=self._length, stride=self._stride)
        if vocab_size is not None:
            require_positive(vocab_size=vocab_size)
        if header is not None and operator.index(header) < 0:
            raise InvalidError(f"header must not be negative, got {header}")
        super().__init__(
            url,
            keys,
            transform,
            revision=revision,
            timeout=timeout,
            skip_invalid=skip_invalid,
            mix_splits=mix_splits,
        )

    def _select(self, source: Source) -> Source:
        return TokenSamples(
            source,
            self._pattern,
            self._mix_splits,
            self._length,
            self._stride,
            self._dtype,
            self._header,
            self._vocab_size,
        )

    def _read(self, indices: Sequence[int]) -> list[Sample]:
        samples = super()._read(indices)
        self._outages.run(self._source.check_files, [where[0] for where, _ in samples])
        return samples

    def _convert(self, where: EncodedRange, view: memoryview) -> T:
        stored = np.frombuffer(view, self._source.dtype)
        if self._vocab_size is not None:
            check_vocabulary(where, stored, self._vocab_size)
        tokens = stored.astype(np.int64)
        if stored.dtype.kind == "u" and stored.itemsize == 8 and tokens.min() < 0:
            raise FormatError(
                f"{decode_key(where[0])!r} has the token {stored.max()}, which does not fit in "
                "torch.int64; check its dtype"
            )
        return self._apply_transform(where, torch.from_numpy(tokens))
