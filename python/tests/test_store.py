"""Waiting, counting and locking, and the recipes of the store's guide."""

import os
import pickle
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import kvd
from cluster import dev_cluster, running

GUIDE = Path(__file__).resolve().parents[2] / "docs/using/store.md"


@pytest.fixture(scope="module")
def recipes():
    names = {}
    for block in re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S):
        if "import torch" not in block:  # ml/test_computed.py runs that one
            exec(block, names)
    return SimpleNamespace(**names)


def test_barrier(recipes, client, key):
    arrived = []

    def run(rank):
        arrived.append(rank)
        recipes.barrier(client, key, 8)
        return len(arrived)

    with ThreadPoolExecutor(8) as ranks:
        assert list(ranks.map(run, range(8))) == [8] * 8


def test_election(recipes, client, key):
    tokens = []

    def step(token):
        tokens.append(token)
        return client.add(key) % 3 != 0

    with ThreadPoolExecutor(4) as candidates:
        list(candidates.map(lambda _: recipes.lead(client, key, step), range(4)))
    assert len(set(tokens)) == 4
    assert tokens == sorted(list(set(tokens)) * 3)


def test_embeddings(recipes, client, key):
    random = np.random.default_rng(1)
    rows = random.random((500, 16), np.float32)
    recipes.store_rows(client, key, rows)
    ids = random.integers(500, size=4096)
    assert np.array_equal(recipes.look_up(client, key, ids, 16), rows[ids])


def test_wait_under_a_url(key):
    url = f"s3://writable/{key}"
    with (
        kvd.Client(url, writable=True) as trainer,
        kvd.Client(url) as reader,
        ThreadPoolExecutor(1) as thread,
    ):
        version = 0
        for name in "step-0", "step-1":
            woken = thread.submit(reader.wait, "latest", version)
            weights = os.urandom(3 << 20)
            trainer.put(name, weights)
            trainer.put("latest", name.encode())
            version = woken.result()
            assert reader.get(reader.get("latest")) == weights


def test_wait(client, key):
    with pytest.raises(kvd.TimedOutError):
        client.wait(key, timeout=0.01)
    version = client.put(key, b"")
    assert client.wait(key) == version
    client.delete(key)
    assert client.wait(key, version) == 0


def test_add(client, key):
    largest = 2**63 - 1
    assert client.add(key, 0, ttl=3600) == 0
    assert client.add(key, largest) == largest
    assert client.stat(key).expires
    for delta in 1, -(2**64):
        with pytest.raises(kvd.InvalidError):
            client.add(key, delta)
    assert int(client.get(key)) == largest


def test_close_releases_locks(client, key):
    with kvd.Client() as other:
        lock = other.lock(key)
        pickle.loads(pickle.dumps(other)).close()
        assert not lock.wait_lost(0.01)
        with pytest.raises(kvd.LockedError):
            client.lock(key, blocking=False)
        with pytest.raises(kvd.TimedOutError):
            client.lock(key, timeout=0.01)
    assert lock.lost
    client.lock(key, timeout=20).release()


def test_exit_releases_locks(client, key):
    script = f"import kvd; lock = kvd.Client().lock({key!r}); print(lock.token); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with running(sys.executable, "-uc", script, **pipes) as process:
        token = int(process.stdout.readline())
    with client.lock(key, timeout=20) as lock:
        assert lock.token > token


SUSPENDED_WAITER = """
import signal, sys, kvd
from kvd._agent.connection import Connection, Op

def send_and_stop(self, op, *args, send=Connection.send, **kwargs):
    send(self, op, *args, **kwargs)
    if op == Op.LOCK:
        signal.raise_signal(signal.SIGSTOP)

Connection.send = send_and_stop
print(kvd.Client().lock(sys.argv[1]).token)
"""


def test_suspended_waiter_is_passed_over(client, key):
    held = client.lock(key)
    with running(sys.executable, "-uc", SUSPENDED_WAITER, key, stdout=subprocess.PIPE) as waiter:
        os.waitpid(waiter.pid, os.WUNTRACED)
        try:
            held.release()
            with client.lock(key, timeout=20) as lock:
                token = lock.token
        finally:
            waiter.send_signal(signal.SIGCONT)
        assert int(waiter.stdout.readline()) > token


def test_lock_is_lost_with_the_agent(key, monkeypatch):
    monkeypatch.delenv("KVD_ENDPOINTS")  # restores it afterwards
    with dev_cluster("--nodes=1", "--node-arg=--lock-ttl=2s"), kvd.Client() as client:
        lock = client.lock(key)
        os.kill(client.stats().agent_pid, signal.SIGKILL)
        assert lock.wait_lost(60)
        with pytest.raises(kvd.LockLostError):
            client.put(key, b"")
        with pytest.raises(kvd.LockLostError):
            lock.release()
        client.put(key, b"")
