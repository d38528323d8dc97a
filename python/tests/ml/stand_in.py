"""A stand-in for a GPU, which performs each copy as late as the real one may.

Its tensors are CPU tensors that claim to be on `NAME`. A copy happens only once an event that
follows it is awaited. Code that reuses the host's memory too early, or reads it too early, thus
gets wrong bytes every time, and not only when a GPU is slow.
"""

import threading

import pytest
import torch

from kvd._agent import devices, ring, staging

NAME = torch.device("cuda:7")


class DeviceTensor(torch.Tensor):
    is_cpu = False
    device = NAME

    def is_pinned(self):
        return False

    def cpu(self):
        return self.as_subclass(torch.Tensor).clone()


class StandIn(devices.Device):
    can_pin = True

    def __init__(self):
        super().__init__(NAME)
        self.pinned = {}  # sizes by address
        self.copies = 0
        self.allocated = 0  # bytes
        self.capacity = float("inf")
        self._queue = []  # the copies that have not happened
        self._lock = threading.RLock()

    def empty(self, shape, dtype):
        tensor = torch.full(shape, 1, device="cpu").to(dtype)
        self.allocated += tensor.nbytes
        if self.allocated > self.capacity:
            raise torch.OutOfMemoryError
        return tensor.as_subclass(DeviceTensor)

    def copy(self, target, source):
        (host,) = (tensor for tensor in (target, source) if tensor.is_cpu)
        assert host is source or not (source.is_conj() or source.is_neg())
        start = host.data_ptr()
        spans = [a for a, size in self.pinned.items() if a <= start <= a + size - host.nbytes]
        assert len(spans) == 1, "a copy must be within one registration"
        with self._lock:
            self.copies += 1
            self._queue.append((target, source))

    def record(self):
        return _Event(self, self.copies)

    def synchronize(self, through=None):
        with self._lock:
            done = self.copies - len(self._queue)
            for _ in range(done, self.copies if through is None else through):
                target, source = self._queue.pop(0)
                target.copy_(source)

    def pin(self, address, size):
        self.pinned[address] = size
        return True

    def unpin(self, address):
        del self.pinned[address]

    def put(self, tensor):
        """Return a copy of a tensor on the device, with its strides."""
        return tensor.detach().clone().as_subclass(DeviceTensor)


class _Event:
    def __init__(self, device, count):
        self._device = device
        self._count = count

    def synchronize(self):
        self._device.synchronize(self._count)


class Gpu:
    """A real GPU, with what the tests use of `StandIn`."""

    device = torch.device("cuda:0")

    def put(self, tensor):
        """Like `StandIn.put`. The GPU is then busy for a while, so that later copies are late."""
        result = tensor.detach().to(self.device)
        torch.cuda._sleep(2_000_000)
        return result


@pytest.fixture
def small_ring(monkeypatch):
    """A ring through which a test's tensors go round many times."""
    monkeypatch.setattr(ring, "SLOTS", 4)
    monkeypatch.setattr(ring, "SLOT_SIZE", 12 << 10)
    monkeypatch.setattr(staging, "PART_SIZE", 16 << 10)
    monkeypatch.setattr(ring, "_rings", {})


@pytest.fixture
def stand_in(monkeypatch, small_ring):
    device = StandIn()
    find = devices.find
    monkeypatch.setattr(devices, "find", lambda name: device if name == NAME else find(name))
    return device


needs_gpu = [
    pytest.mark.hardware,
    pytest.mark.skipif(not torch.cuda.device_count(), reason="needs a GPU"),
]


@pytest.fixture(params=["stand-in", pytest.param("gpu", marks=needs_gpu)])
def device(request, small_ring):
    return request.getfixturevalue("stand_in") if request.param == "stand-in" else Gpu()
