"""Encodes single rows of Parquet files. Import it only when it is needed.

A row is a MessagePack array of its values, in the order of the sorted names of the columns. A value
that MessagePack lacks is stored as a *plain* one: a time as an integer, a decimal as a string, a
map as a list of pairs, and an extension as its storage. The reader restores it from the schema.
Arrow's casts would do the same, but lose items of some nested types.

A list of numbers without nulls is *packed*: it is an extension type of MessagePack, which holds the
bytes of an array, and whose code is the position of the array's type in _DTYPES.

A copy depends only on its own file. Its values get the types of the whole dataset (see schema.py)
when they are decoded.

Arrow's own format would be slower and larger than MessagePack, and pickle would let whoever writes
a copy run code in the job. Compression dictionaries are not used, because every worker would need
those of all files.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, BinaryIO

import msgpack
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from ..._errors import BadSampleError, Error
from ..._pickles import rename_parts
from .schema import Schema, Types, column_types, is_list, is_number, storage_of, unsafe_casts

_READ_SIZE = 256 << 10  # for each column; without it, pyarrow reads whole row groups
_BATCH_SIZE = 1 << 20  # bytes that are decoded at a time
_MAX_BATCH_ROWS = 256  # because the sizes in a file's metadata count a repeated value only once
_MAX_CHECKED_ROWS = 4096  # more, because these do not become Python's objects
_DTYPES = list(
    map(np.dtype, ["u1", "i1", "<u2", "<i2", "<u4", "<i4", "<u8", "<i8", "<f2", "<f4", "<f8"])
)

Converter = Callable[[Any], Any]


class Reader:
    """Yields the encoded rows of a file. It raises `ValueError` if the file is damaged.

    Creating it reads only the file's footer.
    """

    rows: int
    schema: bytes
    """Has those of the chosen columns that the file has."""

    def __init__(self, file: BinaryIO, columns: Sequence[str] | None) -> None:
        with _arrow_errors():
            self._file = pq.ParquetFile(
                file, buffer_size=_READ_SIZE, pre_buffer=False, page_checksum_verification=True
            )
            schema = self._file.schema_arrow
            self._null_columns = _null_columns(self._file.metadata)
        fields = [field for field in schema if not columns or field.name in columns]
        self._names = sorted(field.name for field in fields)
        for name, following in itertools.pairwise(self._names):
            if name == following:
                raise ValueError(f"two columns are named {name!r}")
        # Writers make up a type for a column without values, so that must not cause a conflict.
        chosen = pa.schema(
            pa.field(field.name, pa.null()) if field.name in self._null_columns else field
            for field in fields
        )
        self.schema = chosen.serialize().to_pybytes()
        self.rows = self._file.metadata.num_rows

    def __iter__(self) -> Iterator[bytes]:
        packer = msgpack.Packer()
        if not self._names:
            yield from itertools.repeat(packer.pack([]), self.rows)
            return
        count = 0
        with _arrow_errors():
            for batch in self._batches(self._names):
                columns = [self._values(batch, name) for name in self._names]
                yield from map(packer.pack, zip(*columns, strict=True))
                count += batch.num_rows
        if count != self.rows:
            raise ValueError(f"found {count} of {self.rows} rows")

    def check_values(self, key: str, merged: Schema) -> None:
        """Raise `FormatError` if a value does not fit its column. `key` is the file's."""
        stored = column_types(self.schema)
        with _arrow_errors():
            for batch in self._batches(columns_to_check(self.schema, merged), _MAX_CHECKED_ROWS):
                for name, column in zip(batch.schema.names, batch.columns, strict=True):
                    try:
                        for values, wanted in unsafe_casts(column, merged.types[name]):
                            values.cast(wanted)
                    except pa.ArrowException as error:
                        raise merged.conflict(key, name, stored[name], error) from None

    def _batches(self, names: list[str], max_rows: int = _MAX_BATCH_ROWS) -> Iterator[Any]:
        for number in range(self._file.num_row_groups):
            group = self._file.metadata.row_group(number)
            rows = _BATCH_SIZE * group.num_rows // max(group.total_byte_size, 1)
            rows = min(max(rows, 1), max_rows)
            yield from self._file.iter_batches(rows, [number], names, use_threads=False)

    def _values(self, batch: Any, name: str) -> Any:
        column = batch.column(name)
        if name in self._null_columns and column.null_count < len(column):
            raise ValueError(f"the column {name!r} has values, but its statistics deny that")
        return _plain_values(column)


