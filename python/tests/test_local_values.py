"""`get_or_compute` without a cluster."""

import logging
import os
import random
import re
import signal
import subprocess
from pathlib import Path

import pytest

import kvd
from cluster import BIN, eventually

pytestmark = pytest.mark.usefixtures("no_cluster")

MIB = 1 << 20


def open_client(namespace="latents"):
    return kvd.Client(namespace, allow_unavailable=True)


def values_of(keys, size=5000):
    return [random.Random(key).randbytes(size) for key in keys]


def must_hit(keys):
    raise AssertionError(f"{keys} missed")


def status():
    return subprocess.check_output([BIN / "kvd", "status"], text=True)


def stop_cache():
    """End the cache's process as a shutdown of the host does."""
    os.kill(int(re.search(r"process (\d+)", status())[1]), signal.SIGTERM)
    eventually(lambda: "not running" in status())


def disk_usage():
    du = ["du", "--summarize", "--block-size=1", Path(os.environ["KVD_CACHE_DIR"])]
    return int(subprocess.run(du, stdout=subprocess.PIPE).stdout.split()[0])  # files may vanish


def test_values_outlast_the_cache_process(caplog):
    keys = ["new/a", "old/a", "old/b"]
    with caplog.at_level(logging.INFO, "kvd"), open_client() as client:
        assert client.get_or_compute(keys, values_of) == values_of(keys)
        assert client.get_or_compute(["small"], lambda _: [b"inline"]) == [b"inline"]
    assert caplog.text.count("using the local cache") == 1
    stop_cache()
    assert "latents" in status()

    with open_client() as client, open_client("logits") as other:
        assert client.get_or_compute([*keys, "small"], must_hit) == [*values_of(keys), b"inline"]
        assert list(other.list()) == []
        client.delete_many([info.key for info in client.list("old/")])
        client.delete("small")
        assert [info.key for info in client.list()] == ["new/a"]


def test_calls_that_other_hosts_must_see_are_refused():
    def write(mode):
        with client.open("b", mode) as file:
            file.write(b"value")

    def lock():
        with client.lock("b"):
            pass

    with open_client() as client:
        client.get_or_compute(["a"], values_of)
        for call in (
            lambda: client.put("b", b"value"),
            lambda: client.put("b", bytes(20 * MIB)),
            lambda: client.put_many({"b": b"value"}),
            lambda: client.copy("a", "b"),
            lambda: client.rename("a", "b"),
            lambda: client.add("b", 1),
            lambda: client.wait("b", timeout=1),
            lambda: write("wb"),
            lambda: write("ab"),
            lock,
        ):
            with pytest.raises(kvd.InvalidError, match="set KVD_ENDPOINTS"):
                call()
        assert [info.key for info in client.list("b")] == []


@pytest.mark.parametrize(
    ("namespace", "options"),
    [
        ("latents", {}),
        ("latents", {"allow_unavailable": True, "token": "t"}),
        ("default", {"allow_unavailable": True}),
    ],
)
def test_clients_that_need_a_cluster(namespace, options):
    with pytest.raises(kvd.InvalidError, match="set KVD_ENDPOINTS"):
        kvd.Client(namespace, **options)


def test_invalid_name():
    with pytest.raises(kvd.InvalidError, match="invalid namespace name"):
        open_client("Latents")


def test_values_stay_within_the_disk_limit(monkeypatch):
    limit = 96 * MIB
    monkeypatch.setenv("KVD_CACHE_SIZE", str(limit))
    with open_client() as client:
        for batch in range(16):
            keys = [f"{batch}/{index}" for index in range(16)]
            client.get_or_compute(keys, lambda missing: [bytes(MIB // 2)] * len(missing))
    stop_cache()
    assert limit / 4 < disk_usage() <= limit
