"""The package's logger."""

import contextlib
import logging
import sys
from typing import Any


def _name_source(record: logging.LogRecord) -> bool:
    # Python's default format omits the logger's name, and a job's output mixes many libraries.
    record.msg = f"kvd: {record.msg}"
    return True


class _Log(logging.LoggerAdapter):  # type: ignore[type-arg]
    """Never raises, so that a closed `sys.stderr` cannot interrupt a save or a wait for uploads."""

    def log(self, level: int, msg: object, *args: object, **options: Any) -> None:
        try:
            self.logger.log(level, msg, *args, stacklevel=_STACK_LEVEL, **options)
        except Exception:
            with contextlib.suppress(Exception):
                print("kvd:", str(msg) % args, file=sys.__stderr__)


# Before Python 3.11, the search for a record's source also counts the frames of module logging.
_STACK_LEVEL = 2 if sys.version_info >= (3, 11) else 3

log = _Log(logging.getLogger("kvd"))
log.logger.addFilter(_name_source)


def counted(number: int, noun: str) -> str:
    """Return a phrase such as "1 file" or "1,000 files"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