def columns_to_check(schema: bytes, merged: Schema) -> list[str]:
    """Return the columns of a file for which only the values show whether they conflict."""
    return [
        name
        for name, stored in column_types(schema).items()
        if name in merged.types and any(unsafe_casts(pa.nulls(0, stored), merged.types[name]))
    ]


def _null_columns(metadata: Any) -> set[str]:
    """Return the top-level columns of scalars that have only nulls, according to a footer."""

    def is_null(group: Any, number: int) -> bool:
        statistics = group.column(number).statistics
        return statistics is not None and statistics.null_count == group.num_rows

    groups = [metadata.row_group(number) for number in range(metadata.num_row_groups)]
    leaves = map(metadata.schema.column, range(metadata.num_columns))
    return {
        leaf.name
        for number, leaf in enumerate(leaves)
        if leaf.path == leaf.name
        and not leaf.max_repetition_level
        and all(is_null(group, number) for group in groups)
    }


def _is_number_list(kind: Any) -> bool:
    return is_list(kind) and is_number(kind.value_type)


def _is_plain(kind: Any) -> bool:
    """Report whether pyarrow's values of a type are stored as they are."""
    if isinstance(kind, pa.BaseExtensionType | pa.MapType) or _is_number_list(kind):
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
    if _is_number_list(kind):
        items = scalar.values
        return items.to_pylist() if items.null_count else _pack(items.to_numpy())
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


def _pack(numbers: np.ndarray[Any, Any]) -> Any:
    """Store integers in the narrowest type that fits, since tokens often come in 64 bits."""
    dtype = numbers.dtype
    if dtype.kind != "f" and numbers.size:
        low, high = int(numbers.min()), int(numbers.max())
        dtype = np.min_scalar_type(high if low >= 0 else min(low, -high - 1))
    dtype = dtype.newbyteorder("<")
    return msgpack.ExtType(_DTYPES.index(dtype), numbers.astype(dtype).tobytes())


def _unpack(code: int, data: bytes) -> np.ndarray[Any, Any]:
    return np.frombuffer(data, _DTYPES[code])


class Decoder:
    """Turns the encoded rows of some files into dictionaries.

    Lists of numbers become NumPy arrays if `arrays` is set. The other arguments and the errors are
    those of `Schema`.
    """

    def __init__(
        self,
        schemas: Mapping[str, bytes],
        directory: str,
        columns: Sequence[str] | None,
        arrays: bool,
    ) -> None:
        self._arguments = schemas, directory, columns, arrays
        self._schemas = schemas
        self._merged = merged = Schema(schemas, directory, columns)
        converters = {
            schema: _column_converters(column_types(schema), merged.types, arrays)
            for schema in set(schemas.values())
        }
        self._files = {
            key: (merged.defaults(key), converters[schema]) for key, schema in schemas.items()
        }

    def __reduce__(self) -> tuple[object, ...]:
        return Decoder, self._arguments

    def __call__(self, key: str, encoded: bytes) -> dict[str, Any]:
        defaults, converters = self._files[key]
        values = msgpack.unpackb(encoded, ext_hook=_unpack)
        row = defaults.copy()
        for (name, convert), value in zip(converters, values, strict=True):
            if name not in row:
                continue  # an index of pandas that the first file lacks
            try:
                row[name] = value if convert is None or value is None else convert(value)
            except (ValueError, OverflowError, NotImplementedError, pa.ArrowException) as error:
                stored = column_types(self._schemas[key])[name]
                if isinstance(error, pa.ArrowException) and stored != self._merged.types[name]:
                    # The indexer finds this conflict only among files that it unpacks together.
                    # The row is valid in its own file, so a loader must not skip it.
                    raise self._merged.conflict(key, name, stored, error) from None
                # One example is a date after the year 9999.
                raise BadSampleError(f"cannot convert its column {name!r}: {error}") from None
        return row


