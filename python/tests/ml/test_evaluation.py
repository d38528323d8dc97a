"""Evaluates as the guide says under each framework, and compares with one process's metric."""

import inspect
import itertools

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import Subset

import kvd
from guide import run_example
from kvd._loader.padding import InexactMetricError
from kvd.torch import DataLoader, Dataset, Mixture
from ranks import flatten, run_ranks

pytestmark = [pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore")]

RANKS, BATCH_SIZE = 2, 4
# The second rank's last batch has only padding, some or none. With one sample, it has no other.
SIZES = 33, 31, 32, 1
GUIDE_SIZES = 513, 511, 512, 37  # for the batch sizes of the guides


def labeled(size):
    """Return samples of which `classifier` gets every third right, including the repeated first."""
    return [(torch.tensor([1.0, 0.0]), int(i % 3 > 0)) for i in range(size)]


def classifier():
    model = torch.nn.Linear(2, 2, bias=False)
    torch.nn.init.eye_(model.weight)
    return model


def check_accuracy(evaluate, sizes=SIZES, ranks=RANKS):
    def run():
        options = {"group": dist.group.WORLD}
        return [float(evaluate(DataLoader(labeled(n), BATCH_SIZE, **options))) for n in sizes]

    expected = [len(range(0, size, 3)) / size for size in sizes]
    assert run_ranks(ranks, run) == [pytest.approx(expected)] * ranks


def is_refused(consume, size=33, **options):
    line = inspect.currentframe().f_lineno + 1
    loader = DataLoader(range(size), BATCH_SIZE, group=dist.group.WORLD, **options)
    try:
        consume(loader)
    except kvd.InvalidError as error:
        for text in f"{__file__}:{line} ", "padding=False", "ignore_padding=True":
            assert text in str(error)
        assert [loader.padding for _ in loader], "the loader must stay usable"
        return True
    return False


def test_a_metric_that_counts_padding_is_refused_on_every_rank():
    def evaluate(loader):
        for batch in loader:
            dist.all_reduce(batch.sum())

    def take_two_batches(loader):
        torch.optim.SGD(classifier().parameters()).step()  # earlier training is no excuse
        batches = iter(loader)
        next(batches)
        with pytest.raises(kvd.InvalidError):
            next(batches)
        next(batches)  # nor is catching the error

    def read_last(loader):
        return [loader.padding for step, _ in enumerate(loader, 1) if step == len(loader)]

    def forget_later(loader):
        assert [loader.padding for _ in loader]
        evaluate(loader)

    def run():
        assert [is_refused(evaluate, size) for size in SIZES] == [True, True, False, True]
        assert is_refused(take_two_batches)
        assert is_refused(read_last)
        assert is_refused(forget_later)

    run_ranks(RANKS, run)


@pytest.mark.parametrize("reads_padding", [False, True])
def test_a_counted_pass_of_one_batch_fails_at_exit(reads_padding):
    def run():
        loader = DataLoader(range(3), BATCH_SIZE, group=dist.group.WORLD)
        steps = len(loader)
        if dist.get_rank() == 0:
            next(iter(loader))
        return [reads_padding and loader.padding for _ in itertools.islice(loader, steps)]

    run_ranks(RANKS, run, exit_code=0 if reads_padding else 1)


def test_a_data_module_is_set_up_for_testing_without_a_trainer():
    import kvd.lightning

    data = kvd.lightning.DataModule(range(3))
    data.setup("test")
    assert not hasattr(data, "loader")


def test_passes_that_are_not_distorted_by_padding_are_accepted():
    def train(loader):
        optimizer = torch.optim.SGD(classifier().parameters())
        for _ in range(2):
            for _ in loader:
                optimizer.step()

    def look_and_evaluate(loader):
        if dist.get_rank() == 0:
            next(iter(loader))
        return [loader.padding for _ in loader]

    def run():
        for size in SIZES:
            for consume in train, look_and_evaluate:
                assert not is_refused(consume, size)
        for option in "shuffle", "drop_last", "ignore_padding":
            assert not is_refused(list, **{option: True})
        assert not is_refused(list, padding=False)

        class Damaged(list):
            def __getitem__(self, index):
                return 1 // index

        loader = DataLoader(Damaged(range(32)), 4, group=dist.group.WORLD, max_bad_samples=1)
        assert len(flatten(loader)) == 16

    run_ranks(RANKS, run)


def test_watching_optimizers_does_not_recompile_them():
    def run():
        model = classifier()
        optimizer = torch.optim.SGD(model.parameters())
        step = torch.compile(lambda: optimizer.step(), backend="eager")
        with torch._dynamo.config.patch(error_on_recompile=True):
            for _ in DataLoader(range(33), BATCH_SIZE, group=dist.group.WORLD):
                model(torch.ones(2)).sum().backward()
                step()

    run_ranks(RANKS, run)


def test_lightning_refuses_a_test_set_before_training():
    import kvd.lightning
    from lightning_job import Recorder, quiet_trainer

    def run():
        trainer = quiet_trainer(devices=RANKS, max_epochs=1)
        data = kvd.lightning.DataModule(range(RANKS), test_dataset=range(RANKS + 1))
        with pytest.raises(kvd.InvalidError, match=r"override DataModule\.test_dataloader"):
            trainer.fit(Recorder(), datamodule=data)
        assert trainer.global_step == 0

    run_ranks(RANKS, run)


def test_lightning_refuses_to_log_padding_at_the_start():
    import kvd.lightning
    from lightning_job import Recorder, quiet_trainer

    class Data(kvd.lightning.DataModule):
        def val_dataloader(self):
            return DataLoader(range(self.size), BATCH_SIZE, group=self.group)

        test_dataloader = val_dataloader

    class Module(Recorder):
        def validation_step(self, batch):
            self.seen.append(batch)
            self.log("mean", batch.float().mean(), sync_dist=True)

        test_step = validation_step

    def run():
        stages = ("fit", 2), ("fit", 1), ("validate", 0), ("test", 0)
        for (stage, sanity_steps), size in itertools.product(stages, [37, 3]):
            trainer = quiet_trainer(devices=RANKS, max_epochs=1, num_sanity_val_steps=sanity_steps)
            module, data = Module(), Data(range(RANKS), shuffle=True)
            data.size = size
            with pytest.raises(kvd.InvalidError, match=rf"{__file__}.*padding=False"):
                getattr(trainer, stage)(module, datamodule=data)
            assert (len(module.seen), trainer.global_step) == (1, 0)

    run_ranks(RANKS, run)


def test_frameworks_may_train_without_stepping_for_the_first_batch():
    from accelerate import Accelerator

    from lightning_job import Recorder, quiet_trainer

    def with_accelerate(loader):
        accelerator, model = Accelerator(cpu=True), classifier()
        for _ in loader:
            accelerator.backward(model(torch.ones(2)).sum())

    def with_lightning(loader):
        trainer = quiet_trainer(devices=RANKS, max_epochs=1, accumulate_grad_batches=3)
        trainer.fit(Recorder(), loader)

    def run():
        assert not is_refused(with_accelerate)
        assert not is_refused(with_lightning)
        assert is_refused(list)

    run_ranks(RANKS, run)


def test_lightning_trains_without_shuffling():
    import kvd.lightning
    from lightning_job import Recorder, quiet_trainer

    def run():
        mixture = Mixture([range(100), range(11)], [1, 1])
        for dataset, options in (range(3), {}), (mixture, {"overfit_batches": 1}):
            trainer = quiet_trainer(devices=RANKS, max_epochs=2, **options)
            trainer.fit(Recorder(), kvd.lightning.DataModule(dataset, batch_size=BATCH_SIZE))
            assert trainer.global_step == 2

    run_ranks(RANKS, run)


@pytest.mark.usefixtures("fsdp_on_cpus")
@pytest.mark.parametrize("ranks", [2, 3])
def test_plain_loop_with_fsdp(ranks):
    @torch.no_grad()
    def evaluate(loader):
        # Only an inner module gathers its weights in every step.
        model = torch.nn.Sequential(classifier())
        mesh = init_device_mesh("cpu", (ranks,))
        for module in model[0], model:
            fully_shard(module, mesh=mesh)
        return run_example("evaluate", model=model, validation=loader.dataset)["accuracy"]

    check_accuracy(evaluate, GUIDE_SIZES, ranks)


def test_accelerate():
    from accelerate import Accelerator

    @torch.no_grad()
    def evaluate(loader):
        accelerator = Accelerator(cpu=True)
        model = accelerator.prepare(classifier())
        results = []
        for images, labels in loader:
            hits = model(images).argmax(1) == labels
            results.append(accelerator.gather_for_metrics(hits))
        return torch.cat(results).float().mean()

    check_accuracy(evaluate)


def test_gather_for_metrics_is_as_with_the_loader_of_accelerate(caplog):
    from accelerate import Accelerator

    def run():
        accelerator, options = Accelerator(cpu=True), {"group": dist.group.WORLD}

        def gather_all(loader):
            rows = []
            for batch in loader:
                next(iter(DataLoader(range(4), **options)))  # another pass begins and is abandoned
                rows += accelerator.gather_for_metrics(batch).tolist()
            return rows

        for size in range(1, 26):
            theirs = accelerator.prepare(torch.utils.data.DataLoader(range(size), BATCH_SIZE))
            ours = DataLoader(range(size), BATCH_SIZE, **options)
            assert gather_all(ours) == gather_all(theirs) == list(range(size))
            shuffled = DataLoader(range(size), BATCH_SIZE, shuffle=True, **options)
            assert sorted(gather_all(shuffled)) == list(range(size))
            assert len(accelerator.gather_for_metrics(torch.zeros(BATCH_SIZE))) == 3 * BATCH_SIZE
        assert "loader.padding" not in caplog.text

    run_ranks(3, run)


@pytest.mark.parametrize("bad", [0, 9])
@pytest.mark.parametrize("shuffle", [False, True])
def test_gather_for_metrics_refuses_to_count_replacements(bad, shuffle):
    from accelerate import Accelerator

    class Samples(list):
        def __getitem__(self, index):
            return index + 0 // (index - bad)

    def run():
        accelerator = Accelerator(cpu=True)
        loader = DataLoader(Samples(range(10)), BATCH_SIZE, shuffle, max_bad_samples=1)
        with pytest.raises(InexactMetricError):
            [accelerator.gather_for_metrics(batch) for batch in loader]
        results = []
        for batch in loader:
            run_example(
                "gather", accelerator=accelerator, loader=loader, hits=batch, results=results
            )
        return sorted(flatten(results))

    assert run_ranks(1, run) == [[i for i in range(10) if i != bad]]


def test_lightning_with_a_loader_that_has_padding():
    import torchmetrics

    import kvd.lightning
    from lightning_job import Recorder, quiet_trainer

    class Data(kvd.lightning.DataModule):
        def val_dataloader(self):
            return self.validation

    class Module(Recorder):
        def __init__(self):
            super().__init__()
            self.model = classifier().requires_grad_(False)
            self.accuracy = torchmetrics.MeanMetric()

        def validation_step(self, batch):
            images, labels = batch
            hits = self.model(images).argmax(1) == labels
            self.accuracy.update(hits[~self.trainer.val_dataloaders.padding])
            self.log("accuracy", self.accuracy)

    def evaluate(loader):
        data = Data(range(RANKS), shuffle=True)
        data.validation = loader
        trainer = quiet_trainer(devices=RANKS, max_epochs=2)
        trainer.fit(Module(), data)
        return trainer.callback_metrics["accuracy"]

    check_accuracy(evaluate)


def test_trainer(origin, key, write, tmp_path):
    import transformers
    from transformers import GPT2Config, GPT2LMHeadModel

    from kvd.transformers import Trainer

    sizes = *SIZES, 37
    # The loss is a mean over tokens, so unequal lengths make it depend on who shares a batch.
    write({f"{i:02}": bytes(range(i, i + 2 + i * i % 11)) for i in range(max(sizes))})

    def collate(samples):
        labels = torch.nn.utils.rnn.pad_sequence(samples, batch_first=True, padding_value=-100)
        return {"input_ids": labels.clamp(min=0), "labels": labels}

    def measure(results):
        return {"rows": len(results.label_ids), "logit": results.predictions[:, 0, 0].mean()}

    def run(is_reference):
        dataset = Dataset(f"file://{origin}/{key}", transform=lambda _, v: torch.tensor(list(v)))
        torch.manual_seed(0)
        config = GPT2Config(vocab_size=64, n_embd=8, n_layer=1, n_head=1, initializer_range=1.0)
        arguments = transformers.TrainingArguments(
            tmp_path,
            use_cpu=True,
            max_steps=1,
            learning_rate=0,
            per_device_eval_batch_size=BATCH_SIZE,
            eval_strategy="epoch",
            save_strategy="no",
            disable_tqdm=True,
            report_to="none",
        )
        options = {
            "model": GPT2LMHeadModel(config),
            "args": arguments,
            "eval_dataset": {str(size): Subset(dataset, range(size)) for size in sizes},
            "compute_metrics": measure,
        }
        training = [torch.arange(3)] * 16
        if is_reference:
            trainer = transformers.Trainer(train_dataset=training, data_collator=collate, **options)
        else:
            group = dist.group.WORLD
            loader = DataLoader(training, 8, True, group=group, collate_fn=collate, num_workers=1)
            trainer = Trainer(train_loader=loader, **options)
        trainer.train()
        logged = {name: value for log in trainer.state.log_history for name, value in log.items()}
        names = [f"eval_{size}_{name}" for size in sizes for name in ("loss", "rows", "logit")]
        return {name: logged[name] for name in names}, trainer.predict(dataset).label_ids.tolist()

    [(metrics, labels)] = run_ranks(1, run, True)
    for ranks in 1, 2, 3:
        assert run_ranks(ranks, run, False) == [(pytest.approx(metrics, rel=1e-5), labels)] * ranks
