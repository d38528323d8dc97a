"""Trains a Lightning module with `kvd.torch.DataLoader`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch.distributed as dist
from lightning.pytorch import Callback, LightningDataModule
from lightning.pytorch.strategies import ModelParallelStrategy

from ._errors import InvalidError
from .torch import DataLoader

__all__ = ["DataModule"]


class DataModule(LightningDataModule):
    """Creates the training loader once the ranks exist, and keeps its state in checkpoints.

    Lightning also saves a loader's state by itself. But it restores that only in mid-epoch, and
    after it has asked for the length, which depends on the revisions in the state.

    Args:
        dataset, options: As for `kvd.torch.DataLoader`. The group is the strategy's.
    """

    loader: DataLoader
    """The training loader, once `fit` has begun."""

    def __init__(self, dataset: Any, **options: Any) -> None:
        super().__init__()
        if options.get("allow_batch_change"):
            raise InvalidError(
                "Lightning counts batches, so allow_batch_change would skip samples; "
                "choose a batch_size that keeps the global batch size"
            )
        self._dataset = dataset
        self._options = options
        self._step = _CurrentStep()

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The data-parallel group. Give it to other loaders, or override it for a new strategy."""
        if self.trainer is None:
            raise InvalidError("the group exists only once a trainer uses the data module")
        strategy = self.trainer.strategy
        if isinstance(strategy, ModelParallelStrategy):
            return strategy.device_mesh["data_parallel"].get_group()
        sharding = self.trainer.distributed_sampler_kwargs
        if sharding and sharding["num_replicas"] != self.trainer.world_size:
            raise InvalidError(
                f"cannot tell the data-parallel group of {type(strategy).__name__}; "
                "override DataModule.group"
            )
        return dist.group.WORLD

    def setup(self, stage: str) -> None:
        if stage != "fit":
            return
        if not hasattr(self, "loader"):
            self.loader = _Loader(self._step, self._dataset, group=self.group, **self._options)
        trainer: Any = self.trainer
        if self._step not in trainer.callbacks:
            trainer.callbacks.insert(0, self._step)  # before those that save checkpoints

    def train_dataloader(self) -> DataLoader:
        # Lightning fetches ahead only from loaders without a length, so the position is exact.
        return self.loader

    def state_dict(self) -> dict[str, Any]:
        return self.loader.state_dict() if hasattr(self, "loader") else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if hasattr(self, "loader"):
            self.loader.load_state_dict(state_dict)


class _CurrentStep(Callback):
    """Holds the loader's state from before a batch, until the model has trained on that batch."""

    state_before: dict[str, Any] | None = None

    def on_train_batch_end(self, *args: Any, **kwargs: Any) -> None:
        self.state_before = None


class _Loader(DataLoader):
    """Counts batches as Lightning does.

    After an exception or Slurm's signal, Lightning saves a checkpoint within a step, and repeats
    that step when it resumes. But it ends an epoch once it has fetched the last batch, and abandons
    the iteration.
    """

    def __init__(self, step: _CurrentStep, dataset: Any, **options: Any) -> None:
        super().__init__(dataset, **options)
        self._step = step

    def state_dict(self) -> dict[str, Any]:
        return self._step.state_before or super().state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state.get("last_step_interrupted"):
            raise InvalidError(
                "the checkpoint was saved within the last step of an epoch, whose batch Lightning "
                "would skip; resume from an earlier checkpoint"
            )
        self._step.state_before = None
        super().load_state_dict(state)

    def __iter__(self) -> Iterator[Any]:
        batches = super().__iter__()
        for batch in batches:
            state = super().state_dict()
            if state["position"] == state["size"]:
                next(batches, None)
                state["last_step_interrupted"] = True
            else:
                state["position"] -= self.global_batch_size
            self._step.state_before = state
            yield batch
