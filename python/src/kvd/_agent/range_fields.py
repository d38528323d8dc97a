"""How a request holds a list of ranges."""

from __future__ import annotations

import array
from collections.abc import Iterable

EncodedRange = tuple[bytes, int, int]  # key, offset and length


def range_fields(ranges: Iterable[EncodedRange]) -> list[bytes]:
    """Return the two fields of a request that hold a list of ranges."""
    numbers: list[int] = []
    keys = []
    for key, offset, length in ranges:
        numbers += len(key), offset, length
        keys.append(key)
    return [array.array("q", numbers).tobytes(), b"".join(keys)]
