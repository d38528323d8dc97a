"""Decides whether a path is a pattern, and finds the files that a bulk operation handles.

A path is a pattern if it contains `*` or `?`, unless a listing returned it. Brackets alone do not
make a pattern, as they do in fsspec's base class, because directories are often named after
settings, as in `layers=[64,64]`. The rule never looks at which files exist. If it did, repeating
`rm("seed[1]")` would delete `seed1`.
"""

from __future__ import annotations

import os
from typing import Any

from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import other_paths

from .._errors import InvalidError


class _ListedPath(str):
    """The name of a file or directory that happens to contain a wildcard."""

    __slots__ = ()


def is_pattern(path: str | os.PathLike[str]) -> bool:
    """Report whether a path is a pattern. Pass the caller's own object, and not a copy of it."""
    text = os.fspath(path)
    return ("*" in text or "?" in text) and not isinstance(path, _ListedPath)


def literal(name: str) -> str:
    """Return a string that equals `name`, and that is not a pattern."""
    return _ListedPath(name) if is_pattern(name) else name


def expand(fs: AbstractFileSystem, path: Any, recursive: bool, maxdepth: int | None) -> list[str]:
    """Return the sorted names of the files and directories that one or more paths select."""
    if maxdepth is not None and maxdepth < 1:
        raise InvalidError(f"maxdepth must be at least 1, not {maxdepth}")
    selected: set[str] = set()
    for given in [path] if isinstance(path, str | os.PathLike) else path:
        names, depth = [fs._strip_protocol(given)], maxdepth
        if is_pattern(given):
            names = fs.glob(names[0], maxdepth=maxdepth)
            selected.update(names)
            depth = None if maxdepth is None else maxdepth - 1  # the matches are the first level
        if not recursive:
            selected.update(names)
        elif depth != 0:
            for name in names:
                selected.update(fs.find(name, maxdepth=depth, withdirs=True))
                if name not in selected and fs.exists(name):
                    selected.add(name)
    if not selected:
        raise FileNotFoundError(path)
    return sorted(map(literal, selected))


def plan(
    source_fs: AbstractFileSystem,
    source: Any,
    target_fs: AbstractFileSystem,
    target: Any,
    recursive: bool,
    maxdepth: int | None,
) -> list[tuple[str, str]]:
    """Return the sources of a transfer, which include directories, each with its target.

    The targets are those of fsspec. A file or directory goes into the target if that is a directory
    or ends in a slash, and otherwise takes the target's name. Only the contents of a directory go
    there if the source ends in a slash. Two lists are paired as they are.
    """
    if isinstance(source, list) and isinstance(target, list):
        return list(zip(source, target, strict=True))
    source, target = (os.fspath(p) if isinstance(p, os.PathLike) else p for p in (source, target))
    single = isinstance(source, str)
    sources = expand(source_fs, source, recursive, maxdepth)
    if single and (not recursive or maxdepth is not None):
        sources = [name for name in sources if not source_fs.isdir(name)]
    if not sources:
        return []
    if not isinstance(target, str):
        return list(zip(sources, target, strict=True))

    if not single:
        keeps_name = False
    elif is_pattern(source):
        keeps_name = len(sources) == 1
    else:
        keeps_name = not source.endswith("/") and (target.endswith("/") or target_fs.isdir(target))
    root = target_fs._strip_protocol(target)
    targets = other_paths(sources, root, exists=keeps_name, flatten=not single)
    if isinstance(target_fs, LocalFileSystem):
        _check_inside(root, targets)
    return list(zip(sources, targets, strict=True))


def _check_inside(directory: str, paths: list[str]) -> None:
    """Raise `InvalidError` if a key such as `../a` would be downloaded to outside `directory`."""
    directory = os.path.abspath(directory)
    for path in paths:
        if os.path.commonpath([directory, os.path.abspath(path)]) != directory:
            raise InvalidError(
                f"cannot download to {path!r}, which is outside {directory!r}; rename the source"
            )
