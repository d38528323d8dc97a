"""Tensors in shared memory, which the agent and its RDMA devices write to."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import zlib
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from .._agent import devices
from .._agent.inbound import Read, read_blocks, read_tensors
from .._agent.segment import allocate
from .._base.safetensors import DTYPES, Stored
from .._client import Client
from .._errors import ChangedError, Error, InvalidError, UnavailableError
from .._types import encode_key
from .model import ACCEPTED_NAMES, Model, split_url
from .stream import stream_ranges

# A stream's headroom (see `stream_ranges`) is a part of the model, so that small models reuse their
# memory too. A load to the CPU needs memory for the whole model anyway, and reads further ahead.
_HEADROOM_DIVISOR = 16
_MIN_HEADROOM = 4 << 20
_MAX_HEADROOM = 96 << 20
_CPU_LOAD_HEADROOM = 1 << 30


def empty(shape: int | Sequence[int], dtype: torch.dtype | None = None) -> torch.Tensor:
    """Like `torch.empty`, but return a CPU tensor that an RDMA device can write to.

    `Client.get_into`, `get_many_into` and `get_ranges_into` read directly into the tensor, or into
    any contiguous view of the tensor. A client's first read into the tensor registers its memory,
    and the memory stays registered until the tensor is freed or the client is closed. To pay for
    the registration only once, allocate one tensor and read into it many times.

    `Client.put` and `Writer.write` likewise take the tensor's bytes without a copy in Python.

    The tensor is in shared memory, but not in /dev/shm, and forked children share it with their
    parent. It stays valid without a client or kvd's agent process, and is freed together with its
    last view. Each such tensor keeps a file descriptor open, so take views of one large tensor
    instead of allocating thousands of small tensors. The memory counts toward a container's limit,
    and `resize_` cannot enlarge the tensor.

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
    device: str | int | torch.device = "cpu",
    names: Iterable[str] | None = None,
    rows: Mapping[str, slice] | None = None,
    revision: str | os.PathLike[str] | None = None,
) -> dict[str, torch.Tensor]:
    """Return the tensors of a model by name, as `safetensors.torch.load_file` does.

    On the CPU, the tensors are read directly into shared memory, which is not in /dev/shm. Each
    tensor is aligned to 64 bytes, has its own storage, and is private to each process after a
    fork. No tensor stays registered with an RDMA device or keeps a file open. The memory
    counts toward a container's limit, and `resize_` cannot enlarge a tensor.

    A tensor's memory is freed together with its last view. However, if the process has forked since
    the load, the memory is freed only once the neighboring tensors in the same block of shared
    memory have been freed too. Such a block is about 1 GiB larger than the largest tensor. The
    pages that a process changes after a fork take additional memory.

    For another device, the tensors pass through the process's 128 MiB of pinned memory, and are
    copied on the current stream while the next ones are being read. The call takes no other memory
    of the host or the device.

    All files are read at one version of the model. Only the 32 KiB blocks that hold the headers and
    the chosen rows are transferred. To load a single file, the caller needs no permission to list
    the file's directory.

    A directory must have exactly one model, which is either one `*.safetensors` file, or an index
    such as `model.safetensors.index.json` with the shards that it lists. Hidden files are ignored.
    If the directory also has a variant or an adapter, name the index or file that you want. All
    tensors of the shards are loaded, even those that the index omits.

    Args:
        url: The URL of a `.safetensors` file, of the `.json` index of a model's shards, or of a
            directory that has exactly one model. It may also be a `kvd.Client`.
        path: The path of the file, index or directory relative to `url`, if `url` does not name it.
        device: Where to put the tensors, such as "cuda:0", or the number of a GPU.
        names: The names of the tensors to load. The default is all tensors in the shards or file.
        rows: Maps the names of some of the loaded tensors to the slice of the first dimension to
            load. For example, `{"embed.weight": slice(0, 1000)}` loads the first 1000 rows of that
            tensor.
        revision: The ID, tag or file of the directory's revision; see `Client.at`. The default is
            the client's revision or, if the client has none, what the bucket has now.

    Raises:
        NotFoundError: A file or a named tensor does not exist.
        FormatError: A header or the index is invalid.
        InvalidError: The directory has several models, `rows` does not fit the tensors, or PyTorch
            lacks the dtype of a tensor.
        ChangedError: A file was replaced during the load.
    """
    device = torch.device(device)
    with _open_model(url, path, revision) as model:
        parts = _select(model, names, rows or {})
        # Hosts begin at different places, so that together they fetch all of a cold model at once.
        # The ranks of one host agree, because they may share what their node has just received.
        # The price is that a model which exceeds the cache may be fetched more than once. A stream
        # keeps its order instead, because its callers may run collectives.
        in_file_order = sorted(parts)
        first = zlib.crc32(_host_id()) % max(len(parts), 1)
        rotated = in_file_order[first:] + in_file_order[:first]
        if device.type == "cpu":
            tensors = dict(_read(model, rotated, _CPU_LOAD_HEADROOM))
        else:
            tensors = {}
            reads = _device_reads(rotated, devices.find(device), tensors)
            read_tensors(model.client._pool, model.client._scope, reads)
    return {part.name: tensors[part.name] for part in parts}


