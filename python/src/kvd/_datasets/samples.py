"""Sources whose samples are ranges of files. See docs/design/clients.md."""

from __future__ import annotations

import abc
import contextlib
import dataclasses
import hashlib
import itertools
import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from .._agent.ranges import RUN_SIZE, EncodedRange, RangeFetcher
from .._base.compat import SAMPLE_INDEX
from .._base.log import log
from .._client import Client
from .._errors import (
    Error,
    FormatError,
    InvalidError,
    NotFoundError,
    OriginError,
    UnavailableError,
    UnknownRevisionError,
)
from .._types import Info, decode_key, encode_key
from .formats import stamps
from .formats import tokens as _tokens
from .formats import unpack as _unpack
from .formats.formats import (
    INDEX_PREFIX,
    MAGIC_SIZE,
    PARQUET,
    Format,
    Index,
    Suffixes,
    check_uncompressed,
    copy_key,
    detect_format,
    format_of,
    index_id,
    list_indexes,
    needs_copy,
    stored_versions,
)
from .locality import Indices, Numbers, Owner
from .offsets import Offsets
from .permutation import Spans
from .selection.card_search import find_card
from .selection.selection import (
    Pattern,
    as_patterns,
    check_one_configuration,
    check_one_split,
    check_only_metadata,
    check_outside_jobs,
    check_outside_tables,
    list_files,
)
from .sources import Listing, Source, run_owners

# The chunk at each end of a span is fetched for two windows, which adds 3% to a span of this size.
_MIN_SPAN = 32 << 20
_MAX_SPANS_PER_WINDOW = 1024
# After this long without progress in listing the indexes, a dataset looks for a stored listing.
_LIST_TIMEOUT_NS = 5 * 10**9


