"""Every front end and command reaches, under an odd URL, the objects that the AWS CLI does."""

import contextlib
import json
import os
import signal
import subprocess
import urllib.parse
import uuid

import fsspec
import pytest

import kvd
from cluster import BIN, eventually, running, s3_server, unused_host

# Each is used as the name of a directory, and of the file in it.
NAMES = ["ts=00%3A00", "100%", "a%2Fb", "run#1", "a b+c&d", "é@1:2;[x]"]


def run(*command, stdin=""):
    return subprocess.check_output([str(arg) for arg in command], input=stdin, text=True)


def kvctl(*args):
    return run(BIN / "kvctl", "--timeout=1m", *args)


def aws_keys(url):
    """Return the names of the objects in a directory."""
    lines = run("aws", "s3", "ls", url + "/").splitlines()
    return [line.split(maxsplit=3)[3] for line in lines if " PRE " not in line]


@pytest.fixture(scope="module", autouse=True)
def gateway():
    """Point the AWS CLI and kvd at a bucket, instead of at the other tests' kvd-s3."""
    with s3_server("-writable") as server, pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith(("AWS_", "KVD_"))]:
            patch.delenv(name)
        patch.setenv("AWS_ENDPOINT_URL", server.url.rpartition("endpoint=")[2])
        patch.setenv("AWS_REGION", "us-east-1")
        patch.setenv("AWS_ACCESS_KEY_ID", "test")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        yield


@pytest.fixture(scope="module")
def operator(gateway, tmp_path_factory):
    """Start a node that requires tokens, and return the flags of its operator."""
    directory = tmp_path_factory.mktemp("urls")
    endpoint = f"{unused_host()}:27400"
    kvctl("token", "generate", f"--file={directory}/root")
    flags = f"--data-dir=data --listen={endpoint} --shards=2 --memory=1GiB --store=s3://"
    auth = "--auth=tokens", "--auth-root-token-file=root"
    with running(BIN / "kvd", "start", *flags.split(), *auth, cwd=directory):
        root = f"--endpoints={endpoint}", f"--token-file={directory}/root"
        eventually(lambda: kvctl(*root, "namespace", "ls"), ignore=subprocess.CalledProcessError)
        yield root


class Place:
    """A dataset that the AWS CLI has written, and a directory for output."""

    def __init__(self, name):
        self.name = name
        self.top = f"s3://bucket/{uuid.uuid4().hex}"
        self.data = f"{self.top}/data/{name}"
        self.out = f"{self.top}/out/{name}"
        self.file = f"{self.data}/{name}"
        self.content = uuid.uuid4().hex
        run("aws", "s3", "cp", "-", self.file, stdin=self.content)
        # A parser that follows RFC 3986 would find this instead.
        decoy = urllib.parse.unquote(name.partition("#")[0])
        if decoy != name:
            run("aws", "s3", "cp", "-", f"{self.top}/data/{decoy}/{decoy}", stdin="decoy")


@pytest.fixture(scope="module", params=NAMES)
def place(request, gateway):
    return Place(request.param)


@pytest.fixture(params=["cluster", "local"])
def job(request, place, operator, monkeypatch, tmp_path):
    """Set up a job's environment, and report whether it has a cluster."""
    monkeypatch.setenv("KVD_CACHE_DIR", str(tmp_path))
    fsspec.get_filesystem_class("kvd").clear_instance_cache()
    if request.param == "cluster":
        grants = f"--grant={place.data}:read,write", f"--grant={place.out}:read,write"
        kvctl(*operator, "token", "create", uuid.uuid4().hex, *grants, f"--file={tmp_path}/token")
        monkeypatch.setenv("KVD_ENDPOINTS", operator[0].partition("=")[2])
        monkeypatch.setenv("KVD_TOKEN_FILE", f"{tmp_path}/token")
    return request.param == "cluster"


@contextlib.contextmanager
def mounted(url, point, *flags):
    point.mkdir()
    with running(BIN / "kvd", "mount", url, point, *flags, stop=signal.SIGTERM):
        eventually(point.is_mount)
        try:
            yield point
        finally:
            run(BIN / "kvd", "unmount", point)


