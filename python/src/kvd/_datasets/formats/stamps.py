"""Notices that a file has been replaced without a new version, which makes its index stale.

The version of a file in a directory is its size and its modification time, and unpacking a
reproducible archive keeps both. The file's inode or change time differs then, and a hash of those
is its *stamp*. But chmod, a hard link, a copy or another mount changes the stamp too. A new stamp
therefore proves nothing, and only calls for a comparison:

1. The indexer takes a file's stamp before it reads the file, and stores the stamp beside the index.
2. A dataset trusts an index that has the file's current stamp. Otherwise it reads the file and
   compares the samples with the index, and fails only if they differ. It may not write to the index
   URL, so it remembers a successful comparison under $XDG_CACHE_HOME/kvd/indexes.
3. The indexer compares in the same way. It then adds the new stamp, or builds the index again.

A process gets no stamps unless it has the directory at the same path as the nodes. In such a
process, the indexer compares all files each time, and a dataset compares none.

An index that such a process or an earlier version has built has no stamp. A dataset trusts that
index if it was written after the file's change time. Renaming an older directory into place leaves
the change times of its files as they were, so only the indexer notices such a replacement.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import hashlib
import os
import random
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple

from ..._base.log import counted, log
from ..._base.threads import thread_pool
from ..._client import Client
from ..._client.outage import OutagePolicy
from ..._client.outside import url_of
from ..._errors import Error, NotFoundError
from ..._types import Info, encode_key
from . import unpack
from .formats import JSON_LINES, OFFSET_SIZE, Format, Index, copy_key, scan_lines

_THREADS = 16
_TIME_PRECISION = 0.002  # in seconds; a revision has whole milliseconds


class Stamp(NamedTuple):
    id: str
    changed: float
    """The file's change time, in seconds since the epoch."""


def needs_stamps(data: Client) -> bool:
    """Report whether a client's files can be replaced without getting new versions."""
    url = url_of(data)
    return url.startswith("file://") and "?strict=true" not in url


def take_stamps(data: Client, files: Sequence[Info]) -> dict[str, Stamp]:
    """Return the stamps by key, for the files that this host has in the listed version."""
    if not needs_stamps(data):
        return {}
    take = functools.partial(_take_stamp, url_of(data).removeprefix("file://"))
    with thread_pool(_THREADS) as threads:
        stamps = zip(files, threads.map(take, files), strict=True)
        return {file.key: stamp for file, stamp in stamps if stamp}


def _take_stamp(directory: str, file: Info) -> Stamp | None:
    try:
        status = os.stat(encode_key(directory + file.key))
    except OSError:
        return None
    modified = file.modified.timestamp() if file.modified else 0
    if status.st_size != file.size or abs(status.st_mtime - modified) > _TIME_PRECISION:
        return None
    return Stamp(_hash(status.st_ino, status.st_ctime_ns), status.st_ctime)


def _hash(*values: object) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:32]


def revalidate(data: Client, files: Iterable[Info]) -> None:
    """Make the nodes drop what they have cached of files that were replaced before this call.

    A stored revision opens without a listing. Reading it could otherwise return the old bytes, and
    so confirm a stale index for the new stamp.
    """
    with data._sibling(data.namespace) as live, thread_pool(_THREADS) as threads:

        def look_up(file: Info) -> None:
            with contextlib.suppress(NotFoundError):
                OutagePolicy(live).run(live.stat, file.key)

        list(threads.map(look_up, files))


def find_stale(
    data: Client,
    client: Client,
    indexes: Sequence[Index],
    kind: Format,
    columns: Sequence[str] | None,
    command: str,
) -> Index | None:
    """Return an index that no longer fits its file, if any. `command` runs the indexer."""
    stamps = take_stamps(data, [index.file for index in indexes])
    notes = {
        index.id: _note_path(client, index, stamp)
        for index in indexes
        if (stamp := stamps.get(index.file.key)) and not _is_trusted(index, stamp)
    }
    doubtful = [index for index in indexes if index.id in notes and not _is_noted(notes[index.id])]
    if not doubtful:
        return None
    log.warning(
        "reading %s, such as %r, that may have been replaced since indexing; to spare other hosts "
        "and users this check, run %s",
        counted(len(doubtful), "file"),
        doubtful[0].file.key,
        command,
    )
    revalidate(data, [index.file for index in doubtful])
    # Ranks that share the notes divide the work, because each goes in another order.
    random.SystemRandom().shuffle(doubtful)
    for index in doubtful:
        note = notes[index.id]
        with _locked(note):
            if _is_noted(note):
                continue
            if not fits(data, client, index, kind, columns):
                return index
            with contextlib.suppress(OSError):
                note.write_text("fits\n")
    return None


def _is_trusted(index: Index, stamp: Stamp) -> bool:
    if index.stamps:
        return stamp.id in index.stamps
    return index.written is not None and stamp.changed < index.written.timestamp()


def _note_path(client: Client, index: Index, stamp: Stamp) -> Path:
    """Return the local file that is not empty once an index is known to fit a stamp."""
    cache = os.getenv("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(cache, "kvd/indexes", _hash(url_of(client), index.key, index.written, stamp.id))


def _is_noted(note: Path) -> bool:
    try:
        return note.stat().st_size > 0
    except OSError:
        return False


@contextlib.contextmanager
def _locked(note: Path) -> Iterator[None]:
    """Lock a note if possible. Notes only save work, so a job needs no writable home."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            note.parent.mkdir(parents=True, exist_ok=True)
            fcntl.flock(stack.enter_context(note.open("a")), fcntl.LOCK_EX)
        yield


def fits(
    data: Client, client: Client, index: Index, kind: Format, columns: Sequence[str] | None
) -> bool:
    """Read a file, and report whether its index, which `client` reads, gives its samples."""

    def compare() -> bool:
        with data.open(index.file.key) as file, client.open(index.key) as stored:
            offsets = (
                int.from_bytes(stored.read(OFFSET_SIZE), "little") for _ in range(index.samples + 1)
            )
            if index.copy_size is None:
                return _has_offsets(file, index, kind, list(offsets))
            return _has_rows(file, client, index, kind, columns, offsets)

    try:
        return OutagePolicy(data).run(compare)
    except Error:
        raise
    except ValueError:  # the new file is damaged, as the indexer will report
        return False


def _has_offsets(file: BinaryIO, index: Index, kind: Format, offsets: list[int]) -> bool:
    # An index does not record whether bad lines were allowed. Reading such a line reports it.
    scan = functools.partial(scan_lines, allow_bad=True) if kind == JSON_LINES else kind.scan
    assert scan
    return [*scan(file, index.file.size), index.file.size] == offsets


def _has_rows(
    file: BinaryIO,
    client: Client,
    index: Index,
    kind: Format,
    columns: Sequence[str] | None,
    offsets: Iterator[int],
) -> bool:
    """Compare contents, since other versions of pyarrow and zstd may produce other bytes."""
    from .zstd import decompress

    schema, frames = unpack.read_frames(file, index.file, kind, columns, allow_bad_lines=True)
    for stored_schema in unpack.read_schemas(client, [index]).values():
        from .schema import column_types

        if column_types(schema) != column_types(stored_schema):
            return False
    with client.open(copy_key(index.id)) as copy:
        copy.seek(next(offsets))
        for frame, end in zip(frames, offsets, strict=True):
            stored = copy.read(end - copy.tell())
            if stored != frame and decompress(memoryview(stored)) != decompress(memoryview(frame)):
                return False
    return True
