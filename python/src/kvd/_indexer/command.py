"""Builds the indexes that TarDataset, JsonLinesDataset and ParquetDataset need.

The command first prints which files it has selected. It then reads each .tar, .jsonl and .ndjson
file that has no index yet, checks the file, and stores the offsets of the file's samples. Parquet
files, and JSON Lines files that end in .gz or .zst, cannot be read one sample at a time, so they
also need a copy, which --unpack stores. Run the command again if it is interrupted, or if files are
added or replaced.
"""

from __future__ import annotations

import argparse
import array
import bisect
import functools
import multiprocessing
import os
import re
import signal
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor, as_completed
from typing import NamedTuple, TypeVar

from .._base.threads import thread_pool
from .._client import Client
from .._client.outage import OutagePolicy
from .._client.outside import url_of
from .._datasets.formats import stamps as _stamps
from .._datasets.formats import unpack
from .._datasets.formats.formats import (
    INDEX_PREFIX,
    JSON_LINES,
    PARQUET,
    TAR,
    Index,
    Suffixes,
    check_uncompressed,
    copy_key,
    detect_format,
    id_of,
    index_id,
    list_indexes,
    needs_copy,
    run_starts,
    scan_lines,
    schema_id,
    stamp_key,
)
from .._datasets.selection.card_search import find_card
from .._datasets.selection.selection import (
    check_one_configuration,
    check_outside_jobs,
    check_outside_tables,
    is_metadata,
    list_files,
)
from .._errors import Error, InvalidError, NotFoundError
from .._types import Info
from . import survey
from .survey import File

T = TypeVar("T")
R = TypeVar("R")

_SURVEY_THREADS = 16
_IN_PLACE = Suffixes(TAR.suffixes.data + JSON_LINES.suffixes.data)
# Tar files often have their metadata in Parquet files, which therefore count only on request.
_WITH_PARQUET = Suffixes(_IN_PLACE.data + PARQUET.suffixes.data, is_optional=True)


class _Task(NamedTuple):
    """A file that has no index yet, or that may have been replaced since it was indexed."""

    file: File
    existing: Index | None
    stamp: _stamps.Stamp | None
    outdated: list[str]
    """The objects to delete before the file is indexed."""


def _scan(data: Client, file: File) -> array.array[int]:
    """Return the offsets of a file's samples, and of its end."""
    scan = functools.partial(scan_lines, allow_bad=True) if file.allow_bad_lines else file.kind.scan
    assert scan
    with data.open(file.key) as reader:
        check_uncompressed(file.key, reader.peek())
        offsets = array.array("q", scan(reader, file.info.size))
    offsets.append(file.info.size)
    return offsets


def _write_copy(
    data: Client, indexes: Client, file: File, key: str
) -> tuple[array.array[int], bytes]:
    """Store a file's copy. Return the offsets of its samples and of its end, and its schema."""
    offsets = array.array("q", [0])
    with data.open(file.key) as reader, indexes.open(key, "wb") as writer:
        schema, frames = unpack.read_frames(
            reader, file.info, file.kind, file.columns, file.allow_bad_lines
        )
        for frame in frames:
            writer.write(frame)
            offsets.append(writer.tell())
    return offsets, schema


def _samples_before_runs(offsets: array.array[int]) -> list[int]:
    def middle(sample: int) -> int:
        return (offsets[sample] + offsets[sample + 1]) // 2

    samples = range(len(offsets) - 1)
    return [bisect.bisect_left(samples, start, key=middle) for start in run_starts(offsets[-1])]


def _index_file(data: Client, indexes: Client, file: File) -> Index:
    """Store the index of a file, and its copy if it needs one."""
    file_id = index_id(data, file.info, file.columns)
    outages = OutagePolicy(data)
    if needs_copy(file.kind, file.key):
        offsets, schema = outages.run(_write_copy, data, indexes, file, copy_key(file_id))
        samples = len(offsets) - 1
        index = Index(file.info, file_id, samples, offsets[-1], len(schema), schema_id(schema))
    else:
        offsets = outages.run(_scan, data, file)
        schema = b""
        index = Index(file.info, file_id, len(offsets) - 1)
    offsets.extend(_samples_before_runs(offsets))
    if sys.byteorder == "big":
        offsets.byteswap()
    OutagePolicy(indexes).run(indexes.put, index.key, b"".join([offsets, schema]))
    return index


