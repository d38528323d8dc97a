"""Moves the tutorial's job between hosts and a cluster, while its dataset grows."""

import io
import os
import shutil
import subprocess
import sys

import boto3
import pytest
import torch
import torch.distributed as dist
from botocore.exceptions import BotoCoreError, ClientError

import kvd.torch
import tutorial
from cluster import BIN, dev_cluster, eventually, free_port, running
from ranks import run_ranks

SCRIPTS = {command.removeprefix("cat >"): text for command, _, text in tutorial.tutorial_steps()}


@pytest.fixture
def hosts(tmp_path):
    """The directory of the hosts' local caches."""
    yield tmp_path / "hosts"
    shutil.rmtree(tmp_path / "hosts", ignore_errors=True)  # which ends the caches' processes


@pytest.fixture
def minio(tmp_path, monkeypatch):
    """A client of a MinIO server that has the bucket "tutorial", and is the default for s3://."""
    if not shutil.which("minio"):
        pytest.skip("needs minio, which make test-python installs")
    address = f"127.0.0.1:{free_port()}"
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{address}")
    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(name, "minioadmin")
    env = os.environ | {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    with running("minio", "server", "--quiet", "--address", address, tmp_path / "minio", env=env):
        client = boto3.Session().client("s3")
        eventually(lambda: client.create_bucket(Bucket="tutorial"), (BotoCoreError, ClientError))
        yield client


def without_cluster(cache):
    return {"KVD_ENDPOINTS": "", "KVD_CACHE_DIR": str(cache)}


def train(revision, epochs, caches):
    """Run one rank of train.py, and return the keys of its samples. None selects the cluster."""
    if caches:
        os.environ.update(without_cluster(caches / str(dist.get_rank())))
    seen = []

    class Recording(kvd.torch.ImageFolder):
        def _make_sample(self, key, data):
            seen.append(key)
            return super()._make_sample(key, data)

    kvd.torch.ImageFolder = Recording  # only in this process
    sys.argv = ["train.py", str(epochs)]
    definitions, _ = SCRIPTS["train.py"].split("dist.init_process_group")
    before, after = definitions.split("revision=revision")
    exec(f"{before}revision={revision!r}{after}main()", {})
    return seen


@pytest.mark.timeout(600)
def test_job_keeps_its_samples_on_new_hosts_and_in_a_cluster(origin, key, hosts, monkeypatch):
    def draw(start, end):
        command = sys.executable, "-c", SCRIPTS["draw.py"], str(start), str(end)
        subprocess.run(command, cwd=origin / key, check=True)

    (origin / key).mkdir()
    bucket = f"file://{origin}/{key}/bucket"
    monkeypatch.setenv("BUCKET", bucket)
    draw(0, 200)
    uninterrupted = run_ranks(2, train, None, 3, hosts / "reference")
    assert len(set(uninterrupted[0][:100] + uninterrupted[1][:100])) == 200
    (origin / key / "bucket/runs/model.pt").unlink()

    file = f"{bucket}/runs/shapes.rev"
    save = BIN / "kvctl", "revisions", f"{bucket}/shapes", "--save", file
    subprocess.run(save, env=os.environ | without_cluster(hosts / "login"), check=True)
    started = run_ranks(2, train, None, 1, hosts / "first")
    draw(200, 250)
    resumed = run_ranks(2, train, file, 2, hosts / "second")
    draw(250, 300)
    in_cluster = run_ranks(2, train, file, 3, None)
    for rank in range(2):
        assert started[rank] + resumed[rank] + in_cluster[rank] == uninterrupted[rank]


@pytest.mark.timeout(600)
def test_job_moves_into_a_cluster_out_of_it_and_back(minio, hosts, tmp_path, monkeypatch):
    def add_images(start, end):
        command = sys.executable, "-c", SCRIPTS["draw.py"], str(start), str(end)
        subprocess.run(command, cwd=tmp_path, check=True)
        for path in list(tmp_path.glob("bucket/**/*.png")):
            key = str(path.relative_to(tmp_path / "bucket"))
            minio.put_object(Bucket="tutorial", Key=key, Body=path.read_bytes())
            path.unlink()

    def saved_epoch():
        checkpoint = minio.get_object(Bucket="tutorial", Key="runs/model.pt")["Body"].read()
        state, _ = torch.load(io.BytesIO(checkpoint))
        return state["epoch"] + state["position"] / state["size"]

    bucket = "s3://tutorial"
    file = f"{bucket}/runs/shapes.rev"
    monkeypatch.setenv("BUCKET", bucket)
    monkeypatch.setenv("KVD_ENDPOINTS", os.environ["KVD_ENDPOINTS"])  # restores it afterwards
    add_images(0, 100)
    save = BIN / "kvctl", "revisions", f"{bucket}/shapes", "--save", file
    subprocess.run(save, env=os.environ | without_cluster(hosts / "login"), check=True)

    with dev_cluster(f"--store={bucket}") as cluster:
        cluster.kvctl("ls", f"{bucket}/")  # which must not decide what later jobs see
        for epoch, caches in enumerate([hosts, None, hosts, None], start=1):
            first, second = run_ranks(2, train, file, epoch, caches)
            # From an older checkpoint, the job would have trained for several epochs.
            assert len(first + second) == len({*first, *second}) == 100
            assert saved_epoch() == epoch
            add_images(100 * epoch, 100 * (epoch + 1))

        for caches, size in (None, 500), (hosts, 600), (None, 700):
            minio.delete_object(Bucket="tutorial", Key="runs/model.pt")  # so that the job is new
            first, second = run_ranks(2, train, None, 1, caches)
            assert len(first + second) == len({*first, *second}) == size
            add_images(size, size + 100)
