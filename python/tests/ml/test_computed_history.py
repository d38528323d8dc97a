"""A seeded mix of deferred values, deletes, drops, killed workers and killed agents."""

import contextlib
import multiprocessing
import os
import random
import signal
import time
from pathlib import Path

import pytest

import kvd
from cluster import eventually, pause
from ranks import SEED

MAX_AGE = 5  # the seconds for which a queued value can overtake another client's delete
STEPS = 60
FAULTS = {"delete": 10, "prefix": 5, "drop": 2, "kill": 3, "pause": 1}  # with their weights
PREFIXES = "a/", "b/", "c/"
KEYS = [f"{prefix}{i}" for prefix in PREFIXES for i in range(8)]


class History:
    """Says which values of a key a read may return.

    Each value names its key, and the time at which it was computed. A value is dead once a delete
    that began after its call had ended has finished. That takes effect at once for the job's own
    deletes, and for a drop once the job has noticed it. Another client's delete must have begun
    `MAX_AGE` later.
    """

    def __init__(self):
        self.ended = {}  # when the call that has computed a value ended, by the value
        self.dead_before = {}  # by key

    def delete(self, keys, start):
        for key in keys:
            self.dead_before[key] = max(start, self.dead_before.get(key, 0))

    def check(self, key, value):
        assert value.split()[0] == key
        assert self.ended[value] >= self.dead_before.get(key, 0), f"{value} was deleted"


def work(client, keys, log, is_killed):
    """Ask for one key per call, and append what is computed and returned to a file."""

    def compute(keys):
        value = f"{keys[0]} {time.monotonic_ns()} ".ljust(random.choice([50, 5000]), ".")
        print("computed", value, file=file, flush=True)
        return [value]

    with log.open("a") as file:
        for key in keys:
            (value,) = client.get_or_compute([key], compute)
            print("returned", key, value, file=file, flush=True)
    if is_killed:
        os.kill(os.getpid(), signal.SIGKILL)


def is_running(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


class Job:
    def __init__(self, cluster, namespace, directory):
        self._cluster = cluster
        self._namespace = namespace
        self._directory = directory
        self._rng = random.Random(SEED)
        self._history = History()
        self._create()
        self._client = kvd.Client(namespace)
        self._agent = 0

    def _create(self):
        flags = "--storage-quota=64MiB", "--evict"
        self._cluster.kvctl("namespace", "create", self._namespace, *flags)

    def run(self):
        hits = 0
        for step in range(STEPS):
            self._agent = eventually(self._client.stats, kvd.Error).agent_pid
            hits += self._call(step)
            (fault,) = self._rng.choices(list(FAULTS), list(FAULTS.values()))
            getattr(self, fault)()
        assert hits > STEPS, "a job that only misses shows nothing"

    def _call(self, step):
        """Run two workers, and then the same in this process. Return the number of hits."""
        logs = [self._directory / f"{step}-{worker}" for worker in range(3)]
        workers = []
        for log in logs[1:]:
            is_killed = self._rng.random() < 0.5
            arguments = self._client, self._rng.choices(KEYS, k=4), log, is_killed
            worker = multiprocessing.get_context("fork").Process(target=work, args=arguments)
            worker.start()
            workers.append((worker, -signal.SIGKILL if is_killed else 0))
        for worker, exit_code in workers:
            worker.join()
            assert worker.exitcode == exit_code
        # The next fault finds these values in the queue.
        work(self._client, self._rng.choices(KEYS, k=8), logs[0], is_killed=False)

        lines = [line.split(" ", 1) for log in logs for line in log.read_text().splitlines()]
        computed = [rest for kind, rest in lines if kind == "computed"]
        returned = [rest for kind, rest in lines if kind == "returned"]
        self._history.ended |= dict.fromkeys(computed, time.monotonic())
        for line in returned:
            self._history.check(*line.split(" ", 1))
        return len(returned) - len(computed)

    def delete(self):
        keys = self._rng.sample(KEYS, 12)
        start = time.monotonic()
        # A write is interrupted if it finds that a drop has replaced its namespace.
        eventually(lambda: self._client.delete_many(keys) >= 0, kvd.OutcomeUnknownError)
        self._history.delete(keys, start)

    def prefix(self, prefix=None):
        prefix = prefix or self._rng.choice(PREFIXES)
        start = time.monotonic()
        self._cluster.kvctl("-n", self._namespace, "del", "--prefix", prefix)
        self._history.delete([key for key in KEYS if key.startswith(prefix)], start - MAX_AGE)

    def drop(self):
        start = time.monotonic()
        self._cluster.kvctl("namespace", "drop", "--yes", self._namespace)
        self._create()
        self._history.delete(KEYS, start)
        # One-sided reads outlast a drop by a moment, so wait until the job has noticed it.
        self._cluster.kvctl("-n", self._namespace, "put", f"drop/{start}", "new")
        eventually(lambda: self._has(f"drop/{start}"), kvd.Error)

    def _has(self, key):
        self._client.get_or_compute(["probe"], list)
        return self._client.get(key, None) is not None

    def kill(self):
        os.kill(self._agent, signal.SIGKILL)
        eventually(lambda: not is_running(self._agent))

    def pause(self):
        """Keep values in the queue for longer than they may overtake a delete."""
        pause(self._agent)
        try:
            time.sleep(MAX_AGE)
            for prefix in PREFIXES:
                self.prefix(prefix)
        finally:
            os.kill(self._agent, signal.SIGCONT)


def run_job(*arguments):
    os.setpgrp()  # so that the job has its own agent
    Job(*arguments).run()


@pytest.mark.timeout(300)
def test_no_value_is_wrong_or_returns_after_its_delete(cluster, key, tmp_path):
    job = multiprocessing.get_context("fork").Process(target=run_job, args=(cluster, key, tmp_path))
    job.start()
    job.join()
    assert job.exitcode == 0, f"see the job's stderr; KVD_SEED={SEED}"
