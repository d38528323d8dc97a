"""Settings as people type them, which the agent parses."""

import pytest

import kvd


def test_endpoints_may_have_white_space(cluster, key):
    unreachable = "127.0.0.1:2"
    for separator in ", ", "\n", " ":
        endpoints = separator.join([unreachable, *cluster.endpoints.split(",")])
        with kvd.Client(endpoints=endpoints) as client:
            assert client.get(key, None) is None


def test_an_entry_that_is_no_address_is_refused(cluster):
    with pytest.raises(kvd.InvalidError, match="http://node:7400"):
        kvd.Client(endpoints=f"{cluster.endpoints}, http://node:7400")


def test_tls_variable(monkeypatch):
    monkeypatch.setenv("KVD_TLS", "true")
    with pytest.raises(kvd.Error, match="--tls-cert"):  # which the cluster lacks
        kvd.Client()
    kvd.Client(tls=False).close()

    monkeypatch.setenv("KVD_TLS", "required")
    with pytest.raises(kvd.InvalidError, match="KVD_TLS"):
        kvd.Client()

    monkeypatch.setenv("KVD_TLS", "no")
    kvd.Client().close()


@pytest.mark.usefixtures("no_cluster")
def test_tls_variable_asks_for_a_cluster(monkeypatch, tmp_path):
    monkeypatch.setenv("KVD_TLS", "yes")
    with pytest.raises(kvd.Error, match="KVD_ENDPOINTS"):
        kvd.Client(f"file://{tmp_path}")


def test_paths_may_start_at_a_home():
    with pytest.raises(kvd.InvalidError, match="no such file") as raised:
        kvd.Client(token_file="~/missing.token")
    assert "~" not in str(raised.value)


def test_huge_names_are_refused():
    huge = "x" * (64 << 20)
    with kvd.Client() as client:
        for call in lambda: list(client.list(huge)), lambda: kvd.Client(huge):
            with pytest.raises(kvd.InvalidError, match="exceeds the limit") as raised:
                call()
            assert len(str(raised.value)) < 400
