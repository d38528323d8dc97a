"""Compares what token files record about themselves with how the user says to read them.

Any bytes pass for tokens, so a wrong header size or type would otherwise go unnoticed.
"""

from __future__ import annotations

import contextlib
import io
import math
import posixpath
import re
from typing import Any, NamedTuple

import numpy as np

from ..._agent.batch import batched
from ..._agent.ranges import EncodedRange
from ..._client import Client
from ..._errors import (
    ChangedError,
    FormatError,
    InvalidError,
    NotFoundError,
    NotListedError,
    OriginError,
)
from ..._types import Info, decode_key
from .formats import MAGIC_SIZE, Suffixes, check_uncompressed

SUFFIXES = Suffixes((".bin", ".npy", ".ds"), (".json", ".csv", ".pkl", ".metadata", ".ds.loss"))

_MAX_NPY_HEADER = 16 << 10
# The header of llm.c begins with a magic number, a version and the number of tokens.
_LLM_C = re.compile(rb"(?:\x88\xd8|\xa1\xd9)\x34\x01[\x01-\x0f]\0\0\0(....)", re.DOTALL)
# The headers that can be skipped: who writes each, its first bytes, and its size.
_HEADERS = ("llm.c", _LLM_C, 1024), ("LitGPT", re.compile(rb"LITPKDS"), 24)
# The first bytes of files that are named like token files, but are something else.
_OTHER_FORMATS = {
    rb"\x93NUMPY": "has the header of NumPy; omit header=, and make sure that it ends in .npy",
    rb"\x8a\xd8\x34\x01\x01\0\0\0": "is an evaluation set of llm.c; leave it out with pattern=",
    rb"MMIDIDX\0|TNTIDX\0\0": "is an index of Megatron or fairseq; leave it out with pattern=",
    rb"PK\x03\x04": "is a zip archive, such as torch.save writes; use numpy.save instead",
    rb"\x80\x02\x8a\x0a\x6c\xfc\x9c\x46": "was written by torch.save; use numpy.save instead",
    rb'....\0\0\0\0\{"[ -~]{6}': "has the header of safetensors; use numpy.save instead",
    rb"version https://git-lfs": "is a pointer of Git LFS; run git lfs pull",
}
_LITDATA_CHUNK = re.compile(r"(.*/)?chunk-[0-9]+-[0-9]+\.bin")
# An index of Megatron or fairseq begins with a magic string, a version and the tokens' type.
_MEGATRON_INDEX = re.compile(rb"(?:MMIDIDX|TNTIDX)\0\0\x01\0{7}(.)", re.DOTALL)
_MEGATRON_TYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2", 9: "<u4", 10: "<u8"}
# The first line of datatrove's metadata has the tokenizer's name and the size of a token.
_DATATROVE_METADATA = re.compile(rb".*\|([24])\r?\n")
# The upper half of a token is closer to zero than this, in any vocabulary of up to a million.
_MAX_UPPER_HALF = 16
_MAX_BYTES_OF_TEXT = 160  # how many distinct values the bytes of a page of UTF-8 take
_MAX_STANDARD_ERRORS = 8  # chance exceeds this in one of 10**15 files


def check_header(key: str, size: int, start: bytes, header: int, dtype: np.dtype[Any]) -> None:
    """Raise `FormatError` if a file's first bytes contradict that tokens follow `header` bytes."""
    check_uncompressed(key, start)
    for magic, problem in _OTHER_FORMATS.items():
        if re.match(magic, start, re.DOTALL):
            raise FormatError(f"{key!r} {problem}")
    for writer, first_bytes, header_size in _HEADERS:
        if first_bytes.match(start) and header != header_size:
            raise FormatError(f"{key!r} has the header of {writer}; pass header={header_size}")
    if llm_c := _LLM_C.match(start):
        tokens = int.from_bytes(llm_c[1], "little")
        if size != header + tokens * dtype.itemsize:
            raise FormatError(
                f"{key!r} records {tokens} tokens but has {size - header} bytes of them, "
                f"so it is truncated or is not {dtype}"
            )
    # LitData has no magic number. It writes the number of items, and then their offsets.
    items, first_offset = (int.from_bytes(start[i : i + 4], "little") for i in (0, 4))
    if _LITDATA_CHUNK.fullmatch(key) and first_offset == 4 * (items + 2):
        raise FormatError(f"{key!r} is a chunk of LitData; read it with LitData, on a mount")


