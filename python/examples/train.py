"""Trains a Fashion-MNIST classifier from kvd, and resumes from its checkpoint if there is one.

Run it with `torchrun --nproc-per-node 2 train.py`, or let `make demo-train` set everything up.
"""

import contextlib
import time

import torch
import torch.distributed as dist
from torch import nn

import kvd
import kvd.torch

EPOCHS, BATCH_SIZE, CHECKPOINT_STEPS = 2, 100, 50


def decode(key, data):
    """Return the pixels and label of an image named train/LABEL/NUMBER.pgm."""
    pixels = torch.frombuffer(bytearray(data[-28 * 28 :]), dtype=torch.uint8)
    return pixels, int(key.split("/")[-2])


class Trainer:
    def __init__(self):
        torch.manual_seed(0)
        layers = nn.Sequential(nn.Linear(28 * 28, 128), nn.ReLU(), nn.Linear(128, 10))
        self.model = nn.parallel.DistributedDataParallel(layers)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        self.step = 0

    def run_epoch(self, loader):
        """Train on each batch, yielding after each step."""
        start = time.perf_counter()
        for images, labels in loader:
            wait = time.perf_counter() - start
            loss = nn.functional.cross_entropy(self.model(images / 255), labels)
            self.optimizer.zero_grad()
            loss.backward()
            self.optimizer.step()
            self.step += 1
            if dist.get_rank() == 0:
                seconds = time.perf_counter() - start
                print(f"step={self.step} loss={loss.item()} {seconds=:f} {wait=:f}", flush=True)
            yield self.step
            start = time.perf_counter()


def make_loader(dataset):
    workers = {"num_workers": 2, "multiprocessing_context": "fork"}
    return kvd.torch.DataLoader(
        dataset, BATCH_SIZE, shuffle=True, group=dist.group.WORLD, **workers
    )


def main():
    dataset = kvd.torch.Dataset(kvd.Client("fashion"), "train/", decode)
    loader = make_loader(dataset)
    trainer, checkpoints = Trainer(), kvd.Client("runs")
    parts = {"model": trainer.model, "optimizer": trainer.optimizer, "loader": loader}

    with contextlib.suppress(kvd.NotFoundError), checkpoints.open("fashion.pt") as file:
        trainer.step, state = torch.load(file)
        for name, part in parts.items():
            part.load_state_dict(state[name])

    for _ in range(loader.epoch, EPOCHS):
        for step in trainer.run_epoch(loader):
            if step % CHECKPOINT_STEPS == 0 and dist.get_rank() == 0:
                state = {name: part.state_dict() for name, part in parts.items()}
                with checkpoints.open("fashion.pt", "wb") as file:  # replaced atomically
                    torch.save((step, state), file)
    checkpoints.flush()  # the nodes have been uploading in the background


if __name__ == "__main__":
    dist.init_process_group("gloo")
    main()
    dist.destroy_process_group()
