"""Client for kvd, an RDMA key-value store and cache tier for ML training.

    client = kvd.Client()
    client.put("greeting", b"hello")
    client.get("greeting")

`kvd.torch` provides PyTorch datasets, and `kvd.fsspec` handles `kvd://namespace/key` URLs.
"""

from . import _moved, _pickles, pickles  # noqa: F401 (for stored pickles)
from ._agent.files import Reader, Writer
from ._agent.lock import Lock
from ._base.compat import package_version as _package_version
from ._client import Client
from ._errors import (
    BadSampleError,
    ChangedError,
    ConflictError,
    CorruptError,
    DeniedError,
    Error,
    ExhaustedError,
    FencedError,
    FormatError,
    IncompatibleError,
    InvalidError,
    LockedError,
    LockLostError,
    NotFoundError,
    NotListedError,
    OriginArchivedError,
    OriginConflictError,
    OriginDeniedError,
    OriginError,
    OriginFullError,
    OriginUnavailableError,
    OutcomeUnknownError,
    PossibleLossError,
    RevisionMismatchError,
    TimedOutError,
    UnavailableError,
    UnknownNamespaceError,
    UnknownRevisionError,
    ValueLostError,
    WrongClusterError,
)
from ._types import (
    Backlog,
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

__version__: str = _package_version()

__all__ = [
    "Backlog",
    "BadSampleError",
    "Change",
    "ChangedError",
    "Client",
    "ConflictError",
    "Consistency",
    "CorruptError",
    "DeniedError",
    "Error",
    "ExhaustedError",
    "FencedError",
    "FormatError",
    "IncompatibleError",
    "Info",
    "InvalidError",
    "Job",
    "Key",
    "LoaderStats",
    "Lock",
    "LockLostError",
    "LockedError",
    "NotFoundError",
    "NotListedError",
    "OriginArchivedError",
    "OriginConflictError",
    "OriginDeniedError",
    "OriginError",
    "OriginFullError",
    "OriginUnavailableError",
    "OutcomeUnknownError",
    "Peer",
    "PossibleLossError",
    "Reader",
    "Revision",
    "RevisionMismatchError",
    "Stats",
    "TimedOutError",
    "Transport",
    "UnavailableError",
    "UnknownNamespaceError",
    "UnknownRevisionError",
    "ValueLostError",
    "Writer",
    "WrongClusterError",
]

_pickles.publish(__name__)
