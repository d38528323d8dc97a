"""What the loader installs in other libraries, once a job needs it.

A framework can be given a loader without any adapter of kvd, so these hooks belong to the loader.
They import nothing: a process that has not imported a framework does not use it.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from torch.optim.optimizer import register_optimizer_step_post_hook

# Under these classes, a batch may end without a step of the optimizer, because they accumulate
# gradients or skip a step whose gradients overflow. Their method `backward` shows that they train.
_TRAINERS = (
    "accelerate.Accelerator",
    "lightning.fabric.Fabric",
    "lightning.pytorch.strategies.Strategy",
    "lightning_fabric.Fabric",
    "pytorch_lightning.strategies.Strategy",
)
_LOGGED_VALUES = (
    "lightning.pytorch.trainer.connectors.logger_connector.result._ResultMetric",
    "pytorch_lightning.trainer.connectors.logger_connector.result._ResultMetric",
)


class _TrainingWatch:
    """Notices the steps of all of PyTorch's optimizers, and the backward passes of frameworks."""

    def __init__(self) -> None:
        self._has_trained = False
        self._version = 0
        register_optimizer_step_post_hook(self._note_training)

    def _note_training(self, *_: object) -> None:
        # If this counted the steps, torch.compile would compile an optimizer again for each.
        self._has_trained = True

    def version(self) -> int:
        for trainer in _imported(_TRAINERS):
            _call_before(trainer, "backward", self._note_training)
        if self._has_trained:
            self._has_trained = False
            self._version += 1
        return self._version


_training_watch = functools.cache(_TrainingWatch)  # so that importing kvd installs no hook


def training_version() -> int:
    """Return a number that has changed if this process has trained since an earlier call."""
    return _training_watch().version()


def make_logged_means_exact() -> None:
    """Make Lightning's `sync_dist` exact for ranks that have different numbers of samples.

    Lightning divides the ranks' mean sum by their mean count, and keeps that count in an integer.
    With 19 and 18 samples, it would divide by 18 instead of 18.5. All ranks must call this
    function, because they must reduce counts of the same type.
    """
    for logged_value in _imported(_LOGGED_VALUES):
        _call_before(logged_value, "forward", _count_in_floats)


def _count_in_floats(logged: Any) -> None:
    if logged.is_tensor and logged.meta.is_mean_reduction:
        logged.cumulated_batch_size = logged.cumulated_batch_size.to(logged.value.dtype)


def _imported(class_names: tuple[str, ...]) -> Iterator[type]:
    for class_name in class_names:
        module_name, _, name = class_name.rpartition(".")
        if module := sys.modules.get(module_name):
            yield getattr(module, name)


@functools.cache  # so that each hook is installed once
def _call_before(owner: type, name: str, hook: Callable[[Any], None]) -> None:
    """Make a method first call `hook` with its instance."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def hooked(self: Any, *args: Any, **kwargs: Any) -> Any:
        hook(self)
        return method(self, *args, **kwargs)

    setattr(owner, name, hooked)
