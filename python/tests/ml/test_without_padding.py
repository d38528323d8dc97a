"""Passes with `padding=False`, by themselves and as the evaluation of a Lightning job."""

import importlib
import itertools
import random

import pytest
import torch
import torch.distributed as dist

import kvd
from kvd._loader.failures import OutOfStepError
from kvd.torch import DataLoader
from ranks import SEED, flatten, gather, run_ranks

pytestmark = [pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore")]

SIZE, BATCH_SIZE = 37, 4
MEAN = (SIZE - 1) / 2  # of the samples


def can_divide(samples, ranks, batch_size):
    """Report whether some number of steps gives each rank batches of 1 to `batch_size` samples."""
    return any(ranks * n <= samples <= ranks * n * batch_size for n in range(samples + 1))


def check_epoch(seed, groups):
    """Read an epoch in several jobs, each of which has its own ranks, batch size and workers."""
    rng = random.Random(seed)
    size = rng.choice([rng.randint(1, 12), rng.randint(1, 60)])
    order = {"shuffle": rng.random() < 0.5, "seed": rng.randrange(99), "collate_fn": list}
    alone = groups[0][dist.get_rank()]
    whole = DataLoader(range(size), size, group=alone, peers=alone, **order)
    state, left = whole.state_dict(), flatten(whole)
    while left:
        ranks, batch_size, steps = rng.randint(1, 4), rng.randint(1, 5), rng.randint(1, 6)
        options = {"num_workers": rng.choice([0] * 10 + [1, 2]), "allow_batch_change": True}
        group = groups[ranks - 1][dist.get_rank()]
        batches = None
        if dist.get_rank() < ranks:
            options |= {"group": group, "peers": group, "padding": False}
            try:
                loader = DataLoader(range(size), batch_size, **options, **order)
                loader.load_state_dict(state)
            except kvd.InvalidError as error:
                assert "padding=True" in str(error), seed
            else:
                batches = []
                for batch in itertools.islice(loader, steps):
                    assert loader.padding.tolist() == [False] * len(batch), seed
                    batches.append(batch)
                state = loader.state_dict()
        shares, states = zip(*gather((batches, state))[:ranks], strict=True)

        if not all(can_divide(samples, ranks, batch_size) for samples in (size, len(left))):
            assert shares == (None,) * ranks, seed
            continue
        assert len(shares[0]) == min(steps, len(left[:: ranks * batch_size])), seed
        for step in zip(*shares, strict=True):
            sizes, samples = list(map(len, step)), flatten(step)
            assert samples == left[: len(samples)], seed
            left = left[len(samples) :]
            assert 1 <= min(sizes) <= max(sizes) <= batch_size, seed
            assert max(sizes) - min(sizes) <= (0 if left else 1), seed
        state = states[0]
        assert states == (state,) * ranks and state["position"] == size - len(left), seed


def test_a_pass_has_each_sample_once(monkeypatch):
    monkeypatch.setattr("kvd._loader.reader._SEGMENT", 4)
    monkeypatch.setattr("kvd._loader.reader._MIN_SEGMENT_STEPS", 3)

    def run():
        groups = [[dist.new_group([rank]) for rank in range(4)]]
        groups += [[dist.new_group(range(ranks))] * 4 for ranks in (2, 3, 4)]
        for case in range(40):
            check_epoch(f"{SEED}/{case}", groups)

    run_ranks(4, run)


def test_refusals():
    class Damaged(list):
        def __getitem__(self, index):
            return 1 // (index % 2)

    def run():
        options = {"group": dist.group.WORLD, "padding": False}
        for batch_size in 1, None:
            with pytest.raises(kvd.InvalidError, match="batch_size of at least 2"):
                DataLoader(range(3), batch_size, **options)
        with pytest.raises(kvd.InvalidError, match="fewer ranks"):
            DataLoader(range(1), BATCH_SIZE, **options)
        with pytest.raises(kvd.InvalidError, match="max_bad_samples"):
            DataLoader(range(8), max_bad_samples=1, **options)
        with pytest.raises(kvd.InvalidError, match="disagree about padding"):
            DataLoader(range(8), group=dist.group.WORLD, padding=dist.get_rank() == 0)

        batches = iter(DataLoader(Damaged(range(8)), 2, **options))
        with pytest.raises(kvd.BadSampleError, match="Subset"):
            next(batches)
        with pytest.raises(OutOfStepError):  # instead of a batch with a replacement
            next(batches)

    run_ranks(2, run)


@pytest.mark.parametrize(("package", "ranks"), [("lightning.pytorch", 2), ("pytorch_lightning", 3)])
def test_lightning_is_exact(package, ranks, tmp_path):
    import torchmetrics

    from kvd.lightning import DataModule

    lightning = importlib.import_module(package)

    class Module(lightning.LightningModule):
        def __init__(self, fail_at=None):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))
            self.metric = torchmetrics.MeanMetric()
            self.seen = []
            self._fail_at = fail_at

        def training_step(self, batch):
            if self.global_step == self._fail_at:
                raise InterruptedError
            self.seen += batch.tolist()
            return self.weight.sum()

        def validation_step(self, batch):
            self.metric.update(batch)
            self.log("metric", self.metric)
            self.log("number", batch.float().mean(), sync_dist=True)

        test_step = validation_step

        def predict_step(self, batch):
            return batch

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0)

    def trainer(**options):
        quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
        return lightning.Trainer(
            accelerator="cpu", devices=ranks, enable_checkpointing=False, **quiet, **options
        )

    exact = pytest.approx({"metric": MEAN, "number": MEAN})

    def evaluate_without_data_module():
        for batch_size in BATCH_SIZE, SIZE:
            loader = DataLoader(range(SIZE), batch_size, group=dist.group.WORLD, padding=False)
            assert trainer().validate(Module(), loader, verbose=False) == [exact]

    def evaluate():
        datasets = dict.fromkeys(["val_dataset", "test_dataset", "predict_dataset"], range(SIZE))
        options = {"shuffle": True, "drop_last": True, "max_bad_samples": 1}
        data = DataModule(range(24), batch_size=BATCH_SIZE, **options, **datasets)
        fitted = trainer(max_epochs=2)
        fitted.fit(Module(), data)
        assert {name: float(value) for name, value in fitted.callback_metrics.items()} == exact
        data = DataModule(batch_size=BATCH_SIZE, **datasets)
        assert trainer().test(Module(), data, verbose=False) == [exact]
        predictions = gather(flatten(trainer().predict(Module(), data)))
        assert sorted(flatten(predictions)) == list(range(SIZE))

    def refuse_before_training():
        late = trainer(max_epochs=2, num_sanity_val_steps=0, check_val_every_n_epoch=2)
        with pytest.raises(kvd.InvalidError, match="batch_size of at least 2"):
            late.fit(Module(), DataModule(range(ranks), val_dataset=range(SIZE)))
        assert late.global_step == 0

    def repeat_a_step_that_has_lent_samples():
        size = 2 * ranks * BATCH_SIZE + 1
        data = DataModule(range(size), batch_size=BATCH_SIZE, shuffle=True, padding=False)
        saver = lightning.callbacks.OnExceptionCheckpoint(tmp_path)
        first, second = Module(fail_at=1), Module()
        options = {"accelerator": "cpu", "devices": ranks, "logger": False, "max_epochs": 1}
        with pytest.raises(InterruptedError):
            lightning.Trainer(callbacks=saver, **options).fit(first, data)
        trainer(max_epochs=1).fit(second, data, ckpt_path=saver.ckpt_path)
        assert sorted(flatten(gather(first.seen + second.seen))) == list(range(size))

    def run():
        evaluate_without_data_module()
        evaluate()
        refuse_before_training()
        repeat_a_step_that_has_lent_samples()

    run_ranks(ranks, run)
