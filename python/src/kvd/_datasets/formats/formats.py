"""The kinds of files that hold many samples, and the names of their indexes.

An index holds the offset of each sample of one file, and then the file's size, as little-endian
64-bit integers. The first offset is zero, so the samples' ranges cover the file. A reader that
finds exactly one sample in each range has therefore skipped nothing, wherever the index came from.

The offsets are followed by one integer for each run of the file: the number of samples that have
their middle before it. These tell a loader which node owns a sample without all the offsets.

A file that compresses many samples together has no such ranges. It is *unpacked* into a *copy*
that does, and its index describes that copy. The index of a Parquet file ends with its schema.

    offsets/ID-SAMPLES                             the index of a file that is read in place
    offsets/ID.rows                                a copy
    offsets/ID-SAMPLES-SIZE-SCHEMA_SIZE-SCHEMA_ID  the index of a copy that has SIZE bytes
    offsets/ID--STAMP                              empty; the index fits this stamp (see stamps.py)

An ID is a hash, followed by `.v` and the version of the format. Jobs with different versions of kvd
can therefore share a directory of indexes.

The names determine the sizes of both objects, so a listing shows which files are complete,
whatever the order in which the objects have reached the bucket.

One index for a whole dataset was rejected, because every new file would outdate it, and hosts could
not build it independently.
"""

from __future__ import annotations

import functools
import hashlib
import io
import json
import re
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, BinaryIO, NamedTuple

from ..._agent.ranges import RUN_SIZE
from ..._base.compat import SAMPLE_INDEX
from ..._client import Client
from ..._errors import BadSampleError, FormatError
from ..._types import Info, encode_key
from . import tar

OFFSET_SIZE = 8
INDEX_PREFIX = "offsets/"
GZIP_SUFFIXES = (".gz", ".gzip")
_ZSTD_SUFFIXES = (".zst", ".zstd")

_COMPRESSED_SUFFIX = re.compile(r"\.(gz|gzip|bz2|xz|lzma|lz|lz4|lzo|zst|zstd|br|snappy|zip|z)$")
_COMPRESSED_TAR_SUFFIX = re.compile(r"\.(tgz|tbz|tbz2|txz|tzst)$")
_COMPRESSED_DATA = re.compile(rb"BZh.1AY&SY|\xfd7zXZ\0|\x28\xb5\x2f\xfd|\x04\x22M\x18")
_PARQUET_MAGIC = b"PAR1"
# Whitespace, and the byte-order marks that concatenated files have at the start of any line.
_JSON_PADDING = b" \t\r\n\xef\xbb\xbf"
# The first line of one JSON value that spans many, such as an array with an item on each line.
_JSON_DOCUMENT = re.compile(rb"\[|\{|\[ *\{|\[ *\{.*,")
MAX_LINE_SIZE = 256 << 20
MAGIC_SIZE = 4096
"""The bytes at the start of a file by which compression and headers are recognized."""
_INDEX_NAME = re.compile(
    rf"{INDEX_PREFIX}([0-9a-f]{{32}}\.v[0-9]+)-([0-9]+)(?:-([0-9]+)-([0-9]+)-([0-9a-f]+))?"
)


class Suffixes(NamedTuple):
    """How the names of a format's files end, in lowercase."""

    data: tuple[str, ...]
    metadata: tuple[str, ...] = ()
    """Of the files that tools write beside the data, and that cannot be in its format."""
    is_optional: bool = False
    """Whether files without any suffix have data too, as those of Hive and Athena do."""


class Format(NamedTuple):
    """A format whose samples can be found only by reading the whole file."""

    suffixes: Suffixes
    scan: Callable[[BinaryIO, int], Iterator[int]] | None = None
    """Yields the offsets of the samples in a file of the given size, or raises `ValueError`.

    It is None if the format cannot be read in place.
    """


def parse_json(line: bytes) -> Any:
    """Return the value of a line, which may have blank lines before it.

    Raises:
        BadSampleError: It is one whole line, but not JSON.
        ValueError: It is anything else, so the file is truncated or its index is wrong.
    """
    text = line.strip(_JSON_PADDING)
    try:
        # Given bytes, json.loads would take some lines for UTF-16.
        return json.loads(text.decode("utf-8", "surrogatepass"))
    except (ValueError, RecursionError) as error:
        reason = getattr(error, "msg", error)
        if text and b"\n" not in text and line.endswith(b"\n"):
            raise BadSampleError(f"it is not valid JSON: {reason}") from None
        raise ValueError(reason) from None


