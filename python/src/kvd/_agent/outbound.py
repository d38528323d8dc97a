"""Copies tensors into the ring, from which the agent writes them."""

from __future__ import annotations

from collections.abc import Callable

import torch

from . import devices, ring
from .segment import aligned
from .staging import elements


class Packer:
    """Joins bytes and tensors into blocks, and passes each block to `write`.

    A block is in shared memory, and is valid only until `write` returns. Use the packer in a `with`
    block, whose normal end writes the last block.
    """

    def __init__(self, write: Callable[[memoryview], object]) -> None:
        self._write = write
        self._slot = ring.get().take()
        self._used = 0

    def __enter__(self) -> Packer:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with self._slot:
            if error_type is None:
                self.flush()

    def close(self) -> None:
        """Give up the packer's memory, without writing what it still has."""
        self._slot.release()

    def align(self) -> int:
        """Add zeros until any elements would be aligned in the block, and return their number."""
        padding = aligned(self._used) - self._used
        self.add_bytes(bytes(padding))
        return padding

    def add_bytes(self, data: bytes | memoryview) -> None:
        rest = memoryview(data)
        while rest:
            size = min(len(rest), self._room(1))
            self._slot.memory[self._used : self._used + size] = rest[:size]
            self._used += size
            rest = rest[size:]

    def add_tensor(self, tensor: torch.Tensor) -> None:
        """Add a dense tensor's elements in C order. The tensor must not change before a flush."""
        tensor = tensor.detach()
        device = devices.find(tensor.device)
        if self._used % tensor.itemsize:
            self.flush()  # so that the elements are aligned
        done = 0
        while done < tensor.numel():
            count = min(tensor.numel() - done, self._room(tensor.itemsize))
            for view in elements(tensor, done, done + count):
                self._slot.copy_from(device, view, self._used)
                self._used += view.nbytes
            done += count

    def flush(self) -> None:
        if self._used:
            self._slot.wait()
            self._write(self._slot.memory[: self._used])
            self._used = 0

    def _room(self, itemsize: int) -> int:
        """Return how many elements fit into the block, and begin a new one if none does."""
        if self._used + itemsize > self._slot.size:
            self.flush()
        return (self._slot.size - self._used) // itemsize


def download(tensors: list[torch.Tensor]) -> memoryview:
    """Return the bytes of some tensors, back to back in private memory."""
    data = bytearray()
    with Packer(data.extend) as packer:
        for tensor in tensors:
            packer.add_tensor(tensor)
    return memoryview(data)
