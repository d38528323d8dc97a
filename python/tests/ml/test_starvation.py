"""Checks the status page against the time that a training loop really waits."""

import json
import multiprocessing
import os
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.utils.data import ConcatDataset

import kvd
import kvd.torch
from cluster import dev_cluster, eventually, s3_server
from kvd._agent.meter import IDLE, WAIT, Meter
from kvd.torch import DataLoader

SAMPLES = 100_000
PERIOD = 10  # seconds over which the page averages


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
        monkeypatch.setattr("kvd._loader.reader._BYTES_AHEAD", 0)  # it would hide the origin
        yield cluster


class Job:
    """A training loop that times its own wait. Every read is cold."""

    def __init__(self, cluster, workers, loader=DataLoader, wrap=lambda dataset: dataset):
        # The delays of a batch, in seconds. Workers see changes.
        self.transform = multiprocessing.Value("d", 0, lock=False)
        self.collate = multiprocessing.Value("d", 0, lock=False)
        self.step = 0
        self._url = f"{cluster.status_page}/api/status"
        self._waits = []  # the start and end of each
        keys = [f"{i:010}" for i in range(SAMPLES)]
        self.dataset = kvd.torch.Dataset(
            kvd.Client("train"), keys, lambda *_: time.sleep(self.transform.value)
        )
        self._batches = iter(
            loader(
                wrap(self.dataset),
                num_workers=workers,
                collate_fn=lambda _: time.sleep(self.collate.value) or 0,
            )
        )

    def own_wait(self):
        """Return the share of the page's period that the loop has spent waiting."""
        since = time.monotonic() - PERIOD
        return sum(max(0, end - max(start, since)) for start, end in self._waits) / PERIOD

    def page(self):
        with urllib.request.urlopen(self._url) as response:
            return json.load(response)

    def train(self, seconds):
        stop = time.monotonic() + seconds
        while (start := time.monotonic()) < stop:
            next(self._batches)
            self._waits.append((start, time.monotonic()))
            time.sleep(self.step)

    def train_until(self, title):
        """Train until the page has the title and agrees with the loop. Return the rank's row."""
        self.train(PERIOD)
        deadline = time.monotonic() + 6 * PERIOD
        while True:
            self.train(2)
            page = self.page()
            row = page.get("ranks", [None])[0]
            if title in page["findings"][0]["title"] and (
                not row["loopMeasured"] or abs(row["loopWait"] - self.own_wait()) < 0.03
            ):
                return row
            assert time.monotonic() < deadline, (page["findings"], row, self.own_wait())


@pytest.mark.timeout(600)
def test_page_agrees_with_the_loop(watched, bucket):
    job = Job(watched, workers=2)
    job.transform.value, job.step = 0.6, 0.4
    row = job.train_until("Job resnet is being fed")
    assert row["transform"] > 0.6, "the workers are busy, but keep up"

    job.step = 0.1
    job.train_until("Job resnet is limited by its own transform")
    assert job.own_wait() > 0.5

    job.transform.value, job.collate.value = 0, 0.6
    job.train_until("Job resnet is waiting for its data loader")

    job.collate.value = 0
    bucket.set_faults(Latency=600_000_000)
    job.train_until("Job resnet is waiting for origin s3://bucket")

    def is_blocked():
        # Once the rate of reads is zero, the finding about the origin takes the first place.
        return any("is blocked on origin" in found["title"] for found in job.page()["findings"])

    bucket.set_faults(Failure="stall")
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(job.train, 5)
            eventually(is_blocked)
        finally:
            bucket.set_faults()


def test_loader_without_workers_delays_the_loop_by_all_its_time(watched):
    job = Job(watched, workers=0, wrap=lambda d: ConcatDataset([d]))
    job.transform.value, job.step = 0.05, 0.2
    assert job.train_until("Job resnet is limited by its own transform")["transform"] < 0.3


def test_the_loop_waits_only_while_it_asks_for_a_batch(client, data):
    dataset = kvd.torch.Dataset(client, list(data))
    meter = Meter.of_thread(client._pool, 0, loop=True)
    loader = DataLoader(dataset, 50, collate_fn=lambda _: meter._phase)
    assert [(phase, meter._phase) for phase in loader] == [(WAIT, IDLE)] * 3


def test_page_admits_that_it_cannot_see_a_loop(watched):
    job = Job(watched, workers=1, loader=torch.utils.data.DataLoader)
    job.collate.value = 0.1
    job.train_until("Job resnet is reading")
    assert job.own_wait() > 0.5
    assert job.page()["findings"][0]["level"] == "info"


@pytest.mark.parametrize("transport", ["auto", "grpc"])
def test_page_suggests_a_revision_to_a_live_reader(watched, bucket, transport):
    keys = [f"{i:010}" for i in range(10)]

    def read_and_look():
        with kvd.Client("train", transport=transport) as client:
            for key in keys:
                client.get(key)
        with urllib.request.urlopen(f"{watched.status_page}/api/status") as response:
            return [f for f in json.load(response)["findings"] if f["code"] == "lookup_bound"]

    with kvd.Client("train", transport=transport) as first:  # it keeps the agent's sessions open
        first.get_many(keys)
        bucket.set_faults(Latency=100_000_000)
        (finding,) = eventually(read_and_look)
    assert "--snapshot" in finding["details"][-1]
