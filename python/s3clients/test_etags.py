"""Programs that compare or verify ETags get the same results through kvd-s3 as from MinIO."""

import contextlib
import os
import random
import re
import signal
import subprocess
import time
import uuid

import boto3
import pytest
from botocore.exceptions import BotoCoreError, ClientError

import kvd
from cluster import BIN, dev_cluster, eventually, free_port, running

# The last size takes a multipart upload in each program.
SIZES = {"empty": 0, "small": 1000, "medium": 2 << 20, "large": 11 << 20}


@pytest.fixture(scope="module", autouse=True)
def gateway():
    """Hide the other tests' kvd-s3."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith(("AWS_", "KVD_"))]:
            patch.delenv(name)
        patch.setenv("AWS_REGION", "us-east-1")
        patch.setenv("AWS_ACCESS_KEY_ID", "minioadmin")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "minioadmin")
        yield


@pytest.fixture(scope="module")
def minio(gateway, tmp_path_factory):
    """The URL of a MinIO server with the buckets "reference" and "origin"."""
    address = f"127.0.0.1:{free_port()}"
    command = "minio", "server", "--quiet", "--address", address, tmp_path_factory.mktemp("minio")
    with running(*command, env=os.environ | {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}):
        client = boto3.Session().client("s3", endpoint_url=f"http://{address}")
        eventually(lambda: client.create_bucket(Bucket="origin"), (BotoCoreError, ClientError))
        client.create_bucket(Bucket="reference")
        yield f"http://{address}"


@pytest.fixture(scope="module")
def cluster(minio):
    """A cluster in which "cached" caches the bucket "origin", and "stored" has no origin."""
    store = f"--store=s3://origin?endpoint={minio}"
    # A single node would upload every file of up to 8 MiB with one PUT.
    with dev_cluster("--nodes=3", "--memory=1GiB", store) as cluster:
        cluster.kvctl("namespace", "create", "cached", "--origin=s3://origin", "--writable")
        cluster.kvctl("namespace", "create", "stored")
        yield cluster
    del os.environ["KVD_ENDPOINTS"]


@pytest.fixture(scope="module")
def kvd_s3(cluster):
    """The URL of a kvd-s3, which accepts any credentials."""
    options = {"stdout": subprocess.PIPE, "stop": signal.SIGTERM}
    with running(BIN / "kvd-s3", "--listen=127.0.0.1:0", **options) as process:
        yield re.search(r"AWS_ENDPOINT_URL=(\S+)", process.stdout.readline())[1]


class Job:
    """Runs programs on local files and a prefix of a bucket, and records what they report."""

    def __init__(self, directory, endpoint, bucket):
        self.endpoint = endpoint
        self.bucket = bucket
        self.prefix = uuid.uuid4().hex
        self.url = f"s3://{bucket}/{self.prefix}"
        self.results = []
        self.directory = directory / bucket
        self.tree = self.directory / "tree"
        self.tree.mkdir(parents=True)
        # Listings have whole seconds, so a file would seem newer than an upload in the same one.
        self._modified = time.time() - 60
        for name, size in SIZES.items():
            self.write(name, random.Random(name).randbytes(size))

    def write(self, name, data):
        (self.tree / name).write_bytes(data)
        os.utime(self.tree / name, (self._modified, self._modified))

    def change_one_byte(self):
        """Change all files that are not empty, but neither their sizes nor their times."""
        for name in "small", "medium", "large":
            data = (self.tree / name).read_bytes()
            self.write(name, bytes([data[0] ^ 1]) + data[1:])

    def _run(self, command, pattern):
        """Record and return the exit code, and the parts of the output that match a pattern."""
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run([str(arg) for arg in command], cwd=self.directory, **output)
        print(done.stdout)
        text = done.stdout.replace(self.url, "URL")
        self.results.append((done.returncode, sorted(re.findall(pattern, text))))
        return self.results[-1]

    def rclone(self, command, *flags, cutoff="8M"):
        # With this provider, rclone also verifies the ETag of a multipart upload.
        backend = f":s3,provider=Minio,env_auth,endpoint='{self.endpoint}'"
        remote = f"{backend}:{self.bucket}/{self.prefix}"
        flags += "--verbose", "--retries=1", f"--s3-upload-cutoff={cutoff}"
        pattern = r"\w+: Copied|\w+: md5 differ|\d+ hashes could not be checked|\d+ matching files"
        return self._run(["rclone", command, *flags, "tree", remote], pattern)

    def aws_sync(self, source, destination):
        command = "aws", "--endpoint-url", self.endpoint, "s3", "sync", "--no-progress"
        return self._run([*command, source, destination], r"(?:upload|download|copy): \S+")

    def s3cmd(self, *args):
        host = self.endpoint.removeprefix("http://")
        flags = f"--host={host}", f"--host-bucket={host}", "--no-ssl", "--region=us-east-1"
        flags += "--config=/dev/null", "--no-progress", "--multipart-chunk-size-mb=5"
        pattern = r"(?:upload|download|remote copy): '\S+'|WARNING.*|\b[0-9a-f]{32}(?:-\d+)?  "
        return self._run(["s3cmd", *flags, *args], pattern)

    def record_objects(self):
        """Record the ETags of the objects, and return whether those have the local contents."""
        s3 = boto3.Session().client("s3", endpoint_url=self.endpoint)
        current = []
        for name in SIZES:
            got = s3.get_object(Bucket=self.bucket, Key=f"{self.prefix}/{name}")
            with contextlib.closing(got["Body"]) as body:
                current.append(body.read() == (self.tree / name).read_bytes())
            self.results.append((name, got["ETag"], current[-1]))
        return all(current)


def rclone_job(job):
    assert job.rclone("sync", "--checksum")[0] == 0
    assert job.rclone("sync", "--checksum") == (0, [])
    assert job.rclone("check") == (0, ["4 matching files"])
    job.change_one_byte()
    assert job.rclone("check")[0] == 1
    job.rclone("sync", "--checksum")
    assert job.record_objects()


def aws_job(job):
    job.aws_sync("tree", job.url)
    assert job.aws_sync("tree", job.url) == (0, [])
    assert job.record_objects()
    assert job.aws_sync(job.url, "copy")[0] == 0
    assert job.rclone("check") == (0, ["1 hashes could not be checked", "4 matching files"])


def s3cmd_job(job):
    job.s3cmd("sync", "tree/", job.url + "/")
    assert job.s3cmd("sync", "tree/", job.url + "/") == (0, [])
    job.change_one_byte()
    job.s3cmd("sync", "tree/", job.url + "/")
    assert job.record_objects()
    job.s3cmd("ls", "--list-md5", job.url + "/")
    assert job.s3cmd("sync", job.url + "/", "copy/")[0] == 0


@pytest.mark.parametrize("run", [rclone_job, aws_job, s3cmd_job])
def test_results_are_the_same(run, minio, kvd_s3, tmp_path):
    reference = Job(tmp_path, minio, "reference")
    with pytest.MonkeyPatch.context() as patch:
        # MinIO answers an empty upload without "100 Continue", after which botocore 1.43 misreads
        # the next response on that connection. kvd-s3 must work without this setting.
        patch.setenv("BOTO_EXPERIMENTAL__NO_EMPTY_CONTINUE", "true")
        run(reference)
    for bucket in "stored", "cached":
        job = Job(tmp_path, kvd_s3, bucket)
        run(job)
        assert job.results == reference.results


@pytest.mark.parametrize("writer", ["bucket", "kvctl"])
def test_files_of_other_writers_are_compared(writer, minio, cluster, kvd_s3, tmp_path):
    job = Job(tmp_path, kvd_s3, "cached")
    # An object that the cluster uploads in parts has no hash in the bucket either.
    job.write("medium", b"not so large")
    job.write("large", b"not so large")
    origin = boto3.Session().client("s3", endpoint_url=minio)
    for name in SIZES:
        key = f"{job.prefix}/{name}"
        if writer == "bucket":
            origin.put_object(Bucket="origin", Key=key, Body=(job.tree / name).read_bytes())
        else:
            cluster.kvctl("-n", "cached", "put", key, f"--file={job.tree / name}")
    cluster.kvctl("-n", "cached", "flush")

    assert job.rclone("check") == (0, ["4 matching files"])
    job.change_one_byte()
    job.rclone("sync", "--checksum")
    assert job.record_objects()


@pytest.mark.parametrize("cutoff", ["200M", "8M", "0"])
def test_hashes_reach_the_origin(cutoff, minio, cluster, kvd_s3, tmp_path):
    """Once the cluster has forgotten a file, clients have only what the origin says about it."""
    job = Job(tmp_path, kvd_s3, "cached")
    job.rclone("sync", cutoff=cutoff)
    cluster.kvctl("-n", "cached", "flush")
    job.endpoint = minio
    job.bucket = "origin"
    assert job.rclone("check") == (0, ["4 matching files"])


@contextlib.contextmanager
def endpoint_of_a_new_cluster(origin, store):
    """Yield the URL of a kvd-s3 whose bucket "files" has an origin, and flush that at the end."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KVD_ENDPOINTS", "")  # so that the variable is restored
        with dev_cluster("--nodes=1", "--memory=512MiB", f"--store={store}") as cluster:
            cluster.kvctl("namespace", "create", "files", f"--origin={origin}", "--writable")
            options = {"stdout": subprocess.PIPE, "stop": signal.SIGTERM}
            with running(BIN / "kvd-s3", "--listen=127.0.0.1:0", **options) as process:
                yield re.search(r"AWS_ENDPOINT_URL=(\S+)", process.stdout.readline())[1]
            cluster.kvctl("-n", "files", "flush")


