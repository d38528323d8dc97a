"""The columns of a dataset of Parquet files. Import it only when it is needed.

Files that were written at different times or by different tools *drift*: they have other types for
the same values, or lack a column. As in pyarrow, the first file decides whether a column has text,
integers or floats, and a later value that cannot be cast safely is a conflict. Where pyarrow would
overflow or round only because the first type is narrower, kvd takes the wider one.

pandas stores an unnamed index in a column, unless it is a range. So whether a file has that column
is an accident, such as a filter that removed a row. As in pyarrow, the first file decides.

The merged schema is applied when a row is decoded, so the indexer tries in advance any cast that
could fail.
"""

from __future__ import annotations

import contextlib
import posixpath
import re
import urllib.parse
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import pyarrow as pa

from ..._errors import FormatError

Types = dict[str, Any]  # by column, in order

_REMEDY = "choose other columns, or add up datasets whose patterns keep these files apart"
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
_PANDAS_INDEX = re.compile(r"__index_level_[0-9]+__")


def column_types(schema: bytes) -> Types:
    """Return the canonical types in a serialized schema."""
    return {field.name: canonical(field.type) for field in pa.ipc.read_schema(pa.py_buffer(schema))}


def canonical(kind: Any) -> Any:
    """Return one type for all that differ only in how Arrow lays out their values in memory."""
    if pa.types.is_dictionary(kind):
        return canonical(kind.value_type)
    if pa.types.is_large_string(kind) or pa.types.is_string_view(kind):
        return pa.string()
    if kind in (pa.large_binary(), pa.binary_view()) or pa.types.is_fixed_size_binary(kind):
        return pa.binary()
    if pa.types.is_struct(kind):
        return pa.struct([(field.name, canonical(field.type)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(canonical(kind.key_type), canonical(kind.item_type))
    if is_list(kind):
        return pa.list_(canonical(kind.value_type))
    return kind


def is_list(kind: Any) -> bool:
    lists = pa.ListType, pa.LargeListType, pa.FixedSizeListType
    views = pa.ListViewType, pa.LargeListViewType
    return isinstance(kind, lists + views) and not pa.types.is_map(kind)


def is_number(kind: Any) -> bool:
    return bool(pa.types.is_integer(kind) or pa.types.is_floating(kind))


def storage_of(kind: Any) -> Any:
    return canonical(kind.storage_type) if isinstance(kind, pa.BaseExtensionType) else kind


class Schema:
    """The columns that the rows of some files have in common.

    Args:
        schemas: The serialized schema of each file that has rows, by key.
        directory: The start of the keys. Directories of the form NAME=VALUE after it are Hive
            partitions, and add a column to the files that lack it.
        columns: The chosen columns, or None for all.

    Raises:
        FormatError: The files conflict, or none has one of `columns`.
    """

    types: Types
    """The type of each column that is stored in a file."""

    def __init__(
        self, schemas: Mapping[str, bytes], directory: str, columns: Sequence[str] | None
    ) -> None:
        examples: dict[bytes, str] = {}
        for key, schema in schemas.items():
            examples.setdefault(schema, key)
        self._files = {key: column_types(schema) for schema, key in examples.items()}
        _check_one_table({key: _without_index(types) for key, types in self._files.items()})
        names: Types = {}
        for number, types in enumerate(self._files.values()):
            names |= types if columns or number == 0 else _without_index(types)
        self.types = {name: _merge_column(name, self._files) for name in names}

        directories = {posixpath.dirname(key) for key in schemas}
        partitions = _partitions(sorted(directories), len(directory))
        available = [*names, *partitions]
        for name in columns or ():
            if schemas and name not in available:
                raise FormatError(
                    f"no file has the column {name!r}, not even {next(iter(schemas))!r}; {_REMEDY}"
                )
        self._defaults = {
            each: {name: partitions.get(name, {}).get(each) for name in columns or available}
            for each in directories
        }

    def defaults(self, key: str) -> dict[str, Any]:
        """Return the values of a file's rows in all columns, unless the file has its own."""
        return self._defaults[posixpath.dirname(key)]

    def conflict(self, key: str, name: str, stored: Any, cause: Exception) -> FormatError:
        """Return the error for a value of a file that does not fit the type of its column."""
        found = {other: types[name] for other, types in self._files.items() if name in types}
        rivals = [other for other, kind in found.items() if kind not in (stored, pa.null())]
        rival = next((other for other in rivals if found[other] == self.types[name]), rivals[0])
        return FormatError(
            f"the column {name!r} is {stored} in {key!r}, but {found[rival]} in {rival!r}, and a "
            f"value does not fit both: {cause}; {_REMEDY}"
        )

    def describe_drift(self) -> Iterator[str]:
        """Yield a sentence for each column in which some rows change their type or get None."""
        for name, merged in self.types.items():
            for key, types in self._files.items():
                if name not in types:
                    yield f"the column {name!r} is None in files that lack it, such as {key!r}"
                    break
                if types[name] not in (merged, pa.null()):
                    yield f"the column {name!r} becomes {merged}, but is {types[name]} in {key!r}"
                    break


def _without_index(types: Types) -> Types:
    return {name: kind for name, kind in types.items() if not _PANDAS_INDEX.fullmatch(name)}


def _check_one_table(files: Mapping[str, Types]) -> None:
    """Require a file that has all columns. Otherwise one was renamed, or these are two datasets."""
    widest = max(files, key=lambda key: len(files[key]), default="")
    for key, types in files.items():
        for name in sorted(types.keys() - files[widest].keys()):
            other = min(files[widest].keys() - types.keys())
            raise FormatError(
                f"the column {name!r} is in {key!r} but not in {widest!r}, which has {other!r} "
                f"instead; {_REMEDY}"
            )


def _merge_column(name: str, files: Mapping[str, Types]) -> Any:
    found = {key: types[name] for key, types in files.items() if name in types}
    merged = pa.null()
    for key, kind in found.items():
        if (widened := _merge(merged, kind)) is None:
            rivals = (other for other in found if _merge(found[other], kind) is None)
            rival = next(rivals, next(iter(found)))
            raise FormatError(
                f"the column {name!r} is {kind} in {key!r}, but {found[rival]} in {rival!r}; "
                f"{_REMEDY}"
            )
        merged = widened
    return merged


def _merge(first: Any, second: Any) -> Any:
    """Return a type for the values of two canonical types, or None if they conflict."""
    if first == second or pa.types.is_null(second):
        return first
    if pa.types.is_null(first):
        return second
    first, second = storage_of(first), storage_of(second)
    if pa.types.is_struct(first) and pa.types.is_struct(second):
        fields = {field.name: field.type for field in first}
        for field in second:
            fields[field.name] = _merge(fields.get(field.name, pa.null()), field.type)
        return None if any(kind is None for kind in fields.values()) else pa.struct(fields)
    if pa.types.is_map(first) and pa.types.is_map(second):
        key = _merge(first.key_type, second.key_type)
        item = _merge(first.item_type, second.item_type)
        return None if key is None or item is None else pa.map_(key, item)
    if is_list(first) and is_list(second):
        item = _merge(first.value_type, second.value_type)
        return None if item is None else pa.list_(item)
    if pa.types.is_nested(first) or pa.types.is_nested(second):
        return None
    merged = _merge_scalars(first, second)
    if merged is None or not (_has_cast(first, merged) and _has_cast(second, merged)):
        return None
    return merged


def _has_cast(source: Any, target: Any) -> bool:
    """Report whether Arrow has a cast between two types. It may still fail for some values."""
    try:
        pa.nulls(1, source).cast(target)
    except pa.ArrowException as error:
        return not isinstance(error, pa.ArrowNotImplementedError)
    return True


def _merge_scalars(first: Any, second: Any) -> Any:
    if pa.types.is_string(first):
        return first  # pyarrow writes any scalar as text
    if is_number(first) and pa.types.is_string(second):
        return first
    if pa.types.is_integer(first) and pa.types.is_floating(second):
        return first  # a float cannot hold every integer
    if pa.types.is_uint64(first) and pa.types.is_integer(second):
        return first  # nor can a signed integer
    for wide, narrow in (first, second), (second, first):
        if is_number(wide) and pa.types.is_boolean(narrow):
            return wide
        if pa.types.is_timestamp(wide) and pa.types.is_date(narrow):
            return wide
    if pa.types.is_timestamp(first) and pa.types.is_timestamp(second):
        second = pa.timestamp(second.unit, first.tz)  # both count from the same instant
    schemas = [pa.schema([("value", kind)]) for kind in (first, second)]
    try:
        return pa.unify_schemas(schemas, promote_options="permissive").field(0).type
    except pa.ArrowException:
        return None


def unsafe_casts(array: Any, wanted: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the arrays of scalars in `array` whose casts can fail, each with its type in `wanted`.

    Which those are depends only on the types. `wanted` must be the result of merging the array's.
    """
    stored = canonical(array.type)
    if stored == wanted or pa.types.is_null(stored):
        return
    if isinstance(stored, pa.BaseExtensionType):
        yield from unsafe_casts(array.storage, storage_of(wanted))
    elif isinstance(wanted, pa.BaseExtensionType):
        yield from unsafe_casts(array, storage_of(wanted))
    elif pa.types.is_struct(stored):
        for field, values in zip(stored, array.flatten(), strict=True):
            yield from unsafe_casts(values, wanted.field(field.name).type)
    elif pa.types.is_map(stored):
        yield from unsafe_casts(array.keys, wanted.key_type)
        yield from unsafe_casts(array.items, wanted.item_type)
    elif is_list(stored):
        yield from unsafe_casts(array.flatten(), wanted.value_type)
    elif not _is_safe_cast(stored, wanted):
        yield array.cast(stored), wanted


def _is_safe_cast(source: Any, target: Any) -> bool:
    """Report whether all values of a scalar type fit the one that it was merged into."""
    if pa.types.is_integer(source) and pa.types.is_integer(target):
        keeps_sign = pa.types.is_unsigned_integer(source) or pa.types.is_signed_integer(target)
        return bool(keeps_sign and source.bit_width < target.bit_width)
    if pa.types.is_integer(source) and pa.types.is_decimal(target):
        return True
    return bool(pa.types.is_floating(source) and pa.types.is_floating(target))


def _partitions(directories: Iterable[str], start: int) -> dict[str, dict[str, Any]]:
    """Return the values of Hive partitions, by column and directory.

    As in pyarrow, a column has integers if all its values fit in 32 bits, and otherwise strings.
    """
    columns: dict[str, dict[str, Any]] = {}
    for directory in directories:
        for part in directory[start:].split("/"):
            name, equals, value = map(urllib.parse.unquote, part.partition("="))
            if equals:
                columns.setdefault(name, {})[directory] = (
                    None if value == _NULL_PARTITION else value
                )
    for name, values in columns.items():
        with contextlib.suppress(pa.ArrowInvalid):
            numbers = pa.array(list(values.values()), pa.string()).cast(pa.int32())
            columns[name] = dict(zip(values, numbers.to_pylist(), strict=True))
    return columns
