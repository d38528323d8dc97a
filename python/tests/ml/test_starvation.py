"""Checks that the status page names what a running job is waiting for."""

import contextlib
import json
import os
import threading
import time
import urllib.request

import pytest
from torch.utils.data import DataLoader

import kvd
import kvd.torch
from cluster import dev_cluster, eventually, s3_server

SAMPLES = 100_000


@pytest.fixture
def bucket():
    with s3_server(f"-count={SAMPLES}", "-size=1") as server:
        yield server


@pytest.fixture
def watched(monkeypatch, bucket):
    """A cluster of its own, so that other tests do not appear on the page."""
    monkeypatch.setenv("KVD_ENDPOINTS", os.environ["KVD_ENDPOINTS"])  # restores it afterwards
    with dev_cluster(f"--store={bucket.url}") as cluster:
        cluster.kvctl("namespace", "create", "train", "--origin=s3://bucket")
        monkeypatch.setenv("KVD_JOB", "resnet")
        yield cluster


@contextlib.contextmanager
def training(bucket, delays):
    """Run a job whose every read is cold. `delays` can be changed while it runs."""
    keys = [f"{i:010}" for i in range(SAMPLES)]
    stop = threading.Event()
    dataset = kvd.torch.Dataset(kvd.Client("train"), keys, lambda *_: time.sleep(delays["decode"]))

    def train():
        for _ in DataLoader(dataset, 4, collate_fn=len):
            if stop.wait(delays["step"]):
                return

    thread = threading.Thread(target=train)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        bucket.set_faults()
        thread.join()


def test_first_line_names_the_bottleneck(watched, bucket):
    def await_title(text):
        def first_line():
            with urllib.request.urlopen(f"{watched.status_page}/api/status") as response:
                title = json.load(response)["findings"][0]["title"]
            assert text in title
            return title

        eventually(first_line, ignore=AssertionError)

    delays = {"decode": 0.2, "step": 0}
    with training(bucket, delays):
        await_title("Job resnet is limited by its own transform")
        delays.update(decode=0, step=1)
        await_title("Job resnet is being fed")
        delays.update(step=0)
        bucket.set_faults(Latency=200_000_000)
        await_title("Job resnet is waiting for origin bucket")
        bucket.set_faults(Failure="stall")
        await_title("is blocked on origin bucket")
