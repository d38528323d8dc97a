"""Prints the indices that kvd.torch.Sampler gives each rank of one host in the second epoch."""

import json
import subprocess
import sys

import torch.distributed as dist

import kvd
import kvd.torch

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
samplers = [
    kvd.torch.Sampler(dataset, hosts * ranks_per_host, rank, local=True, batch_size=batch_size)
    for rank in range(host * ranks_per_host, (host + 1) * ranks_per_host)
]
for sampler in samplers:
    sampler.set_epoch(1)
json.dump([list(sampler) for sampler in samplers], sys.stdout)
dist.barrier()
dist.destroy_process_group()
