"""Encodes single rows of Parquet files. Import it only when it is needed.

A row is a MessagePack array of its values, in the order of the sorted names of the columns. A value
that MessagePack lacks, such as a timestamp, is cast to a *stored type* that it has. The reader has
pyarrow cast it back, so that pyarrow alone decides which Python object represents it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

import msgpack
import pyarrow as pa
import pyarrow.parquet as pq

from ._errors import Error, FormatError

_READ_SIZE = 256 << 10  # for each column; without it, pyarrow reads whole row groups
_BATCH_SIZE = 1 << 20  # bytes that are decoded at a time
_MAX_BATCH_ROWS = 256  # because the sizes in a file's metadata count a repeated value only once


class Reader:
    """Yields the encoded rows of a file. It raises `ValueError` if the file is damaged."""

    def __init__(self, file: BinaryIO, columns: Sequence[str] | None) -> None:
        with _arrow_errors():
            self._file = pq.ParquetFile(
                file, buffer_size=_READ_SIZE, pre_buffer=False, page_checksum_verification=True
            )
            schema = self._file.schema_arrow
        self._names = sorted(columns or schema.names)
        for name in self._names:
            if schema.names.count(name) != 1:
                raise ValueError(f"expected one column named {name!r} among {schema.names}")
        chosen = pa.schema([field for field in schema if field.name in self._names])
        self.schema: bytes = chosen.serialize().to_pybytes()

    def __iter__(self) -> Iterator[bytes]:
        packer = msgpack.Packer()
        count = 0
        with _arrow_errors():
            for batch in self._batches():
                columns = [_stored_values(batch.column(name)) for name in self._names]
                yield from map(packer.pack, zip(*columns, strict=True))
                count += batch.num_rows
        if count != self._file.metadata.num_rows:
            raise ValueError(f"found {count} of {self._file.metadata.num_rows} rows")

    def _batches(self) -> Iterator[Any]:
        for number in range(self._file.num_row_groups):
            group = self._file.metadata.row_group(number)
            rows = _BATCH_SIZE * group.num_rows // max(group.total_byte_size, 1)
            rows = min(max(rows, 1), _MAX_BATCH_ROWS)
            yield from self._file.iter_batches(rows, [number], self._names, use_threads=False)


class Decoder:
    """Turns encoded rows into dictionaries, in the order of `columns` or else of the schema."""

    def __init__(self, schema: bytes, columns: Sequence[str] | None) -> None:
        self._arguments = schema, columns
        types = _column_types(schema)
        stored_order = {name: position for position, name in enumerate(sorted(types))}
        self._positions = {name: stored_order[name] for name in columns or types}
        self._casts = [
            (name, _stored_type(kind), kind) for name, kind in types.items() if _needs_cast(kind)
        ]

    def __reduce__(self) -> tuple[object, ...]:
        return Decoder, self._arguments

    def __call__(self, encoded: bytes) -> dict[str, Any]:
        values = msgpack.unpackb(encoded)
        row = {name: values[position] for name, position in self._positions.items()}
        if self._casts:
            values = msgpack.unpackb(encoded, use_list=False)  # a map's items must be tuples
        for name, stored_type, kind in self._casts:
            stored = pa.array([values[self._positions[name]]], stored_type)
            row[name] = stored.cast(kind).to_pylist()[0]
        return row


def check_same_columns(schemas: dict[str, bytes]) -> None:
    """Raise `FormatError` unless the schemas, by file, have the same names and types of columns."""
    first, *others = schemas
    expected = _column_types(schemas[first])
    for key in others:
        found = _column_types(schemas[key])
        for name in expected | found:
            if found.get(name) != expected.get(name):
                raise FormatError(
                    f"the column {name!r} is {found.get(name, 'missing')} in {key!r}, but "
                    f"{expected.get(name, 'missing')} in {first!r}; choose the columns that the "
                    "files share, or select the files with a prefix or pattern"
                )


def _column_types(schema: bytes) -> dict[str, Any]:
    return {field.name: field.type for field in pa.ipc.read_schema(pa.py_buffer(schema))}


def _stored_values(column: Any) -> Any:
    if _needs_cast(column.type):
        column = column.cast(_stored_type(column.type))
    return column.to_pylist()


def _needs_cast(kind: Any) -> bool:
    """Report whether MessagePack would refuse or change pyarrow's values of a type."""
    children = (kind.field(number).type for number in range(kind.num_fields))
    return _stored_type(kind) != kind or pa.types.is_map(kind) or any(map(_needs_cast, children))


def _stored_type(kind: Any) -> Any:
    # The stored values are thus the same whether or not a process has registered the extension.
    if isinstance(kind, pa.BaseExtensionType):
        return _stored_type(kind.storage_type)
    if pa.types.is_temporal(kind):
        return pa.int32() if kind.bit_width == 32 else pa.int64()
    if pa.types.is_decimal(kind):
        return pa.string()
    if pa.types.is_struct(kind):
        return pa.struct(map(_stored_field, kind))
    if pa.types.is_map(kind):
        return pa.map_(_stored_field(kind.key_field), _stored_field(kind.item_field))
    if pa.types.is_list(kind):
        return pa.list_(_stored_field(kind.value_field))
    if pa.types.is_large_list(kind):
        return pa.large_list(_stored_field(kind.value_field))
    if pa.types.is_fixed_size_list(kind):
        return pa.list_(_stored_field(kind.value_field), kind.list_size)
    return kind


def _stored_field(field: Any) -> Any:
    return field.with_type(_stored_type(field.type))


@contextlib.contextmanager
def _arrow_errors() -> Iterator[None]:
    try:
        yield
    except Error:
        raise  # from reading the file, which may succeed later
    except (pa.ArrowException, OSError, TypeError) as error:
        raise ValueError(" ".join(str(error).split())) from None
