"""The training job of test_frameworks.py. Usage: framework_job.py PREFIX DIRECTORY CASE...

Importing the frameworks takes much longer than training, so one launch runs many cases. Each case
trains for three epochs and saves a checkpoint on the way. It then resumes from that checkpoint with
new objects. Each rank writes the sample IDs that its model saw to DIRECTORY.
"""

import itertools
import json
import os
import sys
import warnings
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import kvd
import kvd.torch

EPOCHS, BATCH_SIZE = 3, 10
MID_EPOCH, END_OF_EPOCH = 2, None  # after how many steps of the second epoch to save


@dataclass(frozen=True)
class Case:
    framework: str
    sampler: str  # "kvd" for kvd.torch.Sampler, "stock" for whatever the framework uses
    workers: int
    options: tuple[str, ...] = ()
    save_after: int | None = MID_EPOCH
    launcher: str = "torchrun"

    def __str__(self):
        resume = f"step_{self.save_after}" if self.save_after else "end_of_epoch"
        parts = self.launcher, self.framework, self.sampler, f"{self.workers}_workers"
        return "-".join([*parts, *self.options, resume])

    # The frameworks have these faults with any dataset. docs/guides/python.md describes them.

    @property
    def resumes_at_wrong_place(self):
        return "dispatch_batches" in self.options and self.save_after is not None

    @property
    def resumes_with_first_order(self):
        return self.framework == "lightning" and self.workers > 0 and self.save_after is None


def subsets(*names):
    return [c for n in range(len(names) + 1) for c in itertools.combinations(names, n)]


def all_cases():
    for workers, save_after in itertools.product([0, 2], [MID_EPOCH, END_OF_EPOCH]):
        for options in subsets("stateful"):
            yield Case("ddp", "kvd", workers, options, save_after)
        yield Case("trainer", "stock", workers, (), save_after)
        yield Case("lightning", "kvd", workers, ("stateful",), save_after, "python")
    for options in subsets("stateful"):
        yield Case("ddp", "kvd", 2, (*options, "persistent"))
    for options in ("dispatch_batches",), ("split_batches",), ("persistent",):
        yield Case("trainer", "stock", 2, options)

    yield Case("trainer", "stock", 2, ("dispatch_batches",), END_OF_EPOCH)
    yield Case("accelerate", "kvd", 2, ("dispatch_batches",), END_OF_EPOCH)

    for options in subsets("split_batches", "dispatch_batches", "use_stateful_dataloader"):
        for extra in subsets("uneven_batches", "use_seedable_sampler"):
            # Without a seedable sampler, accelerate cannot repeat the order of an epoch.
            save_after = MID_EPOCH if "use_seedable_sampler" in extra else END_OF_EPOCH
            yield Case("accelerate", "stock", 0, options + extra, save_after)
            yield Case("accelerate", "kvd", 0, options + extra)
        yield Case("accelerate", "stock", 2, (*options, "use_seedable_sampler"))
        yield Case("accelerate", "kvd", 2, options)

    # Lightning can resume in mid-epoch only with a stateful loader.
    for sampler, workers in itertools.product(["stock", "kvd"], [0, 2]):
        yield Case("lightning", sampler, workers, (), END_OF_EPOCH, "python")
    for workers in 0, 2:  # a checkpoint after the last step of an epoch must not lose the next one
        yield Case("lightning", "kvd", workers, ("stateful",), 6, "python")
    yield Case("lightning", "stock", 2, (), END_OF_EPOCH)
    yield Case("lightning", "kvd", 2, ("stateful", "persistent"))


CASES = list(all_cases())


def decode(key, data):
    assert data == key.encode() * 30
    return {"ids": int(key[-3:])}


