"""Moves the tensors of one call to or from a device, with one copy for all of them.

A copy between the host and a GPU has a fixed cost that far exceeds the transfer of a typical value.
So the tensors of a *group*, which fills at most a slot of the ring, cross the link together. The
GPU joins or splits them in a temporary buffer.

The results are not views of that buffer, because saving or keeping one view would save or keep all.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from .._agent import devices, ring
from .._agent.inbound import upload
from .._agent.outbound import download


class Placement:
    """Creates the tensors that a call returns on a device other than the CPU."""

    def __init__(self, name: torch.device) -> None:
        self._name = name
        self._tensors: list[torch.Tensor] = []
        self._contents: list[memoryview] = []

    @functools.cached_property
    def _device(self) -> devices.Device:
        return devices.find(self._name)  # only on demand, since this initializes CUDA

    def add(self, data: memoryview, dtype: torch.dtype, shape: Sequence[int]) -> torch.Tensor:
        """Return a tensor that gets its contents in `flush`, which reads `data`."""
        tensor = self._device.empty(shape, dtype)
        self._tensors.append(tensor)
        self._contents.append(data)
        return tensor

    def flush(self) -> None:
        for group in _groups(self._tensors):
            targets = list(map(_as_bytes, self._tensors[group]))
            if len(targets) == 1:
                upload(self._contents[group], targets[0])
                continue
            sizes = list(map(len, targets))
            buffer = self._device.empty([sum(sizes)], torch.uint8)
            upload(self._contents[group], buffer)
            torch._foreach_copy_(targets, list(torch.split(buffer, sizes)))
        if self._tensors:
            self._device.record().synchronize()  # the caller may go on with another stream
        self._tensors.clear()
        self._contents.clear()

    def keep(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """Return the caller's copy of a computed tensor, if that is on the device already."""
        if tensor.device != self._device.device:
            return None
        return self._device.empty(tensor.shape, tensor.dtype).copy_(tensor)


def for_device(device: Any) -> Placement | None:
    """Return the placement for a call's argument `device`, or None if it names the CPU."""
    name = torch.device(device)
    return None if name.type == "cpu" else Placement(name)


def fetch(
    tensors: list[torch.Tensor], placement: Placement | None
) -> Iterator[tuple[memoryview, torch.Tensor | None]]:
    """Yield the bytes of each of some computed tensors that are on devices.

    A tensor that the caller wants where it is need not be sent back to the device. It comes with
    the copy that the caller gets.
    """
    kept = [placement.keep(tensor) if placement else None for tensor in tensors]
    sources = [t if copy is None else copy for t, copy in zip(tensors, kept, strict=True)]
    for group in _groups(sources):
        members = sources[group]
        if len(members) > 1 and len({tensor.device for tensor in members}) == 1:
            data = download([torch.cat(list(map(_as_bytes, members)))])
        else:
            data = download(members)
        for tensor, copy in zip(members, kept[group], strict=True):
            yield data[: tensor.nbytes], copy
            data = data[tensor.nbytes :]


def _groups(tensors: list[torch.Tensor]) -> Iterator[slice]:
    start = 0
    size = 0
    for index, tensor in enumerate(tensors):
        if index > start and size + tensor.nbytes > ring.SLOT_SIZE:
            yield slice(start, index)
            start = index
            size = 0
        size += tensor.nbytes
    if tensors:
        yield slice(start, len(tensors))


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return the bytes of a tensor's elements in C order, without a copy if they are contiguous."""
    dense = tensor.resolve_conj().resolve_neg().contiguous()
    return dense.as_strided([dense.numel()], [1]).view(torch.uint8)
