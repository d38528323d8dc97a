"""Copies a job's state, so that training can go on while the copy is saved.

The copy is in the *stage*, which is pinned shared memory. Each tensor is copied into a complete
archive there, so that the agent can later write whole rows of archives without another copy.

Allocating and pinning the stage take far longer than filling it, so the process keeps it for the
next save. A save holds a *lease* on the stage. The lease ends when the save has written its data,
or when nothing refers to its staged tensors any more, as after a failed plan. A save that begins
before then gets a new stage.
"""

from __future__ import annotations

import copy
import ctypes
import os
import threading
import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch.distributed.tensor import DTensor

from .._agent import devices
from .._agent.segment import aligned
from .._agent.staging import PART_SIZE, Staging
from .._base.tensor_bytes import check_readable, is_plain
from .._errors import ExhaustedError
from . import memory
from .archive import frame_for
from .structure import map_leaves

_MIN_FREE = 256 << 20  # the memory that a new stage must leave to the job and its agent
_GROWTH_DIVISOR = 64  # a stage has this much extra room, for a state whose small parts grow


class Lease:
    """One save's use of a stage."""

    def __init__(self, staging: Staging, owner: object) -> None:
        self.staging = staging
        self.archives: dict[int, range] = {}
        """Where the archive of each staged tensor is in the stage, by the tensor's address."""
        self._owner = weakref.ref(owner)  # which all staged tensors keep alive
        self._has_ended = False

    @property
    def is_active(self) -> bool:
        return not self._has_ended and self._owner() is not None

    def end(self) -> None:
        self._has_ended = True


class _Cache:
    """The process's stage, and its latest lease."""

    def __init__(self) -> None:
        self.forget()
        os.register_at_fork(after_in_child=self.forget)

    def forget(self) -> None:
        self._lock = threading.Lock()
        self._lease: Lease | None = None

    def lease(self, size: int) -> tuple[Lease, memoryview]:
        """Return a new lease on `size` bytes, and the view from which to make its tensors."""
        with self._lock:
            is_free = self._lease is not None and not self._lease.is_active
            staging = self._lease.staging if self._lease and is_free else None
            if staging is None or staging.size < size:
                self._lease = staging = None  # so that an old stage is freed first
                staging = _allocate(size + size // _GROWTH_DIVISOR)
            owner = (ctypes.c_char * staging.size).from_buffer(staging.memory)
            self._lease = Lease(staging, owner)
            return self._lease, memoryview(owner).cast("B")


_cache = _Cache()


def _allocate(size: int) -> Staging:
    """Return a stage whose memory is really there, since a later fault would kill the process."""
    staging = Staging(max(size, 1))
    for start in range(0, size, PART_SIZE):
        # The other ranks of this host allocate at the same time, so one check would not do.
        available = memory.available()
        if size - start + _MIN_FREE > available:
            del staging  # the error's traceback would keep it
            raise ExhaustedError(
                f"cannot save asynchronously: a copy of the state needs {size >> 20:,} MiB, but "
                f"only {max(available + start - _MIN_FREE, 0) >> 20:,} MiB of memory can be "
                "spared; use dcp.save, which needs no such copy"
            )
        staging.populate(start)
    return staging


def stage(state: Mapping[str, Any]) -> tuple[dict[str, Any], Lease]:
    """Return a copy of a state dict that shares nothing with it, and the copy's lease.

    Raises:
        ExhaustedError: The process lacks the memory.
    """
    tensors: dict[Any, torch.Tensor] = {}
    map_leaves(state, "", lambda _, value: _collect(value, tensors))
    frames = [frame_for(tuple(tensor.shape), tensor.dtype) for tensor in tensors.values()]
    sizes = [
        len(frame.head) + tensor.nbytes + len(frame.tail)
        for frame, tensor in zip(frames, tensors.values(), strict=True)
    ]
    lease, view = _cache.lease(sum(map(aligned, sizes)))

    used: dict[torch.device, devices.Device] = {}
    offsets = {}
    try:
        start = 0
        for (key, tensor), (head, tail), size in zip(tensors.items(), frames, sizes, strict=True):
            if tensor.device not in used:
                used[tensor.device] = devices.find(tensor.device)
            offsets[key] = offset = start + len(head)
            lease.staging.copy_from(used[tensor.device], tensor.detach(), offset)
            end = start + aligned(size)
            view[start:offset] = head
            view[offset + tensor.nbytes : end] = tail.ljust(end - offset - tensor.nbytes, b"\0")
            lease.archives[lease.staging.address + offset] = range(start, start + size)
            start = end
        # A GPU copies meanwhile.
        staged = map_leaves(state, "", lambda _, value: _replace(value, offsets, view))
    except BaseException:
        lease.end()  # the error's traceback would keep it active
        raise
    finally:
        for device in used.values():
            device.record().synchronize()
    return staged, lease


def _local_part(value: Any) -> torch.Tensor | None:
    """Return the tensor that has this rank's elements of a leaf, if that is a plain one."""
    local = value._local_tensor if isinstance(value, DTensor) else value
    return local if isinstance(local, torch.Tensor) and is_plain(local) else None


def _identity(tensor: torch.Tensor) -> Any:
    """Return what is equal for tensors with the same elements, such as tied weights."""
    layout = tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()
    return tensor.device, tensor.data_ptr(), layout


def _collect(value: Any, tensors: dict[Any, torch.Tensor]) -> None:
    local = _local_part(value)
    if local is not None and local.numel():
        check_readable("a tensor of the state", local)
        tensors[_identity(local)] = local


def _replace(value: Any, offsets: Mapping[Any, int], view: memoryview) -> Any:
    local = _local_part(value)
    if local is None:
        return copy.deepcopy(value.detach() if isinstance(value, torch.Tensor) else value)
    if local.numel():
        offset = offsets[_identity(local)]
        flat = torch.frombuffer(view, dtype=local.dtype, count=local.numel(), offset=offset)
        staged = flat.view(local.shape)
    else:
        staged = torch.empty(local.shape, dtype=local.dtype, device="cpu")
    if isinstance(value, DTensor):
        # DTensor.from_local would move the tensor back to the mesh's device.
        return DTensor(staged, value._spec, requires_grad=False)
    vars(staged).update(vars(value))  # DCP takes some attributes for the description of a shard
    return staged
