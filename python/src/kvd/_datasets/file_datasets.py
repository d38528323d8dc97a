"""The datasets whose samples are ranges of files."""

from __future__ import annotations

import abc
import contextlib
import operator
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar, cast

import numpy as np
import torch.utils.data
from numpy.typing import DTypeLike

from .._agent.ranges import EncodedRange
from .._client import Client
from .._errors import BadSampleError, FormatError, InvalidError
from .._types import Duration, Info, Key, decode_key, require_positive
from .bad_samples import is_sample_error
from .dataset import Dataset, _read_ahead_batch
from .formats import tar
from .formats.formats import JSON_LINES, PARQUET, TAR, Format, parse_json
from .formats.tokens import check_vocabulary
from .links import check_no_links
from .samples import FileSamples, IndexedSamples, Selection, TokenSamples, open_indexes
from .sources import Sample, Source
from .windows import FetchMonitor

T = TypeVar("T")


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

    def _check_prefix(self, source: Source, prefix: str) -> None:
        """Refuse only links, because selecting the files checks all their names."""
        check_no_links(source, prefix, self._skip_invalid)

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
        return tar.decode(view, decode_key(where[0]), self._views)


class JsonLinesDataset(_IndexedDataset[T]):
    """The JSON values in .jsonl or .ndjson files. Each line that is not blank is one sample.

    If the files' names also end in .gz or .zst, the dataset reads the copies that
    `python -m kvd.index --unpack` has stored under `index`, and needs kvd's extra [zstd]. Either
    all files must be compressed, or none of them. For example, one dataset cannot have both a.jsonl
    and b.jsonl.gz. Compressed files need a `pattern` if their names lack .jsonl.

    The files must be UTF-8, with or without a byte-order mark. A file whose only line is an array
    is refused. `python -m kvd.index` accepts lines that are not JSON only with `--allow-bad-lines`.
    Reading such a line raises `BadSampleError`. The arguments and the other errors are the same as
    for `TarDataset`, except that `views` has no effect.
    """

    _format = JSON_LINES

    def _decode(self, where: EncodedRange, view: memoryview) -> Any:
        if self._source.has_copies:
            return self._source.decode_copy(where, view)
        return parse_json(view.tobytes())


class ParquetDataset(_IndexedDataset[T]):
    """The rows of Parquet files, as the dictionaries that pyarrow's `to_pylist` returns.

    An image of a dataset from the Hugging Face Hub is a dictionary of "bytes" and "path". A
    directory such as lang=en/ after the prefix adds a column, in this case "lang". That column
    holds integers if all its values are integers.

    Even if the files have different schemas, each column has one type in the whole dataset. As in
    pyarrow, the first file with values decides whether a column has text, integers or floats, which
    time zone it has, and whether rows have `__index_level_0__`. The column gets the widest type of
    that kind. A column is None in the rows of a file that lacks the column.

    Two files conflict if no type fits a column in both, if each has a column that the other lacks,
    or if a value does not fit its column's type. The indexer reports a conflict before it unpacks
    anything. If the files were unpacked in separate runs, reading such a value raises
    `FormatError`, which the loader never skips.

    The files need a `pattern` if they have a suffix other than .parquet, .parq or .pq, or if a name
    in their path begins with an underscore.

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

    Most tools record neither the type of the tokens nor the size of the header. These are the
    arguments that each tool's files need:

    - `numpy.save`: none.
    - Megatron and datatrove: `dtype`.
    - nanoGPT: `dtype`, and `pattern="train.bin"` to choose the split.
    - dolma, whose .npy files have no header: `dtype` and `header=0`.
    - llm.c: `dtype`, `header=1024`, and `pattern="*_train_*"` to choose the split.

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
            error, which usually reveals a wrong `header`, or a `dtype` that is too wide.
        trust_dtype: Read a file that does not record its type even if its first tokens look like
            the parts of wider ones, as 1000, 0, 1001, 0 do. By default, such a file is refused.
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
        trust_dtype: bool = False,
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
        self._trust_dtype = trust_dtype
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
            self._trust_dtype,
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
