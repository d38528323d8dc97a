"""Parsers of the settings that come from environment variables."""

from __future__ import annotations

from .._errors import InvalidError

_TRUE = ("1", "true", "t", "yes", "y", "on")  # as in the Go package internal/base/parse
_FALSE = ("0", "false", "f", "no", "n", "off")


def parse_bool(name: str, value: str) -> bool:
    """Return the value of the setting `name`, which is a word such as "1" or "false"."""
    word = value.strip().lower()
    if word not in _TRUE + _FALSE:
        raise InvalidError(f"{name}={value!r} must be 1 or 0")
    return word in _TRUE
