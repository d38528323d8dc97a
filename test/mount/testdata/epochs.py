"""Reads the tag v1 of a dataset in shuffled epochs, and prints a line after each.

    epochs.py MANIFEST torch NAMESPACE | mount DIRECTORY | s3 NAMESPACE

MANIFEST maps each key to the SHA-256 of its value. The program fails at the first error, or if an
epoch is not exactly that. Once its input is closed, it ends with the epoch.
"""

import hashlib
import itertools
import json
import os
import random
import select
import sys
import time
from pathlib import Path

PREFIX = "train/"
STEP_SECONDS = 0.02  # leaves the CPUs to the nodes


def digest(key, value):
    return key, hashlib.sha256(value).hexdigest()


def shuffled(keys):
    return random.sample(keys, len(keys))


def torch_epochs(namespace):
    import kvd.torch

    dataset = kvd.torch.Dataset(kvd.Client(namespace), PREFIX, digest, revision="v1")
    loader = kvd.torch.DataLoader(dataset, 8, shuffle=True, num_workers=1, collate_fn=list)
    while True:
        yield itertools.chain.from_iterable(loader)


def mount_epochs(directory):
    def read(key):
        with open(os.path.join(directory, key), "rb") as f:
            # The page cache would hide the cluster from later epochs.
            os.posix_fadvise(f.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return digest(key, f.read())

    while True:
        names = os.listdir(os.path.join(directory, PREFIX))
        yield map(read, shuffled([PREFIX + name for name in names]))


def s3_epochs(namespace):
    import boto3
    from botocore.config import Config

    s3 = boto3.client("s3", config=Config(retries={"total_max_attempts": 1}))
    bucket = namespace + "--at-v1"

    def read(key):
        return digest(key, s3.get_object(Bucket=bucket, Key=key)["Body"].read())

    while True:
        pages = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=PREFIX)
        yield map(read, shuffled([entry["Key"] for page in pages for entry in page["Contents"]]))


def main(manifest, front_end, source):
    want = sorted(json.loads(Path(manifest).read_text()).items())
    epochs = {"torch": torch_epochs, "mount": mount_epochs, "s3": s3_epochs}[front_end]
    for number, samples in enumerate(epochs(source)):
        got = []
        for sample in samples:
            got.append(tuple(sample))
            time.sleep(STEP_SECONDS)
        assert sorted(got) == want, (len(got), set(got) ^ set(want))
        print("epoch", number, flush=True)
        if select.select([sys.stdin], [], [], 0)[0]:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
