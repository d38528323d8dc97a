"""Looks at what is beside or above a dataset, where the caller's rights may have ended."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from .._errors import DeniedError, InvalidError, OriginDeniedError
from .._types import Info
from . import Client

OUT_OF_REACH = DeniedError, OriginDeniedError, InvalidError
"""The errors for a URL that the token, the cluster's stores or the bucket's policy excludes."""

_ABOVE_REPOSITORIES = re.compile("hf://((models|datasets|spaces|kernels)/)?([^/]+/)?")

# These bound the work of `browse`.
_MAX_PAGES = 10
_PAGE_SIZE = 100
_DIGIT = re.compile("[0-9]")


def url_of(client: Client) -> str:
    """Return the URL that a client's keys are relative to, with a slash at its end."""
    return (client._pool.url or client.namespace).rstrip("/") + "/"


@contextlib.contextmanager
def open_live(client: Client, directory: str) -> Iterator[tuple[Client, str]]:
    """Yield a client that reads what a directory's URL has now, and the directory's prefix."""
    url = url_of(client)
    if directory.startswith(url):
        yield client._view(revision=b""), directory.removeprefix(url)
        return
    with open_above(client, directory) as parent:
        yield parent, ""


@contextlib.contextmanager
def open_above(client: Client, directory: str) -> Iterator[Client]:
    """Yield a new client of a directory's URL, with the timeout of `client`."""
    if _ABOVE_REPOSITORIES.fullmatch(directory):
        raise InvalidError(f"{directory} is not a directory of a repository")
    with client._open_above(directory) as parent:
        yield parent._view(timeout_ns=client._scope.timeout_ns)


def browse(client: Client, prefix: str) -> list[Info]:
    """Return entries of a directory. Of many that are numbered alike, it returns the first few."""
    entries: list[Info] = []
    after = ""
    for _ in range(_MAX_PAGES):
        page = list(client.list(prefix, delimiter="/", start_after=after, limit=_PAGE_SIZE))
        entries += page
        if len(page) < _PAGE_SIZE:
            break
        after = page[-1].key
        if digit := _DIGIT.search(after, len(prefix)):
            after = after[: digit.start()] + ":"  # which follows "9"
    return entries
