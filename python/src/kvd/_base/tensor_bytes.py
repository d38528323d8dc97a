"""The memory of PyTorch's tensors, which lack the buffer protocol.

PyTorch is optional and slow to import. A caller that has a tensor has imported it already.
"""

from __future__ import annotations

import ctypes
import sys
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard

from .._errors import InvalidError

if TYPE_CHECKING:
    from typing_extensions import Buffer, TypeIs


class Tensor(Protocol):
    """A `torch.Tensor`."""

    @property
    def is_cpu(self) -> bool: ...

    @property
    def nbytes(self) -> int: ...

    def data_ptr(self) -> int: ...


class Array(Protocol):
    """A NumPy array. It is a buffer, but NumPy's annotations say so only from Python 3.12 on."""

    @property
    def data(self) -> memoryview: ...

    @property
    def __array_interface__(self) -> dict[str, Any]: ...


if TYPE_CHECKING:
    Memory = Buffer | Array | Tensor
    """What a value can be written from, or read into."""


def is_tensor(value: object) -> TypeIs[Tensor]:
    return isinstance(value, getattr(sys.modules.get("torch"), "Tensor", ()))


def is_on_device(value: object) -> TypeGuard[Tensor]:
    """Report whether a value is a tensor whose memory the CPU cannot access."""
    return is_tensor(value) and not value.is_cpu


def for_reading(tensor: Any) -> memoryview:
    """Return the bytes of a CPU tensor's elements in C order, without a copy if possible."""
    check_readable("value", tensor)
    if not tensor.is_cpu:
        raise InvalidError(f"value is on device {tensor.device}; pass value.cpu()")
    if tensor.is_conj() or tensor.is_neg() or not tensor.is_contiguous():
        tensor = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return memory_of(tensor)


def check_readable(name: str, tensor: Any) -> None:
    """Raise `InvalidError` unless a tensor has elements, and wait until they have arrived."""
    _check_dense(name, tensor)
    await_copies(tensor)


def begin_writing(tensor: Any) -> None:
    """Check the destination of a read, and tell autograd that it changes, as `copy_` does."""
    torch = sys.modules["torch"]
    _check_dense("out", tensor)
    if not tensor.is_contiguous():
        raise InvalidError("out must be contiguous")
    if tensor.is_conj() or tensor.is_neg():
        raise InvalidError("out must not be a conjugated or negated view")
    if tensor.requires_grad and torch.is_grad_enabled():
        raise InvalidError("out requires a gradient, which a read lacks; use torch.no_grad()")
    await_copies(tensor)
    torch.autograd.graph.increment_version(tensor)


def await_copies(tensor: Any) -> None:
    """If a tensor is pinned, wait for the GPUs, which may still be copying to or from it.

    For example, the result of `.to("cpu", non_blocking=True)` is pinned, and has arbitrary contents
    until its copy has ended. Nothing tells which stream has that copy.
    """
    torch = sys.modules["torch"]
    if torch.cuda.is_initialized() and tensor.is_cpu and tensor.is_pinned():
        for index in range(torch.cuda.device_count()):
            # Waiting for an unused GPU would create a context there, which takes its memory.
            if torch._C._cuda_hasPrimaryContext(index):
                torch.cuda.synchronize(index)


def is_plain(tensor: Any) -> bool:
    """Report whether a tensor is dense, and has its elements in its own storage."""
    torch = sys.modules["torch"]
    if type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return False
    return tensor.layout == torch.strided and not tensor.is_nested and not tensor.is_quantized


def _check_dense(name: str, tensor: Any) -> None:
    """Raise `InvalidError` unless the tensor's own storage has its elements."""
    torch = sys.modules["torch"]
    if type(tensor).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        raise InvalidError(
            f"{name} is a {type(tensor).__name__}, whose elements are not in its own memory; pass "
            "a plain tensor, and use torch.distributed.checkpoint for sharded ones"
        )
    if not is_plain(tensor):
        raise InvalidError(f"{name} must be a dense tensor, not a sparse, nested or quantized one")
    if tensor.is_meta:
        raise InvalidError(f"{name} is on the meta device, which has no memory")
    extent = elements = tensor.numel()
    if not tensor.is_contiguous():
        dimensions = zip(tensor.shape, tensor.stride(), strict=True)
        extent = 1 + sum((length - 1) * stride for length, stride in dimensions)
    end = (tensor.storage_offset() + extent) * tensor.itemsize
    storage = tensor.untyped_storage()
    if elements and not (storage.data_ptr() and end <= storage.nbytes()):
        raise InvalidError(f"the storage of {name} has been freed, as FSDP does between uses")


def memory_of(tensor: Any) -> memoryview:
    """Return the memory of a contiguous tensor, which the result keeps alive."""
    if not tensor.nbytes:
        return memoryview(bytearray())
    # Tensor.numpy would need NumPy, which has no bfloat16 or float8.
    memory: Any = (ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())
    memory.owner = tensor
    return memoryview(memory).cast("B")
