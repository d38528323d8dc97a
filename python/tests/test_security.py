import json
import logging
import os
import subprocess

import fsspec
import pytest
import trustme

import kvd
from cluster import BIN, eventually, running, unused_host
from kvd._errors import AgentError


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """The client options for a node that requires TLS and a token, and serves only TCP reads."""
    directory, host, ca = tmp_path_factory.mktemp("secured"), unused_host(), trustme.CA()
    ca.cert_pem.write_to_path(directory / "ca.pem")
    ca.issue_cert(host).private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")
    (directory / "node.pem").chmod(0o600)
    subprocess.run([BIN / "kvctl", "token", "generate", "--file=token"], cwd=directory, check=True)
    (directory / "store").mkdir()
    flags = f"""--data-dir=data --listen={host}:27400 --shards=1 --transports=tcp
        --tls-cert=node.pem --tls-key=node.pem --tls-peer-ca=ca.pem
        --auth=tokens --auth-root-token-file=token --store=file://{directory}/store"""
    options = {
        "endpoints": f"{host}:27400",
        "ca": directory / "ca.pem",
        "token_file": directory / "token",
    }
    with (
        running(BIN / "kvd", "start", *flags.split(), cwd=directory),
        eventually(lambda: kvd.Client(**options), ignore=kvd.Error),
    ):
        yield options


def test_environment(secured, monkeypatch):
    monkeypatch.chdir(secured["ca"].parent)
    monkeypatch.setenv("KVD_ENDPOINTS", secured["endpoints"])
    monkeypatch.setenv("KVD_CA", "ca.pem")
    monkeypatch.setenv("KVD_TOKEN", secured["token_file"].read_text().strip())
    with kvd.Client(require_tls=True) as client:
        client.put("k", b"v")
        assert client.get("k") == b"v"


@pytest.mark.parametrize("token", [None, "wrong"])
def test_credentials_are_per_client(secured, token):
    with pytest.raises(kvd.DeniedError):
        kvd.Client(**{**secured, "token_file": None}, token=token)


def kvctl(secured, *args):
    flags = (f"--{name.replace('_', '-')}={value}" for name, value in secured.items())
    return subprocess.check_output([BIN / "kvctl", *flags, "-o", "json", *args])


@pytest.fixture
def grant(secured, tmp_path):
    """A function that puts a new token into the file `token`, and returns its ID."""

    def create(name, directory):
        flags = f"--grant=file://{directory}:read,write", f"--file={tmp_path / name}"
        created = json.loads(kvctl(secured, "token", "create", name, *flags))
        (tmp_path / name).replace(tmp_path / "token")
        return created["id"]

    return create


def test_client_outlasts_its_namespace(secured, grant, tmp_path):
    run = secured["ca"].parent / "store/dropped"
    run.mkdir()
    lapsing = grant("lapsing", run)
    options = {**secured, "token_file": tmp_path / "token"}
    with kvd.Client(f"file://{run}", writable=True, **options) as client:
        client.put("model", b"1")
        client.flush()
        kvctl(secured, "token", "revoke", lapsing)
        kvctl(secured, "namespace", "drop", "--yes", f"file://{run}/")
        grant("renewed", run)
        assert client.get("model") == b"1"
        with pytest.raises(kvd.FencedError, match="restart the job"):
            client.put("done", b"")


def test_client_writes_on_with_a_new_token(secured, grant, tmp_path):
    run = secured["ca"].parent / "store/team/run"
    run.mkdir(parents=True)
    old = grant("old", run)
    options = {**secured, "token_file": tmp_path / "token"}
    with kvd.Client(f"file://{run}", writable=True, **options) as client:
        grant("new", run)
        client.put("before", b"1")
        kvctl(secured, "token", "revoke", old)
        assert client.get("before") == b"1"
        client.put("after", b"2")
        client.flush()
    assert (run / "after").read_bytes() == b"2"


def test_missing_token_names_the_argument(secured):
    with pytest.raises(kvd.DeniedError, match="token="):
        kvd.Client(**{**secured, "token_file": None}, token="")


def test_untrusted_certificate(secured):
    with pytest.raises((kvd.DeniedError, kvd.UnavailableError), match="KVD_CA"):
        kvd.Client(**{**secured, "ca": None}, tls=True)


def test_missing_ca_names_the_variable(secured):
    with pytest.raises(kvd.Error, match="KVD_CA"):
        kvd.Client(**{**secured, "ca": None})


def test_fallback_is_logged(secured, caplog):
    with kvd.Client(**secured, transport="shm") as client:
        eventually(lambda: client.stats() and caplog.records)
        assert client.stats().peers[0].transport == "grpc"
    assert caplog.record_tuples[0][:2] == ("kvd", logging.WARNING)
    assert caplog.messages[0].startswith("kvd: ")


def test_accessible_socket_directory_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    directory = tmp_path / f"kvd-agent-{os.geteuid()}"
    directory.mkdir()
    directory.chmod(0o777)
    with pytest.raises(AgentError):
        kvd.Client()


def test_fsspec_raises_if_the_grant_is_the_name_of_a_file(secured, grant, tmp_path):
    file = secured["ca"].parent / "store/model.pt"
    file.write_bytes(b"weights")
    grant("file", file)
    fs = fsspec.filesystem("kvd", **{**secured, "token_file": tmp_path / "token"})
    for call in fs.exists, fs.isfile, fs.ls, fs.glob, fs.open:
        with pytest.raises(kvd.Error):
            call(f"kvd://file://{file}")
