"""A job that caches a pretrained model's features while its cluster fails. It needs root."""

import collections
import contextlib
import functools
import json
import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import pytest
import torch
import torch.distributed as dist
from transformers import AutoModel, AutoTokenizer

import kvd
from cluster import SecureCluster, eventually
from ranks import SEED, run_ranks

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TOKENS = 16  # whose features have 24 KiB, so that they are on owners and not in their records
SAMPLES = 400  # of which the quota holds about five sixths, so that the job never stops putting
QUOTA = "8MiB"
RANKS, BATCH = 2, 8
STEP_SECONDS = 0.1  # stands for the time that a step spends on a GPU
STEPS_PER_FAULT = 20
MAX_WAIT = 6
QUORUM_LOSS_SECONDS = 60
SERVERS = "server1", "server2", "server3"
CACHES = "cache1", "cache2"
FLAGS = "--transports=tcp", "--memory=1GiB", "--prefault=false"
FAULTY_DRIVES = "kvd_cache_disk_faulty_drives"


class Encoder:
    """Computes each sample's features by itself, so that they do not depend on its batch."""

    def __init__(self):
        self._tokenizer = AutoTokenizer.from_pretrained(MODEL)
        self._model = AutoModel.from_pretrained(MODEL).eval()
        self.width = self._model.config.hidden_size

    @torch.no_grad()
    def __call__(self, key):
        text = f"This sentence is about the number {key}."
        tokens = self._tokenizer(text, padding="max_length", max_length=TOKENS, return_tensors="pt")
        return self._model(**tokens).last_hidden_state[0]


class RandomEncoder:
    """Has features of the same size as those of `Encoder`, and needs no download."""

    width = 384

    def __call__(self, key):
        return torch.rand(TOKENS, self.width, generator=torch.Generator().manual_seed(int(key)))


class Step(NamedTuple):
    """What one rank has seen of the cache in one call."""

    fault: str
    wait: float
    hits: int
    misses: int


def train(width, features_of, is_finished):
    """Train a linear head on the features of random batches, and return its weights."""
    torch.manual_seed(SEED)
    head = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(width, 2))
    optimizer = torch.optim.SGD(head.parameters(), lr=0.01)
    rng = random.Random(f"{SEED}/{dist.get_rank()}")
    step = 0
    while not is_finished(step):
        samples = rng.sample(range(SAMPLES), BATCH)
        features = torch.stack(features_of([str(sample) for sample in samples]))
        loss = torch.nn.functional.cross_entropy(head(features.mean(1)), torch.tensor(samples) % 2)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
    return [parameter.tolist() for parameter in head.parameters()]


def train_without_kvd(encoder, steps):
    features = functools.cache(encoder)
    return train(encoder.width, lambda keys: list(map(features, keys)), lambda step: step == steps)


class Progress:
    """Lets the test follow the ranks, and tell them which fault it injects and when to finish."""

    def __init__(self):
        self.steps = multiprocessing.RawValue("q")
        self.hits = [multiprocessing.RawValue("q") for _ in range(RANKS)]
        self.fault = multiprocessing.RawArray("c", 100)
        self.fault.value = b"none"
        self.is_finished = multiprocessing.RawValue("b")

    @contextlib.contextmanager
    def during(self, fault):
        """Name a fault, and after the block, wait until each rank has hits and makes steps."""
        self.fault.value = fault.encode()
        self._await(self.steps, 2)  # by then, each rank has counted what the last fault bypassed
        yield
        for hits in self.hits:
            self._await(hits, 1)
        self._await(self.steps, STEPS_PER_FAULT)

    def await_first_step(self):
        self._await(self.steps, 1)

    def _await(self, counter, increase):
        goal = counter.value + increase
        eventually(lambda: counter.value >= goal or self.is_finished.value)


def train_with_kvd(encoder, options, progress, keys_per_call):
    os.setpgrp()  # so that each rank has its own agent, as on its own host
    steps = []
    bypassed_by_fault = collections.Counter()

    def count_bypassed():
        # This waits for the agent's queue, so doing it in each step would hide the queue's faults.
        bypassed_by_fault[steps[-1].fault] += client.stats().bypassed - bypassed_by_fault.total()

    def call(keys):
        fault = progress.fault.value.decode()
        if steps and steps[-1].fault != fault:
            count_bypassed()
        computed, compute_seconds = [], 0

        def compute(missing):
            nonlocal compute_seconds
            start = time.monotonic()
            computed.extend(map(encoder, missing))
            compute_seconds = time.monotonic() - start
            return computed

        start = time.monotonic()
        features = client.get_or_compute(keys, compute)
        wait = time.monotonic() - start - compute_seconds
        hits = len(keys) - len(computed)
        steps.append(Step(fault, wait, hits, len(computed)))
        progress.hits[dist.get_rank()].value += hits
        return features

    def features_of(keys):
        starts = range(0, len(keys), keys_per_call)
        features = [each for start in starts for each in call(keys[start : start + keys_per_call])]
        if dist.get_rank() == 0:
            progress.steps.value += 1
        time.sleep(STEP_SECONDS)
        return features

    def is_finished(_):
        decision = torch.tensor(progress.is_finished.value)
        dist.broadcast(decision, 0)
        return bool(decision)

    with kvd.Client("features", allow_unavailable=True, **options) as client:
        weights = train(encoder.width, features_of, is_finished)
        count_bypassed()
        return weights, steps, bypassed_by_fault


