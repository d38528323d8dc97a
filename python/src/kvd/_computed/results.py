"""Checks that the result of a user's `compute` has one value for each key, in their order."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence, ValuesView
from typing import Any, TypeVar

from .._base.log import counted
from .._base.tensor_bytes import is_tensor
from .._errors import InvalidError

K = TypeVar("K")


def compute_values(
    compute: Callable[[list[K]], Iterable[object]], keys: list[K]
) -> tuple[Iterator[object], bool]:
    """Call `compute`, and return its values and whether each may overwrite the previous one.

    The iterator raises, at the latest when it ends, if the values may not match the keys.
    """
    argument = keys.copy()
    values = compute(argument)
    if not _gives_rows(values):
        raise TypeError(
            "compute must return one value for each key, as a list, tuple, iterator, array or "
            f"tensor, not {type(values).__name__}"
        )
    if isinstance(values, tuple) and _are_batches(values, len(keys)):
        raise InvalidError(
            "compute returned a tuple of different arrays that each have a row for every key; "
            "return a list with one value for each key, such as a dictionary of that key's rows"
        )
    return _checked(iter(values), keys, argument), isinstance(values, Iterator)


def _gives_rows(values: object) -> bool:
    """Report whether iterating is known to give a result's rows. A DataFrame gives its columns."""
    if isinstance(values, str | bytes | bytearray | memoryview):
        return False
    if isinstance(values, Sequence | Iterator | ValuesView) or is_tensor(values):
        return True
    array_types = (("numpy", "ndarray"), ("pandas", "Series"), ("polars", "Series"))
    return any(isinstance(values, getattr(sys.modules.get(m), name, ())) for m, name in array_types)


def _are_batches(items: tuple[Any, ...], rows: int) -> bool:
    """Report whether a tuple is like `(embeddings, mask)`, and not like the rows of one array."""
    if not all(tuple(getattr(item, "shape", ()))[:1] == (rows,) for item in items):
        return False
    kinds = {(type(item), tuple(item.shape), getattr(item, "dtype", None)) for item in items}
    return len(kinds) > 1


def _checked(values: Iterator[object], keys: list[K], argument: list[K]) -> Iterator[object]:
    count = 0
    for count, value in enumerate(values, start=1):
        if count > len(keys):
            break
        yield value
    if argument != keys:  # a generator can change the list until it ends
        raise InvalidError(
            "compute has changed its list of keys; return the values in the given order"
        )
    if count != len(keys):
        returned = "more values" if count > len(keys) else counted(count, "value")
        raise InvalidError(f"compute got {counted(len(keys), 'key')}, but returned {returned}")
