"""Values to be written that may be tensors on a device. Only those need PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from .._base.tensor_bytes import check_readable, is_on_device
from .._types import encode_value

if TYPE_CHECKING:
    from .._base.tensor_bytes import Memory


def host_bytes(value: Memory) -> memoryview:
    """Like `encode_value`, but copy a tensor that is on a device to the host."""
    if not is_on_device(value):
        return encode_value(value)
    from .outbound import download

    tensor: Any = value
    check_readable("value", tensor)
    return download([tensor])


def write_tensor(tensor: Any, write: Callable[[memoryview], object]) -> int:
    """Pass the bytes of a tensor on a device to `write` in blocks, and return their number."""
    from .outbound import Packer

    check_readable("value", tensor)
    with Packer(write) as packer:
        packer.add_tensor(tensor)
    return int(tensor.nbytes)
