"""The encoding of computed values.

A value is one file in the format at https://github.com/huggingface/safetensors, which can hold
nothing but arrays of numbers. Other jobs can write to a cache, so decoding must not run code, as
unpickling does, and trusts nothing in the file.

The file's metadata has the version of this encoding under "kvd.format", and the Python types under
"kvd.types", as JSON. For a dictionary, that is an object with the type of each member in order,
such as `{"image": "tensor", "caption": "bytes"}`. For any other value, it is one such string, and
the file's only tensor is named "value". Bytes are stored as a vector of U8.

NumPy and PyTorch are optional, and are imported only to decode a value that needs them.
"""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import Mapping
from typing import Any, NamedTuple, cast

from ._compat import COMPUTED_VALUE
from ._errors import FormatError
from ._safetensors import DTYPES, LENGTH_BYTES, MAX_JSON_BYTES, METADATA, Stored, parse_header
from ._tensor_bytes import for_reading, is_tensor, memory_of
from ._types import decode_key, encode_value

_FORMAT, _TYPES = "kvd.format", "kvd.types"
_BYTES, _ARRAY, _TENSOR = "bytes", "ndarray", "tensor"
_ONLY_NAME = "value"
_ALIGNMENT = 8

# These map a library's names of element types to the names that safetensors uses.
_TORCH_DTYPES = {
    dtype.torch_name: name for name, dtype in DTYPES.items() if dtype.torch_name and dtype.bits >= 8
}
_NUMPY_DTYPES = {
    library_name: name
    for library_name, name in _TORCH_DTYPES.items()
    if not library_name.startswith(("bfloat", "float8"))
}


class _Member(NamedTuple):
    """A value that is not a dictionary, or one member of a dictionary."""

    type: str
    dtype: str
    shape: tuple[int, ...]
    data: memoryview


