"""Client for kvd, an RDMA key-value store and cache tier for ML training.

    client = kvd.Client()
    client.put("greeting", b"hello")
    client.get("greeting")

`kvd.torch` provides PyTorch datasets, and `kvd.fsspec` handles `kvd://namespace/key` URLs.
"""

from ._client import Client
from ._errors import (
    AgentError,
    AlreadyExistsError,
    ChangedError,
    ConflictError,
    CorruptError,
    DamagedIndexError,
    DeniedError,
    Error,
    ExhaustedError,
    IncompatibleError,
    InvalidError,
    InvalidTagError,
    MassRemovalError,
    NotFoundError,
    NotListedError,
    OriginDeniedError,
    OriginError,
    OriginUnavailableError,
    OutcomeUnknownError,
    RevisionMismatchError,
    TimedOutError,
    TransformError,
    UnavailableError,
    UnknownNamespaceError,
    UnknownRevisionError,
    WrongClusterError,
)
from ._files import Reader, Writer
from ._types import (
    Change,
    Consistency,
    Info,
    Job,
    Key,
    LoaderStats,
    Peer,
    Revision,
    Stats,
    Transport,
)

__all__ = [
    "AgentError",
    "AlreadyExistsError",
    "Change",
    "ChangedError",
    "Client",
    "ConflictError",
    "Consistency",
    "CorruptError",
    "DamagedIndexError",
    "DeniedError",
    "Error",
    "ExhaustedError",
    "IncompatibleError",
    "Info",
    "InvalidError",
    "InvalidTagError",
    "Job",
    "Key",
    "LoaderStats",
    "MassRemovalError",
    "NotFoundError",
    "NotListedError",
    "OriginDeniedError",
    "OriginError",
    "OriginUnavailableError",
    "OutcomeUnknownError",
    "Peer",
    "Reader",
    "Revision",
    "RevisionMismatchError",
    "Stats",
    "TimedOutError",
    "TransformError",
    "Transport",
    "UnavailableError",
    "UnknownNamespaceError",
    "UnknownRevisionError",
    "Writer",
    "WrongClusterError",
]
