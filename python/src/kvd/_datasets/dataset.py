"""The dataset whose samples are whole values, which is also the base of the others."""

from __future__ import annotations

import contextlib
import contextvars
import itertools
import operator
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import torch.utils.data

from .._agent.meter import TRANSFORM, WAIT, Meter
from .._base.compat import LOADER_STATE, check_state
from .._client import Client
from .._client.client import DEFAULT_TIMEOUT
from .._client.outage import OutagePolicy
from .._client.reads import warn_of_skipped_names
from .._errors import BadSampleError, ChangedError, InvalidError, NotFoundError
from .._types import Duration, Info, Key, decode_key, encode_key
from .bad_samples import is_sample_error
from .base import (
    HAD_HIDDEN_FILES,
    BaseDataset,
    advise_revisions,
    indexes_like,
    placement,
    unidentified_source,
)
from .links import check_no_links, checked_keys
from .selection.selection import check_directories
from .sources import KeyList, Listing, Part, Sample, Source, without_hidden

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

    A dataset shows the ID of the revision that you named, even if it reads only a part. For
    example, a dataset with the URL s3://b/data and the prefix "train/" shows the ID of all of
    s3://b/data. The same files under the URL s3://b/data/train are a revision with another ID.

    The dataset refuses a prefix with several splits, but checks only the 20 directories that are
    nearest to the prefix. A sample or a class may well be named bullet_train, so a word such as
    "train" counts as a split only in these cases:

    - All names in a directory have such a word, or two names differ only in that word, as
      images_train/ and images_val/ do.
    - A directory's name is nothing but a split, as in data/train/, and there are samples outside
      that directory. The class directories of an `ImageFolder` do not count.

    The dataset reports how long it waits for kvd, and how long it spends in `transform`; see
    `Stats.loaders`.

    Args:
        url: A URL such as "s3://bucket/prefix", or a `kvd.Client` of a URL or a namespace.
        keys: A prefix to list, or an iterable of keys or of results of `Client.list`. The files
            under a prefix do not include hidden ones, such as .DS_Store, .git/HEAD or README.md. If
            you pass keys and the bucket does not allow listing, the dataset has no revision, and
            warns that its samples can change.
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
            such as broken links, or has symbolic links that a mount has stored. The dataset then
            omits those names, and logs a warning.
        mix_splits: Read all selected files, even if their names suggest several splits. For
            example, a corpus may have books-0.jsonl beside code-train-0.jsonl.

    Raises:
        NotFoundError: No key has the prefix.
        UnknownRevisionError: The revision does not exist.
        NotListedError: The revision does not list the whole prefix.
        InvalidError: The prefix has names that kvd cannot serve, or `keys` were listed with other
            versions than the revision has. Or one of the files is a symbolic link that a mount has
            stored, as NAME.rclonelink. Or the prefix lacks a slash that it needs, as "train" does
            if both train/ and train_heldout/ exist. Or the prefix contains several splits such as
            train/ and test/, a README.md with several configurations, a Delta Lake, Iceberg or Hudi
            table, or the _temporary/ directory of an unfinished Spark job.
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
        self._skip_invalid = skip_invalid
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
            check_no_links(chosen, None, skip_invalid)
            source = self._outages.run(chosen.fixed, client)
        if isinstance(source, Listing):
            _check_complete(source, skip_invalid)
            self._outages.run(_check_unambiguous, source)
        if isinstance(chosen, bytes) and source:
            self._outages.run(self._check_prefix, source, decode_key(chosen))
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

    def _check_prefix(self, source: Source, prefix: str) -> None:
        """Raise `InvalidError` if the files under a prefix are not one split of a dataset."""
        remedy = "choose the files with a list of keys"
        check_directories(
            source.client,
            prefix,
            lambda _: True,
            remedy,
            has_classes=False,
            mix_splits=self._mix_splits,
        )

    def _select(self, source: Source) -> Source:
        """Return the keys of `source` that are samples, in the dataset's order."""
        if self._listed_prefix is None:
            return source
        keys = checked_keys(source, self._listed_prefix, self._skip_invalid)
        return without_hidden(source, keys, self._listed_prefix)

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
