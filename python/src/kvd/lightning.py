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

_STATE_KEY = "kvd.torch.DataLoader"


class DataModule(LightningDataModule):
    """Creates the training loader once the ranks exist, and keeps its state in checkpoints.

    Resuming from a checkpoint that lacks this state raises `InvalidError`.

    Args:
        dataset, options: As for `kvd.torch.DataLoader`. The group is the strategy's.
    """

    loader: _Loader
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
            self.loader = _Loader(self._dataset, group=self.group, **self._options)
        trainer: Any = self.trainer
        others = [each for each in trainer.callbacks if not isinstance(each, _TrackLoader)]
        trainer.callbacks = [_TrackLoader(self.loader), *others]  # before those that save

    def train_dataloader(self) -> DataLoader:
        # Lightning fetches ahead only from loaders without a length, so the position is exact.
        return self.loader


class _TrackLoader(Callback):
    """Saves and restores the loader, and tells it where steps and epochs end.

    Lightning's own ways to save a state can both fail silently. It restores a loader's only in
    mid-epoch, and after it has asked for the length, which depends on the revisions in the state.
    It restores a data module's only if the class still has the same name.
    """

    def __init__(self, loader: _Loader) -> None:
        self._loader = loader

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint[_STATE_KEY] = self._loader.state_dict()

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        if trainer.state.fn != "fit":
            return
        if _STATE_KEY not in checkpoint:
            raise InvalidError(
                "cannot resume: the checkpoint has no state of a loader; to begin a new run with "
                "its weights, use load_from_checkpoint instead of ckpt_path"
            )
        self._loader.load_state_dict(checkpoint[_STATE_KEY])

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        # After a checkpoint of an epoch's last batch, Lightning begins the next epoch without its
        # hook. It also keeps its count of batches, unless that has reached the current length.
        self.on_train_epoch_start(trainer, pl_module)
        batches = trainer.fit_loop.epoch_loop.batch_progress
        if self._loader._allow_mixture_change and batches.is_last_batch:
            batches.current.increment_by(trainer.num_training_batches - batches.current.ready)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.num_training_batches < len(self._loader):  # limit_train_batches ends it early
            self._loader.set_epoch(trainer.current_epoch)

    def on_train_batch_end(self, *args: Any, **kwargs: Any) -> None:
        self._loader.state_before_step = None


class _Loader(DataLoader):
    """Counts batches as Lightning does.

    After an exception or Slurm's signal, Lightning saves a checkpoint within a step, and repeats
    that step when it resumes. But it ends an epoch once it has fetched the last batch, and abandons
    the iteration.
    """

    state_before_step: dict[str, Any] | None = None
    """The state from before the latest batch, until the model has trained on that batch."""

    def state_dict(self) -> dict[str, Any]:
        return self.state_before_step or super().state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state.get("last_step_interrupted"):
            raise InvalidError(
                "the checkpoint was saved within the last step of an epoch, whose batch Lightning "
                "would skip; resume from an earlier checkpoint"
            )
        self.state_before_step = None
        if self._allow_mixture_change and state["position"] == state["size"]:
            # Lightning does not return to a finished epoch, even if that is now longer.
            state = {**state, "epoch": state["epoch"] + 1, "position": 0}
        super().load_state_dict(state)
        steps = state["position"] // self.global_batch_size
        if state["position"] < state["size"] and steps >= len(self):
            raise InvalidError(
                f"cannot resume: Lightning has taken {steps} steps of an epoch that now has "
                f"{len(self)}; give the mixture more samples"
            )

    def __iter__(self) -> Iterator[Any]:
        batches = super().__iter__()
        for batch in batches:
            state = super().state_dict()
            if state["position"] == state["size"]:
                next(batches, None)
                state["last_step_interrupted"] = True
            else:
                state["position"] -= self.global_batch_size
            self.state_before_step = state
            yield batch
