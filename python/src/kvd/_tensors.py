"""Tensors in shared memory, which the agent and its RDMA devices write to."""

from __future__ import annotations

import contextlib
import os
import socket
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from ._batch import batched
from ._client import Client
from ._errors import Error, InvalidError, UnavailableError
from ._ranges import EncodedRange
from ._safetensors import ACCEPTED_NAMES, DTYPES, Model, Stored, split_url
from ._segment import Segment, allocate, pipeline, round_up
from ._types import encode_key

_ALIGNMENT = 64  # that of PyTorch's allocator
# A load begins another segment once one has reached either limit.
_SEGMENT_BYTES = 1 << 30
_SEGMENT_TENSORS = 1 << 15


def empty(shape: int | Sequence[int], dtype: torch.dtype | None = None) -> torch.Tensor:
    """Like `torch.empty`, but return a CPU tensor that an RDMA device can write to.

    `Client.get_into`, `get_many_into` and `get_ranges_into` read straight into it, or into any
    contiguous view of it. A client's first read registers the memory, which then stays registered
    until the tensor is freed or the client is closed. So allocate once, and read many times.

    The tensor is in shared memory, outside /dev/shm, and forked children share it. It needs neither
    a client nor the agent to stay valid, and is freed with its last view. It keeps a file
    descriptor open, so take views of one tensor instead of allocating thousands.

    Raises:
        ExhaustedError: The host lacks the memory, or the process has too many open files.
    """
    like = torch.empty(
        shape if isinstance(shape, Sequence) else [shape], dtype=dtype, device="meta"
    )
    if not like.nbytes:
        return torch.empty_like(like, device="cpu")
    return _as_tensor(allocate(like.nbytes), like.dtype, like.shape)


def _as_tensor(memory: memoryview, dtype: torch.dtype, shape: Sequence[int]) -> torch.Tensor:
    """Return a tensor whose storage is exactly `memory`, and which is not a view of another."""
    tensor = torch.frombuffer(memory, dtype=dtype)
    return tensor.resize_(shape)


def load_safetensors(
    url: str | Client,
    path: str = "",
    *,
    names: Iterable[str] | None = None,
    rows: Mapping[str, slice] | None = None,
    revision: str | os.PathLike[str] | None = None,
) -> dict[str, torch.Tensor]:
    """Return the tensors of a model by name, as `safetensors.torch.load_file` does.

    They are read straight into shared memory, outside /dev/shm, and forked children share them.
    Each is on the CPU, is aligned to 64 bytes and has its own storage. None stays registered or
    keeps a file open. A tensor's memory is freed with its last view. If the process has forked
    since the load, that also waits for its neighbors, which have about 1 GiB in total.

    All files are read at one version. Only the 32 KiB blocks that hold headers and the chosen rows
    are transferred. With a single file, a caller needs no right to list its directory.

    Args:
        url: The URL of a `.safetensors` file, of the `.json` index of a model's shards, or of a
            directory that has one index or else one such file. It may also be a client.
        path: The file, index or directory, if that is under `url`.
        names: The tensors to load. The default is all that the index or the file names.
        rows: For some of those tensors, the part to load, as in `tensor[start:stop]`.
        revision: The ID, tag or file of the directory's revision; see `Client.at`. The default is
            the client's, or else what the bucket has now.

    Raises:
        NotFoundError: A file or a named tensor does not exist.
        FormatError: A header or the index is invalid.
        InvalidError: The directory has several models, `rows` does not fit the tensors, or PyTorch
            lacks the dtype of one.
        ChangedError: A file was replaced during the load.
    """
    if isinstance(names, str):
        raise TypeError("names must be an iterable of names, not one string")
    if isinstance(url, Client):
        return _load(Model(url, path, revision), names, rows or {})
    if not isinstance(url, str):
        raise TypeError(f"url must be a string or a kvd.Client, not {type(url).__name__}")
    if not path:
        url, path = split_url(url)
    try:
        client = Client(url)
    except InvalidError as error:
        if path:
            raise
        # The URL may be that of a file with another name, such as model.bin.
        raise type(error)(f"{error} ({ACCEPTED_NAMES})") from None
    with client:
        return _load(Model(client, path, revision), names, rows or {})


class _Part(NamedTuple):
    """The bytes of a file that become one tensor."""

    key: bytes
    offset: int
    size: int
    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]


