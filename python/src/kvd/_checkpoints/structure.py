"""The nesting of dictionaries and lists in a value of a job's state.

DCP stores only the *leaves* of such a value, each under a name such as "scheduler.milestones.30",
and loads only the leaves that the restoring job already has. A history that is still empty would
get nothing, and the key 30 would come back as "30". So `Checkpoints` also stores the value's
*structure*, which is a copy with None for each leaf, and rebuilds the value from that.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch


def map_leaves(value: Any, name: str, function: Callable[[str, Any], Any]) -> Any:
    """Return a value's structure with `function(name, leaf)` in place of each leaf."""
    if isinstance(value, Mapping):
        return {k: map_leaves(member, f"{name}.{k}", function) for k, member in value.items()}
    if _is_taken_apart(value):
        return [map_leaves(member, f"{name}.{i}", function) for i, member in enumerate(value)]
    return function(name, value)


def _is_taken_apart(value: Any) -> bool:
    """Report whether a value is a list whose members DCP stores separately."""
    if not isinstance(value, list):
        return False
    return any(isinstance(m, Mapping | torch.Tensor) or _is_taken_apart(m) for m in value)


def leaves(value: Any, name: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    map_leaves(value, name, found.__setitem__)
    return found


def structure_of(value: Any) -> Any:
    return map_leaves(value, "", lambda name, leaf: None)


def leaf_names(structure: Any, name: str) -> Iterator[str]:
    """Like `leaves`, for a structure, in which every list is taken apart."""
    if structure is None:
        yield name
        return
    for key, member in structure.items() if isinstance(structure, dict) else enumerate(structure):
        yield from leaf_names(member, f"{name}.{key}")


def rebuild(structure: Any, name: str, loaded: Mapping[str, Any], fresh: Any) -> Any:
    """Return the value that has a structure and these leaves.

    A dictionary gets the class, such as `Counter`, of the one in its place in the `fresh` value.
    """
    if isinstance(structure, dict):
        members = fresh if isinstance(fresh, dict) else {}
        result = copy.copy(members)
        result.clear()
        for key, member in structure.items():
            result[key] = rebuild(member, f"{name}.{key}", loaded, members.get(key))
        return result
    if isinstance(structure, list):
        members = dict(enumerate(fresh)) if isinstance(fresh, list) else {}
        return [rebuild(m, f"{name}.{i}", loaded, members.get(i)) for i, m in enumerate(structure)]
    return loaded[name]