def read_lines(file: BinaryIO | io.BufferedIOBase) -> Iterator[bytes]:
    """Yield the lines of a file for `json_lines`, without holding all of one that is too long."""
    return iter(functools.partial(file.readline, MAX_LINE_SIZE + 1), b"")


def json_lines(lines: Iterable[bytes], allow_bad: bool) -> Iterator[tuple[bytes, int]]:
    """Yield each line that is not blank, and where it ends. Raise `ValueError` unless JSON.

    `allow_bad` accepts a damaged line. It accepts neither a truncated file, which may lack many,
    nor a file in another encoding, in which every row with an accent would be bad.
    """
    end = 0
    count = 0
    value = None
    for number, line in enumerate(lines, 1):
        end += len(line)
        if len(line) > MAX_LINE_SIZE:
            raise ValueError(
                f"line {number} exceeds the limit of {MAX_LINE_SIZE >> 20} MiB; write each sample "
                "on its own line"
            )
        if not line.strip(_JSON_PADDING):
            continue
        try:
            value = parse_json(line)
        except BadSampleError:
            _check_text(line, number, is_first=not count)
            if not count and _JSON_DOCUMENT.fullmatch(line.strip(_JSON_PADDING)):
                raise ValueError(
                    "the file is JSON, not JSON Lines; write each sample on its own line, as "
                    "jq -c '.[]' does for an array"
                ) from None
            if not allow_bad:
                raise ValueError(
                    f"line {number} is not valid JSON; to skip such lines, pass --allow-bad-lines, "
                    "and give the loader max_bad_samples"
                ) from None
        except ValueError as error:
            _check_text(line, number, is_first=not count)
            raise ValueError(f"line {number} is truncated: {error}") from None
        count += 1
        yield line, end
    if count == 1 and isinstance(value, list):
        raise ValueError(
            "the file is one JSON array; write each sample on its own line, as jq -c '.[]' does"
        )


def _check_text(line: bytes, number: int, is_first: bool) -> None:
    """Raise `ValueError` if a line fails to parse because of how its whole file was saved."""
    text = line.strip(_JSON_PADDING)
    readable = text.decode(errors="replace")
    # Later in a file, bytes that are neither UTF-8 nor JSON are more likely to be damage.
    has_other_bytes = readable.encode() != text or b"\0" in text
    if has_other_bytes and (is_first or _is_json(readable)):
        raise ValueError(
            f"the file is not UTF-8, as line {number} shows; convert it, for example with "
            "iconv -f ENCODING -t UTF-8"
        ) from None
    first, separator, _ = readable.partition("\r")
    if separator and is_first and _is_json(first):
        raise ValueError(
            "the file's lines end in carriage returns; convert them, as tr '\\r' '\\n' does"
        ) from None


