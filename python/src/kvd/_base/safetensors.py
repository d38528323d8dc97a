"""Reads and writes the headers of the format at https://github.com/huggingface/safetensors.

A file has the length of its header in 8 bytes, the header as JSON, and then the tensors without
gaps. Headers are untrusted.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple


class DType(NamedTuple):
    bits: int
    torch_name: str | None


DTYPES = {
    "BOOL": DType(8, "bool"),
    "U8": DType(8, "uint8"),
    "U16": DType(16, "uint16"),
    "U32": DType(32, "uint32"),
    "U64": DType(64, "uint64"),
    "I8": DType(8, "int8"),
    "I16": DType(16, "int16"),
    "I32": DType(32, "int32"),
    "I64": DType(64, "int64"),
    "F4": DType(4, "float4_e2m1fn_x2"),
    "F6_E2M3": DType(6, None),
    "F6_E3M2": DType(6, None),
    "F8_E4M3": DType(8, "float8_e4m3fn"),
    "F8_E4M3FNUZ": DType(8, "float8_e4m3fnuz"),
    "F8_E5M2": DType(8, "float8_e5m2"),
    "F8_E5M2FNUZ": DType(8, "float8_e5m2fnuz"),
    "F8_E8M0": DType(8, "float8_e8m0fnu"),
    "F16": DType(16, "float16"),
    "BF16": DType(16, "bfloat16"),
    "F32": DType(32, "float32"),
    "F64": DType(64, "float64"),
    "C64": DType(64, "complex64"),
}

METADATA = "__metadata__"
LENGTH_BYTES = 8
MAX_JSON_BYTES = 100_000_000  # the limit of the safetensors library
_MAX_ELEMENTS = 1 << 60
_ALIGNMENT = 8  # of the first tensor


class Stored(NamedTuple):
    """Where a tensor is, in bytes from the start of a file."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    offset: int
    size: int


def encode_header(entries: dict[str, Any]) -> bytes:
    """Return all of a file that precedes its tensors."""
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


# The following functions raise ValueError for any bad input.


def _parse_object(text: bytes) -> dict[str, Any]:
    try:
        value = json.loads(text.decode(), object_pairs_hook=_without_duplicates)
    except UnicodeDecodeError:
        raise ValueError("its JSON is not UTF-8") from None
    except RecursionError:
        raise ValueError("its JSON is nested too deeply") from None
    if not isinstance(value, dict):
        raise ValueError("its JSON is not an object")
    return value


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("its JSON repeats a name")
    return members


def parse_header(key: str, text: bytes, file_size: int) -> tuple[dict[str, Stored], dict[str, str]]:
    """Return the tensors and the metadata of a file."""
    header = _parse_object(text)
    metadata = header.pop(METADATA, None)
    if metadata is not None and not (
        isinstance(metadata, dict) and all(isinstance(v, str) for v in metadata.values())
    ):
        raise ValueError("its __metadata__ does not map strings to strings")
    data_offset = LENGTH_BYTES + len(text)
    tensors = {}
    for name, entry in header.items():
        try:
            tensors[name] = _parse_entry(key, entry, data_offset)
        except ValueError as error:
            raise ValueError(f"tensor {name!r:.200} {error}") from None
    end = data_offset
    for offset, size, name in sorted((t.offset, t.size, name) for name, t in tensors.items()):
        if offset != end:
            raise ValueError(f"tensor {name!r:.200} does not begin where the previous one ends")
        end += size
    if end != file_size:
        raise ValueError(f"it has {file_size} bytes, but its header describes {end}")
    return tensors, metadata or {}


def _parse_entry(key: str, entry: object, data_offset: int) -> Stored:
    if not isinstance(entry, dict):
        raise ValueError("is not described by an object")
    dtype, shape, offsets = entry.get("dtype"), entry.get("shape"), entry.get("data_offsets")
    if not isinstance(dtype, str) or dtype not in DTYPES:
        raise ValueError(f"has the unknown dtype {dtype!r:.200}")
    if not isinstance(shape, list) or not all(map(_is_count, shape)):
        raise ValueError("has an invalid shape")
    if not isinstance(offsets, list) or len(offsets) != 2 or not all(map(_is_count, offsets)):
        raise ValueError("has invalid data_offsets")
    elements = 1
    for length in shape:
        elements *= length or 1  # PyTorch computes strides for an empty tensor too
        if elements >= _MAX_ELEMENTS:
            raise ValueError("has too many elements")
    bits = 0 if 0 in shape else elements * DTYPES[dtype].bits
    begin, end = offsets
    if bits != 8 * (end - begin):
        raise ValueError(f"has {end - begin} bytes, which does not fit its shape and dtype")
    return Stored(key, dtype, tuple(shape), data_offset + begin, end - begin)


def _is_count(value: object) -> bool:
    return type(value) is int and 0 <= value < 1 << 63