# The first cutoff is rclone's default, with which each file is one PUT.
@pytest.mark.parametrize("cutoff", ["200M", "8M"])
@pytest.mark.parametrize("scheme", ["s3", "file"])
def test_hashes_outlast_the_cluster(scheme, cutoff, minio, tmp_path):
    origin = store = f"file://{tmp_path}/origin"
    (tmp_path / "origin").mkdir()
    if scheme == "s3":
        origin = f"s3://reference/{uuid.uuid4().hex}"
        store = f"s3://reference?endpoint={minio}"
    with endpoint_of_a_new_cluster(origin, store) as endpoint:
        job = Job(tmp_path, endpoint, "files")
        assert job.rclone("sync", "--checksum", cutoff=cutoff)[0] == 0
    with endpoint_of_a_new_cluster(origin, store) as job.endpoint:
        assert job.rclone("check") == (0, ["4 matching files"])
        job.change_one_byte()
        assert job.rclone("sync", "--checksum", cutoff=cutoff)[0] == 0
        assert job.record_objects()


def test_append_drops_the_hash_in_the_metadata(minio, cluster, kvd_s3, tmp_path):
    job = Job(tmp_path, kvd_s3, "cached")
    job.rclone("sync", cutoff="0")
    with kvd.Client("cached") as client:
        for name in SIZES:
            with client.open(f"{job.prefix}/{name}", "ab") as file:
                file.write(b"more")
            job.write(name, (job.tree / name).read_bytes() + b"more")
        client.flush()
    assert job.rclone("check")[0] == 0
    job.endpoint = minio
    job.bucket = "origin"
    assert job.rclone("check")[0] == 0
