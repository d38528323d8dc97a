"""Sources whose samples are ranges of files. See docs/design/clients.md."""

from __future__ import annotations

import abc
import hashlib
import itertools
import shlex
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
from numpy.typing import DTypeLike

from . import _tokens
from ._client import Client
from ._errors import Error, FormatError, InvalidError, NotFoundError, OriginError
from ._formats import (
    INDEX_PREFIX,
    MAGIC_SIZE,
    Format,
    Suffixes,
    check_only_metadata,
    check_uncompressed,
    index_key,
    list_files,
    list_indexes,
)
from ._locality import Indices, Numbers, Owner
from ._log import log
from ._offsets import Offsets
from ._permutation import Spans
from ._ranges import RUN_SIZE, EncodedRange, RangeFetcher
from ._sources import Listing, Source, run_owners
from ._types import Info, decode_key, encode_key

# The chunk at each end of a span is fetched for two windows, which adds 3% to a span of this size.
_MIN_SPAN = 32 << 20
_MAX_SPANS_PER_WINDOW = 1024


class FileSamples(Source):
    """The samples in some files of a revision, numbered in the order of the files.

    It takes memory for each file, but not for each sample. Its fetcher returns each sample's
    range in place of a key.
    """

    def __init__(
        self, source: Source, files: list[Info], counts: Sequence[int], settings: object
    ) -> None:
        self._source = source
        self.client = source.client
        self.fetcher = _SampleFetcher(self.client._pool, self.client._scope, views=True)
        self._keys = [encode_key(file.key) for file in files]
        self._sizes = np.array([file.size for file in files], np.int64)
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

    def __len__(self) -> int:
        return int(self._firsts[-1])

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


class IndexedSamples(FileSamples):
    """The samples of tar or JSON Lines files.

    `revision` is the one that the user has asked for, if any, and is used only in advice.
    """

    def __init__(
        self, source: Source, kind: Format, pattern: str | None, index: Client, revision: str | None
    ) -> None:
        files = _find_files(source, kind.suffixes, pattern)
        data = source.client
        if index.origin:
            # A live client would keep asking the bucket about the indexes during the job.
            index = Listing(index, encode_key(INDEX_PREFIX)).client
        indexed = list_indexes(index, data, files)
        missing = [file for file in files if file.key not in indexed]
        if missing:
            raise NotFoundError(
                f"{len(missing)} of {len(files)} files, such as {missing[0].key!r}, have no "
                f"complete index of their current version; run "
                f"{_index_command(source, pattern, index.namespace, revision)}"
            )
        counts = [indexed[file.key] for file in files]
        keys = [index_key(data, file, indexed[file.key]) for file in files]
        self._offsets = Offsets(index, keys, files, counts)
        super().__init__(source, files, counts, kind.suffixes.data[0])
        for number, file in enumerate(files):
            if not counts[number]:
                self._check_empty(kind, number, file)

    def _check_empty(self, kind: Format, number: int, file: Info) -> None:
        """Verify an index without samples, which no read of a sample would."""
        with self.client.open(file.key) as reader:
            try:
                first = next(kind.scan(reader, file.size), None)
            except Error:
                raise
            except ValueError as error:
                raise self._offsets.mismatch(number, error) from None
        if first is not None:
            raise self._offsets.mismatch(number, "it has no samples, but the file does")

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


def open_indexes(source: Source, pattern: str | None, url: str, revision: str | None) -> Client:
    """Return a client for the indexes of `source`, which the caller must close."""
    try:
        return source.client._sibling(url)
    except OriginError as error:
        if type(error) is not OriginError:  # a subclass names another cause
            raise
        raise NotFoundError(
            f"failed to open the indexes: {error}; if you have yet to build them, run "
            f"{_index_command(source, pattern, url, revision)}"
        ) from error


def _index_command(
    source: Source, pattern: str | None, index_url: str, revision: str | None
) -> str:
    words = ["python", "-m", "kvd.index", source.client.namespace, index_url]
    if isinstance(source, Listing) and source.prefix:
        words += "--prefix", decode_key(source.prefix)
    if pattern:
        words += "--pattern", pattern
    if revision:
        words += "--revision", revision
    return shlex.join(words)


class TokenSamples(FileSamples):
    """Sequences of `length` tokens that begin `stride` tokens apart in each file."""

    dtype: np.dtype[Any]

    def __init__(
        self,
        source: Source,
        pattern: str | None,
        length: int,
        stride: int,
        dtype: DTypeLike | None,
        header: int | None,
    ) -> None:
        files = _find_files(source, _tokens.SUFFIXES, pattern)
        headers = _tokens.read_npy_headers(source.client, files) if header is None else {}
        self._header = header or 0
        if dtype is None and len(headers) < len(files):
            raw = next(file.key for file in files if file.key not in headers)
            raise InvalidError(f"{raw!r} does not record the type of its tokens; pass dtype=")
        self.dtype = headers[files[0].key].dtype if dtype is None else np.dtype(dtype)
        if self.dtype.kind not in "iu":
            raise InvalidError(f"tokens must be integers, but {files[0].key!r} has {self.dtype}")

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
        super().__init__(source, files, counts, (length, stride, self.dtype.str, self._header))
        self._unchecked = {encode_key(f.key): f.size for f in files if f.key not in headers}

        short = [file.key for file, count in zip(files, counts, strict=True) if not count]
        self.check_files(map(encode_key, short))  # no read would check them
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
            _tokens.check_header(decode_key(key), sizes[key], start, self._header, self.dtype)
            _tokens.check_metadata(self.client, decode_key(key), self.dtype)
            self._unchecked.pop(key, None)

    def _locate(self, files: Indices, samples: Indices) -> tuple[Indices, Indices]:
        return self._starts[files] + samples * self._stride, np.full(len(files), self._length)

    def _samples_before_runs(self) -> Iterator[Indices]:
        for start, size, count in zip(self._starts, self._sizes, self._counts, strict=True):
            first_middle = start + self._length // 2
            distances = np.arange(0, size, RUN_SIZE) - first_middle
            yield np.clip(-(-distances // self._stride), 0, count)


def _find_files(source: Source, suffixes: Suffixes, pattern: str | None) -> list[Info]:
    client = source.client
    if source and not source.revision:
        raise InvalidError(
            f"the files in {client.namespace!r} belong to no revision, so they could change during "
            "the job; use the URL of a bucket or directory that you may list"
        )
    if isinstance(source, Listing):
        prefix = decode_key(source.prefix)
        files, others = list_files(client, prefix, suffixes.data, pattern)
        if pattern is None:
            check_only_metadata(files, others, suffixes)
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
    for file in files:
        check_uncompressed(file.key)
    return files
