"""Converts between a job's objects and the state dict that DCP saves and loads."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any

import torch
from torch.distributed.checkpoint import state_dict as distributed
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.metadata import Metadata, TensorStorageMetadata
from torch.distributed.checkpoint.planner import LoadPlan
from torch.distributed.checkpoint.stateful import Stateful
from torch.nn.parameter import is_lazy

from .._base.log import counted
from .._base.tensor_bytes import is_plain
from .._errors import InvalidError
from .structure import leaf_names, leaves, rebuild, structure_of

State = Mapping[str, Any]

_STRUCTURE = ":structure"  # follows the name of any value but a model
_WITHOUT_EMPTY_STEP = (
    torch.optim.LBFGS,
    torch.optim.SparseAdam,
)  # need a closure, or sparse gradients


def for_saving(state: State) -> dict[str, Any]:
    """Return the state dict of some objects. It shares their tensors, and leaves them unchanged."""
    result = {}
    for name in _names(state):
        result[name] = _state_dict(state, name, initialize=False)
        if not isinstance(state[name], torch.nn.Module):
            result[name + _STRUCTURE] = (structure_of(result[name]),)  # a tuple is one leaf
    return result


def outline(state: State, state_dict: State) -> dict[str, bytes]:
    """Return a digest of what must be equal on all ranks that save a value under each name.

    DCP keeps only one rank's copy of whatever is not sharded. Only a model may consist of other
    parts on each rank, as in a pipeline, because it is nothing but its named tensors.
    """
    digests = {}
    for name, value in state.items():
        if isinstance(value, torch.optim.Optimizer):
            names = [group["params"] for group in state_dict[name]["param_groups"]]
        elif isinstance(value, torch.nn.Module):
            continue
        else:
            names = sorted(leaves(state_dict[name], name))
        digests[name] = hashlib.sha256(repr(names).encode()).digest()
    return digests


def check_outlines(outlines: list[dict[str, bytes]]) -> None:
    first: dict[str, bytes] = {}
    for digests in outlines:
        for name, digest in digests.items():
            if first.setdefault(name, digest) != digest:
                raise InvalidError(
                    f"cannot save: state[{name!r}] has other parts on some ranks; add the rank, or "
                    "the stage of the pipeline, to its name"
                )


class Restoration:
    """Loads a checkpoint into some objects.

    DCP must first fill `structures`, and then the result of `prepare`, before `apply` is called.
    """

    def __init__(self, state: MutableMapping[str, Any], metadata: Metadata) -> None:
        self._state = state
        self._metadata = metadata
        self._names = _names(state)
        keys = (name + _STRUCTURE for name in self._names)
        self.structures: dict[str, Any] = {
            k: None for k in keys if k in metadata.state_dict_metadata
        }
        self._fresh: dict[str, Any] = {}
        self._loaded: dict[str, Any] = {}

    def prepare(self) -> dict[str, Any]:
        for name in self._names:
            fresh = self._fresh[name] = _state_dict(self._state, name, initialize=True)
            if isinstance(self._state[name], torch.nn.Module):
                # The stages of a pipeline differ, so each rank asks for what its own model has.
                for key, value in fresh.items():
                    if isinstance(value, torch.Tensor):
                        fresh[key] = self._place_for(f"{name}.{key}", value)
                self._loaded[name] = fresh
                continue
            fresh_leaves = leaves(fresh, name)
            for key in leaf_names(self._structure(name), name):
                self._loaded[key] = self._place_for(key, fresh_leaves.get(key))
        return self._loaded

    def apply(self) -> None:
        state = self._state
        for name in self._names:
            value = state[name]
            if isinstance(value, torch.nn.Module):
                distributed.set_model_state_dict(value, self._loaded[name])
                continue
            saved = rebuild(self._structure(name), name, self._loaded, self._fresh[name])
            if isinstance(value, torch.optim.Optimizer):
                _set_optimizer_state_dict(_model_of(state, name), value, saved)
            elif isinstance(value, Stateful):
                value.load_state_dict(saved)
            else:
                state[name] = saved

    def _structure(self, name: str) -> Any:
        if saved := self.structures.get(name + _STRUCTURE):
            return saved[0]
        # The checkpoint is from `dcp.save`, or lacks the name. The load reports that by a leaf.
        return structure_of(self._fresh[name]) or None

    def _place_for(self, key: str, fresh: Any) -> Any:
        """Return the leaf into which DCP can load the saved one.

        That is the fresh tensor if it can hold the saved one. Otherwise it is a new tensor, and the
        object's `load_state_dict` decides whether to accept it, as a lazy module does.
        """
        saved = self._metadata.state_dict_metadata.get(key)
        if not isinstance(saved, TensorStorageMetadata):
            return None
        dtype = saved.properties.dtype
        is_tensor = isinstance(fresh, torch.Tensor)
        if is_tensor and not is_lazy(fresh):
            both_float = fresh.is_floating_point() and dtype.is_floating_point
            fits = fresh.shape == saved.size and (fresh.dtype == dtype or both_float)
            if fits or not is_plain(fresh):
                return fresh
        if len(saved.chunks) > 1:
            raise InvalidError(
                f"cannot restore: the state has no place for the sharded tensor {key!r} of shape "
                f"{tuple(saved.size)}; create it as the saving job did before you restore, or give "
                "its model or optimizer a name of its own in state"
            )
        return torch.empty(saved.size, dtype=dtype, device=fresh.device if is_tensor else "cpu")


def _names(state: State) -> list[str]:
    """Return the names in an order that all ranks share, since some objects use collectives."""
    if not isinstance(state, Mapping) or not all(isinstance(name, str) for name in state):
        raise TypeError('state must be a dictionary such as {"model": model, "loader": loader}')
    return sorted(state)


def _state_dict(state: State, name: str, initialize: bool) -> Any:
    value = state[name]
    if isinstance(value, torch.nn.Module):
        return distributed.get_model_state_dict(value)
    if isinstance(value, torch.optim.Optimizer):
        return _optimizer_state_dict(_model_of(state, name), value, initialize)
    if isinstance(value, Stateful):
        return value.state_dict()
    if _contains_stateful(value):  # DCP would pickle the object, and then replace it with a copy
        raise TypeError(
            f"state[{name!r}] contains an object with a state_dict method, such as a model; give "
            "each such object a name of its own in state"
        )
    return value


def _contains_stateful(value: Any) -> bool:
    if isinstance(value, Mapping):
        return any(map(_contains_stateful, value.values()))
    if isinstance(value, list | tuple):
        return any(map(_contains_stateful, value))
    return hasattr(value, "load_state_dict")


def _optimizer_state_dict(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, initialize: bool
) -> Any:
    # A load needs the state that PyTorch creates with an empty step, since that is sharded like the
    # parameters. In a save, the step would be counted, and so change the training.
    if initialize and not isinstance(optimizer, _WITHOUT_EMPTY_STEP):
        optimizer.zero_grad(set_to_none=True)
        return distributed.get_optimizer_state_dict(model, optimizer)
    with _without_empty_step(optimizer):
        return distributed.get_optimizer_state_dict(model, optimizer)


def _set_optimizer_state_dict(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, saved: Any
) -> None:
    for group in saved["param_groups"]:
        for parameter in group["params"]:
            saved["state"].setdefault(parameter, {})  # it may never have had a gradient
    with _without_empty_step(optimizer):
        distributed.set_optimizer_state_dict(model, optimizer, saved)


@contextlib.contextmanager
def _without_empty_step(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Keep PyTorch from taking the step with which it fills an optimizer that has no state."""
    first = _parameters(optimizer)[0]
    optimizer.state.setdefault(first, {})
    try:
        yield
    finally:
        if not optimizer.state[first]:
            del optimizer.state[first]


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _model_of(state: State, name: str) -> torch.nn.Module:
    """Return a module that has all of an optimizer's parameters, and so gives them names."""
    wanted = set(map(id, _parameters(state[name])))
    models = {}
    for other in sorted(state):
        if isinstance(state[other], torch.nn.Module):
            models[other] = state[other]
        elif isinstance(state[other], torch.nn.Parameter):
            models[other] = torch.nn.ParameterList([state[other]])
    owners = {n: m for n, m in models.items() if not wanted.isdisjoint(map(id, m.parameters()))}
    for model in owners.values():
        if wanted.issubset(map(id, model.parameters())):
            return model  # type: ignore[no-any-return]
    together = torch.nn.ModuleDict({f"{n.replace('.', '_')}_": m for n, m in owners.items()})
    if not wanted.issubset(map(id, together.parameters())):
        raise InvalidError(
            f"the optimizer state[{name!r}] has parameters that no model in state has; add them, "
            "or their module, to state, and create the optimizer after the model has been sharded"
        )
    return together


class StrictPlanner(DefaultLoadPlanner):
    """Fails a load that would skip a saved entry under one of the requested names."""

    def __init__(self, names: list[str]) -> None:
        super().__init__()
        self._names = names

    def create_local_plan(self) -> LoadPlan:
        plan = super().create_local_plan()
        wanted = self._names, list(self.state_dict)
        return dataclasses.replace(plan, planner_data=wanted)

    def create_global_plan(self, global_plan: list[LoadPlan]) -> list[LoadPlan]:
        assert self.metadata
        names = {name for plan in global_plan for name in plan.planner_data[0]}
        entries = {entry for plan in global_plan for entry in plan.planner_data[1]}
        paths = self.metadata.planner_data or {}
        skipped = [key for key, path in paths.items() if path[0] in names and key not in entries]
        if skipped:
            raise InvalidError(
                f"cannot restore: the state has no place for {counted(len(skipped), 'value')} of "
                f"the checkpoint, such as {skipped[0]!r}; create the models, optimizers and "
                "schedulers as the saving job did before you restore them"
            )
        return super().create_global_plan(global_plan)