class Model(torch.nn.Module):
    """Records the IDs in each batch, and the point at which the checkpoint was saved."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.epoch = 0
        self.steps = []
        self.saved_steps = None

    def forward(self, ids):
        self.steps.append((self.epoch, ids.tolist()))
        return {"loss": (self.weight * ids).mean()}

    def should_save(self, case, epoch_ended):
        """Report whether to save now. Call it after each step and at the end of each epoch."""
        done = sum(epoch == 1 for epoch, _ in self.steps)
        is_due = epoch_ended if case.save_after is None else done == case.save_after
        if self.epoch != 1 or self.saved_steps is not None or not is_due:
            return False
        self.saved_steps = len(self.steps)
        return True


def make_loader(case, dataset):
    loader = StatefulDataLoader if "stateful" in case.options else DataLoader
    order = {"sampler": kvd.torch.Sampler(dataset)} if case.sampler == "kvd" else {"shuffle": True}
    persistent = "persistent" in case.options
    return loader(
        dataset, BATCH_SIZE, num_workers=case.workers, persistent_workers=persistent, **order
    )


def train_ddp(case, dataset, directory, resume):
    loader = make_loader(case, dataset)
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    model, first_epoch, path = Model(), 0, directory / "state.pt"
    replica = torch.nn.parallel.DistributedDataParallel(model)
    stateful = "stateful" in case.options

    def save(next_epoch, samples):
        if dist.get_rank() == 0:  # the state is valid for every rank
            state = loader.state_dict() if stateful else loader.sampler.state_after(samples)
            torch.save((next_epoch, state), path)

    if resume:
        first_epoch, state = torch.load(path)
        (loader.load_state_dict if stateful else loader.sampler.resume)(state)
    for model.epoch in range(first_epoch, EPOCHS):
        loader.sampler.set_epoch(model.epoch)
        for step, batch in enumerate(loader, 1):
            replica(**batch)["loss"].backward()
            if not resume and model.should_save(case, epoch_ended=False):
                save(model.epoch, step * BATCH_SIZE)
        if not resume and model.should_save(case, epoch_ended=True):
            save(model.epoch + 1, step * BATCH_SIZE)
    return model


def accelerate_settings(case):
    names = "split_batches", "dispatch_batches", "use_seedable_sampler", "use_stateful_dataloader"
    settings = {name: name in case.options for name in names}
    return settings | {"even_batches": "uneven_batches" not in case.options}


def train_accelerate(case, dataset, directory, resume):
    from accelerate import Accelerator, DataLoaderConfiguration

    # Only accelerate's own sampler may depend on the ranks having the same seed.
    torch.manual_seed(resume if case.sampler == "stock" else int(os.environ["RANK"]))
    config = DataLoaderConfiguration(data_seed=0, **accelerate_settings(case))
    accelerator = Accelerator(cpu=True, dataloader_config=config)
    loader = accelerator.prepare(make_loader(case, dataset))
    model, first_epoch, skip = Model(), 0, 0  # not prepared, because ranks may take uneven steps
    if resume and case.save_after is None:
        first_epoch = 2
    elif resume and config.use_stateful_dataloader:
        first_epoch = 1
        accelerator.load_state(directory)
    elif resume:
        first_epoch, skip = 1, case.save_after
    for model.epoch in range(first_epoch, EPOCHS):
        loader.set_epoch(model.epoch)
        for batch in accelerator.skip_first_batches(loader, skip) if skip else loader:
            model(**batch)
            if not resume and model.should_save(case, epoch_ended=False):
                accelerator.save_state(directory)
        model.should_save(case, epoch_ended=True)
        skip = 0
    return model


def train_trainer(case, dataset, directory, resume):
    import transformers

    model = Model()

    class Progress(transformers.TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            model.epoch = int(state.epoch)

        def on_step_end(self, args, state, control, **_):
            control.should_save = not resume and model.should_save(case, state.epoch == 2)

    arguments = transformers.TrainingArguments(
        directory,
        use_cpu=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH_SIZE,
        dataloader_num_workers=case.workers,
        dataloader_persistent_workers="persistent" in case.options,
        accelerator_config=dict.fromkeys(set(case.options) - {"persistent"}, True),
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=dataset, callbacks=[Progress])
    trainer.train(resume_from_checkpoint=resume)
    return model


def train_lightning(case, dataset, directory, resume):
    import lightning

    model, path = Model(), directory / "state.ckpt"

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            model.epoch = self.current_epoch
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_):
            if not resume and model.should_save(case, epoch_ended=False):
                self.trainer.save_checkpoint(path)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0)

    class EpochCheckpoint(lightning.pytorch.callbacks.ModelCheckpoint):
        def on_train_epoch_end(self, trainer, module):
            if not resume and model.should_save(case, epoch_ended=True):
                trainer.save_checkpoint(path)

    loader = make_loader(case, dataset)  # for the first case, before the other rank exists
    lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
        max_epochs=EPOCHS,
        callbacks=EpochCheckpoint(directory, save_top_k=0),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), loader, ckpt_path=path if resume else None)
    return model


def main(prefix, directory, *names):
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", "kvd.torch.Sampler is repeating")
    client = kvd.Client()
    for case in CASES:
        if str(case) not in names:
            continue
        train, models = globals()[f"train_{case.framework}"], []
        output = Path(directory, str(case))
        output.mkdir(exist_ok=True)
        for resume in False, True:
            models.append(train(case, kvd.torch.Dataset(client, prefix, decode), output, resume))
            dist.barrier()
        first, resumed = models
        runs = {"first": first.steps, "resumed": first.steps[: first.saved_steps] + resumed.steps}
        (output / f"rank{dist.get_rank()}.json").write_text(json.dumps(runs))


if __name__ == "__main__":
    main(*sys.argv[1:])