class FileSamples(Source):
    """The samples in some files of a revision, numbered in the order of the files.

    It takes memory for each file, but not for each sample. Its fetcher returns each sample's
    range in place of a key. `client` reads `copies` if there are any, and otherwise `files`, which
    belong to `source`.
    """

    def __init__(
        self,
        source: Source,
        client: Client,
        files: list[Info],
        counts: Sequence[int],
        settings: object,
        copies: list[Info] | None = None,
    ) -> None:
        self._source = source
        self.client = client
        self.fetcher = _SampleFetcher(self.client._pool, self.client._scope, views=True)
        self._keys = [encode_key(file.key) for file in copies or files]
        self._sizes = np.array([file.size for file in copies or files], np.int64)
        self._counts = np.array(counts, np.int64)
        self._firsts = np.append(0, self._counts.cumsum())
        self.size = int(self._sizes.sum())
        """The total size of the files, in bytes."""
        contents = settings, [(file.key, file.etag) for file in files], list(counts)
        self.digest = hashlib.sha256(ascii(contents).encode()).hexdigest()[:16]

    @abc.abstractmethod
    def _locate(self, files: Indices, samples: Indices) -> tuple[Indices, Indices]:
        """Return the offsets and lengths of samples, given by file and number within the file."""

    @abc.abstractmethod
    def _samples_before_runs(self) -> Iterator[Indices]:
        """Yield, for each file, how many samples have their middle before each of its runs."""

    @property
    def dataset_client(self) -> Client:
        return self._source.client

    def __len__(self) -> int:
        return int(self._firsts[-1])

    def describe(self, sample: EncodedRange) -> str:
        """Name a sample in a message."""
        return f"the sample at byte {sample[1]} of {decode_key(sample[0])!r}"

    def select(self, indices: Iterable[int]) -> list[EncodedRange]:
        numbers = np.fromiter(self._checked(indices), np.int64)
        files = self._firsts.searchsorted(numbers, "right") - 1
        offsets, lengths = self._locate(files, numbers - self._firsts[files])
        keys = map(self._keys.__getitem__, files.tolist())
        return list(zip(keys, offsets.tolist(), lengths.tolist(), strict=True))

    def keys(self) -> Iterator[str]:
        for key, count in zip(self._keys, self._counts, strict=True):
            yield from (decode_key(key) for _ in range(count))

    def at(self, revision: str) -> Source:
        """Return all files in `revision`, in which the samples have to be found again."""
        return self._source.at(revision)

    def owners_of(self, owners: Sequence[Owner]) -> _RunOwners:
        files = zip(self._keys, self._sizes.tolist(), strict=True)
        found = run_owners(self.client, owners, [(key, 0, size) for key, size in files if size])
        runs = zip(self._firsts[:-1], self._samples_before_runs(), strict=True)
        firsts = np.concatenate([first + before for first, before in runs])
        return _RunOwners(firsts, found, len(self))

    def spans(self, window: int) -> Spans:
        """Divide each file into equal numbers of samples, for windows of `window` bytes."""
        span_size = min(window, max(_MIN_SPAN, window // _MAX_SPANS_PER_WINDOW))
        per_file = np.minimum(np.maximum(self._sizes // span_size, 1), self._counts)
        files = np.repeat(np.arange(len(per_file)), per_file)
        numbers = np.arange(len(files)) - (per_file.cumsum() - per_file)[files]  # within the file
        least, surplus = np.divmod(self._counts[files], per_file[files])
        counts = least + (numbers < surplus)
        sample_sizes = self._sizes[files] / self._counts[files]
        return Spans(counts.cumsum() - counts, counts, counts * sample_sizes)

    def ranges_of(self, spans: Spans) -> list[EncodedRange]:
        firsts = self.select(spans.firsts.tolist())
        lasts = self.select((spans.firsts + spans.counts - 1).tolist())
        return [
            (key, start, offset + length - start)
            for (key, start, _), (_, offset, length) in zip(firsts, lasts, strict=True)
        ]

    def outside(self, ranges: Iterable[EncodedRange]) -> Iterator[EncodedRange]:
        """Yield the parts of the files that none of `ranges` covers."""
        covered = dict.fromkeys(self._keys, 0)  # the offset up to which each file is done
        ends = zip(self._keys, self._sizes.tolist(), itertools.repeat(0))
        for key, offset, length in sorted([*ranges, *ends]):
            if offset > covered[key]:
                yield key, covered[key], offset - covered[key]
            covered[key] = max(covered[key], offset + length)


class _RunOwners:
    """The owner of each sample, stored once for each run."""

    def __init__(self, firsts: Indices, owners: Numbers, length: int) -> None:
        self._firsts = firsts  # the first sample of each run
        self._owners = owners
        self._length = length

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, indices: Indices) -> Numbers:
        return self._owners[self._firsts.searchsorted(indices, "right") - 1]


class _SampleFetcher(RangeFetcher):
    def _results(self, keys: list[EncodedRange], values: list[Any], rest: bytes) -> list[Any]:
        return list(zip(keys, values, strict=True))

    def _size(self, result: Any) -> int:
        return len(result[1])


class Selection(NamedTuple):
    """The arguments of a dataset that choose its files and columns."""

    kind: Format
    pattern: Pattern | None
    mix_splits: bool
    columns: Sequence[str] | None
    arrays: bool
    revision: str | None
    """The one that the user has asked for, if any."""


class IndexedSamples(FileSamples):
    """The samples of files that have indexes, which `client` reads."""

    has_copies: bool

    def __init__(self, source: Source, selection: Selection, client: Client) -> None:
        kind = selection.kind
        files = _find_files(source, kind.suffixes, selection.pattern, selection.mix_splits)
        _check_surroundings(source, selection)
        self.has_copies = has_copies = _need_copies(kind, files)
        if has_copies:
            _unpack.require_packages(kind)
        by_id = {index_id(source.client, file, selection.columns): file for file in files}
        client, found = _find_indexes(client, by_id)
        for index in found.values():
            _check_parquet(kind, index.file, is_parquet=bool(index.schema_size))
        command = _index_command(source, selection, client.namespace, has_copies)
        what = "copy" if has_copies else "index"
        if missing := [file for file in files if file.key not in found]:
            _check_parquet(kind, missing[0], detect_format(source.client, missing[0]) == PARQUET)
            remedy = f"run {command}"
            file_id = index_id(source.client, missing[0], selection.columns)
            for version in stored_versions(client, file_id):
                SAMPLE_INDEX.check(f"the index of {missing[0].key!r}", version, remedy)
            columns = " with these columns" if selection.columns else ""
            raise NotFoundError(
                f"{len(missing)} of {len(files)} files, such as {missing[0].key!r}, have no "
                f"complete {what} of their current version{columns}; pass an earlier revision=, "
                f"or {remedy}"
            )
        indexes = [found[file.key] for file in files]
        stale = stamps.find_stale(source.client, client, indexes, kind, selection.columns, command)
        if stale:
            raise FormatError(
                f"{stale.file.key!r} no longer fits its {what}, although it has the same size and "
                f"modification time; run {command}"
            )
        counts = [index.samples for index in indexes]
        self._offsets = Offsets(client, indexes)
        if has_copies:
            prefix = decode_key(source.prefix) if isinstance(source, Listing) else ""
            directory = prefix[: prefix.rfind("/") + 1]
            schemas = _unpack.read_schemas(client, indexes)
            self._decoder = _unpack.Decoder(schemas, directory, selection.columns, selection.arrays)
            copies = [
                dataclasses.replace(index.file, key=copy_key(index.id), size=index.data_size)
                for index in indexes
            ]
            # The digest has the sizes of the copies, because the order of windows depends on them.
            # It must not have their names, which change when the files move to another URL.
            settings = sorted(selection.columns or ()), [copy.size for copy in copies]
            super().__init__(source, client, files, counts, settings, copies)
        else:
            super().__init__(source, source.client, files, counts, kind.suffixes.data[0])
        self._file_keys = {key: file.key for key, file in zip(self._keys, files, strict=True)}
        for number, index in enumerate(indexes):
            if not index.samples:
                self._check_empty(kind, number, index)

    def _check_empty(self, kind: Format, number: int, index: Index) -> None:
        """Verify an index without samples, which no read of a sample would."""
        has_samples = bool(index.copy_size)
        if kind.scan and index.copy_size is None:
            with self.client.open(index.file.key) as reader:
                try:
                    has_samples = next(kind.scan(reader, index.file.size), None) is not None
                except Error:
                    raise
                except ValueError as error:
                    raise self._offsets.mismatch(number, error) from None
        if has_samples:
            raise self._offsets.mismatch(number, "it has no samples, but the file does")

    def describe(self, sample: EncodedRange) -> str:
        if not self.has_copies:
            return super().describe(sample)
        return f"the sample at byte {sample[1]} of the copy of {self._file_keys[sample[0]]!r}"

    def decode_copy(self, sample: EncodedRange, frame: memoryview) -> Any:
        """Return the sample in a range of a copy, or raise `ValueError`."""
        return self._decoder(self._file_keys[sample[0]], frame)

    def mismatch(self, sample: EncodedRange, error: ValueError) -> FormatError:
        """Return the error for a range that does not hold exactly one sample.

        It blames the index, because this version of the file was valid when it was indexed.
        """
        key, offset, length = sample
        reason = f"in the {length} bytes at offset {offset}, {error}"
        return self._offsets.mismatch(self._keys.index(key), reason)

    def _locate(self, files: Indices, samples: Indices) -> tuple[Indices, Indices]:
        return self._offsets.locate(files, samples)

    def _samples_before_runs(self) -> Iterator[Indices]:
        return self._offsets.samples_before_runs()


def _need_copies(kind: Format, files: list[Info]) -> bool:
    """Report whether all files are read from copies. Otherwise all must be readable in place."""
    copied, in_place = [], []
    for file in files:
        named = format_of(file.key)
        if named in (kind, None) and needs_copy(kind, file.key):
            copied.append(file.key)
            continue
        check_uncompressed(file.key)
        if PARQUET in (kind, named):
            raise InvalidError(
                f"{file.key!r} does not end in {' or '.join(kind.suffixes.data)}; rename it, or "
                "leave it out with pattern="
            )
        in_place.append(file.key)
    if copied and in_place:
        raise InvalidError(
            f"{copied[0]!r} is compressed, but {in_place[0]!r} is not; make a dataset of each "
            "kind with pattern=, and add the two"
        )
    return bool(copied)


def _check_parquet(kind: Format, file: Info, is_parquet: bool) -> None:
    """Refuse a file whose name has wrongly passed for that of a dataset's format."""
    if is_parquet != (kind == PARQUET):
        verb = "is" if is_parquet else "is not"
        raise InvalidError(f"{file.key!r} {verb} a Parquet file; leave it out with pattern=")


def _find_indexes(client: Client, by_id: dict[str, Info]) -> tuple[Client, dict[str, Index]]:
    """Return a client that reads the indexes, and those that exist, by file."""
    for view in _index_listings(client):
        found = list_indexes(view, by_id)
        if len(found) == len(by_id):
            break
    return view, found


def _index_listings(client: Client) -> Iterator[Client]:
    """Yield the views in which to look for indexes. The last one is current.

    They read revisions, because a live client would keep asking the bucket during the job. While
    the bucket is down, a stored revision will do, since an index's name fixes its samples. It is
    not the first choice, because its objects may have been deleted or rewritten.
    """
    if not client.origin:
        yield client
        return
    prefix = encode_key(INDEX_PREFIX)
    timeout_ns = client._scope.timeout_ns
    try:
        current = Listing(client._limited(_LIST_TIMEOUT_NS), prefix)
    except UnavailableError:
        for stored in sorted(client.revisions(), key=lambda each: each.created, reverse=True):
            if INDEX_PREFIX.startswith(stored.prefix):
                with contextlib.suppress(UnknownRevisionError):  # it has just been collected
                    yield client.at(stored.id, prefix=prefix)
        current = Listing(client, prefix)
    yield current.client._view(timeout_ns=timeout_ns)


def open_indexes(source: Source, selection: Selection, url: str) -> Client:
    """Return a client for the indexes of `source`, which the caller must close."""
    try:
        return source.client._sibling(url)
    except OriginError as error:
        if type(error) is not OriginError:  # a subclass names another cause
            raise
        files = _find_files(
            source, selection.kind.suffixes, selection.pattern, selection.mix_splits
        )
        _check_surroundings(source, selection)
        unpack = _need_copies(selection.kind, files)
        raise NotFoundError(
            f"failed to open the indexes: {error}; if you have yet to build them, run "
            f"{_index_command(source, selection, url, unpack)}"
        ) from error


def _check_surroundings(source: Source, selection: Selection) -> None:
    """Raise `InvalidError` if the prefix is inside a table, or the output of an unfinished job."""
    if not isinstance(source, Listing):
        return
    client, prefix, kinds = source.client, decode_key(source.prefix), [selection.kind]
    if selection.revision is None:
        check_outside_tables(client, prefix, kinds)
        check_outside_jobs(client, prefix, kinds)
        return
    # A job that is running now has no bearing on a chosen revision, and a cached one must open
    # while the bucket is down.
    view = client._limited(_LIST_TIMEOUT_NS)
    with contextlib.suppress(UnavailableError):
        check_outside_tables(view, prefix, kinds)


def _index_command(source: Source, selection: Selection, index_url: str, unpack: bool) -> str:
    words = ["python", "-m", "kvd.index", source.client.namespace, index_url]
    if isinstance(source, Listing) and source.prefix:
        words += "--prefix", decode_key(source.prefix)
    for pattern in as_patterns(selection.pattern or []):
        words += "--pattern", pattern
    if selection.revision:
        words += "--revision", selection.revision
    if unpack:
        words.append("--unpack")
    if selection.columns:
        words += "--columns", *selection.columns
    return shlex.join(words)


class TokenSamples(FileSamples):
    """Sequences of `length` tokens that begin `stride` tokens apart in each file."""

    dtype: np.dtype[Any]

    def __init__(
        self,
        source: Source,
        pattern: Pattern | None,
        mix_splits: bool,
        length: int,
        stride: int,
        dtype: DTypeLike | None,
        header: int | None,
        vocab_size: int | None,
        trust_dtype: bool,
    ) -> None:
        files = _find_files(source, _tokens.SUFFIXES, pattern, mix_splits)
        for file in files:
            check_uncompressed(file.key)
        headers = _tokens.read_npy_headers(source.client, files) if header is None else {}
        self._header = header or 0
        if dtype is None and len(headers) < len(files):
            raw = next(file.key for file in files if file.key not in headers)
            raise InvalidError(f"{raw!r} does not record the type of its tokens; pass dtype=")
        self.dtype = headers[files[0].key].dtype if dtype is None else np.dtype(dtype)
        if self.dtype.kind not in "iu":
            raise InvalidError(f"tokens must be integers, but {files[0].key!r} has {self.dtype}")
        self._may_be_too_narrow = not trust_dtype and self.dtype.itemsize < 8
        if vocab_size is not None:
            _tokens.check_capacity(self.dtype, vocab_size)

        starts, counts = [], []
        for file in files:
            start, found, shape = headers.get(file.key, _tokens.Array(self._header, self.dtype))
            _tokens.check_rows(file.key, shape, length, stride)
            if file.size < start:
                raise FormatError(f"{file.key!r} is shorter than a header of {start} bytes")
            if found != self.dtype:
                raise FormatError(f"{file.key!r} has tokens of type {found}, not {self.dtype}")
            tokens, rest = divmod(file.size - start, self.dtype.itemsize)
            if rest:
                raise FormatError(
                    f"{file.key!r} ends within a token, so it is truncated or is not {self.dtype}"
                )
            starts.append(start)
            counts.append(max((tokens - length) // stride + 1, 0))
        self._starts = np.array(starts, np.int64)
        self._length = length * self.dtype.itemsize
        self._stride = stride * self.dtype.itemsize
        settings = length, stride, self.dtype.str, self._header
        super().__init__(source, source.client, files, counts, settings)
        self._unchecked = {encode_key(f.key): f.size for f in files if f.key not in headers}

        short = [file.key for file, count in zip(files, counts, strict=True) if not count]
        self.check_files(map(encode_key, short))  # no read would check them
        if self._may_be_too_narrow:  # one file shows a wrong type before the job starts
            self.check_files([encode_key(files[0].key)])
        if len(short) == len(files):
            raise InvalidError(f"no file has {length} tokens, not even {files[0].key!r}")
        if short:
            message = "%d of %d files, such as %r, have fewer than %d tokens, and so no samples"
            log.warning(message, len(short), len(files), short[0], length)

    def check_files(self, keys: Iterable[bytes]) -> None:
        """Raise `FormatError` if one of these files is compressed, or has another header or type.

        Each file is checked when it is first used, because fetching the start of every file in
        advance would delay the job.
        """
        sizes = {key: size for key in keys if (size := self._unchecked.get(key))}
        if not sizes:
            return
        ranges = [(key, 0, min(size, MAGIC_SIZE)) for key, size in sizes.items()]
        for key, start in zip(sizes, self.client.get_ranges(ranges), strict=True):
            self._check_file(decode_key(key), sizes[key], start)
            self._unchecked.pop(key, None)

    def _check_file(self, key: str, size: int, start: bytes) -> None:
        _tokens.check_header(key, size, start, self._header, self.dtype)
        has_recorded_type = _tokens.check_metadata(self.client, key, self.dtype)
        if has_recorded_type or not self._may_be_too_narrow or _tokens.has_llm_c_header(start):
            return
        if self._header:
            length = min(size - self._header, MAGIC_SIZE)
            (start,) = self.client.get_ranges([(key, self._header, length)])
        _tokens.check_whole_tokens(key, start, self.dtype)

    def _locate(self, files: Indices, samples: Indices) -> tuple[Indices, Indices]:
        return self._starts[files] + samples * self._stride, np.full(len(files), self._length)

    def _samples_before_runs(self) -> Iterator[Indices]:
        for start, size, count in zip(self._starts, self._sizes, self._counts, strict=True):
            first_middle = start + self._length // 2
            distances = np.arange(0, size, RUN_SIZE) - first_middle
            yield np.clip(-(-distances // self._stride), 0, count)


def _find_files(
    source: Source, suffixes: Suffixes, pattern: Pattern | None, mix_splits: bool
) -> list[Info]:
    client = source.client
    if source and not source.revision:
        raise InvalidError(
            f"the files in {client.namespace!r} belong to no revision, so they could change during "
            "the job; use the URL of a bucket or directory that you may list"
        )
    if isinstance(source, Listing):
        prefix = decode_key(source.prefix)
        files, others = list_files(client, prefix, suffixes, pattern)
        if pattern is None:
            check_only_metadata(prefix, files, others, suffixes)
        card = find_card(client, prefix, files, mix_splits)
        check_one_configuration(client, prefix, files, others, card)
        if not mix_splits:
            check_one_split(client, prefix, files, others, card)
        where = f"under {prefix!r} in {client.namespace!r}"
    elif pattern is None:
        files = list(map(client.stat, source.keys()))
        others = []
        where = "among the keys"
    else:
        raise InvalidError("pass either the keys of the files or pattern=, not both")
    if not files:
        rule = f"matches {pattern!r}" if pattern else f"ends in {' or '.join(suffixes.data)}"
        example = f", but there is {others[0].key!r}" if others else ""
        raise NotFoundError(f"no file {where} {rule}{example}")
    return files