def _is_json(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True


def scan_lines(file: BinaryIO, size: int, allow_bad: bool = False) -> Iterator[int]:
    """Yield the offsets of the samples. Each includes the blank lines before it."""
    start = 0
    for _, end in json_lines(read_lines(file), allow_bad):
        yield start
        start = end


TAR = Format(Suffixes((".tar",), metadata=(".json", ".parquet", ".csv", ".txt")), tar.scan)
JSON_LINES = Format(Suffixes((".jsonl", ".ndjson")), scan_lines)
PARQUET = Format(Suffixes((".parquet", ".parq", ".pq"), metadata=(".json",), is_optional=True))


def format_of(key: str) -> Format | None:
    """Return the format that a file's name shows, if any."""
    name = uncompressed_name(key)
    if name.endswith(".json"):
        return JSON_LINES  # or JSON, which is why a pattern has to select it
    kinds = (kind for kind in (TAR, JSON_LINES, PARQUET) if name.endswith(kind.suffixes.data))
    return next(kinds, None)


def detect_format(client: Client, file: Info) -> Format | None:
    """Like `format_of`, but recognize Parquet by its first bytes if the name shows no format."""
    if kind := format_of(file.key):
        return kind
    (start,) = client.get_ranges([(file.key, 0, min(file.size, len(_PARQUET_MAGIC)))])
    return PARQUET if start == _PARQUET_MAGIC else None


def needs_copy(kind: Format, key: str) -> bool:
    """Report whether a file of a format has to be unpacked, and can be."""
    if kind == JSON_LINES:
        return key.lower().endswith(GZIP_SUFFIXES + _ZSTD_SUFFIXES)
    return kind == PARQUET


def check_uncompressed(key: str, start: bytes | memoryview = b"") -> None:
    """Raise `FormatError` if a file's name or first bytes show that it is compressed."""
    if uncompressed_name(key) != key.lower() or _COMPRESSED_DATA.match(start) or _is_gzip(start):
        raise FormatError(
            f"{key!r} is compressed, so a sample cannot be read without all that precede it; "
            "store it uncompressed"
        )


def _is_gzip(start: bytes | memoryview) -> bool:
    """Try to decompress, because gzip's magic number is so short that tokens can equal it."""
    stream = zlib.decompressobj(wbits=31)  # requires the header of gzip
    try:
        return bool(stream.decompress(start[:MAGIC_SIZE])) or stream.eof
    except zlib.error:
        return False


def uncompressed_name(key: str) -> str:
    """Return a name in lowercase, and without the suffix of a compression."""
    name = _COMPRESSED_TAR_SUFFIX.sub(".tar", key.lower())
    return _COMPRESSED_SUFFIX.sub("", name)


class Index(NamedTuple):
    """What a listing says about a file's index."""

    file: Info
    id: str
    samples: int
    copy_size: int | None = None
    """None if the file is read in place."""
    schema_size: int = 0
    schema_id: str = ""
    written: datetime | None = None
    stamps: frozenset[str] = frozenset()

    @property
    def key(self) -> str:
        key = f"{INDEX_PREFIX}{self.id}-{self.samples}"
        if self.copy_size is None:
            return key
        return f"{key}-{self.copy_size}-{self.schema_size}-{self.schema_id}"

    @property
    def data_size(self) -> int:
        """The size of the file or copy that the offsets refer to."""
        return self.file.size if self.copy_size is None else self.copy_size

    @property
    def schema_offset(self) -> int:
        return (self.samples + 1 + len(run_starts(self.data_size))) * OFFSET_SIZE


def index_id(data: Client, file: Info, columns: Sequence[str] | None) -> str:
    """Identify a version of a file in any cluster, whatever URL its key is relative to.

    The version alone does not. In a directory, it depends only on the file's size and mtime.
    The ID also depends on the chosen columns of a Parquet file, but not on their order.
    """
    url = data._pool.url or data.namespace
    root = url.split("://", 1)[-1].rstrip("/")  # a store may have several schemes
    path = encode_key(f"{root}/{file.key}")
    identity = [path, file.etag.encode()]
    if columns:
        identity.append(json.dumps(sorted(columns)).encode())
    digest = hashlib.sha256(b"\0".join(identity)).hexdigest()[:32]
    return f"{digest}.v{SAMPLE_INDEX.newest}"


def stored_versions(indexes: Client, file_id: str) -> set[int]:
    """Return the versions of the format in which a file has an index or a copy."""
    prefix = INDEX_PREFIX + file_id.partition(".")[0]
    markers = (re.match(r"\.v([0-9]+)", item.key[len(prefix) :]) for item in indexes.list(prefix))
    return {int(marker[1]) if marker else 0 for marker in markers}


def schema_id(schema: bytes) -> str:
    return hashlib.sha256(schema).hexdigest()[:16]


def copy_key(file_id: str) -> str:
    return f"{INDEX_PREFIX}{file_id}.rows"


def stamp_key(file_id: str, stamp: str) -> str:
    return f"{INDEX_PREFIX}{file_id}--{stamp}"


def id_of(key: str) -> str:
    """Return the ID in the name of an index, a copy or a stamp."""
    return key.removeprefix(INDEX_PREFIX).partition("-")[0].removesuffix(".rows")


def run_starts(size: int) -> range:
    """Return the offset of each run of a file of `size` bytes."""
    return range(0, size, RUN_SIZE)


def list_indexes(indexes: Client, by_id: Mapping[str, Info]) -> dict[str, Index]:
    """Return the indexes by file, omitting those that are incomplete or lack their copy."""
    copy_sizes: dict[str, int | None] = dict.fromkeys(map(copy_key, by_id))
    stamps: dict[str, set[str]] = defaultdict(set)
    complete = []
    for item in indexes.list(INDEX_PREFIX):
        if item.key in copy_sizes:
            copy_sizes[item.key] = item.size
        if stamp := item.key.partition("--")[2]:
            stamps[id_of(item.key)].add(stamp)
        name = _INDEX_NAME.fullmatch(item.key)
        if not name or name[1] not in by_id:
            continue
        index = Index(by_id[name[1]], name[1], samples=int(name[2]), written=item.modified)
        if name[3]:
            index = index._replace(
                copy_size=int(name[3]), schema_size=int(name[4]), schema_id=name[5]
            )
        if item.size == index.schema_offset + index.schema_size:
            complete.append(index)
    return {
        index.file.key: index._replace(stamps=frozenset(stamps[index.id]))
        for index in complete
        if index.copy_size == copy_sizes[copy_key(index.id)]
    }
