"""Trains under each framework, and checks the samples that the model saw.

The tests import their frameworks, because the smoke tests install only accelerate.
"""

import importlib
import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import Subset

import kvd
from kvd.torch import DataLoader, Dataset, GroupedDataset, Mixture
from ranks import flatten, gather, global_batches, run_ranks

pytestmark = [pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore")]

SAMPLES, STEP_SIZE, EPOCH_STEPS, EPOCHS = 54, 12, 5, 3
# In the middle of the second epoch, before its last batch, and after that.
RESUME_STEPS = 7, 9, 10


class Data:
    def __init__(self, url, write):
        self.url, self._write = url, write
        write({f"{i:03}": b"" for i in range(SAMPLES)})
        loader = DataLoader(self.dataset(), STEP_SIZE, shuffle=True)
        self.steps = [sorted(batch["ids"].tolist()) for _ in range(EPOCHS) for batch in loader]

    def dataset(self, **options):
        return Dataset(self.url, transform=lambda key, _: {"ids": int(key)}, **options)

    def loader(self, batch_size, **options):
        return DataLoader(
            self.dataset(), batch_size, shuffle=True, group=dist.group.WORLD, **options
        )

    def grow(self):
        self._write({f"-{i}": b"" for i in range(1, 30)})

    def check_resumed(self, results, steps):
        """Check each rank's list of the batches that it saw after resuming at each of `steps`."""
        for step, shares in zip(steps, zip(*results, strict=True), strict=True):
            assert global_batches(shares) == self.steps[step:], step


def mixture(is_changed):
    """Return a mixture of SAMPLES, or a longer one with other weights and another dataset."""
    datasets = [[{"ids": i} for i in range(first, first + 300)] for first in (0, 1000, 2000)]
    if is_changed:
        return Mixture(datasets, [1, 1, 2], samples=8 * STEP_SIZE)
    return Mixture(datasets[:2], [3, 1], samples=SAMPLES)


def check_continued(before, after):
    """Check that a job saw the start of each dataset's order, across the change of `mixture`."""
    loader = DataLoader(mixture(is_changed=True), 100, shuffle=True)
    order = flatten(batch["ids"] for _ in range(12) for batch in loader)
    for dataset in range(3):
        seen = [i for i in flatten(before + after) if i // 1000 == dataset]
        expected = [i for i in order if i // 1000 == dataset]
        assert seen and seen == expected[: len(seen)]


@pytest.fixture
def data(origin, key, write):
    return Data(f"file://{origin}/{key}", write)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.seen = []

    def forward(self, ids):
        self.seen.append(ids.tolist())
        return {"loss": (self.weight * ids).mean()}


def test_accelerate(data, tmp_path):
    from accelerate import Accelerator

    def train(step=0, workers=0):
        accelerator, model = Accelerator(cpu=True), Model()
        loader = data.loader(STEP_SIZE // accelerator.num_processes, num_workers=workers)
        replica, loader = accelerator.prepare(model, loader)
        accelerator.register_for_checkpointing(loader)
        next(iter(loader))
        for wrap in accelerator.skip_first_batches, accelerator.prepare_data_loader:
            with pytest.raises(AttributeError, match="register_for_checkpointing"):
                wrap(loader)
        if step:
            accelerator.load_state(tmp_path / str(step))
        for _ in range(loader.epoch, EPOCHS):
            for batch in loader:
                accelerator.backward(replica(**batch)["loss"])
                if not step and len(model.seen) in RESUME_STEPS:
                    accelerator.save_state(tmp_path / str(len(model.seen)))
        return model.seen

    assert global_batches(run_ranks(2, train, 0, 2)) == data.steps
    data.grow()
    data.check_resumed(run_ranks(3, lambda: list(map(train, RESUME_STEPS))), RESUME_STEPS)


def test_trainer(data, tmp_path):
    import transformers

    from kvd.transformers import Trainer

    def arguments(batch_size, **options):
        return transformers.TrainingArguments(
            tmp_path,
            use_cpu=True,
            num_train_epochs=EPOCHS,
            per_device_train_batch_size=batch_size,
            disable_tqdm=True,
            report_to="none",
            **options,
        )

    def train(batch_size, step=0, workers=0, **options):
        model, loader = Model(), data.loader(batch_size, num_workers=workers)
        saving = {"save_strategy": "no"} if step else {"save_steps": 1}
        trainer = Trainer(model, arguments(batch_size, **saving, **options), train_loader=loader)
        trainer.train(f"{tmp_path}/checkpoint-{step}" if step else None)
        return model.seen

    def in_order(batches):
        return flatten(map(flatten, zip(*gather(batches), strict=True)))

    def resume():
        for batch_size, accumulation in (6, 1), (4, 2):
            with pytest.raises(kvd.InvalidError, match="would skip samples"):
                train(batch_size, 7, gradient_accumulation_steps=accumulation)
        with pytest.raises(kvd.InvalidError, match="expects 12 samples"):
            Trainer(Model(), arguments(4), train_loader=data.loader(2)).train()
        with pytest.raises(kvd.InvalidError, match="revision="):
            transformers.Trainer(Model(), arguments(4), train_dataset=data.dataset()).train()
        runs = [train(4, step) for step in RESUME_STEPS]
        assert in_order(train(2, 7, gradient_accumulation_steps=2)) == in_order(runs[0])
        return runs

    assert global_batches(run_ranks(2, train, 6, 0, 2)) == data.steps
    data.grow()
    data.check_resumed(run_ranks(3, resume), RESUME_STEPS)


def test_trainer_changes_its_mixture_and_refuses_what_cannot_work(tmp_path):
    import transformers

    from kvd.transformers import Trainer

    def arguments(**options):
        usual = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 3}
        return transformers.TrainingArguments(
            tmp_path, use_cpu=True, disable_tqdm=True, report_to="none", **usual, **options
        )

    def loader(is_changed=False):
        return DataLoader(mixture(is_changed), 4, shuffle=True, allow_mixture_change=True)

    def train(step, last_step, is_changed, **options):
        model = Model()
        args = arguments(max_steps=last_step, save_steps=1, **options)
        trainer = Trainer(model, args, train_loader=loader(is_changed))
        next(iter(trainer.get_train_dataloader()))
        trainer.train(f"{tmp_path}/checkpoint-{step}" if step else None)
        assert trainer.state.global_step == last_step
        return model.seen

    def run():
        for step in 3, 5, 7:
            before = train(0, step, is_changed=False)
            check_continued(before, train(step, 11, True) + train(11, 18, True))

        for name in "seed", "data_seed", "dataloader_num_workers", "dataloader_drop_last":
            with pytest.raises(kvd.InvalidError, match=name):
                Trainer(Model(), arguments(**{name: 99}), train_loader=loader())
        with pytest.raises(kvd.InvalidError, match="eval_use_gather_object"):
            Trainer(Model(), arguments(eval_use_gather_object=True), train_loader=loader())
        with pytest.raises(kvd.InvalidError, match="collate_fn"):
            Trainer(Model(), arguments(), train_loader=loader(), data_collator=list)
        with_url = arguments()
        with_url.output_dir = "s3://bucket/run"
        with pytest.raises(kvd.InvalidError, match="mount it"):
            Trainer(Model(), with_url, train_loader=loader())
        with pytest.raises(TypeError, match="map-style"):
            Trainer(
                Model(), arguments(), train_loader=loader(), eval_dataset={"a": iter(())}
            ).train()

        args = arguments(max_steps=8, save_steps=1)
        other = transformers.Trainer(Model(), args, train_dataset=mixture(is_changed=False))
        other.train(f"{tmp_path}/checkpoint-7")
        with pytest.raises(kvd.InvalidError, match="no state of a loader"):
            train(8, 10, is_changed=False)
        second_epoch = before[len(loader()) :]
        assert train(8, 10, is_changed=False, ignore_data_skip=True) == second_epoch

    run_ranks(1, run)


def test_trainer_with_whole_batches_and_bad_samples(tmp_path):
    import transformers

    from kvd.transformers import Trainer

    class Numbers(list):
        def __getitem__(self, index):
            if index == 4:
                raise ValueError("damaged")
            return index

    class StopEpoch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_epoch_stop = state.global_step == 2

    groups = [[0], [1, 2], [3, 4, 5], [6, 7, 8, 9], [10], [11, 12]]
    batches = GroupedDataset(Numbers(range(13)), groups, lambda ids: {"ids": torch.tensor(ids)})

    def trainer(eval_batch_size=1, **options):
        arguments = transformers.TrainingArguments(
            tmp_path,
            use_cpu=True,
            num_train_epochs=2,
            per_device_train_batch_size=1,
            per_device_eval_batch_size=eval_batch_size,
            save_strategy="no",
            disable_tqdm=True,
            report_to="none",
        )
        loader = DataLoader(batches, None, True, group=dist.group.WORLD, max_bad_samples=1)
        return Trainer(Model(), arguments, train_loader=loader, eval_dataset=batches, **options)

    def run():
        with pytest.raises(kvd.InvalidError, match="per_device_eval_batch_size=1"):
            trainer(eval_batch_size=2).train()
        stopped = trainer(callbacks=[StopEpoch()])
        stopped.train()
        finished = trainer()
        finished.train()
        assert stopped.model.seen == finished.model.seen[:2] + finished.model.seen[3:]
        finished.evaluate()
        with pytest.raises(kvd.InvalidError, match="predictions would shift"):
            list(finished.get_test_dataloader(Subset(batches, [2, 2])))
        finished.data_collator = lambda samples: 1 // 0
        with pytest.raises(ZeroDivisionError):
            next(iter(finished.get_eval_dataloader(range(2))))
        return finished.model.seen

    good = [[i for i in group if i != 4] for group in groups]
    assert sorted(batch for seen in run_ranks(2, run) for batch in seen) == sorted(good * 3)


def test_lightning(data, tmp_path):
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import ModelParallelStrategy

    from kvd.lightning import DataModule

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def configure_model(self):
            pass  # ModelParallelStrategy requires it

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def validation_step(self, batch):
            pass

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0)

    class WithValidation(DataModule):
        def val_dataloader(self):
            return DataLoader(range(13), group=self.group, ignore_padding=True)

    def train(batch_size, checkpoint=None, workers=0, **options):
        module = Module()
        trainer = lightning.Trainer(
            accelerator="cpu",
            devices=dist.get_world_size(),
            max_epochs=EPOCHS,
            logger=False,
            enable_checkpointing="callbacks" in options,
            enable_progress_bar=False,
            enable_model_summary=False,
            **options,
        )
        loaders = WithValidation(
            data.dataset(), batch_size=batch_size, shuffle=True, num_workers=workers
        )
        trainer.fit(module, loaders, ckpt_path=checkpoint and tmp_path / f"{checkpoint}.ckpt")
        if "max_steps" in options and not checkpoint:
            trainer.save_checkpoint(tmp_path / "stopped.ckpt")
        return module.model.seen

    def start():
        train(6, max_steps=7)
        moments = {
            "batch": {"every_n_train_steps": 1},
            "epoch": {"every_n_epochs": 2, "save_on_train_epoch_end": True},
            "validation": {"every_n_epochs": 1, "save_on_train_epoch_end": False},
        }
        callbacks = [
            ModelCheckpoint(tmp_path, name + "-{step}", save_top_k=-1, **when)
            for name, when in moments.items()
        ]
        return train(6, workers=2, callbacks=callbacks)

    def train_in_pairs():
        strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=2)
        return train(6, strategy=strategy)

    checkpoints = {f"batch-step={step}": step for step in RESUME_STEPS}
    checkpoints |= {"epoch-step=10": 10, "validation-step=10": 10}

    def resume():
        with pytest.raises(kvd.InvalidError, match="global batch size changed from 12 to 18"):
            train(6, "batch-step=7")
        return [train(4, name) for name in checkpoints]

    def resume_after_stop():
        return train(STEP_SIZE, "stopped", max_steps=2 * EPOCH_STEPS)

    shares = run_ranks(2, start)
    assert global_batches(shares) == data.steps
    assert run_ranks(4, train_in_pairs) == [shares[0], shares[0], shares[1], shares[1]]
    data.grow()
    data.check_resumed(run_ranks(3, resume), checkpoints.values())
    assert global_batches(run_ranks(1, resume_after_stop)) == data.steps[7 : 2 * EPOCH_STEPS]


def test_lightning_resumes_with_other_data_modules(tmp_path):
    from lightning.pytorch.callbacks import ModelCheckpoint

    from kvd.lightning import DataModule
    from lightning_job import Recorder, quiet_trainer

    class Renamed(DataModule):
        def state_dict(self):
            return {"other": 1}

    def collate(samples):
        return torch.tensor([sample["ids"] for sample in samples])

    def train(dataset, checkpoint=None, **options):
        kind = Renamed if checkpoint else DataModule
        data = kind(
            dataset,
            batch_size=STEP_SIZE,
            shuffle=True,
            allow_mixture_change=True,
            collate_fn=collate,
        )
        module, path = Recorder(), checkpoint and tmp_path / f"{checkpoint}.ckpt"
        quiet_trainer(max_epochs=EPOCHS, **options).fit(module, data, ckpt_path=path)
        return module.seen

    def saver(name, **when):
        return ModelCheckpoint(tmp_path, name + "-{step}", save_top_k=-1, **when)

    def run():
        old, new = mixture(is_changed=False), mixture(is_changed=True)
        whole = train(old, callbacks=[saver("batch", every_n_train_steps=1), saver("epoch")])
        for name, step, left in ("batch", 7, 6 + 8), ("batch", 10, 8), ("epoch", 10, 8):
            assert train(old, f"{name}-step={step}") == whole[step:], (name, step)
            after = train(new, f"{name}-step={step}")
            assert len(after) == left, (name, step)
            check_continued(whole[:step], after)
        with pytest.raises(kvd.InvalidError, match="more samples"):
            train(Mixture(old.datasets, old.weights, samples=20), "batch-step=7")

        savers = [saver("limited", every_n_train_steps=1), saver("limited-epoch")]
        limited = train(old, limit_train_batches=2, callbacks=savers)
        assert limited == whole[0:2] + whole[5:7] + whole[10:12]
        for name, step in ("limited", 2), ("limited", 3), ("limited-epoch", 2):
            after = train(old, f"{name}-step={step}", limit_train_batches=2)
            assert after == limited[step:], (name, step)

        other = quiet_trainer(max_epochs=1, callbacks=saver("other"))
        other.fit(Recorder(), torch.utils.data.DataLoader(range(2)))
        with pytest.raises(kvd.InvalidError, match="no state of a loader"):
            train(old, "other-step=2")

    run_ranks(1, run)


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_lightning_ends_epochs_early(tmp_path, package):
    from kvd.lightning import DataModule

    lightning = importlib.import_module(package)
    loader = DataLoader(range(SAMPLES), STEP_SIZE, shuffle=True)
    whole = [batch.tolist() for _ in range(EPOCHS) for batch in loader]

    class Module(lightning.LightningModule):
        def __init__(self, batches_per_epoch=None):
            super().__init__()
            self.model = Model()
            self._batches_per_epoch = batches_per_epoch

        def on_train_batch_start(self, batch, batch_idx):
            return -1 if batch_idx == self._batches_per_epoch else None

        def training_step(self, batch):
            return self.model(batch)["loss"]

        def validation_step(self, batch):
            raise AssertionError("the data module has no validation loader")

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0)

    def run():
        data = DataModule(range(SAMPLES), batch_size=STEP_SIZE, shuffle=True)

        def train(checkpoint=None, save=None, batches_per_epoch=None, data=data, **options):
            trainer = lightning.Trainer(
                accelerator="cpu",
                logger=False,
                enable_checkpointing="callbacks" in options,
                enable_progress_bar=False,
                enable_model_summary=False,
                **options,
            )
            module = Module(batches_per_epoch)
            trainer.fit(module, data, ckpt_path=checkpoint and tmp_path / f"{checkpoint}.ckpt")
            if save:
                trainer.save_checkpoint(tmp_path / f"{save}.ckpt")
            return module.model.seen

        overfitted = train(overfit_batches=2, max_epochs=EPOCHS)
        assert overfitted == overfitted[:2] * EPOCHS
        assert train(batches_per_epoch=2, max_epochs=2) == whole[0:2] + whole[5:7]

        assert train(limit_train_batches=1, max_epochs=5)[:EPOCHS] == whole[::EPOCH_STEPS]

        class Preview(lightning.Callback):
            def on_fit_start(self, trainer, module):
                list(itertools.islice(data.loader, 3))

        callbacks = [Preview(), lightning.callbacks.ModelCheckpoint(tmp_path)]
        assert train(max_epochs=EPOCHS, callbacks=callbacks) == whole

        stock = torch.utils.data.DataLoader(range(SAMPLES), STEP_SIZE)
        for steps in 2, 4, 5, 7:
            train(save="stock", max_steps=steps, data=stock)
            left = len(train("stock", max_epochs=EPOCHS, data=stock))
            saver = lightning.callbacks.ModelCheckpoint(tmp_path, f"during{steps}")
            assert train(save="after", max_steps=steps, callbacks=saver) == whole[:steps]
            for checkpoint in f"during{steps}", "after":
                assert train(checkpoint, max_epochs=EPOCHS) == whole[-left:], (checkpoint, steps)
        assert train("after", save="again", max_steps=12) == whole[7:12]
        assert train("again", max_steps=len(whole)) == whole[12:]

        class Stop(lightning.Callback):
            def on_train_batch_end(self, trainer, *args):
                trainer.should_stop = trainer.global_step == 7  # as the callback for max_time does

        callbacks = [Stop(), lightning.callbacks.ModelCheckpoint(tmp_path, "stopped")]
        assert train(save="after", max_epochs=EPOCHS, callbacks=callbacks) == whole[:7]
        assert train("after", max_epochs=EPOCHS) == whole[7:]

    run_ranks(1, run)


