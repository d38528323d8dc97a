"""Trains a module of `lightning` or `pytorch_lightning` with `kvd.torch.DataLoader`."""

from __future__ import annotations

import functools
import importlib
import importlib.util
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from .._errors import InvalidError
from .._loader.loader import DataLoader

_STATE_KEY = "kvd.torch.DataLoader"
_MAX_STEPS_KEY = "kvd.reached_max_steps"

# The options of the training loader that evaluation does not inherit, as it reads each sample once
# and in order.
_TRAINING_OPTIONS = frozenset(
    {
        "allow_mixture_change",
        "drop_last",
        "local",
        "max_bad_samples",
        "padding",
        "shuffle",
        "window",
    }
)

# Lightning is published under two names, and the trainer of each accepts only its own classes.
_PACKAGES: list[Any] = [
    importlib.import_module(name)
    for name in ("lightning.pytorch", "pytorch_lightning")
    if importlib.util.find_spec(name.partition(".")[0])
]
if not _PACKAGES:
    raise ModuleNotFoundError("kvd.lightning needs Lightning; run pip install lightning")

if TYPE_CHECKING:
    from lightning.pytorch import Callback as _Callback
    from lightning.pytorch import LightningDataModule as _DataModule
else:

    class _Callback(*(package.Callback for package in _PACKAGES)):
        pass

    class _DataModule(*(package.LightningDataModule for package in _PACKAGES)):
        pass


def _package_of(trainer: Any) -> Any:
    return next((each for each in _PACKAGES if isinstance(trainer, each.Trainer)), _PACKAGES[0])


