"""A job of test_frameworks.py, with two ranks. Usage: refresh_job.py ORIGIN DIRECTORY.

It trains as framework_job.py does, but the origin grows between the creation of the two ranks'
datasets. The job then resumes from a checkpoint of the old revision.
"""

import json
import os
import sys
import time
import warnings
from pathlib import Path

import torch.distributed as dist
from torch.utils.data import DistributedSampler

import framework_job
import kvd
import kvd.torch
from framework_job import Case
from kvd._job import Claim
from kvd._sources import Listing

SAMPLES = 101
CASES = [
    Case("ddp", "kvd", 2),
    Case("ddp", "kvd", 2, ("stateful",)),
    Case("lightning", "kvd", 2, ("stateful",)),
    Case("accelerate", "kvd", 0),
    Case("accelerate", "kvd", 2, ("use_stateful_dataloader",)),
]


def grow(root, numbers):
    """Add samples whose keys come before all others, and refresh."""
    for number in numbers:
        path = root / f"{999 - numbers[0]}-{number:03}"
        path.write_bytes(f"{root.name}/{path.name}".encode() * 30)
    kvd.Client("cache").refresh(root.name + "/")


def make_dataset(root, **options):
    return kvd.torch.Dataset(kvd.Client("cache"), root.name + "/", framework_job.decode, **options)


def start_group(root, directory):
    """Start the process group after the ranks have created different datasets."""
    ready = directory / "ready"
    if os.environ["RANK"] == "0":
        grow(root, range(5))
        dataset = make_dataset(root)
        grow(root, range(5, 10))
        ready.touch()
    else:
        while not ready.exists():
            time.sleep(0.01)
        dataset = make_dataset(root)
    dist.init_process_group("gloo")
    try:
        DistributedSampler(dataset)
    except kvd.RevisionMismatchError as error:
        (directory / f"mismatch{dist.get_rank()}").write_text(str(error))


def run(case, root, output):
    train = getattr(framework_job, f"train_{case.framework}")
    if dist.get_rank() == 0:
        grow(root, range(SAMPLES))
        dataset = make_dataset(root)
        grow(root, range(SAMPLES, SAMPLES + 12))
    dist.barrier()
    if dist.get_rank() == 1:
        dataset = make_dataset(root)
    first = train(case, dataset, output, False)

    # accelerate does not save the sampler's state, so its checkpoints need the revision. The others
    # start from the current one, as a new job would, whose process group has agreed on nothing.
    dist.barrier()
    if dist.get_rank() == 0:
        dist.distributed_c10d._get_default_store().delete_key(claim_key(root))
    dist.barrier()
    revision = dataset.revision if case.framework == "accelerate" else None
    dataset = make_dataset(root, revision=revision)
    assert len(dataset) == (SAMPLES if revision else SAMPLES + 12)
    resumed = train(case, dataset, output, True)
    dist.barrier()
    runs = {"first": first.steps, "resumed": first.steps[: first.saved_steps] + resumed.steps}
    (output / f"rank{dist.get_rank()}.json").write_text(json.dumps(runs))


def claim_key(root):
    return Claim(Listing(kvd.Client("cache"), f"{root.name}/".encode()))._key


def main(origin, directory):
    warnings.simplefilter("ignore")
    origin, directory = Path(origin), Path(directory)
    for case in "early", *CASES:
        root, output = origin / f"{directory.name}-{case}", directory / str(case)
        root.mkdir(exist_ok=True)
        output.mkdir(exist_ok=True)
        if case == "early":
            start_group(root, output)
        else:
            run(case, root, output)


if __name__ == "__main__":
    main(*sys.argv[1:])
