"""While a bucket fails, calls wait or raise. They never report that files are absent."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest

import kvd
from cluster import BIN, dev_cluster, eventually, running, s3_server

FAILURES = ["unavailable", "denied", "expired", "no-route", "reset", "stall", "malformed"]
TOP = "s3:/bucket"
TIMEOUT = 6  # replaces the default; a node takes three seconds to report an outage
LARGE = bytes(3 << 20)


@pytest.fixture
def bucket(monkeypatch):
    with s3_server("-writable") as server:
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.endpoint)
        for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
            monkeypatch.setenv(name, "test")
        for name in "top", "data/first", "data/dir/file", "runs/old/a", "runs/old/b":
            server.put(name, b"data", {})
        monkeypatch.setattr("kvd._client.client.DEFAULT_TIMEOUT", TIMEOUT)
        monkeypatch.setattr("kvd._agent.connection._outage_warning._due", 0)
        yield server


@pytest.fixture
def own_cluster(bucket, monkeypatch):
    """A cluster whose state is in the bucket, and so fails with it."""
    monkeypatch.setenv("KVD_ENDPOINTS", os.environ["KVD_ENDPOINTS"])  # to have it restored
    flags = "--nodes=1", "--store=s3://bucket", "--node-arg=--state=s3://bucket/state"
    with dev_cluster(*flags) as cluster:
        yield cluster
        cluster.kill()


@pytest.fixture(params=["own_cluster", "no_cluster"])
def either(request, bucket):
    request.getfixturevalue(request.param)
    return request.param


def new_fs(**options):
    return fsspec.filesystem("kvd", skip_instance_cache=True, **options)


@contextlib.contextmanager
def calls_during(bucket, failure, calls):
    """Start all calls, and yield their futures. The bucket fails until the block ends."""
    bucket.set_faults(Failure=failure)
    with ThreadPoolExecutor(len(calls)) as threads:
        try:
            yield {name: threads.submit(call) for name, call in calls.items()}
        finally:
            bucket.set_faults()


def searches(fs, connect):
    """Return calls that all find something in a working bucket."""
    ls = [BIN / "kvctl", "--timeout=1s", "ls", "s3://bucket/data/dir/"]
    return {
        "exists": lambda: fs.exists(f"{TOP}/data/dir/file"),
        "isdir": lambda: fs.isdir(f"{TOP}/data/dir"),
        "glob": lambda: fs.glob(f"{TOP}/data/*/*"),
        "find": lambda: fs.find(f"{TOP}/data"),
        "walk": lambda: list(fs.walk(f"{TOP}/data/dir")),
        "stat": lambda: connect().stat("dir/file"),
        "get": lambda: connect().get("dir/file", None),
        "list": lambda: list(connect().list()),
        "kvctl": lambda: subprocess.check_output(ls),
    }


def assert_all_fail(bucket, failure, calls):
    with calls_during(bucket, failure, calls) as futures:
        for name, future in futures.items():
            error = future.exception(60)
            assert isinstance(error, kvd.Error | subprocess.CalledProcessError), (failure, name)
            assert not isinstance(error, kvd.NotFoundError), (failure, name)


@pytest.mark.parametrize("failure", FAILURES)
def test_failure_is_not_absence(bucket, either, failure):
    fs = new_fs(timeout=1)
    assert eventually(lambda: fs.exists(f"{TOP}/data/first"), kvd.UnavailableError)
    with kvd.Client("s3://bucket/data") as client:
        assert_all_fail(bucket, failure, searches(fs, lambda: client._limited(10**9)))


@pytest.mark.parametrize("failure", ["unavailable", "denied", "no-route", "stall"])
def test_bucket_that_never_worked_is_an_error(bucket, no_cluster, failure):
    calls = searches(new_fs(), lambda: kvd.Client("s3://bucket/data"))
    assert_all_fail(bucket, failure, {name: calls[name] for name in ("exists", "get", "kvctl")})


# A node gives up on a read that stalls after 10 s, and on a new writer's checks after 23 s.
@pytest.mark.parametrize(("failure", "timeout"), [("unavailable", TIMEOUT), ("stall", 30)])
def test_job_outlasts_an_outage(bucket, either, caplog, monkeypatch, failure, timeout):
    monkeypatch.setattr("kvd._client.client.DEFAULT_TIMEOUT", timeout)
    bucket.put("data/large", LARGE, {})
    fs = new_fs(writable="s3://bucket/runs")
    fs.pipe({f"{TOP}/runs/saved": b"saved", f"{TOP}/runs/tmp": b"tmp"})
    fs.flush(f"{TOP}/runs")
    fs.invalidate_cache()
    client = kvd.Client("s3://bucket/data")
    file = client.open("large")
    reads = searches(fs, lambda: client) | {
        "open file": lambda: file.read() == LARGE,
        "written file": lambda: fs.cat_file(f"{TOP}/runs/saved"),
        "revision": lambda: client.at().revision,
    }
    del reads["kvctl"]
    changes = {
        "save": lambda: fs.pipe_file(f"{TOP}/runs/new", LARGE),
        "rename": lambda: fs.mv(f"{TOP}/runs/tmp", f"{TOP}/runs/renamed"),
        "remove": lambda: fs.rm(f"{TOP}/runs/old", recursive=True),
    }
    if either == "own_cluster":
        first = new_fs(writable="s3://bucket/other")
        changes["first save"] = lambda: first.pipe_file(f"{TOP}/other/new", b"")
    with calls_during(bucket, failure, reads | changes) as futures:
        time.sleep(timeout + 4)
        assert "waiting until this is over" in caplog.text
    assert not {name: error for name, future in futures.items() if (error := future.exception())}
    assert all(futures[name].result() for name in reads)
    assert fs.find(f"{TOP}/runs") == [f"{TOP}/runs/{name}" for name in ("new", "renamed", "saved")]


def test_wait_ends_if_the_cluster_is_lost(bucket, own_cluster, caplog):
    client = kvd.Client("s3://bucket/data")
    with calls_during(bucket, "unavailable", {"get": lambda: client.get("first")}) as futures:
        eventually(lambda: "waiting until this is over" in caplog.text)
        own_cluster.kill()
        assert isinstance(futures["get"].exception(60), kvd.UnavailableError)


@pytest.mark.parametrize("call", ["fs.exists(path)", "fs.sizes([path] * 100)"])
def test_wait_can_be_interrupted(bucket, own_cluster, call):
    job = f"""if True:
        import fsspec, signal
        signal.signal(signal.SIGINT, signal.default_int_handler)
        fs, path = fsspec.filesystem("kvd"), "{TOP}/data/first"
        {call}
    """
    bucket.set_faults(Failure="unavailable")
    with running(sys.executable, "-c", job, stderr=subprocess.PIPE) as process:
        assert any("waiting until this is over" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == -signal.SIGINT


def test_names_beside_the_state(bucket, own_cluster):
    fs = new_fs()
    assert fs.isdir(f"{TOP}/data")
    assert not fs.exists(f"{TOP}/data/absent")
    assert not fs.exists(f"{TOP}/absent/file")
    for name in "top", "absent":
        for call in fs.exists, fs.isfile, fs.ls, fs.find, fs.glob, fs.cat_file, fs.open:
            with pytest.raises(kvd.InvalidError, match="a bucket of its own"):
                call(f"{TOP}/{name}")


def test_writable_directory_exists_once_it_has_files(bucket, either):
    fs = new_fs(writable="s3://bucket/new")
    assert not fs.exists(f"{TOP}/new")
    fs.pipe_file(f"{TOP}/new/file", b"")
    assert fs.isdir(f"{TOP}/new")
