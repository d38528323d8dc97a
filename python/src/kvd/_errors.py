"""Exception classes. The agent's error responses refer to them by class name."""

from typing import Any


class Error(Exception):
    """Base class of all kvd errors."""


class NotFoundError(Error, KeyError):
    """The key does not exist."""

    def __str__(self) -> str:
        return Exception.__str__(self)  # KeyError would quote the message


class NotListedError(Error):
    """The key, or a part of the prefix, is outside what the revision lists.

    For example, "test/a.jpg" is outside a revision of "train/". The revision does not say whether
    such a key exists.
    """


class UnknownRevisionError(Error):
    """No revision has this ID or tag. The revision may have been garbage collected."""


class RevisionMismatchError(Error):
    """The ranks of a job created their datasets from different revisions."""


class ConflictError(Error):
    """A write conflicts with what is already stored.

    A condition such as `if_version` failed, the write would change an immutable key, or a tag or a
    revision file already names another revision.
    """

    version: int = 0
    """The key's current version, or 0 if the key is absent or the conflict is not about a key."""


class LockedError(Error):
    """Someone else holds the lock."""


class LockLostError(Error):
    """Someone else may have taken over a lock. A write that raises this error had no effect."""


class ChangedError(Error):
    """The version being read was replaced or deleted.

    To read the current version, open the key again. If a dataset raised the error, create the
    dataset again at a new revision.
    """


class UnavailableError(Error, ConnectionError):
    """The request had no effect and may succeed later."""


class TimedOutError(UnavailableError, TimeoutError):
    """The request did not finish within its timeout."""


class AgentError(UnavailableError):
    """The agent could not be started, or it exited or stopped responding during a call.

    Only this package tells it from other causes of `UnavailableError`.
    """


class OutcomeUnknownError(Error):
    """The write may or may not have been applied. Read the key to find out."""


class ExhaustedError(Error):
    """Memory, disk space, a quota or the dirty limit is exhausted. The request had no effect."""


class PossibleLossError(Error):
    """Writes were rolled back, or may have been lost. See `kvctl resolve --acknowledge`."""


class FencedError(Error):
    """Writes may have been lost since the client was opened, so it can no longer write or flush.

    Otherwise, for example, rank 0 could mark a checkpoint as complete although the file of rank 1
    was lost. The client can still read. Restart the job from its last complete checkpoint, with a
    new client.
    """


class DeniedError(Error, PermissionError):
    """Authentication failed, or the token lacks permission."""


class InvalidError(Error, ValueError):
    """An argument or setting is invalid, or the client is closed."""


class UnknownNamespaceError(Error):
    """The namespace does not exist."""


class WrongClusterError(Error):
    """A node belongs to a different cluster than the client, or its cluster has been replaced."""


class IncompatibleError(Error):
    """The server is not kvd, or the server or some stored data has an unsupported version."""


class CorruptError(Error):
    """A node detected data corruption."""


class ValueLostError(CorruptError):
    """A written value was lost before its upload. See `kvctl resolve --rollback`."""


class OriginError(Error):
    """A node could not read or write the origin of a cache namespace."""


class OriginDeniedError(OriginError):
    """The origin rejected kvd's credentials."""


class OriginArchivedError(OriginError):
    """The object is in an archival storage class. Restore it in the origin first."""


class OriginConflictError(OriginError):
    """Another program changed a key that is waiting to be uploaded. See `kvctl resolve`.

    Without a cluster, it means that another program changed the key while a large file was being
    sent. The file has to be written again.
    """


class OriginFullError(OriginError):
    """The origin has no space left. The cluster keeps the writes and retries them."""


class OriginUnavailableError(OriginError, UnavailableError):
    """The origin is unreachable, throttling or failing."""


class FormatError(Error):
    """A file of samples or tensors is damaged or compressed, or does not match its index."""


class BadSampleError(Error):
    """One sample cannot be decoded or transformed. See the loader's `max_bad_samples`.

    If a dataset's transform raised an exception, that exception is the `__cause__` of this error.

    An error from kvd, a system call, a GPU, boto3 or `requests` does not make a sample bad, even
    inside a transform. For example, a deleted or overwritten object is not a bad sample. PyAV's
    `PermissionError` for a truncated video does count as a bad sample.
    """


def from_failure(failure: dict[str, Any], key: bytes | None = None) -> Error:
    """Return the exception for a failure that the agent reported."""
    message = failure["message"]
    if key is not None:
        message = f"key {key[:200].decode(errors='backslashreplace')!r}: {message}"
    error: Error = globals()[failure["class"]](message)
    if isinstance(error, ConflictError):
        error.version = failure["version"]
    return error
