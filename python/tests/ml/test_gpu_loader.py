"""The loader and its adapters with CUDA and NCCL. Two ranks share one GPU, as if on two hosts.

CUDA does not survive a fork, so the ranks run this file as a script. One launch makes all
observations, and each test checks some of them.
"""

import itertools
import json
import os
import subprocess
import sys
import time
import traceback
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import kvd
from kvd.torch import DataLoader

pytestmark = [
    pytest.mark.hardware,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs CUDA"),
]

RANKS, SIZE, BATCH_SIZE = 2, 37, 4
MEAN = (SIZE - 1) / 2  # of the samples
LAUNCH_SECONDS = 110


def use_loader_before_selecting_a_gpu(directory):
    loader = DataLoader(range(SIZE), BATCH_SIZE, group=dist.group.WORLD, padding=False)
    return torch.cat(list(loader)).tolist()


def use_trainer(directory):
    import transformers

    from kvd.transformers import Trainer

    devices = set()

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def forward(self, labels):
            return {"loss": (self.weight * labels).mean()}

    class Observer(Trainer):
        def training_step(self, model, inputs, *args, **kwargs):
            devices.add(f"training on {inputs['labels'].device.type}")
            return super().training_step(model, inputs, *args, **kwargs)

        def prediction_step(self, model, inputs, *args, **kwargs):
            devices.add(f"prediction on {inputs['labels'].device.type}")
            return super().prediction_step(model, inputs, *args, **kwargs)

    samples = [{"labels": float(i)} for i in range(SIZE)]
    arguments = transformers.TrainingArguments(
        directory,
        max_steps=2,
        learning_rate=0,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=BATCH_SIZE,
        save_strategy="no",
        disable_tqdm=True,
        report_to="none",
    )
    pinned = []
    for workers in 0, 1:
        loader = DataLoader(samples, BATCH_SIZE, group=dist.group.WORLD, num_workers=workers)
        trainer = Observer(Model(), arguments, train_loader=loader, eval_dataset=samples)
        pinned.append(next(iter(loader))["labels"].is_pinned())
    trainer.train()
    loss = trainer.evaluate()["eval_loss"]
    return {"pinned": pinned, "devices": sorted(devices), "loss": loss}


def use_lightning(directory):
    import lightning

    from kvd.lightning import DataModule

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def validation_step(self, batch):
            self.log("mean", batch.float().mean(), sync_dist=True)

    trainer = lightning.Trainer(
        accelerator="cuda",
        strategy="ddp",
        devices=1,
        num_nodes=RANKS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    data = DataModule(val_dataset=range(SIZE), batch_size=BATCH_SIZE)
    return trainer.validate(Module(), data, verbose=False)[0]["mean"]


def count_batches_before_error(epochs, slow_rank, accumulation):
    """Run a loop that never waits for its GPU, so that one rank can get ahead of the other."""
    loader = DataLoader(range(12 * RANKS), shuffle=True, group=dist.group.WORLD)
    loader.set_epoch(epochs[dist.get_rank()])
    gradient = torch.zeros(1, device="cuda")
    dist.all_reduce(gradient)  # the first one connects the ranks, and so does wait
    torch.cuda.synchronize()
    if dist.get_rank() == slow_rank:
        time.sleep(0.3)
    batches = 0
    try:
        for batches, _ in enumerate(loader, 1):
            if batches % accumulation == 0:
                dist.all_reduce(gradient)
    except kvd.InvalidError as error:
        assert "epochs 0 and 1" in str(error)
        return batches
    return None


def compare_epochs(directory):
    cases = list(itertools.product(range(RANKS), [1, 4]))
    return {
        "equal": [count_batches_before_error([0, 0], *case) for case in cases],
        "different": [count_batches_before_error([0, 1], *case) for case in cases],
    }


def run_rank(directory, rank):
    dist.init_process_group("nccl", f"file://{directory}/store", rank=rank, world_size=RANKS)
    # The last can leave a collective unanswered if it fails.
    for observe in use_loader_before_selecting_a_gpu, use_trainer, use_lightning, compare_epochs:
        try:
            result = observe(directory)
        except Exception:
            traceback.print_exc()
        else:
            Path(directory, f"{observe.__name__}.{rank}").write_text(json.dumps(result))
    torch.cuda.synchronize()
    dist.destroy_process_group()


@pytest.fixture(scope="session")
def cluster():
    """Replaces the suite's cluster, which these tests do not need."""


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    """A function that returns each rank's result of one of the functions above."""
    directory = tmp_path_factory.mktemp("ranks")
    log = directory / "log"
    processes = []
    with log.open("a") as output:
        for rank in range(RANKS):
            environment = os.environ | {
                "RANK": str(rank),
                "NODE_RANK": str(rank),
                "WORLD_SIZE": str(RANKS),
                "LOCAL_RANK": "0",
                "LOCAL_WORLD_SIZE": "1",
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": "1",
                "NCCL_HOSTID": f"host{rank}",
                "NCCL_SOCKET_IFNAME": "lo",
                "NCCL_IB_DISABLE": "1",
                "OMP_NUM_THREADS": "1",
            }
            command = sys.executable, __file__, directory, str(rank)
            processes.append(
                subprocess.Popen(command, env=environment, stdout=output, stderr=output)
            )
    deadline = time.monotonic() + LAUNCH_SECONDS
    try:
        codes = [process.wait(deadline - time.monotonic()) for process in processes]
    except subprocess.TimeoutExpired:
        codes = "a timeout"
    finally:
        for process in processes:
            process.kill()
            process.wait()

    def results(observe):
        files = sorted(directory.glob(f"{observe.__name__}.*"))
        assert len(files) == RANKS, f"the ranks ended with {codes}:\n{log.read_text()}"
        return [json.loads(file.read_text()) for file in files]

    return results


def test_the_loader_needs_no_set_device(observed):
    first, second = observed(use_loader_before_selecting_a_gpu)
    assert sorted(first + second) == list(range(SIZE))


def test_the_trainer_pins_and_moves_its_batches(observed):
    expected = {
        "pinned": [True, True],
        "devices": ["prediction on cuda", "training on cuda"],
        "loss": pytest.approx(MEAN),
    }
    assert observed(use_trainer) == [expected] * RANKS


def test_lightning_logs_an_exact_mean(observed):
    assert observed(use_lightning) == [pytest.approx(MEAN)] * RANKS


def test_ranks_in_different_epochs_raise_after_the_same_collective(observed):
    assert observed(compare_epochs) == [{"equal": [None] * 4, "different": [2, 4, 2, 4]}] * RANKS


if __name__ == "__main__":
    run_rank(sys.argv[1], int(sys.argv[2]))