class _DefaultHook:
    """An optional hook, as the trainer's own package defines it.

    A trainer would take the other package's default for an override, and call it.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, module: Any, owner: type) -> Any:
        package = _package_of(getattr(module, "trainer", None))
        return getattr(package.LightningDataModule, self._name).__get__(module, owner)


class _EvaluationHook(_DefaultHook):
    """A hook that creates a loader, and that exists only if the data module has its dataset."""

    def __get__(self, module: Any, owner: type) -> Any:
        if getattr(module, "_evaluation_datasets", {}).get(self._name) is None:
            return super().__get__(module, owner)
        return functools.partial(module._evaluation_loader, self._name)


for _name in "val_dataloader", "test_dataloader", "predict_dataloader":
    setattr(_DataModule, _name, _EvaluationHook(_name))

for _name in (
    "prepare_data",
    "on_before_batch_transfer",
    "transfer_batch_to_device",
    "on_after_batch_transfer",
):
    setattr(_DataModule, _name, _DefaultHook(_name))


class DataModule(_DataModule):
    """Creates the loaders once the ranks exist, and saves the position of training in checkpoints.

    Resuming from a checkpoint that lacks the loader's state raises `InvalidError`. So does a
    checkpoint that was saved in the middle of an epoch's last step, which Lightning cannot repeat.
    Lightning never returns to a finished epoch, even if a longer mixture has lengthened that epoch.

    A run that was stopped in the middle of an epoch, for example by `max_time`, resumes with the
    rest of that epoch. There is one exception. If a run has stopped because it reached `max_steps`,
    and is resumed with only `max_epochs`, Lightning counts the interrupted epoch as complete and
    begins the next epoch. Lightning does the same with PyTorch's loader.

    Args:
        dataset, options: As for `kvd.torch.DataLoader`, except that `group` comes from the
            trainer's strategy. As with PyTorch's loader, `overfit_batches` turns shuffling off.
            Only `fit` needs `dataset`.
        val_dataset, test_dataset, predict_dataset: Each gets a loader with `padding=False`, so
            that the ranks together see every sample once. TorchMetrics, numbers that are logged
            with `sync_dist=True`, and predictions are then exact. These loaders use `batch_size`,
            `collate_fn` and the other options of PyTorch's loader, but never shuffle, drop or skip
            samples. For other options, override `val_dataloader` or its counterpart, and return a
            loader with `group=self.group` and `padding=False`. The ranks' last batches may differ
            in size, so gather rows with TorchMetrics or `all_gather_object`, not `all_gather`.
    """

    __module__ = "kvd.lightning"

    loader: _Loader
    """The training loader, once `fit` has begun."""

    def __init__(
        self,
        dataset: Any = None,
        *,
        val_dataset: Any = None,
        test_dataset: Any = None,
        predict_dataset: Any = None,
        **options: Any,
    ) -> None:
        super().__init__()
        if options.get("allow_batch_change"):
            raise InvalidError(
                "Lightning counts batches, so allow_batch_change would skip samples; "
                "choose a batch_size that keeps the global batch size"
            )
        self._dataset = dataset
        self._evaluation_datasets = {
            "val_dataloader": val_dataset,
            "test_dataloader": test_dataset,
            "predict_dataloader": predict_dataset,
        }
        self._options = options

    @property
    def group(self) -> dist.ProcessGroup | None:
        """The data-parallel process group.

        Pass this group to loaders of your own. To support a strategy that kvd does not know,
        override this property.
        """
        if self.trainer is None:
            raise InvalidError("the group exists only once a trainer uses the data module")
        strategy = self.trainer.strategy
        if isinstance(strategy, _package_of(self.trainer).strategies.ModelParallelStrategy):
            group: dist.ProcessGroup = strategy.device_mesh["data_parallel"].get_group()
            return group
        sharding = self.trainer.distributed_sampler_kwargs
        if sharding and sharding["num_replicas"] != self.trainer.world_size:
            raise InvalidError(
                f"cannot tell the data-parallel group of {type(strategy).__name__}; "
                "override DataModule.group"
            )
        return dist.group.WORLD

    def setup(self, stage: str) -> None:
        trainer: Any = self.trainer
        if trainer and not any(isinstance(each, _CheckPadding) for each in trainer.callbacks):
            trainer.callbacks = [_CheckPadding(), *trainer.callbacks]
        if stage != "fit":
            return
        if self._dataset is None:
            raise InvalidError("cannot fit: give the DataModule a dataset as its first argument")
        for hook, dataset in self._evaluation_datasets.items():
            # Lightning asks for these loaders only after training, which is too late to refuse.
            if dataset is not None and (hook != "val_dataloader" or trainer.limit_val_batches):
                self._evaluation_loader(hook)
        options: dict[str, Any] = self._options | {"ignore_padding": True}
        loader_class = _Loader
        if trainer.overfit_batches:
            loader_class = _OverfittingLoader
            options = options | {"shuffle": False, "window": None, "allow_mixture_change": False}
        self.loader = loader_class(self._dataset, group=self.group, **options)
        others = [each for each in trainer.callbacks if not isinstance(each, _TrackLoader)]
        trainer.callbacks = [_TrackLoader(self.loader), *others]  # before those that save

    def train_dataloader(self) -> DataLoader:
        # Lightning fetches ahead only from loaders without a length, so the position is exact.
        return self.loader

    def _evaluation_loader(self, hook: str) -> DataLoader:
        options = {
            name: value for name, value in self._options.items() if name not in _TRAINING_OPTIONS
        }
        dataset = self._evaluation_datasets[hook]
        try:
            return DataLoader(dataset, group=self.group, padding=False, **options)
        except InvalidError as error:
            remedy = f"to give this loader other options, override DataModule.{hook}"
            raise InvalidError(f"{error} ({remedy})") from None


class _CheckPadding(_Callback):
    """Ends the passes of kvd's loaders, whose batches Lightning counts instead of exhausting."""

    def on_validation_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        _end_passes(trainer, trainer.val_dataloaders)

    def on_test_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        _end_passes(trainer, trainer.test_dataloaders)

    def on_predict_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        _end_passes(trainer, trainer.predict_dataloaders)


