"""The encoding of computed values.

A value is one file in the format at https://github.com/huggingface/safetensors, which can hold
nothing but arrays of numbers. Other jobs can write to a cache, so decoding must not run code, as
unpickling does, and trusts nothing in the file.

The file's metadata has the version of this encoding under "kvd.format", and the Python types under
"kvd.types", as JSON. For a dictionary, that is an object with the type of each member in order,
such as `{"image": "tensor", "caption": "bytes"}`. For any other value, it is one such string, and
the file's only tensor is named "value". Bytes are stored as a vector of U8, and so are strings, in
UTF-8. A number is a tensor without dimensions, except that a complex number is two F64. A file has
format 2 only if it has a string or a number, so that older jobs can still read the others.

The values of a job mostly have the same few headers, so both directions remember what they have
derived from the latest ones.

NumPy and PyTorch are optional, and are imported only to decode a value that needs them.
"""

from __future__ import annotations

import ctypes
import functools
import importlib
import json
import math
import struct
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from .._base.compat import COMPUTED_VALUE
from .._base.safetensors import (
    DTYPES,
    LENGTH_BYTES,
    MAX_JSON_BYTES,
    METADATA,
    Stored,
    encode_header,
    parse_header,
)
from .._base.tensor_bytes import check_readable, for_reading, is_tensor
from .._errors import FormatError, InvalidError
from .._types import decode_key, encode_value

if TYPE_CHECKING:
    from .placement import Placement

_FORMAT, _TYPES = "kvd.format", "kvd.types"
_BYTES, _ARRAY, _TENSOR, _STR = "bytes", "ndarray", "tensor", "str"
_FORMAT_1_TYPES = _BYTES, _ARRAY, _TENSOR
_ONLY_NAME = "value"
_BUFFERS = bytes, memoryview
_CACHED_HEADERS = 1024
_MAX_CACHED_HEADER = 4096  # in bytes

# The layouts of numbers, by their type and the type and shape of their elements.
_NUMBERS: dict[tuple[str, str, tuple[int, ...]], struct.Struct] = {
    ("bool", "BOOL", ()): struct.Struct("<?"),
    ("int", "I64", ()): struct.Struct("<q"),
    ("int", "U64", ()): struct.Struct("<Q"),
    ("float", "F64", ()): struct.Struct("<d"),
    ("complex", "F64", (2,)): struct.Struct("<dd"),
}

# These map a library's names of element types to the names that safetensors uses.
_TORCH_DTYPES = {
    dtype.torch_name: name for name, dtype in DTYPES.items() if dtype.torch_name and dtype.bits >= 8
}
_NUMPY_DTYPES = {
    library_name: name
    for library_name, name in _TORCH_DTYPES.items()
    if not library_name.startswith(("bfloat", "float8"))
}


# A member is a value that is not a dictionary, or one member of a dictionary. Its kind consists of
# its Python type, and of the type and shape of its elements.
_Kind = tuple[str, str, tuple[int, ...]]
_Member = tuple[_Kind, Any]  # with its bytes, or with a tensor that is on a device
_Decoder = Callable[[memoryview, Any], Any]  # takes a member's bytes and the `Placement`, if any


class Draft(NamedTuple):
    """A value that cannot be encoded until some of its tensors have been fetched from a device."""

    header: bytes
    order: list[int]  # of the members in the file
    members: list[Any]  # the bytes of each, or its tensor

    def on_devices(self) -> list[int]:
        """Return the indexes of the members that are still tensors."""
        return [i for i, member in enumerate(self.members) if not isinstance(member, _BUFFERS)]

    def join(self) -> bytes:
        return b"".join([self.header, *(self.members[index] for index in self.order)])


def encode(value: object, is_transient: bool = False) -> bytes | Draft:
    """Return a copy of `value` as a safetensors file, or a draft if it has tensors on a device.

    A draft refers to those tensors, unless `is_transient` says that they may change.

    Raises:
        TypeError: The value, or the type of its elements, is not supported.
        InvalidError: A tensor is not a plain, dense one, or an integer exceeds 64 bits.
    """
    if isinstance(value, Mapping):
        names = tuple(map(_check_name, value))
        members = list(map(_to_member, value.values()))
        header, order = _encode_header(names, tuple(kind for kind, _ in members))
        parts = [data for _, data in members]
    else:
        kind, data = _to_member(value)
        header, order = _encode_header(None, (kind,))
        if isinstance(data, _BUFFERS):
            return header + data
        parts = [data]
    draft = Draft(header, order, parts)
    if not draft.on_devices():
        return draft.join()
    if is_transient:
        parts[:] = [bytes(part) if isinstance(part, _BUFFERS) else part.clone() for part in parts]
    return draft


