"""The kinds of files that hold many samples, and the names of their indexes.

An index holds the offset of each sample of one file, and then the file's size, as little-endian
64-bit integers. The first offset is zero, so the samples' ranges cover the file. A reader that
finds exactly one sample in each range has therefore skipped nothing, wherever the index came from.

The offsets are followed by one integer for each run of the file: the number of samples that have
their middle before it. These tell a sampler which node owns a sample without all the offsets.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO, NamedTuple

from . import _tar
from ._client import Client
from ._errors import DeniedError, FormatError
from ._log import log
from ._ranges import RUN_SIZE
from ._types import Info, encode_key

OFFSET_SIZE = 8
INDEX_PREFIX = "offsets/"

TOKEN_SUFFIXES = ".bin", ".npy"
_MAX_METADATA_SHARE = 0.05  # of the bytes of the files that hold samples
_COMPRESSED_SUFFIX = re.compile(r"\.(gz|gzip|bz2|xz|lzma|lz|lz4|lzo|zst|zstd|br|snappy|zip|z)$")
_COMPRESSED_TAR_SUFFIX = re.compile(r"\.(tgz|tbz|tbz2|txz|tzst)$")
_COMPRESSED_DATA = re.compile(rb"BZh.1AY&SY|\xfd7zXZ\0|\x28\xb5\x2f\xfd|\x04\x22M\x18")
# The first bytes of formats that are often named .bin, but hold more than tokens.
_HEADERS = {
    rb"(\x88\xd8|\xa1\xd9|\x8a\xd8)\x34\x01[\x01-\x0f]\0\0\0": (
        "has the header of llm.c; remove its first 1024 bytes"
    ),
    rb"\x93NUMPY": "has the header of NumPy; rename it to end in .npy",
    rb"MMIDIDX\0|TNTIDX\0\0": "is an index of Megatron or fairseq; leave it out",
    rb"LITPKDS": "has the header of a LitGPT packed dataset; remove its first 24 bytes",
    rb"PK\x03\x04": "is a zip archive, such as torch.save writes; use numpy.save instead",
    rb"\x80\x02\x8a\x0a\x6c\xfc\x9c\x46": "was written by torch.save; use numpy.save instead",
    rb'....\0\0\0\0\{"[ -~]{6}': "has the header of safetensors; use numpy.save instead",
    rb"version https://git-lfs": "is a pointer of Git LFS; run git lfs pull, and refresh",
}
_LITDATA_CHUNK = re.compile(r"(.*/)?chunk-[0-9]+-[0-9]+\.bin")
# An index of Megatron or fairseq begins with a magic string, a version and the tokens' type.
_MEGATRON_INDEX = re.compile(rb"(?:MMIDIDX|TNTIDX)\0\0\x01\0{7}(.)", re.DOTALL)
_MEGATRON_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2", 9: "<u4", 10: "<u8"}
MAGIC_SIZE = 4096
"""The bytes at the start of a file by which compression and headers are recognized."""
_INDEX_NAME = re.compile(rf"{INDEX_PREFIX}([0-9a-f]{{32}})-([0-9]+)")


class Format(NamedTuple):
    """A format whose samples can be found only by reading the whole file."""

    suffixes: tuple[str, ...]
    scan: Callable[[BinaryIO, int], Iterator[int]]
    """Yields the offsets of the samples in a file of the given size, or raises `ValueError`."""


def _scan_lines(file: BinaryIO, size: int) -> Iterator[int]:
    """Check that each line is JSON or blank. A sample includes the blank lines before it."""
    start = end = 0
    for number, line in enumerate(file, 1):
        end += len(line)
        if not line.strip(b" \t\r\n"):
            continue
        try:
            json.loads(line)
        except (ValueError, RecursionError) as error:
            problem = "is not valid JSON" if line.endswith(b"\n") else "is truncated"
            raise ValueError(f"line {number} {problem}: {getattr(error, 'msg', error)}") from None
        yield start
        start = end


TAR = Format((".tar",), _tar.scan)
JSON_LINES = Format((".jsonl", ".ndjson"), _scan_lines)


def select_files(files: Iterable[Info], suffixes: tuple[str, ...]) -> list[Info]:
    """Return the files that have one of `suffixes`, including compressed ones."""
    return [file for file in files if _uncompressed_name(file.key).endswith(suffixes)]


def list_files(client: Client, prefix: str, suffixes: tuple[str, ...]) -> list[Info]:
    """Return the files under `prefix` that have one of `suffixes`.

    Like a shell's patterns, it omits hidden names, under which editors and archivers keep copies.
    It warns if the other files are too large to be metadata, since they may be samples too.
    """
    visible = [file for file in client.list(prefix) if "/." not in f"/{file.key}"[len(prefix) :]]
    files = select_files(visible, suffixes)
    selected = {file.key for file in files}
    ignored = [file for file in visible if file.key not in selected]
    ignored_size = sum(file.size for file in ignored)
    if files and ignored_size > _MAX_METADATA_SHARE * sum(file.size for file in files):
        largest = max(ignored, key=lambda file: file.size)
        log.warning(
            "ignoring %d files of %d bytes in all, such as %r, because they do not end in %s",
            len(ignored),
            ignored_size,
            largest.key,
            " or ".join(suffixes),
        )
    return files


def check_uncompressed(key: str, start: bytes | memoryview = b"") -> None:
    """Raise `FormatError` if a file's name or first bytes show that it is compressed."""
    if _uncompressed_name(key) != key.lower() or _COMPRESSED_DATA.match(start) or _is_gzip(start):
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


