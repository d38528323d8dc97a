"""Copies of the files that compress many samples together. See formats.py for their names.

A copy has one Zstandard frame for each sample, and nothing else. A frame holds a line of JSON, or a
row in the encoding of parquet.py. This module imports optional packages only when it needs them.
"""

from __future__ import annotations

import gzip
import importlib.util
import io
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO

from ..._client import Client
from ..._errors import FormatError
from ..._types import Info
from .formats import (
    GZIP_SUFFIXES,
    PARQUET,
    Format,
    Index,
    json_lines,
    parse_json,
    read_lines,
    schema_id,
)


def require_packages(kind: Format) -> None:
    """Raise `ImportError` unless this process can write and read the copies of a format."""
    extra, packages = "zstd", ["zstandard"]
    if kind == PARQUET:
        extra, packages = "parquet", ["msgpack", "numpy", "pyarrow", "zstandard"]
    if missing := [name for name in packages if not importlib.util.find_spec(name)]:
        raise ImportError(
            f"these files need kvd's extra [{extra}]; run pip install {' '.join(missing)}"
        )


def read_frames(
    reader: BinaryIO, file: Info, kind: Format, columns: Sequence[str] | None, allow_bad_lines: bool
) -> tuple[bytes, Iterator[bytes]]:
    """Return a file's schema, if it has one, and the frames of its copy.

    The call or the iterator raises `ValueError` if the file is damaged.
    """
    from . import zstd

    if not file.size:
        raise ValueError("the file is truncated")
    if kind == PARQUET:
        from . import parquet

        rows = parquet.Reader(reader, columns)
        return rows.schema, map(zstd.compress, rows)
    is_gzip = file.key.lower().endswith(GZIP_SUFFIXES)
    lines = _gzip_lines(reader) if is_gzip else read_lines(io.BufferedReader(zstd.Reader(reader)))
    return b"", (zstd.compress(line) for line, _ in json_lines(lines, allow_bad_lines))


def _gzip_lines(reader: BinaryIO) -> Iterator[bytes]:
    try:
        yield from read_lines(gzip.GzipFile(fileobj=reader, mode="rb"))
    except EOFError:
        raise ValueError("the file is truncated") from None
    except (gzip.BadGzipFile, zlib.error) as error:
        raise ValueError(str(error)) from None


def read_schemas(client: Client, indexes: Iterable[Index]) -> dict[str, bytes]:
    """Return the schema of each Parquet file that has rows, by key.

    It reads one index for each distinct schema, and so usually one in all.
    """
    by_id: dict[str, bytes] = {}
    schemas = {}
    for index in indexes:
        if not index.schema_size or not index.samples:
            continue
        if index.schema_id not in by_id:
            by_id[index.schema_id] = _read_schema(client, index)
        schemas[index.file.key] = by_id[index.schema_id]
    return schemas


def _read_schema(client: Client, index: Index) -> bytes:
    (schema,) = client.get_ranges([(index.key, index.schema_offset, index.schema_size)])
    if schema_id(schema) != index.schema_id:
        raise FormatError(
            f"the index {index.key!r} of {index.file.key!r} is damaged; delete it, and run "
            "python -m kvd.index --unpack"
        )
    return schema


class Decoder:
    """Turns a frame of a file's copy into a sample, or raises `ValueError`.

    Without `schemas`, frames hold JSON. Otherwise the arguments are those of `parquet.Decoder`.
    """

    def __init__(
        self,
        schemas: Mapping[str, bytes],
        directory: str,
        columns: Sequence[str] | None,
        arrays: bool,
    ) -> None:
        from . import zstd

        self._decompress = zstd.decompress
        self._rows = None
        if schemas:
            from . import parquet

            self._rows = parquet.Decoder(schemas, directory, columns, arrays)

    def __call__(self, key: str, frame: memoryview) -> Any:
        data = self._decompress(frame)
        return self._rows(key, data) if self._rows else parse_json(data)