@pytest.fixture
def drive(tmp_path):
    """A volume of its own, which takes only as much memory as its files."""
    path = tmp_path / "drive"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16g", "tmpfs", path], check=True)
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def fill(drive):
    """Leave a volume no free space, without using the memory that a file would take."""
    used = shutil.disk_usage(drive).used
    spare = 4 << 20  # for what the node writes meanwhile, which would make the remount fail
    subprocess.run(["mount", "-o", f"remount,size={used + spare}", drive], check=True)


def inject_faults(nodes, drive, progress):
    progress.await_first_step()
    for _ in range(3):  # to fill the cache
        with progress.during("none"):
            pass
    for name, signum in zip(CACHES, (signal.SIGTERM, signal.SIGKILL), strict=True):
        with progress.during(f"{signum.name} of a cache node"):
            nodes.stop(name, signum)
        with progress.during(f"restart after {signum.name}"):
            start_node(nodes, name, drive)
            nodes.await_node(name)
    with progress.during("silent cache node"):
        nodes.pause("cache1")
    with progress.during("end of the silence"):
        nodes.resume("cache1")
    with progress.during("full drive"):
        assert not nodes.metric("cache2", FAULTY_DRIVES)
        fill(drive)
        eventually(lambda: nodes.metric("cache2", FAULTY_DRIVES))
    with progress.during("no quorum"):
        for name in SERVERS[1:]:
            nodes.stop(name, signal.SIGKILL)
        time.sleep(QUORUM_LOSS_SECONDS)
        for name in SERVERS[1:]:
            start_node(nodes, name, drive)
        for name in SERVERS:
            nodes.await_node(name)
    with progress.during("recovered"):
        pass


def start_node(nodes, name, drive):
    flags = [f"--disk-cache-dir={drive}/cache"] if name == "cache2" else ["--disk-cache=400MiB"]
    nodes.start(name, *flags)


def summarize(steps):
    """Return a table for the output of a test that fails."""
    lines = []
    for fault in dict.fromkeys(step.fault for step in steps):
        _, waits, *counts = zip(*(step for step in steps if step.fault == fault), strict=True)
        hits, misses = map(sum, counts)
        lines.append(f"{fault}: {max(waits)=:.2f} {hits=} {misses=}")
    return "\n".join(lines)


def run_job(nodes, encoder, keys_per_call, inject):
    """Train while `inject(progress)` runs, and check the weights.

    Returns:
        The steps of all ranks, and how many keys each fault has made them bypass.
    """
    for name in SERVERS + CACHES:
        nodes.await_node(name)
    nodes.kvctl("namespace", "create", "features", "--evict", f"--storage-quota={QUOTA}")
    options = nodes.grant("job", "features:read,write")
    progress = Progress()

    def finish(_=None):
        progress.is_finished.value = True

    with ThreadPoolExecutor(1) as thread:
        faults = thread.submit(inject, progress)
        faults.add_done_callback(finish)
        try:
            ranks = run_ranks(RANKS, train_with_kvd, encoder, options, progress, keys_per_call)
        finally:
            finish()
    steps = [step for _, steps_of_rank, _ in ranks for step in steps_of_rank]
    bypassed = sum((counts for _, _, counts in ranks), collections.Counter())
    print(summarize(steps), bypassed)
    faults.result()
    want = run_ranks(RANKS, train_without_kvd, encoder, progress.steps.value)
    assert [weights for weights, _, _ in ranks] == want
    return steps, bypassed


def test_job_survives_the_loss_of_a_cache_node(tmp_path):
    def kill_a_node(progress):
        progress.await_first_step()
        with progress.during("none"):
            pass
        with progress.during("SIGKILL of a cache node"):
            nodes.stop(CACHES[0], signal.SIGKILL)

    with SecureCluster(tmp_path, SERVERS + CACHES, *FLAGS, "--shards=2") as nodes:
        for name in SERVERS + CACHES:
            nodes.start(name)
        _, bypassed = run_job(nodes, RandomEncoder(), BATCH, kill_a_node)
    assert not bypassed


@pytest.mark.timeout(480)
@pytest.mark.parametrize("keys_per_call", [1, BATCH])
def test_job_is_never_worse_off_than_without_a_cache(tmp_path, drive, keys_per_call):
    encoder = Encoder()
    with SecureCluster(tmp_path, SERVERS + CACHES, *FLAGS) as nodes:
        for name in SERVERS + CACHES:
            start_node(nodes, name, drive)
        inject = functools.partial(inject_faults, nodes, drive)
        steps, bypassed = run_job(nodes, encoder, keys_per_call, inject)
        namespaces = json.loads(nodes.kvctl("namespace", "ls", "-o", "json"))

    (usage,) = (each["usage"] for each in namespaces if each["name"] == "features")
    print(usage)
    assert max(step.wait for step in steps) <= MAX_WAIT

    # A key that was computed without asking the cluster is neither a hit nor a miss.
    hits, misses = sum(step.hits for step in steps), sum(step.misses for step in steps)
    reported_rate = usage["hits"] / (usage["hits"] + usage["misses"])
    assert reported_rate == pytest.approx(hits / (hits + misses), abs=0.02)
    assert set(bypassed) == {"no quorum"}
