"""Finds the tensors of a model in the format at https://github.com/huggingface/safetensors.

A file has the length of its header in 8 bytes, the header as JSON, and then the tensors without
gaps. A model of several files, its *shards*, has an *index* that names the shard of each tensor.
Headers and indexes are untrusted.
"""

from __future__ import annotations

import codecs
import json
import posixpath
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from ._errors import ChangedError, FormatError, InvalidError, NotFoundError, UnknownRevisionError
from ._hidden import is_hidden
from ._types import Info, decode_key, encode_consistency

if TYPE_CHECKING:
    from ._client import Client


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

_SUFFIX = ".safetensors"
_INDEX_SUFFIX = ".safetensors.index.json"
ACCEPTED_NAMES = (
    f"a model is a *{_SUFFIX} file, the *.json index of such files, or a directory that has either"
)
# Transformers and Diffusers have put a variant, such as "fp16", in several places of these names.
_INDEX_NAME = re.compile(r"\.safetensors(\.[^/]+)?\.index(\.[^/]+)?\.json$")
_SHARD_NAME = re.compile(r"\d+-of-\d+[^/]*\.safetensors$")
# PEFT's files. An adapter's weights may also be in another format.
_ADAPTER_CONFIG = "adapter_config.json"
_ADAPTER_WEIGHTS = "adapter_model.safetensors"
_PICKLED_MODEL = "pytorch_model"  # how Transformers begins the names of weights in its older format
METADATA = "__metadata__"
LENGTH_BYTES = 8
MAX_JSON_BYTES = 100_000_000  # the limit of the safetensors library
_MAX_ELEMENTS = 1 << 60


class Stored(NamedTuple):
    """Where a tensor is, in bytes from the start of a file."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    offset: int
    size: int


def _is_file(path: str) -> bool:
    return path.endswith((_SUFFIX, ".json"))


def split_url(url: str) -> tuple[str, str]:
    """Return the URL of a model's directory, and the name of its file if `url` has one."""
    # In a directory's URL, any other question mark is a part of a name.
    pattern = r"\?strict=true$" if url.startswith("file:") else r"\?.*"
    location = re.sub(pattern, "", url)
    directory, _, name = location.rpartition("/")
    if not _is_file(name) or directory.endswith(":/"):
        return url, ""
    return f"{directory}/{url[len(location) :]}", name


