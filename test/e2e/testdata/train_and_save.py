"""Trains on DATA and saves under RUN after each epoch, until standard input ends.

It prints the name and SHA-256 hash of each checkpoint. It retries nothing, so any error ends it.
"""

import hashlib
import io
import os
import select
import sys

import torch

import kvd
from kvd.torch import DataLoader, Dataset

data_url, run_url, samples = sys.argv[1:]
assert kvd.__file__.startswith(os.environ["PYTHONPATH"]), kvd.__file__
torch.set_num_threads(1)


def decode(key, value):
    assert bytes(value) == key.encode() * 1000, key
    return int(key)


loader = DataLoader(Dataset(data_url, "", decode), 16, shuffle=True)
model = torch.nn.Embedding(int(samples), 8192)  # a checkpoint has several chunks
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

with kvd.Client(run_url, writable=True) as run:
    while not select.select([sys.stdin], [], [], 0.2)[0]:
        seen = []
        for batch in loader:
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            seen += batch.tolist()
        assert sorted(seen) == list(range(int(samples))), seen

        name = f"epoch-{loader.epoch}.pt"
        buffer = io.BytesIO()
        torch.save({"model": model.state_dict(), "loader": loader.state_dict()}, buffer)
        checkpoint = buffer.getvalue()
        run.put(name, checkpoint)
        run.put("latest", name.encode())
        assert run.get(run.get("latest")) == checkpoint, name
        print(name, hashlib.sha256(checkpoint).hexdigest(), flush=True)
    run.flush()
