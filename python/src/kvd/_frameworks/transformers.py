"""Trains with the Hugging Face Trainer and `kvd.torch.DataLoader`."""

from __future__ import annotations

import dataclasses
import functools
import io
import itertools
import json
import math
import os
import re
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from accelerate.utils import gather, pad_across_processes, recursively_apply, send_to_device
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from .._base.log import log
from .._errors import InvalidError
from .._loader.grouped import GroupedDataset
from .._loader.loader import DataLoader

_STATE_KEY = "kvd.torch.DataLoader"

# The training arguments that need the Trainer's own loader, with a remedy for each. Some exist only
# in some versions.
_UNSUPPORTED = {
    "auto_find_batch_size": "choose a batch size",
    "batch_eval_metrics": "save memory with preprocess_logits_for_metrics",
    "dataloader_drop_last": "give the loader drop_last=",
    "dataloader_in_order": "let the loader determine the order",
    "dataloader_multiprocessing_context": "give the loader multiprocessing_context=",
    "dataloader_num_workers": "give the loader num_workers=",
    "dataloader_persistent_workers": "give the loader persistent_workers=",
    "dataloader_prefetch_factor": "give the loader prefetch_factor=",
    "dispatch_batches": "let each rank read its own batches",
    "eval_use_gather_object": "make the predictions and labels tensors",
    "group_by_length": "order the samples by length, as the guide to datasets shows",
    "include_tokens_per_second": "use include_num_input_tokens_seen",
    "split_batches": "give the loader the batch size of one rank",
    "train_sampling_strategy": "let the loader determine the order",
}


def last_complete_checkpoint(output_dir: str | os.PathLike[str]) -> str | None:
    """Return the path of the latest checkpoint that any Trainer has finished saving, or None.

    In contrast, Transformers' `get_last_checkpoint` can return a checkpoint whose save was
    interrupted. For example, if a job was killed early in saving checkpoint-200, this function logs
    a warning and returns the path of the previous checkpoint.

    Raises:
        InvalidError: `output_dir` is a URL. Mount the URL, and pass the path of the mount.
    """
    _check_output_dir(output_dir)
    try:
        names = os.listdir(output_dir)
    except FileNotFoundError:
        return None
    matches = (re.fullmatch(f"{PREFIX_CHECKPOINT_DIR}-([0-9]+)", name) for name in names)
    by_step = {int(match[1]): Path(output_dir, match[0]) for match in matches if match}
    for _, checkpoint in sorted(by_step.items(), reverse=True):
        if _is_complete(checkpoint):
            return str(checkpoint)
        log.warning("ignoring %s, whose save did not finish", checkpoint)
    return None


def _check_output_dir(output_dir: str | os.PathLike[str]) -> None:
    """Refuse a URL, which Transformers would take for a local directory with a name such as s3:."""
    if "://" in os.fspath(output_dir):
        raise InvalidError(f"cannot keep checkpoints in {output_dir}: mount it, and pass the path")


def _is_complete(checkpoint: Path) -> bool:
    """Check the last file that each rank writes, since the ranks do not wait for each other."""
    try:
        json.loads((checkpoint / TRAINER_STATE_NAME).read_bytes())
    except (FileNotFoundError, NotADirectoryError, json.JSONDecodeError):
        return False
    # Given a path, is_zipfile would take a failure to read for an incomplete file.
    random_states = (io.BytesIO(file.read_bytes()) for file in checkpoint.glob("rng_state*.pth"))
    return all(map(zipfile.is_zipfile, random_states))