class Model:
    """One version of the files of a model. `path` names a file, an index or a directory.

    Several files of an origin are read at a revision. One file needs no listing, which a bucket may
    forbid, and a namespace without an origin has no revisions. For those, `check_unchanged` shows
    whether all that was read has one version.
    """

    def __init__(self, client: Client, path: str, revision: Any = None) -> None:
        directory = posixpath.dirname(path) if _is_file(path) else path.rstrip("/")
        self._prefix = f"{directory}/" if directory else ""
        if revision is not None:
            client = client.at(revision, prefix=self._prefix)
        elif client.origin and not client.revision and not path.endswith(_SUFFIX):
            try:
                client = client.at(prefix=self._prefix)
            except UnknownRevisionError:  # a prefix without objects has no revision
                url = posixpath.join(client._pool.url or client.namespace, path)
                raise NotFoundError(f"found no model at {url}; {ACCEPTED_NAMES}") from None
        if client._scope.level == encode_consistency("stale") and not client.revision:
            # A lagging replica could serve an older version between two checks of the newer one.
            client = client._view(level=encode_consistency("linearizable"))
        self.client = client
        self._files: dict[str, Info] = {}
        self._key = path if _is_file(path) else self._choose_file()

    def url_of(self, key: str) -> str:
        """Return a file's name for messages, without parameters, which may hold secrets."""
        return posixpath.join(self.client._pool.url or self.client.namespace, key)

    def tensors(self, names: Iterable[str] | None = None) -> dict[str, Stored]:
        """Describe the named tensors in order, or all.

        It reads only the headers of their shards, unless the index omits one of the names.
        """
        if self._key.endswith(_SUFFIX):
            return self._select(self._read_headers([self._key])[self._key], names)
        index = self._read_index(self._key)
        names = None if names is None else list(names)
        is_indexed = names is not None and all(name in index for name in names)
        shards = self._select(index, names if is_indexed else None)
        headers = self._read_headers(sorted(set(shards.values())))
        for name, key in shards.items():
            if name not in headers[key]:
                lack = f"lacks {name!r:.200}, although {self.url_of(self._key)} says that it has it"
                raise FormatError(f"{self.url_of(key)} {lack}")
        tensors = {name: headers[key][name] for name, key in shards.items()}
        # As in Transformers, a tensor that the index omits comes from the last shard that has it.
        for header in headers.values():
            tensors |= {name: stored for name, stored in header.items() if name not in index}
        return self._select(tensors, names)

    def check_unchanged(self, keys: Iterable[bytes] | None = None) -> None:
        """Raise `ChangedError` if one of these files, or of all, is not the one first seen."""
        if self.client.revision:
            return
        for key in self._files if keys is None else map(decode_key, keys):
            try:
                is_same = self.client.stat(key) == self._files[key]
            except NotFoundError:
                is_same = False
            if not is_same:
                raise ChangedError(f"{self.url_of(key)} changed during the load; load it again")

    def _choose_file(self) -> str:
        """Return the key of the index or file that covers all weights in the directory."""
        entries = self.client.list(self._prefix, delimiter="/")
        keys = [info.key for info in entries if not is_hidden(info.key, self._prefix)]
        indexes = [key for key in keys if _INDEX_NAME.search(key)]
        files = [key for key in keys if key.endswith(_SUFFIX)]
        directory = self.url_of(self._prefix)
        if not indexes and not files:
            raise NotFoundError(
                f"{directory} is not a directory with a *{_SUFFIX} or *{_INDEX_SUFFIX} file"
            )
        indexed = {shard for index in indexes for shard in self._read_index(index).values()}
        unindexed = [key for key in files if key not in indexed]
        # A shard is a part of a model, so no message may suggest loading one.
        strays = [key for key in unindexed if _SHARD_NAME.search(key)]
        candidates = indexes + [key for key in unindexed if key not in strays]
        names = [posixpath.basename(key) for key in candidates]
        listed = ", ".join(names[:10]) + (", ..." if names[10:] else "")
        if strays and not indexes:
            raise FormatError(f"{directory} has shards, but no *{_INDEX_SUFFIX} that lists them")
        has_adapter = _ADAPTER_WEIGHTS in names or self._prefix + _ADAPTER_CONFIG in keys
        has_pickled_model = any(key.startswith(self._prefix + _PICKLED_MODEL) for key in keys)
        if has_adapter and (has_pickled_model or names != [_ADAPTER_WEIGHTS]):
            raise InvalidError(
                f"{directory} has an adapter beside a model, and kvd cannot combine them; mount "
                "the directory, and load it with PEFT"
            )
        if strays:
            raise InvalidError(
                f"{directory} has shards that no index lists; unless a save is incomplete, add "
                f"the index of your model to the URL: {', '.join(map(posixpath.basename, indexes))}"
            )
        if len(candidates) > 1:
            raise InvalidError(
                f"{directory} has several sets of weights: {listed}; add a name to the URL if they "
                "are alternatives, and load each in that way if they are parts of one model"
            )
        return candidates[0]

    def _select(self, available: dict[str, Any], names: Iterable[str] | None) -> dict[str, Any]:
        try:
            return available if names is None else {name: available[name] for name in names}
        except KeyError as error:
            raise NotFoundError(f"{self.url_of(self._key)} has no tensor {error}") from None

    def _size_of(self, key: str) -> int:
        if key not in self._files:
            try:
                self._files[key] = self.client.stat(key)
            except NotFoundError:
                raise NotFoundError(f"{self.url_of(key)} does not exist") from None
        return self._files[key].size

    def _read_index(self, key: str) -> dict[str, str]:
        """Return the key of each tensor's shard."""
        size = self._size_of(key)
        invalid = f"{self.url_of(key)} is not an index of safetensors"
        if size > MAX_JSON_BYTES:
            raise FormatError(f"{invalid}: its {size} bytes exceed the limit of {MAX_JSON_BYTES}")
        (text,) = self.client.get_ranges([(key, 0, size)])
        try:
            return {name: self._prefix + shard for name, shard in _parse_index(text).items()}
        except ValueError as error:
            raise FormatError(f"{invalid}: {error}") from None

    def _read_headers(self, keys: list[str]) -> dict[str, dict[str, Stored]]:
        """Return the tensors of each file."""
        starts = self.client.get_ranges(
            (key, 0, min(LENGTH_BYTES, self._size_of(key))) for key in keys
        )
        ranges = []
        for key, start in zip(keys, starts, strict=True):
            length = int.from_bytes(start, "little")
            if length > min(self._size_of(key) - LENGTH_BYTES, MAX_JSON_BYTES):
                problem = f"it has {self._size_of(key)} bytes, and claims a header of {length}"
                raise self._bad_file(key, problem)
            ranges.append((key, LENGTH_BYTES, length))
        headers = {}
        for key, text in zip(keys, self.client.get_ranges(ranges), strict=True):
            try:
                headers[key], _ = parse_header(key, text, self._size_of(key))
            except ValueError as error:
                raise self._bad_file(key, error) from None
        return headers

    def _bad_file(self, key: str, problem: object) -> FormatError:
        return FormatError(f"{self.url_of(key)} is not a valid safetensors file: {problem}")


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


def _parse_index(text: bytes) -> dict[str, str]:
    shards = _parse_object(text.removeprefix(codecs.BOM_UTF8)).get("weight_map")
    if not isinstance(shards, dict) or not shards:
        raise ValueError("it has no weight_map")
    for shard in shards.values():
        is_name = isinstance(shard, str) and shard.isprintable()
        if not is_name or {"", ".", ".."} & set(shard.split("/")):
            raise ValueError(f"{shard!r:.200} is not a file in its directory")
    return shards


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
