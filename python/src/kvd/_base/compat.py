"""The versions of what the package stores and sends. See docs/reference/compatibility.md."""

import importlib.metadata
from collections.abc import Mapping
from typing import Any, NamedTuple

from .._errors import IncompatibleError

AGENT_PROTOCOL = 8  # compat.Agent in Go


class Versions(NamedTuple):
    """The versions of a format that the package reads. It writes the newest."""

    oldest: int
    newest: int

    def check(self, name: str, version: int, remedy: str) -> None:
        """Raise `IncompatibleError` unless `version` is supported. Zero stands for none."""
        if version not in range(self.oldest, self.newest + 1):
            supported = " to ".join(map(str, sorted(set(self))))
            raise IncompatibleError(
                f"{name} has format {version!r}, but this kvd supports {supported}; {remedy}"
            )


SAMPLE_INDEX = Versions(2, 2)
"""Covers the indexes of files, and the copies of those that are unpacked."""

LOADER_STATE = Versions(2, 2)
"""Covers the states of loaders and datasets, their digests, and the order behind a position."""

COMPUTED_VALUE = Versions(1, 2)
"""Covers the values that `Client.get_or_compute` stores. Only numbers and strings need format 2."""


def package_version() -> str:
    """Return the version of the installed distribution, which is set when its wheel is built."""
    try:
        return importlib.metadata.version("kvd-cache")
    except importlib.metadata.PackageNotFoundError:  # the sources were put on the path
        return "0+unknown"


def check_state(state: Mapping[str, Any]) -> None:
    """Raise `IncompatibleError` unless the state of a loader or dataset has a supported format."""
    remedy = "resume with the kvd that saved it, or load the model without this state"
    LOADER_STATE.check("cannot resume: the state", state.get("format", 0), remedy)