@functools.lru_cache(_CACHED_HEADERS)
def _encode_header(
    names: tuple[str, ...] | None, kinds: tuple[_Kind, ...]
) -> tuple[bytes, list[int]]:
    """Return the start of a file, and the order in which the members follow it.

    `names` is None unless the value is a dictionary.
    """
    type_names = [type_ for type_, _, _ in kinds]
    types = type_names[0] if names is None else dict(zip(names, type_names, strict=True))
    version = 1 if all(name in _FORMAT_1_TYPES for name in type_names) else 2
    header: dict[str, Any] = {METADATA: {_FORMAT: str(version), _TYPES: json.dumps(types)}}
    # With the widest elements first, each tensor is aligned, as other readers of the format expect.
    order = sorted(range(len(kinds)), key=lambda index: -DTYPES[kinds[index][1]].bits)
    offset = 0
    for index in order:
        _, dtype, shape = kinds[index]
        end = offset + math.prod(shape) * DTYPES[dtype].bits // 8
        name = _ONLY_NAME if names is None else names[index]
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [offset, end]}
        offset = end
    return encode_header(header), order


def _check_name(name: object) -> str:
    if not isinstance(name, str) or name == METADATA:
        raise TypeError(f"the keys of a dictionary must be str, except {METADATA!r}; got {name!r}")
    return name


def _to_member(value: Any) -> _Member:
    if is_tensor(value):
        return _tensor_to_member(value)
    if isinstance(value, bytes | bytearray | memoryview):
        data = value if isinstance(value, bytes) else encode_value(value)
        return (_BYTES, "U8", (len(data),)), data
    if isinstance(value, str):
        text = value.encode(errors="surrogatepass")
        return (_STR, "U8", (len(text),)), text
    numpy = sys.modules.get("numpy")
    if numpy and isinstance(value, (numpy.ndarray, numpy.generic)):
        return _array_to_member(value)
    if isinstance(value, int | float | complex):
        return _number_to_member(value)
    raise TypeError(
        "a value must be bytes, a string, a number, a NumPy array, a PyTorch tensor or one "
        f"dictionary of those; got {type(value).__name__}"
    )


def _number_to_member(number: complex) -> _Member:
    kind: _Kind
    parts: tuple[float, ...] = (number.real,)
    if isinstance(number, bool):
        kind = "bool", "BOOL", ()
    elif isinstance(number, int):
        if not -(1 << 63) <= number < 1 << 64:
            raise InvalidError("an integer must fit in 64 bits; return a larger one as a string")
        kind = "int", "I64" if number < 1 << 63 else "U64", ()
    elif isinstance(number, float):
        kind = "float", "F64", ()
    else:
        kind = "complex", "F64", (2,)
        parts = number.real, number.imag
    return kind, _NUMBERS[kind].pack(*parts)


@functools.cache
def _name_of_torch_dtype(dtype: Any) -> str:
    name = _TORCH_DTYPES.get(str(dtype).removeprefix("torch."))
    if name is None:
        raise TypeError(f"safetensors cannot store elements of type {dtype}; convert them")
    return name


def _tensor_to_member(tensor: Any) -> _Member:
    dtype = _name_of_torch_dtype(tensor.dtype)
    if tensor.is_cpu:
        data = for_reading(tensor)
    else:
        check_readable("value", tensor)
        data = tensor.detach()
    return (_TENSOR, dtype, tuple(tensor.shape)), data


@functools.lru_cache(_CACHED_HEADERS)
def _name_of_numpy_dtype(dtype: Any) -> tuple[str, Any]:
    """Return the name that safetensors uses, and the little-endian form of the type."""
    name = _NUMPY_DTYPES.get(dtype.name)
    if name is None:
        raise TypeError(f"safetensors cannot store elements of type {dtype}; convert them")
    return name, dtype.newbyteorder("<")


def _array_to_member(array: Any) -> _Member:
    numpy = sys.modules["numpy"]
    if type(array) is not numpy.ndarray and isinstance(array, numpy.ma.MaskedArray):
        raise TypeError("a masked array would lose its mask; return both in a dictionary")
    name, little_endian = _name_of_numpy_dtype(array.dtype)
    elements = numpy.asarray(array, little_endian, order="C")
    return (_ARRAY, name, array.shape), elements.data.cast("B") if elements.size else b""


class _Layout(NamedTuple):
    """How to decode the files that have one header and size."""

    names: tuple[str, ...] | None  # None unless the value is a dictionary
    members: list[tuple[slice, _Decoder]]


class _UnsupportedFormatError(Exception):
    """Carries the version of a file's encoding."""