def check_vocabulary(where: EncodedRange, tokens: np.ndarray[Any, Any], size: int) -> None:
    """Raise `FormatError` if one of the tokens that were read at `where` is outside range(size)."""
    key, offset, _ = where
    for position in int(tokens.argmax()), int(tokens.argmin()):
        token = int(tokens[position])
        if not 0 <= token < size:
            raise FormatError(
                f"{decode_key(key)!r} has the token {token} at byte "
                f"{offset + position * tokens.itemsize}, but the vocabulary has {size}; "
                "check dtype, header and vocab_size"
            )


def check_capacity(dtype: np.dtype[Any], vocab_size: int) -> None:
    """Raise `InvalidError` if a type cannot hold all tokens of a vocabulary."""
    largest = np.iinfo(dtype).max
    if vocab_size - 1 > largest:
        raise InvalidError(
            f"a vocabulary of {vocab_size} tokens does not fit in {dtype}, whose largest value is "
            f"{largest}; pass the dtype in which the files were written, such as "
            f'dtype="{np.min_scalar_type(vocab_size - 1)}", or correct vocab_size'
        )


def check_whole_tokens(key: str, start: bytes, dtype: np.dtype[Any]) -> None:
    """Raise `FormatError` if a file's first tokens look like the parts of wider ones."""
    for half in 4, 2, 1:  # the widest first, so that the error names the right type
        if half >= dtype.itemsize and _has_halves(start, half):
            wider = np.dtype(f"{dtype.kind}{2 * half}")
            raise FormatError(
                f"{key!r} seems to have wider tokens than {dtype}, since the numbers at its start "
                f'alternate in size; pass its dtype, such as dtype="{wider}", or, if {dtype} is '
                "right, pass trust_dtype=True"
            )


