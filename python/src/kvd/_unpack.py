"""Copies of the files that compress many samples together. See _formats.py for their names.

A copy has one Zstandard frame for each sample, and nothing else. A frame holds a line of JSON, or a
row in the encoding of _parquet.py. This module imports optional packages only when it needs them.
"""

from __future__ import annotations

import gzip
import importlib.util
import io
import json
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, BinaryIO

from ._client import Client
from ._errors import FormatError
from ._formats import GZIP_SUFFIXES, PARQUET, Format, Index, format_of, json_lines, schema_id
from ._types import Info


def require_packages(kind: Format) -> None:
    """Raise `ImportError` unless this process can write and read the copies of a format."""
    extra, packages = "zstd", ["zstandard"]
    if kind is PARQUET:
        extra, packages = "parquet", ["msgpack", "pyarrow", "zstandard"]
    if missing := [name for name in packages if not importlib.util.find_spec(name)]:
        raise ImportError(
            f"these files need kvd's extra [{extra}]; run pip install {' '.join(missing)}"
        )


def read_frames(
    reader: BinaryIO, file: Info, columns: Sequence[str] | None
) -> tuple[bytes, Iterator[bytes]]:
    """Return a file's schema, if it has one, and the frames of its copy.

    The call or the iterator raises `ValueError` if the file is damaged.
    """
    from . import _zstd

    if not file.size:
        raise ValueError("the file is truncated")
    if format_of(file.key) is PARQUET:
        from . import _parquet

        rows = _parquet.Reader(reader, columns)
        return rows.schema, map(_zstd.compress, rows)
    is_gzip = file.key.lower().endswith(GZIP_SUFFIXES)
    lines = _gzip_lines(reader) if is_gzip else io.BufferedReader(_zstd.Reader(reader))
    return b"", (_zstd.compress(line) for line, _ in json_lines(lines))


def _gzip_lines(reader: BinaryIO) -> Iterator[bytes]:
    try:
        yield from gzip.GzipFile(fileobj=reader, mode="rb")
    except EOFError:
        raise ValueError("the file is truncated") from None
    except (gzip.BadGzipFile, zlib.error) as error:
        raise ValueError(str(error)) from None


def common_schema(client: Client, indexes: Iterable[Index]) -> bytes:
    """Return the schema of the Parquet files, if there are any, or raise `FormatError`.

    It reads one index for each distinct schema, and so usually one in all.
    """
    examples: dict[str, Index] = {}
    for index in indexes:
        if index.schema_size:
            examples.setdefault(index.schema_id, index)
    if not examples:
        return b""
    from . import _parquet

    schemas = {}
    for index in examples.values():
        (schema,) = client.get_ranges([(index.key, index.schema_offset, index.schema_size)])
        if schema_id(schema) != index.schema_id:
            raise FormatError(
                f"the index {index.key!r} of {index.file.key!r} is damaged; delete it, and run "
                "python -m kvd.index --unpack"
            )
        schemas[index.file.key] = schema
    _parquet.check_same_columns(schemas)
    return next(iter(schemas.values()))


class Decoder:
    """Turns a frame into a sample, or raises `ValueError`. Without a schema, frames hold JSON."""

    def __init__(self, schema: bytes, columns: Sequence[str] | None) -> None:
        from . import _zstd

        self._decompress = _zstd.decompress
        self._parse: Callable[[bytes], Any] = json.loads
        if schema:
            from . import _parquet

            self._parse = _parquet.Decoder(schema, columns)

    def __call__(self, frame: memoryview) -> Any:
        return self._parse(self._decompress(frame))
