"""Encodes single rows of Parquet files. Import it only when it is needed.

A row is a MessagePack array of its values, in the order of the sorted names of the columns. A value
that MessagePack lacks is stored as a *plain* one: a time as an integer, a decimal as a string, a
map as a list of pairs, and an extension as its storage. The reader restores it from the schema.
Arrow's casts would do the same, but lose items of some nested types.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from decimal import Decimal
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
                columns = [_plain_values(batch.column(name)) for name in self._names]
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
        self._other_types = {name: kind for name, kind in types.items() if not _is_plain(kind)}

    def __reduce__(self) -> tuple[object, ...]:
        return Decoder, self._arguments

    def __call__(self, encoded: bytes) -> dict[str, Any]:
        values = msgpack.unpackb(encoded)
        row = {name: values[position] for name, position in self._positions.items()}
        for name, kind in self._other_types.items():
            try:
                row[name] = _from_plain(row[name], kind)
            except (ValueError, OverflowError) as error:  # such as a date after the year 9999
                raise FormatError(f"pyarrow cannot convert its column {name!r}: {error}") from None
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


def _is_plain(kind: Any) -> bool:
    """Report whether MessagePack preserves pyarrow's values of a type."""
    if isinstance(kind, pa.BaseExtensionType | pa.MapType):
        return False
    if pa.types.is_temporal(kind) or pa.types.is_decimal(kind):
        return False
    return all(_is_plain(kind.field(number).type) for number in range(kind.num_fields))


def _plain_values(array: Any) -> Any:
    return array.to_pylist() if _is_plain(array.type) else list(map(_to_plain, array))


def _to_plain(scalar: Any) -> Any:
    kind = scalar.type
    if not scalar.is_valid:
        return None
    if _is_plain(kind):
        return scalar.as_py()
    if isinstance(kind, pa.BaseExtensionType):
        # The result is thus the same whether or not this process has registered the extension.
        return _to_plain(scalar.value)
    if pa.types.is_temporal(kind):
        return scalar.value
    if pa.types.is_decimal(kind):
        return str(scalar.as_py())
    if pa.types.is_struct(kind):
        return {name: _to_plain(scalar[name]) for name in scalar}
    if pa.types.is_map(kind):
        return [(_to_plain(pair[0]), _to_plain(pair[1])) for pair in scalar.values]
    return _plain_values(scalar.values)  # of any kind of list


def _from_plain(value: Any, kind: Any) -> Any:
    if value is None or _is_plain(kind):
        return value
    if isinstance(kind, pa.BaseExtensionType):
        storage = pa.array([_from_plain(value, kind.storage_type)], kind.storage_type)
        return kind.wrap_array(storage).to_pylist()[0]
    if pa.types.is_temporal(kind):
        return pa.scalar(value, kind).as_py()
    if pa.types.is_decimal(kind):
        return Decimal(value)
    if pa.types.is_struct(kind):
        return {field.name: _from_plain(value[field.name], field.type) for field in kind}
    if pa.types.is_map(kind):
        return [(_from_plain(k, kind.key_type), _from_plain(v, kind.item_type)) for k, v in value]
    return [_from_plain(item, kind.value_type) for item in value]


@contextlib.contextmanager
def _arrow_errors() -> Iterator[None]:
    try:
        yield
    except Error:
        raise  # from reading the file, which may succeed later
    except (pa.ArrowException, OSError, TypeError) as error:
        raise ValueError(" ".join(str(error).split())) from None
