"""What `python -m kvd.index` tells its user before it starts, from a listing and Parquet's footers.

Some mistakes break no rule. One directory may repeat the rows of another, for example. They are
easy to see in a table of the directories.
"""

from __future__ import annotations

import functools
import posixpath
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from .._base.log import counted
from .._client import Client
from .._datasets.formats.formats import PARQUET, Format
from .._datasets.selection import splits as _splits
from .._datasets.selection.cards import Subset
from .._datasets.selection.selection import describe_splits
from .._errors import Error
from .._types import Info

if TYPE_CHECKING:
    from .._datasets.formats.schema import Schema

_MAX_DIRECTORIES = 20


class File(NamedTuple):
    """A file to be indexed."""

    info: Info
    kind: Format
    columns: Sequence[str] | None = None
    allow_bad_lines: bool = False
    rows: int | None = None
    """None unless the file has a footer that is intact."""
    schema: bytes = b""

    @property
    def key(self) -> str:
        return self.info.key


def read_footer(data: Client, file: File) -> File:
    """Return the file with its rows and schema, if it records them."""
    if file.kind != PARQUET:
        return file
    from .._datasets.formats import parquet

    with data.open(file.key) as reader:
        try:
            footer = parquet.Reader(reader, file.columns)
        except ValueError:
            return file  # unpacking it will report the damage, and the other files can go ahead
    return file._replace(rows=footer.rows, schema=_intern(footer.schema))


@functools.cache
def _intern(schema: bytes) -> bytes:
    """Keep one copy of a schema, which thousands of files may share."""
    return schema


def report(
    url: str,
    prefix: str,
    files: list[File],
    left_out: list[Info],
    others: list[Info],
    card: list[Subset],
) -> Iterator[str]:
    """Yield the lines of a summary. `others` are all unselected files, including metadata."""
    by_name = {file.key[len(prefix) :]: file for file in files}
    splits = {"": files}
    if len(_splits.group_files(url + prefix, list(by_name))) > 1:
        by_label = _splits.choices_of(url + prefix, list(by_name))
        splits = {label: [by_name[name] for name in by_label[label].names] for label in by_label}
    yield f"selected {_totals(files)} under {url}{prefix}"
    yield from _directories(splits)
    if left_out:
        yield f"left out {counted(len(left_out), 'file')}, such as {left_out[0].key!r}"
    all_names = [*by_name, *(file.key[len(prefix) :] for file in others)]
    if choices := describe_splits(url + prefix, list(by_name), all_names, card):
        yield "the files may mix splits, so give a dataset the arguments of one of these choices:"
        yield choices


def _directories(splits: dict[str, list[File]]) -> Iterator[str]:
    """Yield the totals of each split in each directory, at the first level where they differ."""
    shared = posixpath.commonprefix([file.key for files in splits.values() for file in files])
    start = shared.rfind("/") + 1
    parts = defaultdict(list)
    for split, files in splits.items():
        for file in files:
            end = file.key.find("/", start) + 1 or start
            directory = file.key[:end] or "./"
            parts[f"{directory} ({split})" if split else directory].append(file)
    if len(parts) == 1:
        return
    by_size = sorted(parts, key=lambda name: -sum(file.info.size for file in parts[name]))
    for name in sorted(by_size[:_MAX_DIRECTORIES]):
        yield f"  {name}: {_totals(parts[name])}"
    if smaller := by_size[_MAX_DIRECTORIES:]:
        files = [file for name in smaller for file in parts[name]]
        yield f"  {len(smaller)} smaller directories: {_totals(files)}"


def _totals(files: list[File]) -> str:
    size = _format_size(sum(file.info.size for file in files))
    counts = [file.rows for file in files if file.rows is not None]
    if not counts:
        return f"{counted(len(files), 'file')}, {size}"
    bound = "" if len(counts) == len(files) else "at least "
    return f"{counted(len(files), 'file')}, {bound}{counted(sum(counts), 'row')}, {size}"


def _format_size(size: int) -> str:
    units = "B", "KiB", "MiB", "GiB", "TiB", "PiB"
    power = min(max(size.bit_length() - 1, 0) // 10, len(units) - 1)
    return f"{size / 1024**power:.4g} {units[power]}"


def merge_schemas(url: str, prefix: str, files: list[File]) -> dict[str, Schema]:
    """Return the schema of its split for each Parquet file that has rows, by key.

    Raises:
        FormatError: The types of one split's files conflict.
    """
    by_name = {file.key[len(prefix) :]: file for file in files}
    directory = prefix[: prefix.rfind("/") + 1]
    merged: dict[str, Schema] = {}
    for names in _splits.group_files(url + prefix, list(by_name)):
        if with_rows := [by_name[name] for name in names if by_name[name].rows]:
            from .._datasets.formats import schema as _schema

            schemas = {file.key: file.schema for file in with_rows}
            schema = _schema.Schema(schemas, directory, with_rows[0].columns)
            merged |= dict.fromkeys(schemas, schema)
    return merged


def check_values(schemas: Mapping[str, Schema], data: Client, file: File) -> None:
    """Raise `FormatError` if a value of a file does not fit the result of `merge_schemas`.

    It reads only columns whose types leave that open, such as floats after a file of integers.
    """
    if file.key not in schemas:
        return
    from .._datasets.formats import parquet

    if not parquet.columns_to_check(file.schema, schemas[file.key]):
        return
    with data.open(file.key) as reader:
        try:
            parquet.Reader(reader, file.columns).check_values(file.key, schemas[file.key])
        except Error:
            raise
        except ValueError:
            return  # unpacking it will report the damage
