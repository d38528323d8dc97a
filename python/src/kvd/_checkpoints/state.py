"""Converts between a job's objects and the state dict that DCP saves and loads."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, MutableMapping
from typing import Any

import torch
from torch.distributed.checkpoint import state_dict as distributed
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import LoadPlan
from torch.distributed.checkpoint.stateful import Stateful

from .._base.log import counted
from .._errors import InvalidError

State = Mapping[str, Any]


def for_saving(state: State) -> dict[str, Any]:
    """Return the state dict of some objects. It shares their tensors, and leaves them unchanged."""
    return {name: _state_dict(state, name, initialize=False) for name in _names(state)}


def for_loading(state: State, metadata: Metadata) -> dict[str, Any]:
    """Return a state dict into which DCP can load a checkpoint."""
    result = {name: _state_dict(state, name, initialize=True) for name in _names(state)}
    paths = (metadata.planner_data or {}).values()
    saved = {path[:3] for path in paths}
    for name, value in state.items():
        if isinstance(value, torch.optim.Optimizer):
            # A parameter that had never had a gradient has no saved state.
            moments = result[name]["state"]
            for parameter in moments:
                if (name, "state", parameter) not in saved:
                    moments[parameter] = {}
    return result


def apply(state: MutableMapping[str, Any], loaded: State) -> None:
    """Give the objects the result of `for_loading`, once DCP has filled it."""
    for name in _names(state):
        value = state[name]
        if isinstance(value, torch.nn.Module):
            distributed.set_model_state_dict(value, loaded[name])
        elif isinstance(value, torch.optim.Optimizer):
            distributed.set_optimizer_state_dict(_model_of(state, name), value, loaded[name])
        elif isinstance(value, Stateful):
            value.load_state_dict(loaded[name])
        else:
            state[name] = loaded[name]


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
    # If an optimizer has no state and no gradients, PyTorch creates its state with an empty step.
    # A load needs that. In a save, it would advance the count of steps, and so change the training.
    if initialize:
        optimizer.zero_grad(set_to_none=True)
    if initialize or optimizer.state:
        return distributed.get_optimizer_state_dict(model, optimizer)
    optimizer.state[_parameters(optimizer)[0]] = {}
    try:
        return distributed.get_optimizer_state_dict(model, optimizer)
    finally:
        optimizer.state.clear()


def _parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _model_of(state: State, name: str) -> torch.nn.Module:
    """Return a module that has all of an optimizer's parameters, and so gives them names."""
    wanted = set(map(id, _parameters(state[name])))
    models = {n: state[n] for n in sorted(state) if isinstance(state[n], torch.nn.Module)}
    owners = {n: m for n, m in models.items() if not wanted.isdisjoint(map(id, m.parameters()))}
    for model in owners.values():
        if wanted.issubset(map(id, model.parameters())):
            return model  # type: ignore[no-any-return]
    together = torch.nn.ModuleDict({f"{n.replace('.', '_')}_": m for n, m in owners.items()})
    if not wanted.issubset(map(id, together.parameters())):
        raise InvalidError(
            f"the optimizer state[{name!r}] has parameters that no model in state has; add their "
            "module to state, and create the optimizer after the model has been sharded"
        )
    return together


class StrictPlanner(DefaultLoadPlanner):
    """Fails a load that would skip a saved entry under one of the requested names."""

    def create_local_plan(self) -> LoadPlan:
        plan = super().create_local_plan()
        wanted = list(self.original_state_dict), list(self.state_dict)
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
