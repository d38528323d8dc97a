"""The package's logger."""

import logging


def _name_source(record: logging.LogRecord) -> bool:
    # Python's default format omits the logger's name, and a job's output mixes many libraries.
    record.msg = f"kvd: {record.msg}"
    return True


log = logging.getLogger("kvd")
log.addFilter(_name_source)


def counted(number: int, noun: str) -> str:
    """Return a phrase such as "1 file" or "1,000 files"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
