"""Where boto3 succeeds on a bucket that fails single requests, so does every front end of kvd.

All clients run the same job at their default settings, each in a directory of its own. They must
read the same data and leave the same objects. KVD_SEED selects another job and other failures.
"""

import contextlib
import hashlib
import io
import os
import random
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import boto3
import fsspec
import pytest

import kvd
from cluster import BIN, dev_cluster, eventually, running, s3_server

SEED = int(os.environ.get("KVD_SEED", "1"))
LATENCY_NS = 5_000_000
# The last two sizes take a server-side copy, and the last one a multipart upload.
SIZES = [0, 10, 1000, 100_000, 2 << 20, 17 << 20]
ERRORS = [
    *("reset", "unavailable", "internal", "bad-gateway", "gateway-timeout", "request-timeout"),
    *("lost-response", "internal-after", "gateway-timeout-after"),
]
FAULTS = {
    "errors": {"Failures": ERRORS, "Probability": 0.08},
    "stalls": {"Failures": ["stall", "stall-after"], "Probability": 0.02},
}


class Boto3:
    def __init__(self, bucket, prefix, **options):
        self.s3 = boto3.Session().client("s3", **options)
        self.bucket = bucket
        self.prefix = prefix

    def read(self, name):
        return self.s3.get_object(Bucket=self.bucket, Key=self.prefix + name)["Body"].read()

    def list(self):
        page = self.s3.list_objects_v2(Bucket=self.bucket, Prefix=self.prefix, Delimiter="/")
        return [item["Key"].removeprefix(self.prefix) for item in page["Contents"]]

    def save(self, name, data):
        self.s3.upload_fileobj(io.BytesIO(data), self.bucket, self.prefix + name)

    def rename(self, old, new):
        source = {"Bucket": self.bucket, "Key": self.prefix + old}
        self.s3.copy_object(CopySource=source, Bucket=self.bucket, Key=self.prefix + new)
        self.delete(old)

    def delete(self, name):
        self.s3.delete_object(Bucket=self.bucket, Key=self.prefix + name)


class Python:
    def __init__(self, url, stack, _):
        self.client = stack.enter_context(kvd.Client(url, writable=True))
        self.read = self.client.get
        self.save = self.client.put
        self.rename = self.client.rename
        self.delete = self.client.delete

    def list(self):
        return [info.key for info in self.client.list()]


class Fsspec:
    def __init__(self, url, *_):
        fs = fsspec.filesystem("kvd", writable=url, skip_instance_cache=True)
        self.read = lambda name: fs.cat_file(f"{url}/{name}")
        self.list = lambda: [os.path.basename(path) for path in fs.ls(url, detail=False)]
        self.save = lambda name, data: fs.pipe_file(f"{url}/{name}", data)
        self.rename = lambda old, new: fs.mv(f"{url}/{old}", f"{url}/{new}")
        self.delete = lambda name: fs.rm_file(f"{url}/{name}")


def kvctl(*args, stdin=b""):
    return subprocess.check_output([BIN / "kvctl", *args], input=stdin)


class Kvctl:
    def __init__(self, url, *_):
        self.read = lambda name: kvctl("get", f"{url}/{name}")
        self.url = url
        self.save = lambda name, data: kvctl("put", f"{url}/{name}", "-", stdin=data)
        self.rename = lambda old, new: kvctl("mv", f"{url}/{old}", f"{url}/{new}")
        self.delete = lambda name: kvctl("del", f"{url}/{name}")

    def list(self):
        try:
            rows = kvctl("ls", self.url).decode().splitlines()
        except subprocess.CalledProcessError as error:
            if error.returncode == 3:  # there are no objects
                return []
            raise
        return [row.split()[0] for row in rows[1:]]


class Mount:
    """Uses cp and mv, which create a new file only on the condition that it does not exist."""

    def __init__(self, url, stack, scratch):
        self.point = point = scratch / "mount"
        point.mkdir()
        command = BIN / "kvd", "mount", "--writable", url, point
        stack.enter_context(running(*command, stop=signal.SIGTERM))
        eventually(point.is_mount)
        stack.callback(subprocess.check_call, [BIN / "kvd", "unmount", point])
        self.read = lambda name: subprocess.check_output(["cat", point / name])
        self.list = lambda: os.listdir(point)
        self.rename = lambda old, new: subprocess.check_call(["mv", point / old, point / new])
        self.delete = lambda name: (point / name).unlink()

    def save(self, name, data):
        subprocess.run(["cp", "/dev/stdin", self.point / name], input=data, check=True)