def _load(
    model: Model, names: Iterable[str] | None, rows: Mapping[str, slice]
) -> dict[str, torch.Tensor]:
    try:
        stored = model.tensors(names)
        for name in rows.keys() - stored.keys():
            raise InvalidError(f"rows has {name!r}, which is not among the tensors to load")
        parts = [_part_of(model, name, each, rows.get(name)) for name, each in stored.items()]
        tensors = _read(model.client, parts)
    except Error as error:
        if not isinstance(error, UnavailableError):
            model.check_unchanged()  # which would explain the error
        raise
    model.check_unchanged()
    return {name: tensors[name] for name in stored}


def _part_of(model: Model, name: str, stored: Stored, rows: slice | None) -> _Part:
    def invalid(problem: str) -> InvalidError:
        return InvalidError(f"tensor {name!r:.200} of {model.url_of(stored.key)} {problem}")

    key, code, shape, offset, size = stored
    dtype = getattr(torch, DTYPES[code].torch_name or "", None)
    if dtype is None:
        raise invalid(f"has the dtype {code}, which PyTorch {torch.__version__} lacks")
    if code == "F4":  # PyTorch's element is a pair of these
        if shape[-1] % 2:
            raise invalid("has the dtype F4 and an odd last dimension, which PyTorch cannot hold")
        shape = (*shape[:-1], shape[-1] // 2)
    if rows is not None:
        if not isinstance(rows, slice):
            raise TypeError(f"rows[{name!r}] must be a slice, not {type(rows).__name__}")
        if not shape or rows.step not in (None, 1):
            raise invalid("can be sliced only in its first dimension, and without a step")
        chosen = range(shape[0])[rows]
        row_size = size // (shape[0] or 1)
        offset += chosen.start * row_size
        size = len(chosen) * row_size
        shape = (len(chosen), *shape[1:])
    return _Part(encode_key(key), offset, size, name, dtype, shape)


def _read(client: Client, parts: list[_Part]) -> dict[str, torch.Tensor]:
    tensors = {
        p.name: torch.empty(p.shape, dtype=p.dtype, device="cpu") for p in parts if not p.size
    }
    in_file_order = sorted(part for part in parts if part.size)
    groups = list(batched(in_file_order, _SEGMENT_TENSORS, lambda part: part.size, _SEGMENT_BYTES))
    # Hosts begin at different places, so that together they fetch all of a cold model at once. The
    # ranks of one host agree, because they may share what their node has just received.
    first = zlib.crc32(_host_id()) % max(len(groups), 1)
    groups = groups[first:] + groups[:first]
    sizes = [_starts(group)[-1] + group[-1].size for group in groups]
    with contextlib.closing(pipeline(client._pool, client._scope, sizes)) as segments:
        for segment, group in zip(segments, groups, strict=True):
            tensors |= _read_segment(client, segment, group)
    return tensors


def _host_id() -> bytes:
    """Return an ID of this host, if possible one that its containers share."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return socket.gethostname().encode()


def _starts(parts: list[_Part]) -> list[int]:
    """Return the offsets of the parts in their segment."""
    starts = [0]
    for part in parts[:-1]:
        starts.append(round_up(starts[-1] + part.size, _ALIGNMENT))
    return starts


def _read_segment(client: Client, segment: Segment, parts: list[_Part]) -> dict[str, torch.Tensor]:
    starts = _starts(parts)
    segment.fill_ranges(client._pool, client._scope, *_merge_neighbors(parts, starts))
    return {
        part.name: _as_tensor(segment.take(start, part.size), part.dtype, part.shape)
        for part, start in zip(parts, starts, strict=True)
    }


def _merge_neighbors(parts: list[_Part], starts: list[int]) -> tuple[list[EncodedRange], list[int]]:
    """Return the ranges to read, and their offsets in memory.

    Parts that are adjacent both in their file and in memory become one range, or the block that
    they share would be transferred twice, and copied.
    """
    ranges: list[EncodedRange] = []
    range_starts: list[int] = []
    for part, start in zip(parts, starts, strict=True):
        if ranges:
            key, offset, size = ranges[-1]
            if (part.key, part.offset, start) == (key, offset + size, range_starts[-1] + size):
                ranges[-1] = key, offset, size + part.size
                continue
        ranges.append((part.key, part.offset, part.size))
        range_starts.append(start)
    return ranges, range_starts
