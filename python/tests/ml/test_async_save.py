"""Runs the example of the checkpoint guide on two ranks."""

import re
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

GUIDE = Path(__file__).resolve().parents[3] / "docs/using/checkpoints.md"


def new_model():
    return torch.nn.Sequential(torch.nn.Linear(600, 600), torch.nn.Linear(600, 600))


def train_rank(rank, url, rendezvous, directory):
    example = re.search(r"<!-- test: async_save -->\n```python\n(.*?)```", GUIDE.read_text(), re.S)
    names = {}
    exec(example[1], names)

    dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=2)
    torch.set_num_threads(1)
    model = torch.nn.parallel.DistributedDataParallel(new_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    names["train"](model, optimizer, torch.rand(200, 1, 600), url)

    for source in url, directory:  # the origin has it too, because the example flushes
        restored = new_model().state_dict()
        dcp.load({"model": restored}, checkpoint_id=f"{source}/step-200")
        torch.testing.assert_close(restored, model.module.state_dict(), rtol=0, atol=0)
    dist.destroy_process_group()


def test_async_save(cluster, origin, key, tmp_path, monkeypatch):
    directory = origin / key / "run"
    monkeypatch.setenv("FSSPEC_KVD_WRITABLE", f"file://{directory}")
    arguments = f"kvd://file://{directory}", tmp_path / "rendezvous", directory
    torch.multiprocessing.spawn(train_rank, arguments, nprocs=2)
    assert (directory / "step-100/.metadata").exists()
