"""Trains one model with and without the local sampler. Run it with torchrun."""

import itertools
import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import kvd
import kvd.torch
from kvd._job import Roster

BATCH_SIZE, EPOCHS = 8, 2
_real_owners = Roster._owners


def owners_on(host_of_rank):
    """Return a replacement for `Roster._owners` that puts each node on a host of its own.

    All ranks of a test run on the host of all nodes.
    """

    def owners(roster):
        host = host_of_rank(roster._rank)
        return [{**owner, "local": i == host} for i, owner in enumerate(_real_owners(roster))]

    return owners


def decode(key, value):
    return int(key[-3:]), torch.tensor(list(value)) / 255


def train(dataset, **options):
    torch.manual_seed(0)
    layers = torch.nn.Linear(15, 32), torch.nn.LayerNorm(32), torch.nn.Tanh()
    model = DistributedDataParallel(torch.nn.Sequential(*layers, torch.nn.Linear(32, 1)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    sampler = kvd.torch.Sampler(dataset, seed=5, **options)
    loader = DataLoader(dataset, BATCH_SIZE, sampler=sampler, num_workers=1)
    if dist.get_rank() == 0:
        next(iter(loader))  # must not wait for the other ranks
    dist.barrier()
    losses, seen = [], []
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for ids, rows in loader:
            loss = torch.nn.functional.mse_loss(model(rows[:, 1:]), rows[:, :1])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            total = loss.detach()
            dist.all_reduce(total)
            losses.append(total.item())
            seen.append(ids.tolist())
    return {"losses": losses, "seen": list(itertools.chain(*seen))}


if __name__ == "__main__":
    prefix, directory = sys.argv[1:]
    Roster._owners = owners_on(lambda rank: rank)
    dist.init_process_group("gloo")
    dataset = kvd.torch.Dataset(kvd.Client("cache"), prefix, decode)
    results = {"plain": train(dataset), "local": train(dataset, local=True, batch_size=BATCH_SIZE)}
    Path(directory, f"{dist.get_rank()}.json").write_text(json.dumps(results))
    dist.destroy_process_group()
