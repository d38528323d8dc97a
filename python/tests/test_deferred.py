"""Computed values that wait in the agent's queue, and the agent's own failures."""

import contextlib
import multiprocessing
import os
import pickle
import resource
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvd
from cluster import eventually
from kvd._agent.connection import Connection, Op


def never(keys):
    raise AssertionError(f"computed {keys}")


def echo(keys):
    return keys


@pytest.fixture(scope="module")
def namespace(cluster):
    cluster.kvctl("namespace", "create", "deferred", "--storage-quota=64MiB", "--evict")
    return "deferred"


@pytest.fixture
def job(namespace, key):
    """A client that has stored a value, and so defers the following ones."""
    with kvd.Client(namespace) as client:
        client.get_or_compute([f"first/{key}"], echo)
        yield client


@pytest.fixture
def other(namespace):
    """A client with other settings, which therefore has another queue."""
    with kvd.Client(namespace, timeout=61) as client:
        yield client


def run_child(method, target, *args):
    child = multiprocessing.get_context(method).Process(target=target, args=args, daemon=True)
    child.start()
    child.join()
    assert child.exitcode == 0


def test_misses_are_stored_together(job, other, key):
    keys = [f"{key}/{i}" for i in range(200)]
    stored_at_once = 0
    for each in keys:
        job.get_or_compute([each], echo)
        stored_at_once += other.get(each, None) is not None
    assert stored_at_once < len(keys) / 2
    eventually(lambda: all(other.get_many(keys, None)))


@pytest.mark.parametrize(
    "sees",
    [
        lambda client, key: client.get_or_compute([key], never),
        lambda client, key: client.get(key),
        lambda client, key: client.stat(key),
        lambda client, key: client.get_ranges([(key, 0, 1)]),
        lambda client, key: list(client.list(key)),
        lambda client, key: client.copy(key, f"{key}/copy"),
        lambda client, key: client.delete(key) and client.get(key, True) is True,
    ],
)
def test_client_sees_its_values_at_once(job, key, sees):
    job.get_or_compute([key], echo)
    assert sees(job, key)


@pytest.mark.parametrize(
    "wait", [lambda job: job.put("done", b""), kvd.Client.stats, kvd.Client.close]
)
def test_calls_that_wait_for_the_queue(job, other, key, wait):
    job.get_or_compute([key], echo)
    wait(job)
    assert other.get_or_compute([key], never) == [key]


def compute_and_die(client, key):
    client.get_or_compute([key], echo)
    os._exit(0)


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_worker_that_exits_loses_nothing(job, key, method):
    run_child(method, compute_and_die, job, key)
    assert job.get_or_compute([key], never) == [key]


def test_exit_waits_for_the_queue(namespace, other, key):
    # A container would end the agent with the job. The shell does so here.
    program = f"""if True:
        import kvd
        client = kvd.Client({namespace!r})
        print(client.stats().agent_pid)
        for key in "ab":
            client.get_or_compute([{key!r} + key], lambda keys: keys)
        del client
    """
    command = "sh", "-c", 'kill -KILL $("$0" -c "$1")', sys.executable, program
    subprocess.run(command, check=True, start_new_session=True)
    assert other.get_or_compute([f"{key}b"], never) == [f"{key}b"]


def test_threads_report_bypassed_values_once(namespace, key, monkeypatch):
    call = Connection.call
    together = threading.Barrier(3, timeout=60)

    def attach_together(connection, op, *args, **options):
        if op == Op.ATTACH:
            together.wait()
        return call(connection, op, *args, **options)

    with kvd.Client(namespace, timeout=62) as client:
        client._computed._bypass(5)  # as while the agent could not be reached
        with monkeypatch.context() as patch, ThreadPoolExecutor(3) as threads:
            patch.setattr(Connection, "call", attach_together)
            list(threads.map(lambda i: client.get_or_compute([f"{key}/{i}"], echo), range(3)))
        assert client.stats().bypassed == 5
        assert client._computed.unreported == 0


@pytest.mark.parametrize("free", range(5))
def test_few_file_descriptors(job, key, free):
    def work():
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
        taken = []
        with contextlib.suppress(OSError):
            while True:
                taken.append(os.dup(0))
        for fd in taken[:free]:
            os.close(fd)
        assert job.get_or_compute([key], echo) == [key]

    run_child("fork", work)


@pytest.mark.parametrize("has_cluster", [True, False])
def test_equal_settings_pickle_equally(request, store, key, monkeypatch, has_cluster):
    if not has_cluster:
        request.getfixturevalue("no_cluster")
    (store / key).mkdir()
    pickles = set()
    for run in range(2):
        monkeypatch.setenv("SLURM_JOB_ID", str(run))
        with kvd.Client(f"file://{store}/{key}", writable=True) as client:
            pickles.add(pickle.dumps(client))
            client.get_or_compute([key], lambda keys: [bytes(2 << 20)])
            client.get(key)
            pickles.add(pickle.dumps(client))
    assert len(pickles) == 1


def test_timeout_of_a_signal_handler_is_no_outage(job, key, monkeypatch):
    def interrupt(connection):
        raise TimeoutError("the step took too long")

    with monkeypatch.context() as patch, pytest.raises(TimeoutError, match="too long"):
        patch.setattr(Connection, "_await_response", interrupt)
        job.get_or_compute([key], never)
    assert job.get_or_compute([key], echo) == [key]
