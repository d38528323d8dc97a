"""Writes tensors as a safetensors file."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import torch

from .._agent.outbound import Packer
from .._base.safetensors import DTYPES, METADATA, encode_header
from .._base.tensor_bytes import check_readable
from .._client import Client
from .._errors import InvalidError
from .model import SUFFIX, split_url

_CODES = {f"torch.{dtype.torch_name}": code for code, dtype in DTYPES.items()}


def save_safetensors(
    tensors: Mapping[str, torch.Tensor],
    url: str | Client,
    path: str = "",
    *,
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Store tensors as one file, as `safetensors.torch.save_file` does.

    The tensors may be on any devices, have any strides, and share memory. Tied weights are stored
    once under each name. Each byte is copied once, through a bounded amount of pinned memory, and a
    copy from a GPU follows the work on its current stream.

    The file appears whole or not at all. Given a URL, the call also waits until the bucket has the
    file. Given a client, it returns as soon as `Client.put` would.

    Args:
        tensors: The tensors by name, such as the result of a model's `state_dict`.
        url: The URL of a `.safetensors` file or of its directory, or a writable `kvd.Client`.
        path: The file's path relative to `url`, if `url` does not name the file.
        metadata: Strings for the file's header. Transformers 4 requires `{"format": "pt"}` there if
            the file has any metadata.

    Raises:
        TypeError: A value is not a tensor, or the format lacks the type of its elements.
        InvalidError: The file's name does not end in ".safetensors", or a tensor is not a plain,
            dense one. The other errors are the same as for `Client.put`.
    """
    if isinstance(url, str) and not path:
        url, path = split_url(url)
    if not path.endswith(SUFFIX):
        raise InvalidError(f"save_safetensors needs the name of a file that ends in {SUFFIX}")
    for name, tensor in tensors.items():
        _check(name, tensor)
    # With the widest elements first, each tensor is aligned, as other readers of the format expect.
    ordered = dict(sorted(tensors.items(), key=lambda item: -item[1].itemsize))
    header = _header(ordered, metadata)
    with contextlib.ExitStack() as stack:
        client = url if isinstance(url, Client) else stack.enter_context(Client(url, writable=True))
        with client.open(path, "wb") as file, Packer(file.write) as packer:
            packer.add_bytes(header)
            for tensor in ordered.values():
                packer.add_tensor(tensor)


def _check(name: object, tensor: object) -> None:
    if not isinstance(name, str) or name == METADATA:
        raise TypeError(f"the name of a tensor must be a str, except {METADATA!r}; got {name!r}")
    if not isinstance(tensor, torch.Tensor):
        raise TypeError(f"{name!r} must be a tensor, not {type(tensor).__name__}")
    if str(tensor.dtype) not in _CODES:
        raise TypeError(f"safetensors cannot store {name!r}, of type {tensor.dtype}; convert it")
    check_readable(repr(name), tensor)


def _header(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None) -> bytes:
    entries: dict[str, Any] = {}
    if metadata is not None:
        if not all(isinstance(text, str) for pair in metadata.items() for text in pair):
            raise TypeError("metadata must map strings to strings")
        entries[METADATA] = dict(metadata)
    start = 0
    for name, tensor in tensors.items():
        code = _CODES[str(tensor.dtype)]
        shape = list(tensor.shape)
        if code == "F4":  # PyTorch's element is a pair of these
            shape = [*shape[:-1], 2 * shape[-1]] if shape else [2]
        end = start + tensor.nbytes
        entries[name] = {"dtype": code, "shape": shape, "data_offsets": [start, end]}
        start = end
    return encode_header(entries)
