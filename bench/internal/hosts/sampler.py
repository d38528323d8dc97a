"""Prints the indices that local=True gives the ranks of one host, by epoch and rank."""

import json
import sys

import torch.distributed as dist

import kvd.torch
from kvd._loader.plan import Cursor

url, rendezvous = sys.argv[1:3]
host, hosts, ranks, batch_size, epochs = map(int, sys.argv[3:])

dist.init_process_group("gloo", f"file://{rendezvous}", rank=host, world_size=hosts)
# This process stands for all ranks of its host. Iterating would read the samples, and so cache them.
options = {"shuffle": True, "local": True, "group": dist.group.WORLD}
loader = kvd.torch.DataLoader(kvd.torch.Dataset(url), batch_size * ranks, **options)
plan = loader._pipeline.plan
orders = []
for epoch in range(epochs):
    start = Cursor(epoch=epoch, position=0)
    indices = plan.ids(start, range(plan.steps(start))).tolist()
    orders.append([indices[rank::ranks] for rank in range(ranks)])
json.dump(orders, sys.stdout)
dist.barrier()
dist.destroy_process_group()
