"""The process's ring: the bounded, pinned memory through which tensors are transferred.

The ring consists of *slots*. A transfer takes a slot, has the agent and a device use it one after
the other, and releases it. PyTorch does not know that a queued copy still needs the slot, so the
slot keeps the event of each such copy, and whoever takes it next waits for these events.

Transfers share the ring, and one may be suspended for any time, as a generator is. They cannot
deadlock, because of two rules:

- A transfer waits for a slot, in `take`, only while it has none. It releases that slot without
  waiting for its caller.
- All other slots, such as those for reading ahead, come from `take_spare`. That never waits, and
  never takes the last free slot.
"""

from __future__ import annotations

import os
import weakref
from queue import Empty, SimpleQueue

import torch

from . import devices
from .staging import Staging

SLOTS = 16
SLOT_SIZE = 8 << 20


class Ring:
    def __init__(self) -> None:
        self.staging = Staging(SLOTS * SLOT_SIZE)
        self.slot_size = SLOT_SIZE
        # The offset and the events of each free slot. The queue is safe to use in a finalizer.
        self._free = SimpleQueue[tuple[int, list[devices.Event]]]()
        for number in range(SLOTS):
            self._free.put((number * SLOT_SIZE, []))

    def take(self) -> Slot:
        return Slot(self, *self._free.get())

    def take_spare(self) -> Slot | None:
        try:
            free = self._free.get_nowait()
        except Empty:
            return None
        if self._free.empty():
            self._free.put(free)
            return None
        return Slot(self, *free)


class Slot:
    """A slot that has been taken. Offsets count from its start."""

    def __init__(self, ring: Ring, start: int, events: list[devices.Event]) -> None:
        self._events = events
        self._copying: dict[torch.device, devices.Device] = {}  # since their latest event
        # As a finalizer, it also returns a slot that an interrupt has made its owner lose.
        self._put_back = weakref.finalize(self, ring._free.put, (start, events))
        self._put_back.atexit = False
        self._staging = ring.staging
        self.start = start
        self.size = ring.slot_size
        self.memory = ring.staging.memory[start : start + self.size]
        self.wait()

    def __enter__(self) -> Slot:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def copy_from(self, device: devices.Device, source: torch.Tensor, offset: int) -> None:
        """Queue a copy to the slot. Call `wait` before reading its memory."""
        self._copying[device.device] = device
        self._staging.copy_from(device, source, self.start + offset)

    def copy_to(
        self, device: devices.Device, target: torch.Tensor, offset: int, dtype: torch.dtype
    ) -> None:
        """Queue a copy from the slot. Call `wait` before changing its memory."""
        self._copying[device.device] = device
        self._staging.copy_to(device, target, self.start + offset, dtype)

    def wait(self) -> None:
        """Wait until no device uses the slot."""
        self._record()
        while self._events:
            self._events[-1].synchronize()
            self._events.pop()

    def release(self) -> None:
        """Return the slot, which the agent must no longer use. Queued copies may still use it."""
        try:
            self._record()
        finally:
            self._put_back()

    def _record(self) -> None:
        self._events.extend(device.record() for device in self._copying.values())
        self._copying.clear()


_rings: dict[None, Ring] = {}  # its setdefault lets threads agree without a lock

# The memory is shared, so a child needs a ring of its own.
os.register_at_fork(after_in_child=_rings.clear)


def get() -> Ring:
    """Return this process's ring, which is created on first use and never freed."""
    return _rings.get(None) or _rings.setdefault(None, Ring())