def _has_halves(data: bytes, size: int) -> bool:
    """Report whether the numbers of `size` bytes in `data` look like the halves of tokens.

    For example, the uint32 tokens 9906, 70000 and 13 read as 9906, 0, 4464, 1, 13 and 0 in uint16.
    A small vocabulary has small numbers too, but is as varied at odd positions as at even ones.
    """
    # The upper half of a negative token is small only as a signed number.
    values = np.frombuffer(data, f"<i{size}", len(data) // size)
    lower, upper = set(values[::2].tolist()), set(values[1::2].tolist())
    if upper and max(map(abs, upper)) <= _MAX_UPPER_HALF and len(lower) > 2 * len(upper):
        return True
    # The upper byte of a uint16 token need not be small, but it has another mean than the lower
    # byte, which takes all values evenly. The bytes of a text may alternate too, but take fewer.
    if size == 1 and len(lower) > _MAX_BYTES_OF_TEXT:
        even, odd = (values[first::2].view(np.uint8) for first in (0, 1))
        standard_error = math.sqrt((even.var() + odd.var()) / len(odd))
        return bool(abs(even.mean() - odd.mean()) > _MAX_STANDARD_ERRORS * standard_error)
    return False


def has_llm_c_header(start: bytes) -> bool:
    """Report whether a file records its number of tokens, and so their size."""
    return bool(_LLM_C.match(start))


def check_metadata(client: Client, key: str, dtype: np.dtype[Any]) -> bool:
    """Report whether Megatron or datatrove has recorded the type beside a file.

    Raises:
        FormatError: The recorded type is not `dtype`.
    """
    stem, extension = posixpath.splitext(key)
    metadata = f"{key}.metadata" if extension == ".ds" else f"{stem}.idx"
    recorded = _recorded_dtype(metadata, _read_metadata(client, key, metadata))
    if recorded and dtype != recorded:
        raise FormatError(
            f"{key!r} has tokens of type {np.dtype(recorded)}, not {dtype}, "
            f"according to {metadata!r}"
        )
    return bool(recorded)


def _read_metadata(client: Client, key: str, metadata: str) -> bytes:
    """Return the first bytes of the file that describes `key`, or none if there is no such file."""
    with contextlib.suppress(NotListedError):
        return _read_start(client, metadata)
    # A revision of the prefix "a.bin" lacks "a.idx". The bucket's applies unless the tokens have
    # been replaced. It is no part of the dataset, so the job must not depend on reading it.
    current = client._view(revision=b"")
    with contextlib.suppress(NotFoundError, ChangedError, OriginError):
        if current.stat(key).etag == client.stat(key).etag:
            return _read_start(current, metadata)
    return b""


def _read_start(client: Client, key: str) -> bytes:
    try:
        size = client.stat(key).size
    except NotFoundError:
        return b""
    (start,) = client.get_ranges([(key, 0, min(size, MAGIC_SIZE))])
    return start


def _recorded_dtype(key: str, start: bytes) -> str | None:
    if megatron := _MEGATRON_INDEX.match(start):
        code = ord(megatron[1])
        if code not in _MEGATRON_TYPES:
            raise FormatError(f"tokens must be integers, but {key!r} records another type")
        return _MEGATRON_TYPES[code]
    if datatrove := _DATATROVE_METADATA.match(start):
        return f"<u{int(datatrove[1])}"
    return None


class Array(NamedTuple):
    """The tokens of a file."""

    offset: int
    dtype: np.dtype[Any]
    shape: tuple[int, ...] = ()
    """Empty if the file does not record it."""


def check_rows(key: str, shape: tuple[int, ...], length: int, stride: int) -> None:
    """Raise `FormatError` unless each sequence lies within one row of an array."""
    dimensions = [size for size in shape if size != 1]
    if len(dimensions) < 2:
        return
    row = dimensions[-1]
    if row % stride or length > stride:
        raise FormatError(
            f"{key!r} has rows of {row} tokens, which sequences would cut across; pass "
            f"length={row} and no stride or, if the rows are one text, save the array flattened"
        )


def read_npy_headers(client: Client, files: list[Info]) -> dict[str, Array]:
    """Return the array in each .npy file, by key."""
    headers = {}
    for batch in batched((file for file in files if file.key.lower().endswith(".npy")), 256):
        ranges = [(file.key, 0, min(file.size, _MAX_NPY_HEADER)) for file in batch]
        for file, start in zip(batch, client.get_ranges(ranges), strict=True):
            check_uncompressed(file.key, start)
            headers[file.key] = _parse_npy_header(file, io.BytesIO(start))
    return headers


def _parse_npy_header(file: Info, start: io.BytesIO) -> Array:
    npy = np.lib.format
    if not start.getvalue().startswith(npy.MAGIC_PREFIX):
        raise FormatError(
            f"{file.key!r} has no .npy header; if it holds only tokens, as dolma's files do, "
            "pass header=0 and dtype="
        )
    try:
        is_first_version = npy.read_magic(start) == (1, 0)
        read_header = npy.read_array_header_1_0 if is_first_version else npy.read_array_header_2_0
        shape, is_fortran, dtype = read_header(start)
    except Exception as error:  # NumPy also lets the errors of Python's tokenizer through
        raise FormatError(f"the .npy header of {file.key!r} is damaged: {error}") from None
    if is_fortran:
        raise FormatError(f"{file.key!r} is in Fortran order; save np.ascontiguousarray of it")
    size = start.tell() + math.prod(shape) * dtype.itemsize
    if size != file.size:
        raise FormatError(
            f"{file.key!r} is truncated or damaged: it has {file.size} bytes, "
            f"but its header describes {size}"
        )
    return Array(start.tell(), dtype, shape)