def encode(value: object) -> bytes:
    """Return a copy of `value` as a safetensors file.

    Raises:
        TypeError: The value, or the type of its elements, is not supported.
        InvalidError: A tensor is not a plain, dense one.
    """
    types: str | dict[str, str]
    if isinstance(value, Mapping):
        members = {_check_name(name): _to_member(member) for name, member in value.items()}
        types = {name: member.type for name, member in members.items()}
    else:
        members = {_ONLY_NAME: _to_member(value)}
        types = members[_ONLY_NAME].type

    metadata = {_FORMAT: str(COMPUTED_VALUE.newest), _TYPES: json.dumps(types)}
    header: dict[str, Any] = {METADATA: metadata}
    # With the widest elements first, each tensor is aligned, as other readers of the format expect.
    names = sorted(members, key=lambda name: -DTYPES[members[name].dtype].bits)
    offset = 0
    for name in names:
        member = members[name]
        end = offset + len(member.data)
        header[name] = {"dtype": member.dtype, "shape": member.shape, "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    length = len(text).to_bytes(LENGTH_BYTES, "little")
    return b"".join([length, text, *(members[name].data for name in names)])


def _check_name(name: object) -> str:
    if not isinstance(name, str) or name == METADATA:
        raise TypeError(f"the keys of a dictionary must be str, except {METADATA!r}; got {name!r}")
    return name


def _to_member(value: Any) -> _Member:
    if isinstance(value, bytes | bytearray | memoryview):
        data = encode_value(value)
        return _Member(_BYTES, "U8", (len(data),), data)
    if is_tensor(value):
        return _tensor_to_member(value)
    numpy = sys.modules.get("numpy")
    if numpy and isinstance(value, numpy.ndarray | numpy.generic):
        return _array_to_member(value)
    raise TypeError(
        "a value must be bytes, a NumPy array, a PyTorch tensor or one dictionary of those; "
        f"got {type(value).__name__}"
    )


def _tensor_to_member(tensor: Any) -> _Member:
    dtype = _TORCH_DTYPES.get(str(tensor.dtype).removeprefix("torch."))
    if dtype is None:
        raise TypeError(f"safetensors cannot store elements of type {tensor.dtype}; convert them")
    data = for_reading(tensor.detach().cpu())
    return _Member(_TENSOR, dtype, tuple(tensor.shape), data)


def _array_to_member(array: Any) -> _Member:
    import numpy

    if isinstance(array, numpy.ma.MaskedArray):
        raise TypeError("a masked array would lose its mask; return both in a dictionary")
    dtype = _NUMPY_DTYPES.get(array.dtype.name)
    if dtype is None:
        raise TypeError(f"safetensors cannot store elements of type {array.dtype}; convert them")
    little_endian = numpy.asarray(array, array.dtype.newbyteorder("<"))
    return _Member(_ARRAY, dtype, array.shape, encode_value(little_endian.data))


def decode(key: bytes, data: bytes | memoryview, device: Any) -> Any:
    """Return the value that `encode` has stored in `data`, with which it shares no memory.

    Tensors are on `device`. The key is only for messages.

    Raises:
        FormatError: `encode` cannot have returned the data.
        IncompatibleError: The data has another version of the encoding.
    """
    name = f"the value of {decode_key(key)!r:.200}"
    remedy = "delete it, or use other keys"
    try:
        value = _decode(name, memoryview(data), remedy)
    except ValueError as error:
        raise FormatError(f"{name} is not one of get_or_compute: {error}; {remedy}") from None
    if isinstance(value, dict):
        return {name: _to_device(member, device) for name, member in value.items()}
    return _to_device(value, device)


def _to_device(value: Any, device: Any) -> Any:
    return cast(Any, value).to(device) if is_tensor(value) else value


# The following functions raise ValueError for any bad input.


def _decode(name: str, data: memoryview, remedy: str) -> Any:
    length = int.from_bytes(data[:LENGTH_BYTES], "little")
    if length > min(len(data) - LENGTH_BYTES, MAX_JSON_BYTES):
        raise ValueError("it is not a safetensors file")
    text = bytes(data[LENGTH_BYTES : LENGTH_BYTES + length])
    tensors, metadata = parse_header("", text, len(data))
    if _FORMAT not in metadata or _TYPES not in metadata:
        raise ValueError(f"its metadata lacks {_FORMAT} or {_TYPES}")
    COMPUTED_VALUE.check(name, int(metadata[_FORMAT]), remedy)
    try:
        types = json.loads(metadata[_TYPES])
    except RecursionError:
        raise ValueError(f"its {_TYPES} is nested too deeply") from None

    types_by_name = types if isinstance(types, dict) else {_ONLY_NAME: types}
    if types_by_name.keys() != tensors.keys():
        raise ValueError(f"its {_TYPES} does not match its tensors")
    members = {n: _decode_member(type_, tensors[n], data) for n, type_ in types_by_name.items()}
    return members if isinstance(types, dict) else members[_ONLY_NAME]


def _decode_member(type_: object, stored: Stored, file: memoryview) -> Any:
    data = file[stored.offset : stored.offset + stored.size]
    if stored.dtype == "BOOL" and bytes(data).translate(None, b"\0\1"):
        raise ValueError("it has a boolean that is neither 0 nor 1")
    library_name = DTYPES[stored.dtype].torch_name or ""
    if type_ == _BYTES and stored.dtype == "U8" and len(stored.shape) == 1:
        return bytes(data)
    if type_ == _ARRAY and library_name in _NUMPY_DTYPES:
        return _decode_array(library_name, stored.shape, data)
    if type_ == _TENSOR and library_name in _TORCH_DTYPES:
        return _decode_tensor(library_name, stored.shape, data)
    raise ValueError(f"the type {type_!r:.200} cannot have {stored.dtype} elements in its shape")


def _decode_array(dtype: str, shape: tuple[int, ...], data: memoryview) -> Any:
    import numpy

    return numpy.frombuffer(data, dtype).reshape(shape).copy()


def _decode_tensor(dtype: str, shape: tuple[int, ...], data: memoryview) -> Any:
    torch = importlib.import_module("torch")
    if not hasattr(torch, dtype):
        raise ValueError(f"this version of PyTorch lacks {dtype}")
    tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
    memory_of(tensor)[:] = data
    return tensor
