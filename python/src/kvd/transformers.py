"""Trains with the Hugging Face Trainer and `kvd.torch.DataLoader`."""

from __future__ import annotations

import math
import os
from typing import Any

import transformers
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import get_last_checkpoint

from ._errors import InvalidError
from .torch import DataLoader

__all__ = ["Trainer"]

_STATE_KEY = "kvd.torch.DataLoader"


class Trainer(transformers.Trainer):
    """A Trainer that takes its batches from `train_loader`, and keeps its state in checkpoints.

    A job can resume with other ranks, batch sizes and gradient accumulation, as long as a step of
    the optimizer has the same number of samples. With `ignore_data_skip`, the state is not used.

    Args:
        train_loader: Replaces `train_dataset`. Its batches go to the model as they are, so
            `data_collator` and the `dataloader_` arguments apply only to evaluation.
        args, kwargs: As for `transformers.Trainer`.
    """

    def __init__(self, *args: Any, train_loader: DataLoader, **kwargs: Any) -> None:
        kwargs = dict(**kwargs, train_dataset=train_loader.dataset)
        super().__init__(*args, **kwargs)
        self.train_loader = train_loader
        self.add_callback(_RecordState(train_loader))

    def get_train_dataloader(self) -> Any:
        expected = self.get_total_train_batch_size(self.args)
        actual = _step_size(self.train_loader, self.args)
        if actual != expected:
            raise InvalidError(
                f"the Trainer expects {expected} samples in a step, but the loader gives {actual}; "
                "create it with batch_size=args.train_batch_size and the data-parallel group"
            )
        return self.train_loader

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        return dataloader  # it has resumed by itself

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        checkpoint = resume_from_checkpoint
        if checkpoint is True:
            checkpoint = get_last_checkpoint(self.args.output_dir)  # type: ignore[no-untyped-call]
        if checkpoint and not self.args.ignore_data_skip:
            self._restore_loader(checkpoint)
        return super().train(checkpoint or resume_from_checkpoint, *args, **kwargs)

    def _restore_loader(self, checkpoint: str) -> None:
        path = os.path.join(checkpoint, TRAINER_STATE_NAME)
        saved = transformers.TrainerState.load_from_json(path).stateful_callbacks.get(_STATE_KEY)
        if saved is None:
            raise InvalidError(
                f"cannot resume: {path} has no state of a loader; "
                "pass ignore_data_skip=True to begin its epoch again"
            )
        loader = self.train_loader
        # The Trainer counts steps of the optimizer, so those must stay the same, but not batches.
        loader.load_state_dict(saved["loader"] | {"global_batch_size": loader.global_batch_size})
        for name, value in _steps(loader, self.args).items():
            if saved[name] != value:
                raise InvalidError(
                    f"cannot resume: {name} changed from {saved[name]} to {value}, so the Trainer "
                    "would skip samples; adjust the batch size or gradient_accumulation_steps"
                )


class _RecordState(transformers.TrainerCallback):
    """Puts the loader's state into the Trainer's, so that no checkpoint has only one of them."""

    def __init__(self, loader: DataLoader) -> None:
        self._loader = loader

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        saved = {"loader": self._loader.state_dict(), **_steps(self._loader, args)}
        state.stateful_callbacks[_STATE_KEY] = saved


def _step_size(loader: DataLoader, args: transformers.TrainingArguments) -> int:
    return loader.global_batch_size * args.gradient_accumulation_steps


def _steps(loader: DataLoader, args: transformers.TrainingArguments) -> dict[str, int]:
    return {
        "samples_per_step": _step_size(loader, args),
        "steps_per_epoch": math.ceil(len(loader) / args.gradient_accumulation_steps),
    }