class Trainer(transformers.Trainer):
    """A Trainer that reads from `train_loader`, and saves the loader's state in checkpoints.

    A job can resume with another number of ranks, batch size and gradient accumulation, as long as
    each step of the optimizer has the same number of samples as before. For example, a job that ran
    on 8 ranks can resume on 4 ranks with twice the `gradient_accumulation_steps`. With
    `ignore_data_skip`, the loader's saved state is not used. `resume_from_checkpoint=True` selects
    the `last_complete_checkpoint`. If the length of a mixture may change, use `max_steps`. If you
    set the Trainer's seed, give the loader the same seed.

    `evaluate` and `predict` take map-style datasets. They return the same results as a single
    process with the same `per_device_eval_batch_size` would. Both methods require all ranks to be
    data-parallel. `evaluate` leaves out bad samples, but `predict` fails on them, because its rows
    would no longer match the dataset.

    Args:
        train_loader: Replaces `train_dataset`, `data_collator` and the arguments that begin with
            `dataloader_`. Evaluation also uses the loader's `collate_fn`, `max_bad_samples` and
            options for workers. Batches are passed to the model with all their columns.
            `dataloader_pin_memory` does apply, unless the loader was given `pin_memory`.
        model, args, kwargs: As for `transformers.Trainer`.

    Raises:
        InvalidError: An argument such as `dataloader_num_workers` would have no effect, the
            loader's batch size differs from the batch size in `args`, or `output_dir` is a URL.
    """

    __module__ = "kvd.transformers"

    def __init__(
        self, model: Any = None, args: Any = None, *, train_loader: DataLoader, **kwargs: Any
    ) -> None:
        collate = train_loader._collate
        accepted = None, collate, train_loader._torch_options.get("collate_fn")
        if kwargs.pop("data_collator", None) not in accepted:
            raise InvalidError("data_collator has no effect; give it to the loader as collate_fn=")
        if args is not None:
            _check_output_dir(args.output_dir)
        super().__init__(model, args, collate, train_loader.dataset, **kwargs)
        _check_supported(self.args)
        _check_supported(self.args.accelerator_config)
        _check_seed(train_loader, self.args)
        expected = self.get_total_train_batch_size(self.args)
        actual = _step_size(train_loader, self.args)
        if actual != expected:
            raise InvalidError(
                f"the Trainer expects {expected} samples in a step, but the loader gives {actual}; "
                "create it with batch_size=args.train_batch_size and the data-parallel group"
            )
        # The Trainer counts steps itself, and leaves a pass open after its last batch.
        train_loader._informs_accelerate = False
        train_loader._padding.must_be_read = False  # it fetches batches ahead of the optimizer
        if self.args.dataloader_pin_memory:
            train_loader._pin_by_default()
        self.train_loader = train_loader
        self.add_callback(_RecordState(train_loader))

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        checkpoint = resume_from_checkpoint
        if checkpoint is True:
            checkpoint = last_complete_checkpoint(str(self.args.output_dir))
            if checkpoint is None:
                raise InvalidError(
                    f"cannot resume: {self.args.output_dir} has no complete checkpoint; to start "
                    "anew in that case, pass kvd.transformers.last_complete_checkpoint(output_dir)"
                )
        if checkpoint:
            self._restore_loader(checkpoint)
        else:
            self.train_loader.set_epoch(0)
        self._check_evaluation()
        return super().train(checkpoint, *args, **kwargs)

    def get_train_dataloader(self) -> Any:
        batches = _TrainingBatches(self.train_loader)
        return torch.utils.data.DataLoader(batches, collate_fn=lambda only: self._place(only[0]))

    def num_examples(self, dataloader: Any) -> int:
        if isinstance(getattr(dataloader, "dataset", None), _TrainingBatches):
            return len(self.train_loader.dataset)
        return super().num_examples(dataloader)

    def get_eval_dataloader(self, eval_dataset: Any = None) -> Any:
        own: Any = self.eval_dataset
        if isinstance(eval_dataset, str):
            return self._evaluation_loader(own[eval_dataset])
        return self._evaluation_loader(own if eval_dataset is None else eval_dataset)

    def get_test_dataloader(self, test_dataset: Any) -> Any:
        loader = self._evaluation_loader(test_dataset)
        loader.needs_all_samples = True
        return loader

    def evaluation_loop(self, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        loop = functools.partial(super().evaluation_loop, dataloader, *args, **kwargs)
        if not isinstance(dataloader, _EvaluationLoader):
            return loop()
        self.gather_function = functools.partial(recursively_apply, dataloader.gather)
        # The loss of a batch must not depend on the tokens that other ranks have in the same step.
        averages_tokens = self.args.average_tokens_across_devices
        self.args.average_tokens_across_devices = False
        try:
            return loop()
        finally:
            self.args.average_tokens_across_devices = averages_tokens

    def _evaluation_loader(self, dataset: Any) -> _EvaluationLoader:
        job = self.train_loader._job
        if job.ranks != self.args.world_size:
            raise InvalidError(
                "cannot evaluate exactly, because some ranks are not data-parallel; evaluate in "
                "another job, or override get_eval_dataloader"
            )
        batch_size = self.args.eval_batch_size
        if batch_size != 1 and not self.train_loader._is_batched:
            raise InvalidError(
                "cannot evaluate: the loader's samples are whole batches; give evaluation such a "
                "dataset too, and pass per_device_eval_batch_size=1"
            )
        limit = self.train_loader._options.max_bad_samples
        options = self.train_loader._torch_options | {"group": job.group, "max_bad_samples": limit}
        return _EvaluationLoader(dataset, batch_size, self.data_collator, self._place, options)

    def _place(self, batch: Any) -> Any:
        """Move a batch to the device, as the loaders that accelerate has prepared do."""
        accelerator = self.accelerator
        if not accelerator.device_placement:
            return batch
        return send_to_device(batch, accelerator.device, non_blocking=accelerator.non_blocking)

    def _check_evaluation(self) -> None:
        """Read a batch of each evaluation, which could otherwise fail after hours of training."""
        if isinstance(self.eval_dataset, dict):
            for name in self.eval_dataset:
                next(iter(self.get_eval_dataloader(name)), None)
        elif self.eval_dataset is not None:
            next(iter(self.get_eval_dataloader()), None)

    def _restore_loader(self, checkpoint: str) -> None:
        loader = self.train_loader
        path = os.path.join(checkpoint, TRAINER_STATE_NAME)
        state = transformers.TrainerState.load_from_json(path)
        if self.args.ignore_data_skip:
            loader.set_epoch(state.global_step // _steps(loader, self.args)["steps_per_epoch"])
            return
        saved = state.stateful_callbacks.get(_STATE_KEY)
        # Another Trainer copies the entry from the checkpoint that it resumed into all later ones.
        if saved is None or saved["global_step"] != state.global_step:
            raise InvalidError(
                f"cannot resume: {path} has no state of a loader at its step; "
                "pass ignore_data_skip=True to begin its epoch again"
            )
        # The Trainer counts steps of the optimizer, so those must stay the same, but not batches.
        loader.load_state_dict(saved["loader"] | {"global_batch_size": loader.global_batch_size})
        steps = _steps(loader, self.args)
        if saved["loader"]["size"] != len(loader.dataset):  # the loader has allowed that
            del steps["steps_per_epoch"]
        for name, value in steps.items():
            if saved[name] != value:
                raise InvalidError(
                    f"cannot resume: {name} changed from {saved[name]} to {value}, so the Trainer "
                    "would skip samples; adjust the batch size or gradient_accumulation_steps"
                )


class _TrainingBatches(torch.utils.data.Dataset[Any]):
    """Answers consecutive indices with the loader's next batches, wherever the indices begin.

    To resume, the Trainer rebuilds a PyTorch loader so that it skips indices, and older versions
    have no hook to prevent that. Skipping these has no effect on the data. The Trainer thus decides
    only how many batches it takes. Its epochs need not even be the loader's, and are not once a
    mixture's length has changed, because it derives them from the number of steps.
    """

    def __init__(self, loader: DataLoader) -> None:
        self._loader = loader
        self._expected: int | None = None
        self._batches: Iterator[Any] = iter(())

    def __len__(self) -> int:
        return len(self._loader)

    def __getitem__(self, index: int) -> Any:
        if index != self._expected:
            self._batches = itertools.chain.from_iterable(itertools.repeat(self._loader))
        self._expected = (index + 1) % len(self)
        return next(self._batches)


class _EvaluationLoader:
    """Divides the batches that one process would have among the ranks.

    A model returns only the mean loss of a batch, often over its tokens. A repeated sample cannot
    be taken out of that mean, and other batches would weight the samples differently. So the unit
    that is divided and padded is a whole batch.
    """

    needs_all_samples = False
    """Whether the caller matches results with samples by their places, as with `predict`."""

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        collate: Callable[[Any], Any],
        place: Callable[[Any], Any],
        options: dict[str, Any],
    ) -> None:
        self._place = place
        self.dataset = dataset
        self.batch_size = batch_size
        self._samples = 0  # in the latest batch, or none if it is padding
        # This loader moves the ranks to one revision, which the groups must then belong to.
        DataLoader(dataset, group=options["group"])
        indices = range(len(dataset))
        groups = (indices[start : start + batch_size] for start in indices[::batch_size])
        # As the groups' transform, `collate` would turn a batch that it fails into one bad sample.
        options = options | {"collate_fn": functools.partial(_count_and_collate, collate)}
        self._loader = DataLoader(GroupedDataset(dataset, groups), None, **options)
        self._loader._informs_accelerate = False  # its samples are not the rows of a batch

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        for samples, batch in self._loader:
            if self.needs_all_samples and self._loader.skipped:
                raise InvalidError(
                    "cannot predict with a bad sample, as all later predictions would shift; "
                    "the log names it, so leave it out with a Subset"
                )
            self._samples = 0 if self._loader.padding.item() else samples
            yield self._place(batch)

    def gather(self, result: torch.Tensor) -> torch.Tensor:
        """Concatenate the ranks' results for the latest step, without those of padding."""
        rows = result if result.ndim else result[None]
        # The Trainer repeats the loss for each sample of a full batch, even if this one is short.
        count = len(rows) if self._samples == self.batch_size else min(len(rows), self._samples)
        counts = gather(torch.tensor([count], device=rows.device)).tolist()
        shares = gather(pad_across_processes(rows.contiguous())).tensor_split(len(counts))
        return torch.cat([share[:count] for share, count in zip(shares, counts, strict=True)])


def _count_and_collate(collate: Callable[[Any], Any], samples: list[Any]) -> tuple[int, Any]:
    return len(samples), collate(samples)


class _RecordState(transformers.TrainerCallback):
    """Puts the loader's state into the Trainer's, so that no checkpoint has only one of them."""

    def __init__(self, loader: DataLoader) -> None:
        self._loader = loader

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        state.stateful_callbacks[_STATE_KEY] = {
            "loader": self._loader.state_dict(),
            "global_step": state.global_step,
            **_steps(self._loader, args),
        }


def _check_supported(arguments: Any) -> None:
    for field in dataclasses.fields(arguments):
        remedy = _UNSUPPORTED.get(field.name)
        if remedy and getattr(arguments, field.name) != field.default:
            raise InvalidError(
                f"{field.name} does not work with train_loader; omit it, and {remedy}"
            )


def _check_seed(loader: DataLoader, args: transformers.TrainingArguments) -> None:
    """Refuse a seed that would determine the order in another Trainer, unless the loader has it."""
    name = "seed" if args.data_seed is None else "data_seed"
    seed = getattr(args, name)
    is_default = seed == getattr(transformers.TrainingArguments, name)
    if loader._options.shuffle and not is_default and seed != loader._options.seed:
        raise InvalidError(
            f"{name}={seed} would not affect the order; give the loader seed={seed}, "
            f"or keep its order with data_seed={loader._options.seed}"
        )


def _step_size(loader: DataLoader, args: transformers.TrainingArguments) -> int:
    return loader.global_batch_size * args.gradient_accumulation_steps


def _steps(loader: DataLoader, args: transformers.TrainingArguments) -> dict[str, int]:
    return {
        "samples_per_step": _step_size(loader, args),
        "steps_per_epoch": math.ceil(len(loader) / args.gradient_accumulation_steps),
    }
