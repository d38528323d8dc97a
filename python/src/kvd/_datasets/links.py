"""Refuses the symbolic links that a mount has stored among a dataset's files.

A mount stores a link as a small file that holds the target's path. Only a mount can follow it, so a
dataset would lack the sample or, if the target is a directory, a whole class.
"""

from __future__ import annotations

from collections.abc import Iterator

from .._base.hidden import LINK_SUFFIX, is_hidden
from .._base.log import counted, log
from .._errors import InvalidError
from .sources import Source


def check_no_links(source: Source, prefix: str | None, skip_invalid: bool) -> None:
    """Raise `InvalidError` if `source` has a link, unless the caller can do without it.

    `prefix` is None if the caller has chosen the keys, of which the dataset then omits none.
    """
    for _ in checked_keys(source, prefix, skip_invalid):
        pass


def checked_keys(source: Source, prefix: str | None, skip_invalid: bool) -> Iterator[str]:
    """Yield all keys of `source`, and then do what `check_no_links` does.

    A dataset with a file for each sample may have too many keys to go through them twice.
    """
    links = []
    for key in source.keys():  # noqa: SIM118
        if key.endswith(LINK_SUFFIX) and (prefix is None or not _has_hidden_name(key, prefix)):
            links.append(key)
        yield key
    if not links:
        return
    found = f"{counted(len(links), 'symbolic link')} that a mount has stored, such as {links[0]!r}"
    if skip_invalid and prefix is not None:
        log.warning("the dataset of %r omits %s", source.client.namespace, found)
        return
    omit = "leave them out of the keys" if prefix is None else "pass skip_invalid=True"
    raise InvalidError(
        f"the dataset of {source.client.namespace!r} has {found}, and cannot follow links; replace "
        f"them with copies, as cp --dereference makes them, or {omit} to do without them"
    )


def _has_hidden_name(key: str, prefix: str) -> bool:
    """Report whether a link would be hidden if it were a file, or if it were a directory."""
    name = key.removesuffix(LINK_SUFFIX)
    return is_hidden(name, prefix) or is_hidden(f"{name}/", prefix)