def test_lightning_starts_the_ranks(data, tmp_path):
    script = Path(__file__).with_name("lightning_job.py")
    command = sys.executable, script, data.url, str(STEP_SIZE), str(EPOCHS)
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    assert global_batches(json.loads((tmp_path / "seen.json").read_text())) == data.steps


@pytest.mark.parametrize("step", [5, 7])
def test_lightning_repeats_an_interrupted_step(data, tmp_path, step):
    from lightning.pytorch.callbacks import OnExceptionCheckpoint

    from lightning_job import Recorder, fit

    def train():
        first = Recorder(fail_at=step)
        saver = OnExceptionCheckpoint(tmp_path)
        with pytest.raises(InterruptedError):
            fit(first, data.url, STEP_SIZE, max_epochs=EPOCHS, callbacks=saver)
        second = Recorder()
        fit(second, data.url, STEP_SIZE, saver.ckpt_path, max_epochs=EPOCHS)
        return first.seen + second.seen

    assert global_batches(run_ranks(1, train)) == data.steps


def test_lightning_refuses_to_skip_an_interrupted_last_step(data, tmp_path):
    from lightning.pytorch.callbacks import OnExceptionCheckpoint

    from lightning_job import Recorder, fit

    def train():
        saver = OnExceptionCheckpoint(tmp_path)
        with pytest.raises(InterruptedError):
            fit(Recorder(fail_at=EPOCH_STEPS - 1), data.url, STEP_SIZE, callbacks=saver)
        with pytest.raises(kvd.InvalidError, match="earlier checkpoint"):
            fit(Recorder(), data.url, STEP_SIZE, saver.ckpt_path, max_epochs=EPOCHS)

    run_ranks(1, train)