class Gateway(Boto3):
    def __init__(self, url, stack, _):
        kvctl("namespace", "create", "runs", "--origin", url, "--writable", "--timeout=1m")
        command = BIN / "kvd-s3", "--listen=127.0.0.1:0"
        process = stack.enter_context(running(*command, stdout=subprocess.PIPE))
        exported = dict(word.split("=", 1) for word in process.stdout.readline().split()[1:])
        super().__init__(
            "runs",
            "",
            endpoint_url=exported["AWS_ENDPOINT_URL"],
            aws_access_key_id=exported["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=exported["AWS_SECRET_ACCESS_KEY"],
        )


def make_job(rng):
    """Return the objects that exist at first, and the steps of a job."""
    initial = {f"old{i}": rng.randbytes(size) for i, size in enumerate(SIZES)}
    steps = [("read", name) for name in initial]
    names = set(initial)
    sizes = SIZES + SIZES[:3] * 3
    rng.shuffle(sizes)
    for i, size in enumerate(sizes):
        name = rng.choice([f"new{i}", f"new{i}", "latest"])
        steps.append(("save", name, rng.randbytes(size)))
        names.add(name)
        if size > 1 << 20 or rng.random() < 0.3:
            target = rng.choice([f"renamed{i}", "best"])
            steps.append(("rename", name, target))
            names = (names - {name}) | {target}
        other = rng.choice(sorted(names))
        steps.append(rng.choice([("read", other), ("delete", other), ("list",)]))
        if steps[-1][0] == "delete":
            names.remove(other)
    return initial, steps


def digest(data):
    return hashlib.sha256(data).hexdigest()


def run_job(client, steps):
    """Return what the job has read and listed."""
    seen = []
    for operation, *args in steps:
        result = getattr(client, operation)(*args)
        if operation == "read":
            seen.append((*args, digest(result)))
        elif operation == "list":
            seen.append(sorted(result))
    return seen


def objects_in(directory):
    client = Boto3("bucket", f"{directory}/")
    return {name: digest(client.read(name)) for name in client.list()}


@pytest.fixture(autouse=True)
def gateway():
    """Replace the other tests' kvd-s3."""


@pytest.fixture
def bucket(monkeypatch, tmp_path):
    with s3_server("-writable") as server:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", server.endpoint)
        monkeypatch.setenv("AWS_REGION", "us-east-1")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
        monkeypatch.setenv("KVD_CACHE_DIR", str(tmp_path / "cache"))
        yield server
        shutil.rmtree(tmp_path / "cache", ignore_errors=True)  # which ends the cache's process


@pytest.fixture(params=["local", "cluster"])
def has_cluster(request, bucket):
    if request.param == "local":
        yield False
        return
    with mock.patch.dict(os.environ), dev_cluster("--store=s3://"):
        yield True


@pytest.mark.timeout(900)  # boto3 waits a minute for each request that stalls
@pytest.mark.parametrize("faults", FAULTS)
def test_same_as_boto3(bucket, has_cluster, faults, tmp_path):
    print(f"KVD_SEED={SEED}")
    initial, steps = make_job(random.Random(SEED))
    front_ends = [Python, Fsspec, Kvctl, Mount] + [Gateway] * has_cluster
    for client in [Boto3, *front_ends]:
        for name, data in initial.items():
            bucket.put(f"{client.__name__}/{name}", data, {})

    def run_front_end(front_end):
        url = f"s3://bucket/{front_end.__name__}"
        with contextlib.ExitStack() as stack:
            seen = run_job(front_end(url, stack, tmp_path), steps)
            if has_cluster:
                kvctl("flush", url)
            return seen

    bucket.set_faults(Latency=LATENCY_NS, Seed=SEED, **FAULTS[faults])
    with ThreadPoolExecutor(len(front_ends)) as pool:
        runs = {each.__name__: pool.submit(run_front_end, each) for each in front_ends}
        expected = run_job(Boto3("bucket", "Boto3/"), steps)
    assert bucket.counts()["Failed"] > 0
    bucket.set_faults()

    failures = [f"{name}: {run.exception()!r}" for name, run in runs.items() if run.exception()]
    assert not failures, "\n".join(failures)
    for name, run in runs.items():
        assert run.result() == expected, name
        assert objects_in(name) == objects_in("Boto3"), name
