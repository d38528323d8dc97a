"""One rank of a job that saves through fsspec, and keeps its last two checkpoints.

Usage: saving_job.py URL STEPS RENDEZVOUS RANK FAILING_WRITE. The file `latest` names the newest
complete checkpoint, and is replaced in place. SIGUSR1 raises an exception wherever the rank is.
"""

import itertools
import signal
import sys

import fsspec
import torch
import torch.distributed as dist

RANKS = 2
ELEMENTS = 400_000  # so that a rank's file is streamed


def weights(step, rank):
    return torch.arange(ELEMENTS, dtype=torch.float32) + step * RANKS + rank


def fail(*_):
    raise RuntimeError("injected failure")


def main(url, steps, rendezvous, rank, failing_write):
    fsspec.config.conf["kvd"] = {"writable": url}
    fs = fsspec.filesystem("kvd")
    writes = itertools.count(1)

    def save(value, name):
        with fsspec.open(f"kvd://{url}/{name}", "wb") as file:
            if next(writes) == failing_write:
                file.write(b"PK")
                fail()
            torch.save(value, file)

    def load(name):
        with fsspec.open(f"kvd://{url}/{name}") as file:
            return torch.load(file)

    dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=RANKS)
    first = load("latest") if fs.exists(f"{url}/latest") else 0
    if first:
        assert torch.equal(load(f"step-{first}/{rank}.pt"), weights(first, rank))
    dist.barrier()
    signal.signal(signal.SIGUSR1, fail)
    print(first + steps, flush=True)
    for step in range(first + 1, first + steps + 1):
        save(weights(step, rank), f"step-{step}/{rank}.pt")
        dist.barrier()
        if rank == 0:
            save(step, "latest")
            for directory in fs.glob(f"{url}/step-*"):
                if int(directory.rpartition("-")[2]) < step - 1:
                    fs.rm(directory, recursive=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    url, steps, rendezvous, rank, failing_write = sys.argv[1:]
    main(url, int(steps), rendezvous, int(rank), int(failing_write))
