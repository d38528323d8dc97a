"""Moves the tutorial's job between hosts and a cluster, while its dataset grows."""

import os
import shutil
import subprocess
import sys

import pytest
import torch.distributed as dist

import kvd.torch
import tutorial
from cluster import BIN
from ranks import run_ranks

SCRIPTS = {command.removeprefix("cat >"): text for command, _, text in tutorial.tutorial_steps()}


@pytest.fixture
def hosts(tmp_path):
    """The directory of the hosts' local caches."""
    yield tmp_path / "hosts"
    shutil.rmtree(tmp_path / "hosts", ignore_errors=True)  # which ends the caches' processes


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
