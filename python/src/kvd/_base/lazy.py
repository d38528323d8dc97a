"""Public names whose modules are imported on first use."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Any


def importer(module: str, sources: dict[str, str]) -> Callable[[str], Any]:
    """Return a `__getattr__` for a module, given the module that defines each of its lazy names."""

    def get(name: str) -> Any:
        if name not in sources:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(importlib.import_module(sources[name]), name)

    return get