def stream_safetensors(
    url: str | Client,
    path: str = "",
    *,
    device: str | int | torch.device = "cpu",
    names: Iterable[str] | None = None,
    rows: Mapping[str, slice] | None = None,
    revision: str | os.PathLike[str] | None = None,
) -> Generator[tuple[str, torch.Tensor], None, None]:
    """Yield `(name, tensor)` for each tensor of a model, while the next tensors are being read.

    The arguments, the tensors and the errors are the same as for `load_safetensors`, but
    nothing is read or raised until the iteration begins. The tensors are yielded in the order in
    which they are stored in the files, whatever the order of `names` is, so all ranks get the same
    order. All yielded tensors belong to one version of the model.

    A tensor stays valid as long as the tensor or any view of it is referenced, even after the
    stream ends. Once the last reference is gone, the tensor's memory is reused. For example,
    keeping only the address from `data_ptr` does not keep the data valid. Apart from the tensors
    that the caller keeps, a stream to the CPU reads into at most twice the size of its largest
    tensor plus 192 MiB. On a device, it holds at most two tensors and 8 MiB.

    Closing or dropping the generator cancels its reads and frees the stream's memory, and so does
    an error. A forked child keeps the tensors that it inherits, but cannot continue the iteration.
    """
    with _open_model(url, path, revision) as model:
        parts = _select(model, names, rows or {})
        if torch.device(device).type == "cpu":
            yield from _read(model, sorted(parts), _headroom(parts))
        else:
            yield from _stream_to_device(model, sorted(parts), devices.find(torch.device(device)))


@contextlib.contextmanager
def _open_model(
    url: str | Client, path: str, revision: str | os.PathLike[str] | None
) -> Iterator[Model]:
    """Yield a model, and raise `ChangedError` if it has changed by the end of the block."""
    with contextlib.ExitStack() as stack:
        if isinstance(url, Client):
            client = url
        else:
            client, path = _connect(url, path)
            stack.enter_context(client)
        model = Model(client, path, revision)
        try:
            yield model
        except Error as error:
            if not isinstance(error, UnavailableError | ChangedError):
                model.check_unchanged()  # which would explain the error
            raise
        model.check_unchanged()


def _connect(url: str, path: str) -> tuple[Client, str]:
    """Return a new client, and the model's path under its URL."""
    if not isinstance(url, str):
        raise TypeError(f"url must be a string or a kvd.Client, not {type(url).__name__}")
    if not path:
        url, path = split_url(url)
    try:
        return Client(url), path
    except InvalidError as error:
        if path:
            raise
        # The URL may be that of a file with another name, such as model.bin.
        raise type(error)(f"{error} ({ACCEPTED_NAMES})") from None


class _Part(NamedTuple):
    """The bytes of a file that become one tensor. Parts sort in file order, whatever their rows."""

    key: bytes
    tensor_offset: int  # that of the first row, even if it is not chosen
    name: str
    offset: int
    size: int
    dtype: torch.dtype
    shape: tuple[int, ...]


def _select(model: Model, names: Iterable[str] | None, rows: Mapping[str, slice]) -> list[_Part]:
    """Return the parts to read, in the order of `names`."""
    if isinstance(names, str):
        raise TypeError("names must be an iterable of names, not one string")
    stored = model.tensors(names)
    for name in rows.keys() - stored.keys():
        raise InvalidError(f"rows has {name!r}, which is not among the tensors to load")
    return [_part_of(model, name, each, rows.get(name)) for name, each in stored.items()]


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
    return _Part(encode_key(key), stored.offset, name, offset, size, dtype, shape)


def _headroom(parts: list[_Part]) -> int:
    share = sum(part.size for part in parts) // _HEADROOM_DIVISOR
    return min(max(share, _MIN_HEADROOM), _MAX_HEADROOM)


def _read(
    model: Model, parts: list[_Part], headroom: int
) -> Generator[tuple[str, torch.Tensor], None, None]:
    client = model.client
    ranges = [(part.key, part.offset, part.size) for part in parts if part.size]
    views = stream_ranges(client._pool, client._scope, ranges, headroom, model.check_unchanged)
    with contextlib.closing(views):
        for part in parts:
            if part.size:
                yield part.name, _as_tensor(next(views), part.dtype, part.shape)
            else:
                yield part.name, torch.empty(part.shape, dtype=part.dtype, device="cpu")


def _device_reads(
    parts: list[_Part], device: devices.Device, tensors: dict[str, torch.Tensor]
) -> list[Read]:
    """Return reads that each add a new tensor to `tensors`."""
    return [
        Read(
            (part.key, part.offset, part.size),
            part.dtype,
            functools.partial(device.empty, part.shape, part.dtype),
            functools.partial(tensors.__setitem__, part.name),
        )
        for part in parts
    ]


def _stream_to_device(
    model: Model, parts: list[_Part], device: devices.Device
) -> Iterator[tuple[str, torch.Tensor]]:
    keys = {part.name: part.key for part in parts}
    complete: dict[str, torch.Tensor] = {}
    reads = _device_reads(parts, device, complete)
    with contextlib.closing(read_blocks(model.client._pool, model.client._scope, reads)) as blocks:
        for _ in blocks:
            if complete:
                model.check_unchanged({keys[name] for name in complete})
                device.record().synchronize()  # the caller may go on with another stream
            for name in list(complete):
                yield name, complete.pop(name)


def _host_id() -> bytes:
    """Return an ID of this host, if possible one that its containers share."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return socket.gethostname().encode()
