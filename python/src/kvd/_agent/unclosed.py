"""Reports the files that were discarded because the program did not close them.

A finalizer cannot raise. Its error therefore waits here for the next call of the fsspec file
system, or for a client's next flush or new file, and otherwise fails the process at exit.
"""

from __future__ import annotations

import os
import sys
import weakref
from typing import Protocol

from .._base.exit import on_normal_exit
from .._base.log import log
from .._errors import InvalidError


class Writer(Protocol):
    """What this module needs of the `Writer` in files.py, which reports its losses here."""

    def _discard_unclosed(self) -> None: ...


_unreported: list[str] = []
_watched: weakref.WeakSet[Writer] = weakref.WeakSet()

os.register_at_fork(after_in_child=_unreported.clear)
os.register_at_fork(after_in_child=_watched.clear)


def watch(file: Writer) -> None:
    """Check a file at exit if it is still open.

    Its finalizer may never run. And after a crash, the finalizer of a wrapper such as pyarrow's
    `ParquetWriter` would close it as though it were complete.
    """
    _watched.add(file)
    on_normal_exit(_check_at_exit, and_crash=True)


def report(message: str) -> None:
    """Log why a file was discarded, and keep the message to be raised."""
    log.error("%s", message)
    _unreported.append(message)
    on_normal_exit(_raise_unreported)


def raise_if_any() -> None:
    """Raise `InvalidError` once for the files that have been discarded.

    The error waits while an exception is being handled, so that it cannot prevent an emergency
    save or hide the exception that has interrupted the file.
    """
    if _unreported and sys.exc_info()[1] is None:
        _raise_unreported()


def _raise_unreported() -> None:
    messages = _unreported.copy()
    del _unreported[: len(messages)]
    if messages:
        raise InvalidError("\n".join(messages))


def _check_at_exit() -> None:
    # A file that stays open here is left to its finalizer, because a wrapper may buffer its data.
    files = list(_watched)
    _watched.clear()
    for file in files:
        file._discard_unclosed()
    _raise_unreported()
