"""All that kvd asks of an accelerator.

kvd queues its copies on the caller's current stream. A copy therefore follows the work that has
produced its tensor, any later work follows the copy, and PyTorch's allocator needs no notice of a
second stream. Only the host must be told when a copy has ended, which an *event* does.

The tests replace `find`, to get a device that performs a copy only once its event is awaited.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any, Protocol

import torch

_PORTABLE = 1  # cudaHostRegisterPortable: the memory counts as pinned for all GPUs


class Event(Protocol):
    def synchronize(self) -> None:
        """Wait until the copies that were queued before the event have ended."""


class _Done:
    def synchronize(self) -> None:
        pass


class Device:
    """A device whose copies have ended when they return, such as the CPU."""

    can_pin = False

    def __init__(self, device: torch.device) -> None:
        self.device = device

    def empty(self, shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
        return torch.empty(shape, dtype=dtype, device=self.device)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Queue a copy to or from the host, whose memory is in use until the next event."""
        target.copy_(source)

    def record(self) -> Event:
        return _Done()

    def synchronize(self) -> None:
        """Wait for the work of all streams, for a caller that does not know the relevant one."""

    def pin(self, address: int, size: int) -> bool:
        """Let the device access some host memory directly, and report whether that has worked."""
        return False

    def unpin(self, address: int) -> None:
        pass


class _Cuda(Device):
    can_pin = True

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        target.copy_(source, non_blocking=True)

    def record(self) -> Event:
        return torch.cuda.current_stream(self.device).record_event()  # type: ignore[no-any-return]

    def synchronize(self) -> None:
        torch.cuda.synchronize(self.device)

    def pin(self, address: int, size: int) -> bool:
        # Without a current device, the call would create a context on GPU 0.
        with torch.cuda.device(self.device):
            return self._succeeded(_runtime().cudaHostRegister(address, size, _PORTABLE))

    def unpin(self, address: int) -> None:
        with torch.cuda.device(self.device):
            self._succeeded(_runtime().cudaHostUnregister(address))

    def _succeeded(self, status: Any) -> bool:
        if int(status):
            # CUDA keeps the error, and PyTorch would raise it after the program's next kernel. It
            # has no call that only clears the error, so we launch that kernel ourselves.
            with contextlib.suppress(RuntimeError):
                torch.zeros(1, device=self.device).add_(1)
        return not int(status)


def _runtime() -> Any:
    return torch.cuda.cudart()  # type: ignore[no-untyped-call]


def find(device: torch.device) -> Device:
    """Return the interface to a device. One without an index means the current one."""
    if device.type != "cuda":
        return Device(device)
    if device.index is None:
        return _Cuda(torch.device("cuda", torch.cuda.current_device()))
    return _Cuda(device)
