"""What the loader and the Trainer do with GPUs, shown with stand-ins. See test_gpu_loader.py."""

import collections
import contextlib
import types

import pytest
import torch
import torch.distributed as dist

import kvd
from kvd.torch import DataLoader
from ranks import run_ranks

pytestmark = pytest.mark.filterwarnings("ignore")


def pretend_nccl(monkeypatch, is_initialized=True, current=0, in_use=()):
    """Make the groups look like NCCL's on a host with 4 GPUs, and return the selected GPUs."""
    selected = []

    def select(gpu):
        selected.append(gpu)
        return contextlib.nullcontext()

    monkeypatch.setattr(dist, "get_backend_config", lambda _: "cuda:nccl")
    monkeypatch.setattr(torch.cuda, "device", select)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: is_initialized)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: current)
    monkeypatch.setattr(torch._C, "_cuda_hasPrimaryContext", in_use.__contains__, raising=False)
    return selected


def test_collectives_run_on_the_gpu_of_the_rank(monkeypatch):
    def gpus(**process):
        selected = pretend_nccl(monkeypatch, **process)
        loader = DataLoader(range(8), shuffle=True, group=dist.group.WORLD)
        loader.load_state_dict(loader.state_dict())
        return set(selected)

    def run():
        assert gpus(is_initialized=False) == {dist.get_rank()}
        assert gpus(current=3, in_use=[0, 3]) == {3}, "after set_device"
        assert gpus(in_use=[]) == {dist.get_rank()}, "after get_device_name"
        assert gpus(in_use=[0, dist.get_rank()]) == {dist.get_rank()}, "with a stray context"
        assert gpus(in_use=[0]) == {0}, "after set_device(0)"
        assert gpus(in_use=[2]) == {2}, 'after model.to("cuda:2")'
        monkeypatch.setattr(dist.ProcessGroup, "bound_device_id", torch.device("cuda:3"))
        assert gpus(in_use=[0, 3]) == {3}
        monkeypatch.undo()

    run_ranks(2, run)


@pytest.mark.parametrize("accumulation", [1, 4])
def test_ranks_raise_together_although_collectives_are_only_queued(monkeypatch, accumulation):
    def run():
        turns = dist.new_group()
        queued = collections.deque()

        def synchronize():
            if dist.get_rank() == 0 and not turn:
                turn.append(dist.barrier(turns, async_op=True))
            while queued:
                queued.popleft().wait()

        loader = DataLoader(range(24), shuffle=True, group=dist.group.WORLD)
        loader.set_epoch(dist.get_rank())
        pretend_nccl(monkeypatch)
        stream = types.SimpleNamespace(synchronize=synchronize)
        monkeypatch.setattr(torch.cuda, "current_stream", lambda _: stream)
        turn = []
        if dist.get_rank() == 1:  # it begins only when the first rank can get no further
            dist.barrier(turns)
        batches = 0
        with pytest.raises(kvd.InvalidError, match="epochs 0 and 1"):
            for batches, _ in enumerate(loader, 1):
                if batches % accumulation == 0:
                    queued.append(dist.all_reduce(torch.zeros(1), async_op=True))
        return batches

    assert run_ranks(2, run) == [max(accumulation, 2)] * 2


def test_the_trainer_pins_and_moves_batches_like_the_stock_one(monkeypatch, tmp_path):
    import transformers

    from kvd.transformers import Trainer

    class Batch:
        def __init__(self, _samples):
            self.history = []

        def pin_memory(self):
            self.history.append("pinned")
            return self

        def to(self, device, non_blocking=False):
            self.history.append(f"moved to {device}")
            return self

    def histories(pins, **options):
        arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, report_to="none")
        arguments.dataloader_pin_memory = pins  # which use_cpu turns off
        loader = DataLoader(range(8), 8, collate_fn=Batch, **options)
        trainer = Trainer(torch.nn.Linear(1, 1), arguments, train_loader=loader)
        loaders = trainer.get_train_dataloader(), trainer.get_eval_dataloader(range(8))
        with monkeypatch.context() as patch:
            patch.setattr(torch.cuda, "is_available", lambda: True)
            patch.setattr(torch.accelerator, "is_available", lambda: True)
            return [next(iter(each)).history for each in loaders]

    def run():
        assert histories(pins=True) == [["pinned", "moved to cpu"]] * 2
        assert histories(pins=False) == [["moved to cpu"]] * 2
        assert histories(pins=True, pin_memory=False) == [["moved to cpu"]] * 2

    run_ranks(1, run)
