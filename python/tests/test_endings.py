"""Exit status 0 means that the bucket has the file, however and wherever a program has written it.

The table crosses the ways to open a file, the ways to end it, the kinds of process and the states
of the bucket. By default a few of its cells run, which KVD_SEED selects. Set KVD_TEST_ALL_CELLS=1
to run them all.
"""

import gzip
import itertools
import json
import os
import random
import subprocess
import sys
import urllib.request

import ending_job
import pytest
from ending_job import ENDINGS, LOSING, NEW, OPENERS, PROCESSES, STORING

OLD = b"good checkpoint"
BUCKETS = {"working": {}, "slow": {"Latency": 300_000_000}, "denying": {"ReadOnly": True}}
ALL_CELLS = bool(os.environ.get("KVD_TEST_ALL_CELLS"))
SEED = os.environ.get("KVD_SEED", "1")


def select(processes, count):
    """Return `count` cells, which take turns at the kinds of process and at the endings."""
    generator = random.Random(SEED)
    endings = generator.sample(list(ENDINGS), len(ENDINGS))
    turns = zip(itertools.cycle(endings), itertools.cycle(processes))
    return [
        (generator.choice(list(OPENERS)), ending, process, generator.choice(list(BUCKETS)))
        for ending, process in itertools.islice(turns, count)
    ]


def check(s3, key, opener, ending, process, bucket):
    s3.put(f"{key}/model", OLD, {})
    host = s3.endpoint.removeprefix("http://")
    arguments = f"s3://writable/{key}", opener, ending, process, host, json.dumps(BUCKETS[bucket])
    command = sys.executable, ending_job.__file__, *arguments
    try:
        job = subprocess.run(command, capture_output=True, text=True)
        if bucket == "slow":  # or the read would give a late upload time to finish
            s3.set_faults()
        with urllib.request.urlopen(f"{s3.endpoint}/writable/{key}/model") as response:
            stored = response.read()
    finally:
        s3.set_faults()

    if ENDINGS[ending] in STORING and bucket != "denying":
        assert job.returncode == 0, job.stderr
        assert (gzip.decompress(stored) if opener == "fs.open" else stored) == NEW.encode()
        return
    assert stored == OLD
    if ENDINGS[ending] in STORING:
        assert job.returncode == 1 and "the cluster keeps uploading" in job.stderr, job.stderr
    elif ENDINGS[ending] in LOSING:
        assert job.returncode == 1 and "discarded 'model'" in job.stderr, job.stderr
    else:
        assert job.returncode == 0, job.stderr


@pytest.mark.parametrize(
    ("opener", "ending", "process", "bucket"),
    list(itertools.product(OPENERS, ENDINGS, PROCESSES, BUCKETS))
    if ALL_CELLS
    else select(PROCESSES, len(ENDINGS)),
)
def test_ending(writable_s3, key, opener, ending, process, bucket):
    check(writable_s3, key, opener, ending, process, bucket)


@pytest.mark.parametrize("ending", ENDINGS)
def test_ending_behind_a_cache(writable_s3, key, ending):
    check(writable_s3, key, "simplecache", ending, "main", "working")


@pytest.mark.parametrize("process", [name for name in PROCESSES if "lacks kvd" in name])
@pytest.mark.parametrize(
    ("ending", "bucket"),
    [("leave_open", "working"), ("close", "slow"), ("close", "denying")],
)
def test_ending_below_a_process_that_lacks_kvd(writable_s3, key, process, ending, bucket):
    check(writable_s3, key, "Client.open", ending, process, bucket)
