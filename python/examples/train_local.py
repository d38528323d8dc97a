"""The reference for train.py: the same training on the files in a directory, without kvd."""

import glob
import sys

import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from train import BATCH_SIZE, EPOCHS, Trainer, decode


class Files(Dataset):
    def __init__(self, directory):
        self.paths = sorted(glob.glob(f"{directory}/train/*/*"))

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        with open(self.paths[index], "rb") as file:
            return decode(file.name, file.read())


def main():
    dataset, trainer = Files(sys.argv[1]), Trainer()
    sampler = DistributedSampler(dataset)
    loader = DataLoader(
        dataset, BATCH_SIZE, sampler=sampler, num_workers=2, multiprocessing_context="fork"
    )
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        list(trainer.run_epoch(loader))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    main()
    dist.destroy_process_group()
