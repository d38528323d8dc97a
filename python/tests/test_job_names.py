"""What `kvctl status` shows of a job."""

import json
import uuid

import kvd
from cluster import eventually


def test_status_tells_jobs_apart(cluster, key, monkeypatch):
    def open_job(name):
        monkeypatch.setenv("KVD_JOB", name)
        return kvd.Client(key)

    def step():
        idle.get_or_compute(["same"], lambda _: [b"value"])
        busy.get_or_compute([uuid.uuid4().hex], lambda _: [bytes(5000)])
        clients = json.loads(cluster.kvctl("status", "--output=json"))["clients"]
        jobs = {c["name"].partition("@")[0]: c for c in clients if c["namespace"] == key}
        has_rates = jobs["busy"]["written_bytes_per_second"] and jobs["busy"]["misses_per_second"]
        return has_rates and jobs["busy"]["misses_per_second"] > jobs["idle"]["misses_per_second"]

    cluster.kvctl("namespace", "create", key, "--evict", "--storage-quota=64MiB")
    # The jobs of one shell script share an agent, as these clients do.
    with open_job("idle") as idle, open_job("busy") as busy:
        assert eventually(step, KeyError)