def _column_converters(
    stored: Types, wanted: Types, arrays: bool
) -> list[tuple[str, Converter | None]]:
    return [
        (name, _converter(stored[name], wanted[name], arrays) if name in wanted else None)
        for name in sorted(stored)
    ]


def _converter(stored: Any, wanted: Any, arrays: bool) -> Converter | None:
    """Return a function from plain values of one canonical type to pyarrow's values of another.

    The function does not accept None. The result is None if values need no conversion.
    """
    if pa.types.is_null(stored) or (stored == wanted and _is_plain(stored)):
        return None
    if isinstance(wanted, pa.BaseExtensionType):
        return _extension_converter(wanted, arrays)
    stored = storage_of(stored)
    if _is_number_list(wanted):
        return _number_list_converter(stored.value_type, wanted.value_type, arrays)
    if is_list(wanted):
        item = _nullable_converter(stored.value_type, wanted.value_type, arrays)
        return lambda items: list(map(item, _as_list(items)))
    if pa.types.is_struct(wanted):
        types = {field.name: field.type for field in stored}
        fields = {
            field.name: _nullable_converter(types.get(field.name, pa.null()), field.type, arrays)
            for field in wanted
        }
        return lambda value: {name: convert(value.get(name)) for name, convert in fields.items()}
    if pa.types.is_map(wanted):
        key = _nullable_converter(stored.key_type, wanted.key_type, arrays)
        item = _nullable_converter(stored.item_type, wanted.item_type, arrays)
        return lambda pairs: [(key(first), item(second)) for first, second in pairs]
    return _scalar_converter(stored, wanted)


def _as_list(items: Any) -> Any:
    """A list of numbers is packed even if another file has text or decimals in its place."""
    return items if isinstance(items, list) else items.tolist()


def _nullable_converter(stored: Any, wanted: Any, arrays: bool) -> Converter:
    convert = _converter(stored, wanted, arrays)
    return lambda value: value if convert is None or value is None else convert(value)


def _extension_converter(kind: Any, arrays: bool) -> Converter | None:
    storage = storage_of(kind)
    if arrays and is_list(storage):  # a tensor
        return _converter(storage, storage, arrays)
    restore = _nullable_converter(storage, storage, arrays=False)

    def convert(value: Any) -> Any:
        stored = pa.array([restore(value)], kind.storage_type)
        return kind.wrap_array(stored).to_pylist()[0]

    return convert


def _number_list_converter(stored: Any, wanted: Any, arrays: bool) -> Converter:
    """The types are those of the items."""
    dtype = pa.array([], wanted).to_numpy().dtype
    item = _nullable_converter(stored, wanted, arrays)
    needs_cast = stored != wanted

    def convert(numbers: Any) -> Any:
        if isinstance(numbers, list):  # it is not packed
            items = list(map(item, numbers))
            if arrays and None in items:
                raise ValueError("a list has a null, which an array cannot hold; omit arrays=True")
            return np.array(items, dtype) if arrays else items
        if needs_cast:
            numbers = pa.array(numbers).cast(wanted).to_numpy()
        return numbers.astype(dtype) if arrays else numbers.tolist()

    return convert


def _scalar_converter(stored: Any, wanted: Any) -> Converter | None:
    for is_same_in_python in pa.types.is_integer, pa.types.is_floating:
        if is_same_in_python(stored) and is_same_in_python(wanted):
            return None
    if pa.types.is_integer(stored) and pa.types.is_decimal(wanted):
        return Decimal  # Arrow's cast wants a digit more than the type that it has chosen
    if pa.types.is_decimal(stored):
        if stored == wanted:
            return Decimal
        return lambda text: pa.scalar(Decimal(text), stored).cast(wanted).as_py()
    if stored == wanted:
        return lambda value: pa.scalar(value, stored).as_py()
    return lambda value: pa.scalar(value, stored).cast(wanted).as_py()


@contextlib.contextmanager
def _arrow_errors() -> Iterator[None]:
    try:
        yield
    except Error:
        raise  # from reading the file, which may succeed later
    except (pa.ArrowException, OSError, TypeError) as error:
        raise ValueError(" ".join(str(error).split())) from None


rename_parts()
