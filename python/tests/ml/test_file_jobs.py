"""Kills jobs that train on files of samples, and compares them with jobs that run to the end."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from statistics import mean

import pytest

import file_job
import kvd
import kvd.index
import preemption
from archives import labeled_images, tar_of
from cluster import BIN, running
from file_job import EPOCHS, SAVE_STEPS, STEP_SIZE
from ranks import run_ranks
from test_tutorial import run_isolated

SAMPLES = 120
EPOCH_STEPS = SAMPLES // STEP_SIZE
SAVED = 3 * SAVE_STEPS  # the last checkpoint, in the second epoch
KILL_STEP, NEVER = SAVED + 3, 0


@pytest.fixture
def urls(origin, key):
    return f"file://{origin}/{key}", f"file://{origin}/{key}-index"


def torchrun(ranks, model, data, index, directory, kill_step):
    args = f"--nproc-per-node={ranks}", file_job.__file__, model, data, index, directory, kill_step
    env = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    launcher = "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"
    with (directory / "log").open("w") as log:
        output = {"stdout": log, "stderr": subprocess.STDOUT}
        with running(
            sys.executable, *launcher, *args, stop=signal.SIGTERM, env=env, **output
        ) as job:
            job.wait()
    print((directory / "log").read_text()[-5000:])


def fork(ranks, *args):
    """Like `torchrun`, but much faster, because the ranks need not import their libraries."""
    is_killed = args[-1] != NEVER
    run_ranks(ranks, file_job.main, *args, exit_code=-signal.SIGKILL if is_killed else 0)


def train(launch, model, urls, directory, ranks, kill_step):
    """Run a job, and return the samples and mean loss of all ranks for each step that it made."""
    directory.mkdir(exist_ok=True)
    launch(ranks, model, *urls, directory, kill_step)
    by_step = defaultdict(list)
    for file in directory.glob("rank*.jsonl"):
        for record in map(json.loads, file.read_text().splitlines()):
            by_step[record["step"]].append(record)
        file.unlink()
    last = kill_step or EPOCHS * EPOCH_STEPS
    assert max(by_step, default=0) == last
    steps = [by_step[step] for step in sorted(by_step)]
    samples = [sorted(i for record in step for i in record["samples"]) for step in steps]
    return samples, [mean(record["loss"] for record in step) for step in steps]


def check_resumes(launch, model, urls, directory, rank_counts, meanwhile):
    samples, losses = train(launch, model, urls, directory / "whole", 2, NEVER)
    epochs = samples[:EPOCH_STEPS], samples[EPOCH_STEPS:]
    assert epochs[0] != epochs[1]
    for epoch in epochs:
        assert sorted(i for step in epoch for i in step) == list(range(SAMPLES))
    assert mean(losses[EPOCH_STEPS:]) < mean(losses[:EPOCH_STEPS])

    before, _ = train(launch, model, urls, directory / "killed", 2, KILL_STEP)
    meanwhile()
    for ranks in rank_counts:
        resumed = shutil.copytree(directory / "killed", directory / f"resumed-{ranks}")
        after, later_losses = train(launch, model, urls, resumed, ranks, NEVER)
        assert before[:SAVED] + after == samples
        assert later_losses == pytest.approx(losses[SAVED:], rel=1e-3)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("launch", "model"),
    [
        (torchrun, "classifier"),
        (torchrun, "classifier_in_windows"),
        (fork, "classifier_in_windows"),
    ],
)
def test_classifier_on_tar_files_under_the_trainer(urls, write, tmp_path, launch, model):
    write({f"{i}.tar": tar_of(labeled_images(range(i, SAMPLES, 5))) for i in range(5)})
    kvd.index.main(list(urls))
    client = kvd.Client(urls[0])
    client.tag(model)

    def add_a_file():
        write({"00.tar": tar_of(labeled_images([1000]))})

    check_resumes(launch, model, urls, tmp_path, [2], add_a_file)


@pytest.mark.timeout(1200)
def test_trainer_on_preempted_hosts():
    run_isolated(preemption, "--s3", BIN / "s3test")
