"""The directory of one checkpoint."""

from __future__ import annotations

import os
import posixpath
import re

from .._base.log import log
from .._client import Client
from .._errors import InvalidError, UnavailableError

METADATA = ".metadata"

# A cluster takes saves while the bucket is down, so tidying up must not wait for the bucket.
_TIDYING_TIMEOUT_NS = 5_000_000_000
_DATA_FILE = re.compile(rb"__\d+_[\w.-]+?\.distcp")


def connect(url: str | Client, writable: bool) -> Client:
    if isinstance(url, Client):
        return url
    if not isinstance(url, str):
        raise TypeError(f"url must be a string or a kvd.Client, not {type(url).__name__}")
    return Client(url, writable=writable and "://" in url)


def impatient(client: Client) -> Client:
    """Return a view of a client whose reads raise `UnavailableError` if the bucket is down."""
    return client._limited(_TIDYING_TIMEOUT_NS)


def prefix_of(path: str | os.PathLike[str]) -> str:
    """Return how the keys of a checkpoint's files begin."""
    path = os.fspath(path).removesuffix("/")
    if path and {"", ".", ".."} & set(path.split("/")):
        raise InvalidError(
            f"{path!r} is not the path of a checkpoint; name the job's directory as url, and the "
            "checkpoint relative to it, such as 'step-100'"
        )
    return f"{path}/" if path else ""


def url_of(client: Client, prefix: str) -> str:
    """Return a name for messages, without the URL's parameters, which may hold secrets."""
    return posixpath.join(client._pool.url or client.namespace, prefix)


def data_files(client: Client, prefix: str) -> set[str]:
    """Return the data files that a checkpoint's `.metadata` names, as far as that can be read.

    This searches the file instead of unpickling it, so that a save runs no code from the bucket.
    """
    try:
        pickled = impatient(client).get(prefix + METADATA, b"")
    except UnavailableError as error:
        log.warning("the files of any earlier save to %s stay: %s", url_of(client, prefix), error)
        return set()
    return {name.decode() for name in _DATA_FILE.findall(pickled)}