def decode(
    key: bytes,
    data: bytes | memoryview,
    placement: Placement | None = None,
    known: Mapping[int, Any] | None = None,
) -> Any:
    """Return the value that `encode` has stored in `data`, with which it shares no memory.

    Tensors are on the CPU, unless they are added to a `placement`. The members in `known`, by
    their index, are taken from there. The key is only for messages.

    Raises:
        FormatError: `encode` cannot have returned the data.
        IncompatibleError: The data has another version of the encoding.
    """
    file = memoryview(data)
    try:
        length = int.from_bytes(file[:LENGTH_BYTES], "little")
        if length > len(file) - LENGTH_BYTES or length > MAX_JSON_BYTES:
            raise ValueError("it is not a safetensors file")
        parse = _cached_layout if length <= _MAX_CACHED_HEADER else _parse_layout
        names, members = parse(file[LENGTH_BYTES : LENGTH_BYTES + length].tobytes(), len(file))
        if known:
            values = [
                known[index] if index in known else decoder(file[span], placement)
                for index, (span, decoder) in enumerate(members)
            ]
            return values[0] if names is None else dict(zip(names, values, strict=True))
        if names is None:
            span, decoder = members[0]
            return decoder(file[span], placement)
        values = [decoder(file[span], placement) for span, decoder in members]
        return dict(zip(names, values, strict=True))
    except (ValueError, _UnsupportedFormatError) as error:
        name = f"the value of {decode_key(key)!r:.200}"
        remedy = "delete it, or use other keys"
        if isinstance(error, _UnsupportedFormatError):
            COMPUTED_VALUE.check(name, error.args[0], remedy)
        raise FormatError(f"{name} is not one of get_or_compute: {error}; {remedy}") from None


# The following functions, and the decoders that they return, raise ValueError for any bad input.


def _parse_layout(header: bytes, size: int) -> _Layout:
    tensors, metadata = parse_header("", header, size)
    if _FORMAT not in metadata or _TYPES not in metadata:
        raise ValueError(f"its metadata lacks {_FORMAT} or {_TYPES}")
    version = int(metadata[_FORMAT])
    if not COMPUTED_VALUE.oldest <= version <= COMPUTED_VALUE.newest:
        raise _UnsupportedFormatError(version)
    try:
        types = json.loads(metadata[_TYPES])
    except RecursionError:
        raise ValueError(f"its {_TYPES} is nested too deeply") from None

    types_by_name = types if isinstance(types, dict) else {_ONLY_NAME: types}
    if types_by_name.keys() != tensors.keys():
        raise ValueError(f"its {_TYPES} does not match its tensors")
    members = []
    for name, type_ in types_by_name.items():
        stored = tensors[name]
        decoder = _decoder_for(type_, stored)
        if stored.dtype == "BOOL":
            decoder = functools.partial(_decode_booleans, decoder)
        members.append((slice(stored.offset, stored.offset + stored.size), decoder))
    return _Layout(tuple(types) if isinstance(types, dict) else None, members)


_cached_layout = functools.lru_cache(_CACHED_HEADERS)(_parse_layout)


def _decoder_for(type_: object, stored: Stored) -> _Decoder:
    library_name = DTYPES[stored.dtype].torch_name or ""
    is_vector_of_bytes = stored.dtype == "U8" and len(stored.shape) == 1
    if type_ == _BYTES and is_vector_of_bytes:
        return lambda data, _: data.tobytes()
    if type_ == _STR and is_vector_of_bytes:
        return lambda data, _: str(data, "utf-8", "surrogatepass")
    if type_ == _ARRAY and library_name in _NUMPY_DTYPES:
        return _array_decoder(library_name, stored.shape)
    if type_ == _TENSOR and library_name in _TORCH_DTYPES:
        return _tensor_decoder(library_name, stored)
    if isinstance(type_, str) and (number := _NUMBERS.get((type_, stored.dtype, stored.shape))):
        if type_ == "complex":
            return lambda data, _: complex(*number.unpack(data))
        return lambda data, _: number.unpack(data)[0]
    raise ValueError(f"the type {type_!r:.200} cannot have {stored.dtype} elements in its shape")


def _decode_booleans(decoder: _Decoder, data: memoryview, placement: Placement | None) -> Any:
    if data.tobytes().translate(None, b"\0\1"):
        raise ValueError("it has a boolean that is neither 0 nor 1")
    return decoder(data, placement)


def _array_decoder(name: str, shape: tuple[int, ...]) -> _Decoder:
    import numpy

    dtype = numpy.dtype(name)
    return lambda data, _: numpy.ndarray(shape, dtype, data).copy()


def _tensor_decoder(name: str, stored: Stored) -> _Decoder:
    torch = importlib.import_module("torch")
    if not hasattr(torch, name):
        raise ValueError(f"this version of PyTorch lacks {name}")
    dtype = getattr(torch, name)
    cpu = torch.device("cpu")
    sizes = stored.shape or [()]  # PyTorch parses separate arguments faster than a tuple
    memory_at: Any = (ctypes.c_char * stored.size).from_address

    def decode_tensor(data: memoryview, placement: Placement | None) -> Any:
        if placement:
            return placement.add(data, dtype, stored.shape)
        tensor = torch.empty(*sizes, dtype=dtype, device=cpu)
        if data:
            memory_at(tensor.data_ptr()).raw = data
        return tensor

    return decode_tensor
