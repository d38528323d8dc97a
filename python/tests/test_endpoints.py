"""Clients whose environment names another object store than the cluster's."""

import pickle
import subprocess

import pytest

import kvd
from cluster import BIN


@pytest.fixture
def url(writable_s3, key):
    return f"{writable_s3.url.partition('?')[0].rstrip('/')}/{key}"


def test_another_service_is_refused(cluster, url, writable_s3, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", writable_s3.endpoint)
    with kvd.Client(url, writable=True) as writer:
        writer.put("model", b"weights")

        monkeypatch.setenv("AWS_ENDPOINT_URL", "http://elsewhere:9000")
        with pytest.raises(kvd.InvalidError, match="elsewhere:9000"):
            kvd.Client(url, writable=True)
        command = [BIN / "kvctl", "del", f"{url}/model"]
        refused = subprocess.run(command, capture_output=True, text=True, check=False)
        assert refused.returncode != 0
        assert "elsewhere:9000" in refused.stderr
        with pytest.raises(kvd.InvalidError, match="KVD_USE_CLUSTER_STORE=1"):
            kvd.Client(url)

    monkeypatch.setenv("KVD_USE_CLUSTER_STORE", "1")
    with kvd.Client(url, writable=True) as writer:
        assert writer.get("model") == b"weights"
        writer.delete("model")


def test_variables_are_not_pickled(monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", "AccountKey=hunter2")
    with kvd.Client() as client:
        assert b"hunter2" not in pickle.dumps(client)
