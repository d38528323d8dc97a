"""Client for kvd, an RDMA key-value store and cache tier for ML training.

    client = kvd.Client()
    client.put("greeting", b"hello")
    client.get("greeting")

`kvd.torch` provides PyTorch datasets, and `kvd.fsspec` handles `kvd://namespace/key` URLs.
"""

from ._client import Client
from ._errors import (
    AgentError,
    ChangedError,
    ConflictError,
    CorruptError,
    DeniedError,
    Error,
    ExhaustedError,
    IncompatibleError,
    InvalidError,
    NotFoundError,
    OriginDeniedError,
    OriginError,
    OriginUnavailableError,
    OutcomeUnknownError,
    TransformError,
    UnavailableError,
    UnknownNamespaceError,
    WrongClusterError,
)
from ._files import Reader, Writer
from ._types import Consistency, Info, Key, LoaderStats, Peer, Stats, Transport

__all__ = [
    "AgentError",
    "ChangedError",
    "Client",
    "ConflictError",
    "Consistency",
    "CorruptError",
    "DeniedError",
    "Error",
    "ExhaustedError",
    "IncompatibleError",
    "Info",
    "InvalidError",
    "Key",
    "LoaderStats",
    "NotFoundError",
    "OriginDeniedError",
    "OriginError",
    "OriginUnavailableError",
    "OutcomeUnknownError",
    "Peer",
    "Reader",
    "Stats",
    "TransformError",
    "Transport",
    "UnavailableError",
    "UnknownNamespaceError",
    "Writer",
    "WrongClusterError",
]