def _run_task(data: Client, indexes: Client, task: _Task) -> Index:
    """Return the task's index if it still fits, and otherwise a new one. Store the stamp."""
    file = task.file
    index = task.existing
    if not index or not _stamps.fits(data, indexes, index, file.kind, file.columns):
        if task.outdated:
            indexes.delete_many(task.outdated)
            indexes.flush(INDEX_PREFIX + id_of(task.outdated[0]))
        index = _index_file(data, indexes, file)
    if task.stamp:
        # The stamp must not reach the bucket before the objects that it vouches for.
        indexes.flush(INDEX_PREFIX + index.id)
        OutagePolicy(indexes).run(indexes.put, stamp_key(index.id, task.stamp.id), b"")
    return index


def _find_tasks(
    data: Client, indexes: Client, files: list[File], existing: dict[str, Index]
) -> list[_Task]:
    if not _stamps.needs_stamps(data):
        return [_Task(file, None, None, []) for file in files if file.key not in existing]
    stamps = _stamps.take_stamps(data, [file.info for file in files])
    stored = defaultdict(list)
    for item in indexes.list(INDEX_PREFIX):
        stored[id_of(item.key)].append(item.key)
    tasks = []
    for file in files:
        index = existing.get(file.key)
        stamp = stamps.get(file.key)
        if not (index and stamp and stamp.id in index.stamps):
            tasks.append(_Task(file, index, stamp, stored[index_id(data, file.info, file.columns)]))
    _stamps.revalidate(data, [task.file.info for task in tasks])
    return tasks


def _start_worker() -> None:
    """End this worker at Ctrl-C or with its parent, which loses only the file that it reads."""

    def exit_with_parent() -> None:
        parent = multiprocessing.parent_process()
        assert parent
        parent.join()
        os._exit(1)

    signal.signal(signal.SIGINT, signal.SIG_DFL)
    threading.Thread(target=exit_with_parent, daemon=True).start()


def _index_files(
    build: Callable[[_Task], Index], tasks: list[_Task], jobs: int
) -> dict[str, Index]:
    """Return the indexes that it could build, by file. Report progress."""
    built = {}
    workers = min(jobs, max(len(tasks), 1))
    pool = ProcessPoolExecutor(workers, multiprocessing.get_context("fork"), _start_worker)
    try:
        keys = {pool.submit(build, task): task.file.key for task in tasks}
        for done, future in enumerate(as_completed(keys), 1):
            key = keys[future]
            try:
                built[key] = future.result()
                outcome = f"{built[key].samples} samples"
            except (Error, ValueError) as error:
                outcome = f"failed: {error}"
            print(f"[{done}/{len(tasks)}] {key}: {outcome}", file=sys.stderr)
    except BrokenExecutor:
        raise Error("a worker has died; if memory ran out, continue with fewer --jobs") from None
    finally:
        pool.shutdown(cancel_futures=True)
    return built


def _suffixes(args: argparse.Namespace) -> Suffixes:
    return _WITH_PARQUET if args.unpack else _IN_PLACE


def _select_files(data: Client, args: argparse.Namespace) -> tuple[list[File], list[Info]]:
    """Return the files of all parts, and the other files under the prefix."""
    suffixes = _suffixes(args)
    listed, others = list_files(data, args.prefix, suffixes, args.pattern)
    columns = sorted(set(args.columns)) if args.columns else None
    files = []
    for info, kind in zip(listed, _read_each(data, detect_format, listed), strict=True):
        if kind == PARQUET:
            files.append(File(info, kind, columns))
        elif kind == TAR:
            files.append(File(info, kind))
        elif kind or args.pattern:
            files.append(File(info, JSON_LINES, allow_bad_lines=args.allow_bad_lines))
        else:
            others.append(info)
    if not files:
        where = f"{args.prefix!r} of {args.data}" if args.prefix else args.data
        rule = f"match {args.pattern!r}" if args.pattern else f"end in {', '.join(suffixes.data)}"
        remedy = "name them with --pattern" + ("" if args.unpack else ", or --unpack Parquet files")
        raise NotFoundError(f"found no files that {rule} in {where}; {remedy}")
    return files, others


def _check_flags(files: list[File], args: argparse.Namespace) -> None:
    copied = [file for file in files if needs_copy(file.kind, file.key)]
    if copied and not args.unpack:
        raise InvalidError(
            f"{len(copied)} of {len(files)} files, such as {copied[0].key!r}, compress many "
            f"samples together; pass --unpack to store copies of them under {args.index}"
        )
    kinds = {file.kind for file in copied}
    if args.columns and PARQUET not in kinds:
        raise InvalidError("--columns applies only to unpacking Parquet files; omit it")
    for kind in kinds:
        unpack.require_packages(kind)