def test_reads(place, job, tmp_path):
    fs = fsspec.filesystem("kvd")
    kvctl("dump", place.data, tmp_path / "dump")
    with kvd.Client(place.data) as client, mounted(place.data, tmp_path / "mount") as mount:
        contents = {
            "get": kvctl("get", place.file),
            "get -n": kvctl("-n", place.data, "get", place.name),
            "dump": (tmp_path / "dump" / place.name).read_text(),
            "Client": client.get(place.name).decode(),
            "fsspec": fs.cat_file(f"kvd://{place.file}").decode(),
            "fsspec's names": fs.cat_file(fs.find(f"kvd://{place.data}")[0]).decode(),
            "mount": (mount / place.name).read_text(),
        }
        listings = {
            "ls": [
                json.loads(line)["key"] for line in kvctl("ls", place.data, "-ojson").splitlines()
            ],
            "Client": [info.key for info in client.list()],
            "fsspec": [path.rpartition("/")[2] for path in fs.ls(f"kvd://{place.data}")],
            "mount": os.listdir(mount),
        }
    assert contents == dict.fromkeys(contents, run("aws", "s3", "cp", place.file, "-"))
    assert listings == dict.fromkeys(listings, aws_keys(place.data))
    assert json.loads(kvctl("stat", place.file, "-ojson"))["size"] == len(place.content)


def test_dataset_commands(place, job):
    assert "warmed 1 object (32 B)" in kvctl("warm", place.data)
    kvctl("tag", place.data, "v1")
    assert "v1" in kvctl("revisions", place.data)
    assert kvctl("diff", place.data, "v1") == ""
    assert kvctl("get", place.file, "--revision=v1") == place.content
    assert "warm" in kvctl("jobs", place.data)
    assert "evicted " in kvctl("evict", place.data, "--force")


def test_writes(place, job, tmp_path):
    out = f"{place.out}/{'cluster' if job else 'local'}"
    name = place.name
    written = ["Client", "fsspec", "mount"]
    with kvd.Client(out, writable=True) as client:
        client.put(f"Client {name}", b"Client")
    fs = fsspec.filesystem("kvd", writable=out)
    fs.pipe_file(f"kvd://{out}/temporary {name}", b"fsspec")
    fs.cp_file(f"kvd://{out}/temporary {name}", f"kvd://{out}/fsspec {name}")
    fs.rm_file(f"kvd://{out}/temporary {name}")
    with mounted(out, tmp_path / "mount", "--writable") as mount:
        (mount / f"mount {name}").write_text("mount")
    if job:
        for command in "put", "cp", "mv":
            kvctl("put", f"{out}/source {name}", command)
            if command == "put":
                kvctl("put", f"{out}/put {name}", command)
            else:
                kvctl(command, f"{out}/source {name}", f"{out}/{command} {name}")
        kvctl("put", f"{out}/del {name}", "del")
        kvctl("del", f"{out}/del {name}")
        (tmp_path / "tree").mkdir()
        (tmp_path / "tree" / f"load {name}").write_text("load")
        kvctl("load", tmp_path / "tree", "--prefix", out)
        kvctl("flush", out)
        written += ["put", "cp", "mv", "load"]

    run("aws", "s3", "sync", out, tmp_path / "bucket")
    found = {path.name: path.read_text() for path in (tmp_path / "bucket").glob("[!.]*")}
    assert found == {f"{writer} {name}": writer for writer in written}


def test_name_keeps_the_tags_and_serves_s3_clients(place, operator):
    name = f"n{uuid.uuid4().hex}"
    kvctl(*operator, "tag", place.data, "named")
    kvctl(*operator, "namespace", "create", name, "--origin", place.data)
    assert name in kvctl(*operator, "namespace", "set", place.data, "--memory-quota=64MiB")
    command = BIN / "kvd-s3", "--listen=127.0.0.1:0", *operator
    with running(*command, stdout=subprocess.PIPE, stop=signal.SIGTERM) as process:
        _, *variables = process.stdout.readline().split()
        url = f"s3://{name}--at-named/{place.name}"
        assert run("env", *variables, "aws", "s3", "cp", url, "-") == place.content