def check_only_tokens(key: str, start: bytes) -> None:
    """Raise `FormatError` if the first bytes of a .bin file are known not to be tokens."""
    check_uncompressed(key, start)
    for magic, problem in _HEADERS.items():
        if re.match(magic, start, re.DOTALL):
            raise FormatError(f"a .bin file must hold only tokens, but {key!r} {problem}")
    # LitData has no magic number. It writes the number of items, and then their offsets.
    items, first_offset = (int.from_bytes(start[i : i + 4], "little") for i in (0, 4))
    if _LITDATA_CHUNK.fullmatch(key) and first_offset == 4 * (items + 2):
        raise FormatError(f"{key!r} is a chunk of LitData; read it with LitData, on a mount")


def megatron_dtype(key: str, start: bytes) -> str | None:
    """Return the type of tokens that an .idx file records, if it is one of Megatron or fairseq."""
    header = _MEGATRON_INDEX.match(start)
    if not header:
        return None
    code = ord(header[1])
    if code not in _MEGATRON_TYPES:
        raise FormatError(f"tokens must be integers, but {key!r} records another type")
    return _MEGATRON_TYPES[code]


def _uncompressed_name(key: str) -> str:
    name = _COMPRESSED_TAR_SUFFIX.sub(".tar", key.lower())
    return _COMPRESSED_SUFFIX.sub("", name)


def index_id(data: Client, file: Info) -> str:
    """Identify a version of a file in any cluster, whatever URL its key is relative to.

    The version alone does not. In a directory, it depends only on the file's size and mtime.
    """
    url = data.namespace if "/" in data.namespace else data.origin or data.namespace
    root = url.split("://", 1)[-1].rstrip("/")  # a store may have several schemes
    path = encode_key(f"{root}/{file.key}")
    return hashlib.sha256(path + b"\0" + file.etag.encode()).hexdigest()[:32]


def index_key(data: Client, file: Info, samples: int) -> str:
    return f"{INDEX_PREFIX}{index_id(data, file)}-{samples}"


def run_starts(size: int) -> range:
    """Return the offset of each run of a file of `size` bytes."""
    return range(0, size, RUN_SIZE)


def list_indexes(indexes: Client, data: Client, files: Iterable[Info]) -> dict[str, int]:
    """Return the number of samples by key, for the files that have an index of the right size."""
    by_id = {index_id(data, file): file for file in files}
    counts = {}
    # With a delimiter, the listing is not kept as a revision, which would hide later indexes.
    for item in indexes.list(INDEX_PREFIX, delimiter="/"):
        name = _INDEX_NAME.fullmatch(item.key)
        if name and (file := by_id.get(name[1])):
            samples = int(name[2])
            if item.size == (samples + 1 + len(run_starts(file.size))) * OFFSET_SIZE:
                counts[file.key] = samples
    return counts


def refresh_indexes(client: Client) -> None:
    """Update a revision that lists the indexes along with other data, if the token allows it."""
    revisions = client.revisions() if client.origin else []
    prefixes = tuple(prefix for r in revisions if r.is_current for prefix in r.prefixes)
    if INDEX_PREFIX.startswith(prefixes):
        with contextlib.suppress(DeniedError):
            client.refresh(INDEX_PREFIX, force=True)
