"""Runs the ranks of a job. They are forked, because importing PyTorch takes longer than a test."""

import itertools
import multiprocessing
import multiprocessing.connection
import os
import pickle
import tempfile
from pathlib import Path

import torch
import torch._dynamo  # which every rank that trains would import
import torch.distributed as dist

SEED = int(os.environ.get("KVD_SEED", "1"))


def run_ranks(count, function, *args, exit_code=0):
    """Call a function in each rank of a new process group, and return the results."""
    with tempfile.TemporaryDirectory() as directory:
        context = multiprocessing.get_context("fork")
        processes = [
            context.Process(target=_run_rank, args=(directory, rank, count, function, args))
            for rank in range(count)
        ]
        for process in processes:
            process.start()
        try:
            while running := [p.sentinel for p in processes if p.is_alive()]:
                if any(p.exitcode not in (None, exit_code) for p in processes):
                    break
                multiprocessing.connection.wait(running, timeout=1)
        finally:
            codes = [process.exitcode for process in processes]
            for process in processes:
                process.kill()
                process.join()
        assert codes == [exit_code] * count, f"see the ranks' stderr; KVD_SEED={SEED}"
        return [pickle.loads(file.read_bytes()) for file in sorted(Path(directory).glob("rank*"))]


def _run_rank(directory, rank, count, function, args):
    os.environ.update(  # as torchrun does
        RANK=str(rank),
        LOCAL_RANK=str(rank),
        WORLD_SIZE=str(count),
        LOCAL_WORLD_SIZE=str(count),
        MASTER_ADDR="127.0.0.1",
        MASTER_PORT="1",
        GLOO_SOCKET_IFNAME="lo",
        OMP_NUM_THREADS="1",
    )
    # The default is "cpu:0", to which Transformers 4 cannot restore an optimizer.
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{directory}/store", rank=rank, world_size=count)
    Path(directory, f"rank{rank:03}").write_bytes(pickle.dumps(function(*args)))
    dist.barrier()


def gather(value):
    """Return the values of all ranks."""
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def flatten(batches):
    return [int(sample) for batch in batches for sample in batch]


def unpadded(loader):
    """Yield the batches of a pass as lists, without their padding."""
    for batch in loader:
        yield torch.as_tensor(batch)[~loader.padding].tolist()


def global_batches(shares):
    """Return the sorted samples of each step, given the batches of each data-parallel rank."""
    return [sorted(flatten(step)) for step in itertools.zip_longest(*shares, fillvalue=())]
