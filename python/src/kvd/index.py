"""Builds the indexes that TarDataset and JsonLinesDataset need.

It reads each .tar, .jsonl and .ndjson file that has no index yet, checks it, and stores the offsets
of its samples. Run it again if it is interrupted, or if files are added or replaced.
"""

from __future__ import annotations

import argparse
import array
import bisect
import multiprocessing
import os
import re
import signal
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed

from ._client import Client
from ._errors import Error, FormatError, NotFoundError
from ._formats import (
    INDEX_PREFIX,
    JSON_LINES,
    TAR,
    check_uncompressed,
    index_key,
    list_files,
    list_indexes,
    run_starts,
)
from ._outage import OutagePolicy
from ._types import Info

_OUTAGE_SECONDS = 600
_SUFFIXES = TAR.suffixes.data + JSON_LINES.suffixes.data


def _scan(data: Client, file: Info) -> array.array[int]:
    scan = TAR.scan if file.key.lower().endswith(TAR.suffixes.data) else JSON_LINES.scan
    with data.open(file.key) as reader:
        check_uncompressed(file.key, reader.peek())
        try:
            return array.array("q", scan(reader, file.size))
        except Error:
            raise
        except ValueError as error:
            raise FormatError(error) from None


def _samples_before_runs(offsets: array.array[int]) -> list[int]:
    def middle(sample: int) -> int:
        return (offsets[sample] + offsets[sample + 1]) // 2

    samples = range(len(offsets) - 1)
    return [bisect.bisect_left(samples, start, key=middle) for start in run_starts(offsets[-1])]


def _index_file(data: Client, indexes: Client, file: Info) -> int:
    """Store the index of a file, and return its number of samples."""
    offsets = OutagePolicy(data, _OUTAGE_SECONDS).run(_scan, data, file)
    samples = len(offsets)
    offsets.append(file.size)
    offsets.extend(_samples_before_runs(offsets))
    if sys.byteorder == "big":
        offsets.byteswap()
    key = index_key(data, file, samples)
    OutagePolicy(indexes, _OUTAGE_SECONDS).run(indexes.put, key, offsets)
    return samples


def _index_files(data: Client, indexes: Client, files: list[Info], jobs: int) -> dict[str, int]:
    """Return the number of samples by key for the files that it could index. Report progress."""
    counts = {}
    context = multiprocessing.get_context("fork")
    # Ctrl-C ends the workers at once, which loses only the files that they are reading.
    pool = ProcessPoolExecutor(jobs, context, signal.signal, (signal.SIGINT, signal.SIG_DFL))
    try:
        tasks = {pool.submit(_index_file, data, indexes, file): file for file in files}
        for done, task in enumerate(as_completed(tasks), 1):
            key = tasks[task].key
            try:
                counts[key] = task.result()
                outcome = f"{counts[key]} samples"
            except Error as error:
                outcome = f"failed: {error}"
            print(f"[{done}/{len(files)}] {key}: {outcome}", file=sys.stderr)
    finally:
        pool.shutdown(cancel_futures=True)
    return counts


def _run(args: argparse.Namespace) -> None:
    with Client(args.data) as client:
        data = client.at(args.revision or "", prefix=args.prefix)
        files, _ = list_files(data, args.prefix, _SUFFIXES, args.pattern)
        if not files:
            where = f"{args.prefix!r} of {args.data}" if args.prefix else args.data
            rule = f"match {args.pattern!r}" if args.pattern else f"end in {', '.join(_SUFFIXES)}"
            raise NotFoundError(f"found no files that {rule} in {where}; name them with --pattern")
        part, parts = args.part
        files = files[part - 1 :: parts]

        with Client(args.index, writable="://" in args.index) as indexes:
            counts = list_indexes(indexes, data, files)
            missing = [file for file in files if file.key not in counts]
            built = _index_files(data, indexes, missing, args.jobs)
            indexes.flush(INDEX_PREFIX)
    if failed := [file.key for file in missing if file.key not in built]:
        raise Error(f"failed to index {len(failed)} of {len(files)} files, such as {failed[0]!r}")
    samples = sum(counts.values()) + sum(built.values())
    print(f"{samples} samples; files: {len(built)} indexed, {len(counts)} already indexed")


def _part(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"expected K/N with 1 <= K <= N, got {text!r}")
    return int(match[1]), int(match[2])


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m kvd.index", description=__doc__)
    parser.add_argument("data", help="the URL or namespace of the files")
    parser.add_argument("index", help="the URL under which to store the indexes")
    parser.add_argument("--prefix", default="", help="index only the keys with this prefix")
    parser.add_argument(
        "--pattern",
        help="index the files that match, such as '*.json'; all but .tar files must be JSON Lines",
    )
    parser.add_argument("--revision", help="index this ID, tag or file, not a new listing")
    parser.add_argument(
        "--jobs",
        type=int,
        default=min(2 * len(os.sched_getaffinity(0)), 32),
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
    except Error as error:
        sys.exit(f"kvd.index: {error}")
    except KeyboardInterrupt:
        sys.exit("kvd.index: interrupted; run it again to continue")


if __name__ == "__main__":
    main()
