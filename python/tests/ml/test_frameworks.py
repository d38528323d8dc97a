"""Trains with two ranks under each framework, and checks the sample IDs that the model saw."""

import functools
import json
import os
import signal
import subprocess
import sys
import uuid

import pytest

import framework_job
import kvd
import refresh_job
from cluster import running
from framework_job import BATCH_SIZE, CASES, EPOCHS

SAMPLES, RANKS = 101, 2
TORCHRUN = "-m torch.distributed.run --standalone --local-addr=127.0.0.1"
LAUNCHERS = {
    "torchrun": f"{TORCHRUN} --nproc-per-node={RANKS}".split(),
    "python": [],  # Lightning starts the other rank
}


def run_job(launcher, directory, *script):
    env = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with (directory / "log").open("w") as log:
        output = {"stdout": log, "stderr": subprocess.STDOUT}
        command = sys.executable, *LAUNCHERS[launcher], *script
        with running(*command, stop=signal.SIGTERM, env=env, **output) as job:
            job.wait()


@pytest.fixture(scope="module")
def refreshed(tmp_path_factory, origin):
    """The output of a job whose origin is refreshed while it runs."""
    directory = tmp_path_factory.mktemp("refresh")
    run_job("torchrun", directory, refresh_job.__file__, origin, directory)
    return directory


@pytest.fixture(scope="module")
def launch(request, tmp_path_factory):
    """Return a function that runs a launcher's selected cases, once, and returns their output."""
    tests = (test for test in request.session.items if "launch" in test.fixturenames)
    selected = [test.callspec.params["case"] for test in tests]
    prefix = uuid.uuid4().hex
    keys = [f"{prefix}/{i:03}" for i in range(SAMPLES)]
    kvd.Client().put_many({key: key.encode() * 30 for key in keys})

    @functools.cache
    def run(launcher):
        directory = tmp_path_factory.mktemp(launcher)
        names = [str(case) for case in selected if case.launcher == launcher]
        run_job(launcher, directory, framework_job.__file__, prefix, directory, *names)
        return directory

    return run


@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES, ids=str)
def test_every_sample_once_per_epoch(launch, case):
    check_samples(launch(case.launcher), case)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", refresh_job.CASES, ids=str)
def test_refresh_changes_nothing_for_a_job(refreshed, case):
    check_samples(refreshed, case)


@pytest.mark.timeout(900)
def test_refresh_before_the_group_exists(refreshed):
    (report,) = (refreshed / "early").glob("mismatch*")
    assert "the ranks disagree" in report.read_text()


def check_samples(directory, case):
    files = [directory / str(case) / f"rank{rank}.json" for rank in range(RANKS)]
    assert all(file.exists() for file in files), (directory / "log").read_text()[-5000:]
    ranks = [json.loads(file.read_text()) for file in files]

    # To give the ranks equal work, accelerate repeats samples until the last step is full.
    # PyTorch's way is to repeat fewer samples than there are ranks.
    is_accelerate = case.framework in ("accelerate", "trainer")
    padding = RANKS * BATCH_SIZE - 1 if is_accelerate else RANKS - 1
    for run in ["first"] if case.resumes_at_wrong_place else ["first", "resumed"]:
        orders = []
        for epoch in range(EPOCHS):
            shards = [[ids for e, ids in rank[run] if e == epoch] for rank in ranks]
            seen = [i for shard in shards for batch in shard for i in batch]
            assert set(seen) == set(range(SAMPLES)), (run, epoch)
            assert len(seen) <= SAMPLES + padding, (run, epoch)
            if "uneven_batches" not in case.options:
                assert len(shards[0]) == len(shards[1]), (run, epoch)
            if run == "first" or not case.resumes_with_first_order:
                assert seen not in orders, (run, epoch)
            orders.append(seen)
    if case.save_after and not case.resumes_at_wrong_place:
        assert [rank["resumed"] for rank in ranks] == [rank["first"] for rank in ranks]
