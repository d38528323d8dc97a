"""The reference for train.py: the same training on the files in a directory, without a cache."""

import glob
import sys

import torch.distributed as dist
from torch.utils.data import Dataset

from train import EPOCHS, Trainer, decode, make_loader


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
    loader = make_loader(dataset)
    for _ in range(EPOCHS):
        list(trainer.run_epoch(loader))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    main()
    dist.destroy_process_group()
