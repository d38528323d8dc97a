"""A job outlives a cluster whose servers lose their disks."""

import contextlib
import multiprocessing
import subprocess

import pytest

import kvd
from cluster import BIN, eventually, running, unused_host

LARGE = 1 << 20


def test_job_follows_a_namespace_that_evicts(tmp_path):
    endpoints = f"{unused_host()}:27400"
    store = tmp_path / "store"
    store.mkdir()

    @contextlib.contextmanager
    def new_cluster(data_dir):
        flags = f"--listen={endpoints}", "--shards=1", f"--store=file://{store}"
        state = f"--state=file://{store}/state"
        with running(BIN / "kvd", "start", f"--data-dir={tmp_path / data_dir}", state, *flags):
            yield  # and then kills the server

    def work():
        assert cache.get("large") == b"n" * LARGE
        cache.put("from a worker", b"new")

    def kill_cluster(keys):
        first.close()
        return keys

    with contextlib.ExitStack() as first:
        first.enter_context(new_cluster("first"))
        eventually(lambda: kvd.Client(endpoints=endpoints), kvd.Error).close()
        create = "namespace", "create", "features", "--evict", "--storage-quota=64MiB"
        subprocess.run([BIN / "kvctl", f"--endpoints={endpoints}", *create], check=True)
        cache = kvd.Client("features", endpoints=endpoints)
        version = cache.put("small", b"old")
        cache.put("large", b"o" * LARGE)
        assert cache.get_many(["small", "large"]) == [b"old", b"o" * LARGE]
        cache.get_or_compute(["stored"], list)
        cache.get_or_compute(["queued"], kill_cluster)
    with new_cluster("second"), cache:
        assert cache.get_many(["small", "large", "queued"], None) == [None, None, None]
        assert cache.stats().bypassed == 1
        assert cache.put("small", b"new") > version
        cache.put("large", b"n" * LARGE)
        with pytest.raises(kvd.ConflictError):
            cache.put("small", b"outdated", if_version=version)

        worker = multiprocessing.get_context("fork").Process(target=work)
        worker.start()
        worker.join()
        assert worker.exitcode == 0
        with kvd.Client("features", endpoints=endpoints) as other:
            assert other.get_many(["small", "from a worker"]) == [b"new", b"new"]