def _read_each(data: Client, read: Callable[[Client, T], R], files: list[T]) -> list[R]:
    """Call a function that reads a little of a file, for several files at a time."""
    outages = OutagePolicy(data)
    with thread_pool(_SURVEY_THREADS) as threads:
        return list(threads.map(functools.partial(outages.run, read, data), files))


def _plan(data: Client, args: argparse.Namespace) -> list[File]:
    """Print a summary, check all that needs no unpacking, and return the files of this part."""
    files, others = _select_files(data, args)
    left_out = [info for info in others if not is_metadata(info, _suffixes(args))]
    kinds = {file.kind for file in files}
    check_outside_tables(data, args.prefix, kinds)
    check_outside_jobs(data, args.prefix, kinds)
    selected = [file.info for file in files]
    card = find_card(data, args.prefix, selected)
    check_one_configuration(data, args.prefix, selected, others, card)
    _check_flags(files, args)
    files = _read_each(data, survey.read_footer, files)
    for line in survey.report(url_of(data), args.prefix, files, left_out, others, card):
        print(line, file=sys.stderr)
    schemas = survey.merge_schemas(url_of(data), args.prefix, files)
    for schema in dict.fromkeys(schemas.values()):
        for line in schema.describe_drift():
            print(line, file=sys.stderr)
    part, parts = args.part
    own = files[part - 1 :: parts]
    _read_each(data, functools.partial(survey.check_values, schemas), own)
    return own


def _run(args: argparse.Namespace) -> None:
    with Client(args.data) as client:
        data = client.at(args.revision or "", prefix=args.prefix)
        files = _plan(data, args)

        with Client(args.index, writable="://" in args.index) as indexes:
            by_id = {index_id(data, file.info, file.columns): file.info for file in files}
            existing = list_indexes(indexes, by_id)
            tasks = _find_tasks(data, indexes, files, existing)
            done = _index_files(functools.partial(_run_task, data, indexes), tasks, args.jobs)
            indexes.flush(INDEX_PREFIX)
    if failed := [task.file.key for task in tasks if task.file.key not in done]:
        raise Error(f"failed to index {len(failed)} of {len(files)} files, such as {failed[0]!r}")
    samples = sum(index.samples for index in (existing | done).values())
    built = sum(index != existing.get(key) for key, index in done.items())
    print(f"{samples} samples; files: {built} indexed, {len(files) - built} already indexed")


def _part(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"expected K/N with 1 <= K <= N, got {text!r}")
    return int(match[1]), int(match[2])


def main(arguments: list[str] | None = None) -> None:
    cores = len(os.sched_getaffinity(0))
    parser = argparse.ArgumentParser(prog="python -m kvd.index", description=__doc__)
    parser.add_argument("data", help="the URL or namespace of the files")
    parser.add_argument("index", help="the URL under which to store the indexes")
    parser.add_argument("--prefix", default="", help="index only the keys with this prefix")
    parser.add_argument(
        "--pattern",
        action="append",
        help="index the files that match, such as '*.json'; all but .tar and Parquet files must "
        "be JSON Lines; can be repeated",
    )
    parser.add_argument(
        "--unpack",
        action="store_true",
        help="store copies of Parquet and compressed JSON Lines files with the indexes",
    )
    parser.add_argument(
        "--columns", nargs="+", metavar="NAME", help="unpack only these columns of Parquet files"
    )
    parser.add_argument(
        "--allow-bad-lines",
        action="store_true",
        help="index lines that are not JSON as bad samples, which the loader can skip",
    )
    parser.add_argument("--revision", help="index this ID, tag or file, not a new listing")
    parser.add_argument(
        "--jobs",
        type=int,
        default=max(cores, min(2 * cores, 32)),
        help="the number of files to read at a time (default: %(default)s)",
    )
    parser.add_argument(
        "--part",
        type=_part,
        default=(1, 1),
        metavar="K/N",
        help="index only the Kth of every N files, so that N hosts can share the work",
    )
    args = parser.parse_args(arguments)
    if args.jobs < 1:
        parser.error("--jobs must be at least 1")
    try:
        _run(args)
    except (Error, ImportError) as error:
        sys.exit(f"kvd.index: {error}")
    except KeyboardInterrupt:
        sys.exit("kvd.index: interrupted; run it again to continue")
