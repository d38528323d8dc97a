"""Tells bad samples from failures of the cluster, the bucket and the host."""

from __future__ import annotations

import errno
import re
import traceback
from collections.abc import Iterator

import torch.utils.data

from .._errors import BadSampleError, Error

# Libraries that translate the errors of a store raise these without an errno.
_SYSTEM_ERRORS = (
    ConnectionError,
    FileNotFoundError,
    PermissionError,
    TimeoutError,
    ImportError,
    MemoryError,
)
_DEVICE_ERRORS = (
    torch.OutOfMemoryError,
    torch.cuda.CudaError,
    getattr(torch, "AcceleratorError", torch.cuda.CudaError),  # since PyTorch 2.8
)
# A GPU's libraries fail with a plain RuntimeError, as decoders and torch.stack do, so only the text
# tells them apart. A device's name, as in "found two devices, cuda:0 and cpu", is no such failure.
_DEVICE_FAILURE = re.compile(
    r"\b(CUDA|HIP|NCCL|cuDNN|cuFFT|MIOpen)( driver| runtime| Frontend)? (error|out of memory)"
    r"|\b(CUBLAS|CUDNN|CUSOLVER|CUSPARSE|HIPBLAS)_STATUS_"
    r"|valid cuDNN algorithm|unable to find an engine to execute"  # cuDNN lacks memory
)
# The modules that define the base classes of the errors of other clients of a bucket.
_CLIENT_MODULES = {
    "azure.core.exceptions",
    "botocore.exceptions",
    "google.api_core.exceptions",
    "requests.exceptions",
    "urllib.error",
}


def is_sample_error(error: Exception) -> bool:
    """Report whether an error that the caller has just caught is the fault of a sample.

    Decoders raise all kinds of errors, including a plain `OSError`. So the sample is at fault
    unless the error, or one that led to it, comes from kvd, a system call, a GPU or a bucket's
    client.
    """
    return not any(map(_is_system_error, _causes(error)))


def _is_system_error(error: BaseException) -> bool:
    if isinstance(error, Error):
        return not isinstance(error, BadSampleError)
    modules = {base.__module__ for base in type(error).__mro__}
    if isinstance(error, OSError) and "av.error" in modules:
        return _is_ffmpeg_io_error(error)
    if isinstance(error, OSError) and error.errno is not None:
        return True
    if isinstance(error, _SYSTEM_ERRORS) or modules & _CLIENT_MODULES:
        return True
    return _is_device_error(error)


def _is_ffmpeg_io_error(error: OSError) -> bool:
    """Report whether an error of PyAV may come from a system call.

    FFmpeg also describes bad data with an errno, such as EIO, or with -1, which reads as EPERM. It
    does its own I/O only for a path or URL. Otherwise PyAV gives a placeholder or a function as the
    file name, and passes on the errors of a file object as they are.
    """
    name = str(error.filename or "<none>")
    has_file = name != "<none>" and not name.endswith("()")
    return has_file and error.errno != errno.EPERM


def _is_device_error(error: BaseException) -> bool:
    """Report whether a GPU may be at fault."""
    if isinstance(error, _DEVICE_ERRORS):
        return True
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    if any(frame.f_globals is vars(torch.cuda) for frame in frames):
        return True  # as when CUDA cannot start in a forked worker
    return type(error) is RuntimeError and bool(_DEVICE_FAILURE.search(str(error)))


def _causes(error: Exception) -> Iterator[BaseException]:
    """Yield an error and those that led to it.

    Python also links it to any error that a caller is handling, as when a script trains in the
    `except` clause for a missing checkpoint. That one is unrelated.
    """
    assert error.__traceback__
    _, *callers = (frame for frame, _ in traceback.walk_stack(error.__traceback__.tb_frame))
    seen = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen:
        if cause.__traceback__ and cause.__traceback__.tb_frame in callers:
            return
        yield cause
        seen.add(id(cause))
        cause = cause.__cause__ or cause.__context__