def _end_passes(trainer: Any, loaders: Any) -> None:
    for loader in _package_of(trainer).utilities.CombinedLoader(loaders).flattened:
        if isinstance(loader, DataLoader):
            loader._padding.end_pass()
            if trainer.sanity_checking:  # which may not have asked for a second batch
                loader._padding.check()


class _TrackLoader(_Callback):
    """Saves and restores the loader, and tells it where steps and epochs end.

    Lightning's own ways to save a state can both fail silently. It restores a loader's only in
    mid-epoch, and after it has asked for the length, which depends on the revisions in the state.
    It restores a data module's only if the class still has the same name.
    """

    def __init__(self, loader: _Loader) -> None:
        self._loader = loader

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint[_STATE_KEY] = self._loader.state_dict()
        checkpoint[_MAX_STEPS_KEY] = trainer.global_step == trainer.max_steps

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        if trainer.state.fn != "fit":
            return
        if _STATE_KEY not in checkpoint:
            raise InvalidError(
                "cannot resume: the checkpoint has no state of a loader; to begin a new run with "
                "its weights, use load_from_checkpoint instead of ckpt_path"
            )
        self._loader.load_state_dict(checkpoint[_STATE_KEY])
        counts_epochs = trainer.max_steps == -1
        if not (counts_epochs and checkpoint.get(_MAX_STEPS_KEY)):
            _reopen_epoch(checkpoint["loops"]["fit_loop"], checkpoint[_STATE_KEY])

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        # After a checkpoint of an epoch's last batch, Lightning begins the next epoch without its
        # hook. It also keeps its count of batches, unless that has reached the current length.
        self.on_train_epoch_start(trainer, pl_module)
        batches = trainer.fit_loop.epoch_loop.batch_progress
        if self._loader._allow_mixture_change and batches.is_last_batch:
            batches.current.increment_by(trainer.num_training_batches - batches.current.ready)

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        # Lightning can end an epoch early, as it does for limit_train_batches, and a hook may have
        # taken some batches. Either way, Lightning's count decides.
        progress = self._loader._pipeline.progress
        if progress.is_unfinished or progress.epoch < trainer.current_epoch:
            self._loader.set_epoch(trainer.current_epoch)

    def on_train_batch_end(self, *args: Any, **kwargs: Any) -> None:
        self._loader.state_before_step = None


def _reopen_epoch(fit_loop: dict[str, Any], state: Mapping[str, Any]) -> None:
    """Make Lightning's saved progress continue an epoch that the loader has not finished.

    Lightning counts an epoch in which it stops as complete. It would take the rest of that for the
    whole next epoch, and so train for one epoch too few.
    """
    if fit_loop["epoch_loop.batch_progress"]["is_last_batch"]:
        return
    if 0 < state["position"] < state["size"]:
        epoch = state["epoch"]
        counts = {"ready": epoch + 1, "started": epoch + 1, "processed": epoch, "completed": epoch}
        fit_loop["epoch_progress"] = {"total": counts, "current": counts}


class _Loader(DataLoader):
    """Counts batches as Lightning does.

    After an exception or Slurm's signal, Lightning saves a checkpoint within a step, and repeats
    that step when it resumes. But it ends an epoch once it has fetched the last batch, and abandons
    the iteration.
    """

    state_before_step: dict[str, Any] | None = None
    """The state from before the latest batch, until the model has trained on that batch."""

    def state_dict(self) -> dict[str, Any]:
        return self.state_before_step or self._state()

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
        position = self._pipeline.progress.start.position
        batches = super().__iter__()
        for batch in batches:
            state = self._state()
            if state["position"] == state["size"]:
                next(batches, None)
                state["last_step_interrupted"] = True
            else:
                state["position"], position = position, state["position"]
            self.state_before_step = state
            yield batch


class _OverfittingLoader(_Loader):
    """Serves `overfit_batches`, which is meant to repeat only the first few batches."""

    _allows_omissions = True
