"""Prints the indices that local=True gives each rank of one host in the second epoch."""

import json
import subprocess
import sys

import torch.distributed as dist

import kvd
import kvd.torch
from kvd._loader.plan import Cursor

namespace, kind, rendezvous = sys.argv[1:4]
host, hosts, ranks_per_host, batch_size = map(int, sys.argv[4:])

dist.init_process_group("gloo", f"file://{rendezvous}", rank=host, world_size=hosts)
client = kvd.Client(namespace)
if kind == "tar":
    index = sys.executable, "-m", "kvd.index", namespace, "default", f"--part={host + 1}/{hosts}"
    subprocess.run(index, stdout=sys.stderr, check=True)
    dist.barrier()
    dataset = kvd.torch.TarDataset(client, index="default")
else:
    dataset = kvd.torch.Dataset(client)
# This process stands for all ranks of its host. Iterating would read the samples, and so cache them.
options = {"shuffle": True, "local": True, "group": dist.group.WORLD}
plan = kvd.torch.DataLoader(dataset, batch_size * ranks_per_host, **options)._pipeline.plan
start = Cursor(epoch=1, position=0)
indices = plan.ids(start, range(plan.steps(start))).tolist()
json.dump([indices[rank::ranks_per_host] for rank in range(ranks_per_host)], sys.stdout)
dist.barrier()
dist.destroy_process_group()
