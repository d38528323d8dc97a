"""Read all samples of tar files in a random order: tar_samples.py URL INDEX_URL."""

import sys

import kvd.torch

dataset = kvd.torch.TarDataset(sys.argv[1], index=sys.argv[2], pattern="*.tar")
for batch in kvd.torch.DataLoader(dataset, batch_size=16, shuffle=True, collate_fn=list):
    assert all(sample["bin"] for sample in batch)
