"""Finds the card that describes some files. See cards.py for what a card says.

A card that exists but cannot be fetched is an error, since only the card shows that files belong to
different configurations. There are two exceptions:

- The caller's rights may end at its URL, in which case nothing says that there is a card above.
- A chosen revision must open while the bucket is down, but a card above the revision is not cached.
  The dataset then does without that card if it is not *needed*, which means that the files are the
  numbered shards of one directory, the classes of an image folder, or those of a `Dataset` with at
  most one subdirectory, or that the caller has asked for all files.

A card is also an error if it is not valid YAML in UTF-8, or if its paths lead to the directory of
the selected files but match no file.
"""

from __future__ import annotations

import contextlib
import itertools
import posixpath
import re

from ..._base.log import log
from ..._client import Client
from ..._client.outside import OUT_OF_REACH, browse, open_live, url_of
from ..._errors import (
    AgentError,
    ChangedError,
    InvalidError,
    NotFoundError,
    NotListedError,
    OriginDeniedError,
    OriginError,
    OriginUnavailableError,
    UnavailableError,
)
from ..._types import Info
from . import cards

CARD_LEVELS = 2
"""How far above a prefix to look for a card. Each level costs requests to the bucket."""

_CARD_TIMEOUT_NS = 5 * 10**9  # for a chosen revision
# What tells the shards of one set apart: numbers, and the hashes that the Hub and Spark add.
_SHARD_NUMBER = re.compile("[0-9a-f]{8,}|[0-9]+")


def find_card(
    client: Client, prefix: str, files: list[Info], mix_splits: bool = False
) -> list[cards.Subset]:
    """Return the subsets of the nearest card above some files that declares any."""
    if len(files) < 2:
        return []
    url = url_of(client)
    shared = url + posixpath.commonprefix([file.key for file in files])
    levels = shared.count("/", len(url + prefix)) + CARD_LEVELS
    return nearest_card(client, shared, levels, is_needed=not mix_splits and not _are_shards(files))


def _are_shards(files: list[Info]) -> bool:
    paths = (posixpath.split(file.key) for file in files)
    return len({(directory, _SHARD_NUMBER.sub("", name)) for directory, name in paths}) == 1


def nearest_card(client: Client, url: str, levels: int, *, is_needed: bool) -> list[cards.Subset]:
    """Look for a card in the directory of a URL, and in that many levels above."""
    directories = [url[: slash.end()] for slash in re.finditer("(?<![:/])/", url)]
    for directory in itertools.islice(reversed(directories), 1 + levels):
        files = _files_in_revision(client, directory)
        if files is None:
            files = _current_files(client, directory, is_needed)
        if files is None:
            break
        if subsets := cards.parse(directory, files):
            return subsets
    return []


def _files_in_revision(client: Client, directory: str) -> dict[str, bytes] | None:
    """Return the files of a directory's card by name, or None if the revision cannot say."""
    url = url_of(client)
    if directory.startswith(url):
        prefix = directory.removeprefix(url)
        with contextlib.suppress(NotListedError, ChangedError):
            return _read_files(client, prefix, _sizes(client, prefix))
    return None


def _current_files(client: Client, directory: str, is_needed: bool) -> dict[str, bytes] | None:
    """Like `_files_in_revision`, from the bucket. The result is None if the bucket is down."""
    is_chosen = bool(client._revision_name)
    view = client._limited(_CARD_TIMEOUT_NS) if is_chosen else client
    try:
        return _read_live(view, directory)
    except UnavailableError as error:
        if not is_chosen or isinstance(error, AgentError):
            raise
        if not is_needed:
            log.info("cannot look for a dataset card in %s: %s", directory, error)
            return None
        raise OriginUnavailableError(
            f"cannot look for a dataset card in {directory}, and so cannot tell whether the files "
            f"mix configurations: {error}; to read all of them anyway, pass mix_splits=True"
        ) from error


def _read_live(client: Client, directory: str) -> dict[str, bytes]:
    with contextlib.ExitStack() as stack:
        try:
            live, prefix = stack.enter_context(open_live(client, directory))
            # Under its own URL, the caller may list, so a denial cannot hide that there is a card.
            is_own = directory.startswith(url_of(client))
            sizes = _listed_sizes(live, prefix) if is_own else _sizes(live, prefix)
        except OUT_OF_REACH as error:
            log.info("cannot look for a dataset card in %s: %s", directory, error)
            return {}
        return _read_files(live, prefix, sizes)


def _sizes(client: Client, prefix: str) -> dict[str, int]:
    """Return the sizes of the files of a card that exist in a directory, by name."""
    sizes = {}
    for name in cards.NAMES:
        with contextlib.suppress(NotFoundError):
            sizes[name] = client.stat(prefix + name).size
    return sizes


def _listed_sizes(client: Client, prefix: str) -> dict[str, int]:
    """Like `_sizes`, but ask for a listing if the bucket refuses to describe a file."""
    with contextlib.suppress(OriginDeniedError):
        return _sizes(client, prefix)
    listed = {entry.key.removeprefix(prefix): entry.size for entry in browse(client, prefix)}
    return {name: listed[name] for name in cards.NAMES if name in listed}


def _read_files(client: Client, prefix: str, sizes: dict[str, int]) -> dict[str, bytes]:
    files = {}
    for name, size in sizes.items():
        url = url_of(client) + prefix + name
        if size > cards.MAX_SIZE:
            raise InvalidError(
                f"cannot read the configurations in {url}: its {size} bytes exceed the limit of "
                f"{cards.MAX_SIZE >> 20} MiB; shorten it, or pass a list of keys"
            )
        try:
            files[name] = client.get(prefix + name, b"")
        except UnavailableError:
            raise
        except OriginError as error:
            raise type(error)(
                f"cannot read the configurations in {url}: {error}; make it readable, or pass a "
                "list of keys"
            ) from error
    return files
