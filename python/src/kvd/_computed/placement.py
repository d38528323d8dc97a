"""Moves the tensors of one call to or from a device, with one copy for all of them.

A copy to or from a GPU has a fixed cost that far exceeds the transfer of a typical value. So the
tensors are laid out in one allocation, which is copied at once. Each tensor still gets a storage of
its own, a slice of the allocation, so that saving one tensor does not save its neighbors.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from .._agent import devices
from .._agent.inbound import upload
from .._agent.outbound import download
from .._agent.segment import aligned


class Placement:
    """Creates the tensors that a call returns on a device other than the CPU."""

    def __init__(self, name: torch.device) -> None:
        self._name = name
        self._tensors: list[tuple[torch.Tensor, Sequence[int]]] = []  # and their future shapes
        self._contents: list[memoryview] = []

    @functools.cached_property
    def _device(self) -> devices.Device:
        return devices.find(self._name)  # only on demand, since this initializes CUDA

    def add(self, data: memoryview, dtype: torch.dtype, shape: Sequence[int]) -> torch.Tensor:
        """Return a tensor that gets its shape and contents in `flush`, which reads `data`."""
        if not self._device.can_slice:
            tensor = self._device.empty(shape, dtype)
            upload([data], tensor.view(-1).view(torch.uint8))
            return tensor
        tensor = self._device.empty([0], dtype)
        self._tensors.append((tensor, shape))
        self._contents.append(data)
        return tensor

    def flush(self) -> None:
        if self._tensors:
            upload(_padded(self._contents), self._allocate(self._tensors))
            self._tensors.clear()
            self._contents.clear()

    def has(self, tensor: torch.Tensor) -> bool:
        return self._device.can_slice and tensor.device == self._device.device

    def gather(self, tensors: list[torch.Tensor]) -> tuple[list[torch.Tensor], torch.Tensor]:
        """Return copies of some tensors that are on the device, and the copies' allocation."""
        copies = [self._device.empty([0], tensor.dtype) for tensor in tensors]
        memory = self._allocate([(c, t.shape) for c, t in zip(copies, tensors, strict=True)])
        for copy, tensor in zip(copies, tensors, strict=True):
            copy.copy_(tensor)
        return copies, memory

    def _allocate(self, tensors: Sequence[tuple[torch.Tensor, Sequence[int]]]) -> torch.Tensor:
        """Give empty tensors their shapes, and return the allocation in which they then lie."""
        sizes = [math.prod(shape) * tensor.itemsize for tensor, shape in tensors]
        memory = self._device.empty([sum(map(aligned, sizes))], torch.uint8)
        storage: Any = memory.untyped_storage()
        start = 0
        for (tensor, shape), size in zip(tensors, sizes, strict=True):
            tensor.set_(storage[start : start + size]).resize_(shape)
            start += aligned(size)
        return memory


def _padded(values: list[memoryview]) -> Iterator[bytes | memoryview]:
    for value in values:
        yield value
        if padding := aligned(len(value)) - len(value):
            yield bytes(padding)


def for_device(device: Any) -> Placement | None:
    """Return the placement for a call's argument `device`, or None if it names the CPU."""
    name = torch.device(device)
    return None if name.type == "cpu" else Placement(name)


def fetch(
    tensors: list[torch.Tensor], placement: Placement | None
) -> Iterator[tuple[memoryview, torch.Tensor | None]]:
    """Yield the bytes of each of some computed tensors that are on devices.

    If the caller wants the tensors where they are, they need not be sent back to the device. Each
    then comes with the copy that the caller gets.
    """
    if placement and all(map(placement.has, tensors)):
        copies, memory = placement.gather(tensors)
        data = download([memory])
        for copy in copies:
            yield data[: copy.nbytes], copy
            data = data[aligned(copy.nbytes) :]
        return
    data = download(tensors)
    for tensor in tensors:
        yield data[: tensor.nbytes], None
        data = data[tensor.nbytes :]
