"""The calls by which clients and the fsspec file system reach module `saves`."""

from __future__ import annotations

import sys

from . import connection, saves, uploads

uploads.wait_for_children_at_exit(connection._inherit)


def watch(file: saves.AtomicFile) -> None:
    """Do nothing, since each file registers itself."""


def raise_if_any() -> None:
    """Raise `InvalidError` once for the discarded files, unless an exception is being handled."""
    if saves._lost and sys.exc_info()[1] is None:
        saves._raise(saves._take_stock())
