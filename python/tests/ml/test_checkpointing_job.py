"""A job with FSDP2, TLS and tokens is killed at random moments, and resumes from `Checkpoints`.

Its agent and a node are killed too. It resumes on two and on three ranks.
"""

import multiprocessing
import os
import random
import re
import signal
import time
import urllib.error
import urllib.request

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import kvd.torch
from cluster import SecureCluster, s3_server
from ranks import SEED, run_ranks

SERVERS = ["server-1", "server-2", "server-3"]
STEPS = 12
GLOBAL_BATCH = 6
WIDTH = 600  # so that a rank's file is stored in pieces


def new_model():
    torch.manual_seed(0)
    layers = torch.nn.Linear(7, WIDTH), torch.nn.Tanh(), torch.nn.Linear(WIDTH, WIDTH)
    return torch.nn.Sequential(*layers).double()


def train(url, options, fault=None):
    """Return the weights after each step that this run has taken.

    `fault(step, client)` is called after each save has begun.
    """
    model = new_model()
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    samples = list(torch.rand(STEPS * GLOBAL_BATCH, 7, dtype=torch.float64))
    batch_size = GLOBAL_BATCH // dist.get_world_size()
    loader = kvd.torch.DataLoader(samples, batch_size, shuffle=True, group=dist.group.WORLD)
    state = {"model": model, "optimizer": optimizer, "loader": loader}
    history = {}
    with (
        kvd.Client(url, writable=True, **options) as run,
        kvd.torch.Checkpoints(run, keep=2) as checkpoints,
    ):
        step = checkpoints.restore(state) or 0
        for batch in loader if step < STEPS else ():
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            checkpoints.save(step, state)
            history[step] = {name: t.full_tensor() for name, t in model.state_dict().items()}
            if fault:
                fault(step, run)
    return history


def run_doomed(ranks, url, options, victim, rng):
    """Run the job until it kills one of its ranks or agents. It may survive losing an agent."""
    steps = rng.randint(2, 3)
    delay = rng.random() ** 2 / 5
    unlucky = rng.randrange(ranks)
    seen = []

    def fault(step, client):
        seen.append(step)
        if len(seen) == steps and dist.get_rank() == unlucky:
            pid = client.stats().agent_pid if victim == "agent" else os.getpid()
            time.sleep(delay)
            os.kill(pid, signal.SIGKILL)
        if len(seen) > steps and dist.get_rank() == unlucky:
            time.sleep(delay)
            signal.raise_signal(signal.SIGKILL)

    def job():
        os.setpgrp()  # so that each rank has its own agent, as on its own host
        train(url, options, fault)

    with pytest.raises(AssertionError, match="stderr"):
        run_ranks(ranks, job)


def load_from_bucket(server, job, directory):
    """Return the step and the weights of the bucket's newest checkpoint, without using kvd."""

    def get(path):
        with urllib.request.urlopen(f"{server.endpoint}/runs{path}") as response:
            return response.read()

    def names(prefix):
        return re.findall(r"<Key>(.*?)</Key>", get(f"?list-type=2&prefix={prefix}").decode())

    while True:
        marked = [re.fullmatch(r".*/step-(\d+)/\.metadata", name) for name in names(f"{job}/")]
        step = max((int(match[1]) for match in marked if match), default=None)
        if step is None:
            return None, None
        prefix = f"{job}/step-{step}/"
        local = directory / f"{time.monotonic_ns()}"
        local.mkdir()
        try:
            (local / ".metadata").write_bytes(get(f"/{prefix}.metadata"))
            for info in dcp.FileSystemReader(local).read_metadata().storage_data.values():
                if not (local / info.relative_path).exists():
                    (local / info.relative_path).write_bytes(get(f"/{prefix}{info.relative_path}"))
        except urllib.error.HTTPError:
            if f"{prefix}.metadata" in names(prefix):
                raise
            continue  # the cluster was still uploading, and has deleted the step
        state = {"model": new_model().state_dict()}
        dcp.load(state, checkpoint_id=local)
        return step, state["model"]


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("fsdp_on_cpus")
@pytest.mark.filterwarnings("ignore:torch.distributed is .*single process")
@pytest.mark.parametrize("counts", [(2, 2, 2, 2), (2, 3, 2, 3)], ids=["same ranks", "other ranks"])
def test_killed_job_ends_with_the_same_weights(tmp_path, counts):
    rng = random.Random(SEED)
    tolerance = {"rtol": 0, "atol": 0} if set(counts) == {2} else {}
    with (
        s3_server("-writable", bucket="runs") as server,
        SecureCluster(tmp_path, SERVERS, f"--store={server.url}", "--shards=2") as nodes,
    ):
        for name in SERVERS:
            nodes.start(name)
        nodes.await_node(SERVERS[0])
        options = nodes.grant("calm", "s3://runs/calm:read,write")
        want, _ = run_ranks(2, train, "s3://runs/calm", options)
        options = nodes.grant("job", "s3://runs/job:read,write")

        for ranks, victim in zip(counts, rng.sample(["rank", "agent", "node"], 3), strict=False):
            node = rng.choice(SERVERS)
            killer = None
            if victim == "node":
                arguments = nodes._processes[node].pid, rng.random() * 2
                killer = multiprocessing.get_context("fork").Process(target=kill, args=arguments)
                killer.start()
            run_doomed(ranks, "s3://runs/job", options, victim, rng)
            if killer:
                killer.join()
                nodes.stop(node, signal.SIGKILL)
                nodes.start(node)
                nodes.await_node(node)
            step, weights = load_from_bucket(server, "job", tmp_path)
            print(f"KVD_SEED={SEED} {ranks=} {victim=} {step=}")
            if step:
                torch.testing.assert_close(weights, want[step], **tolerance)

        history, *_ = run_ranks(counts[-1], train, "s3://runs/job", options)
        assert min(history) > 1
        step, weights = load_from_bucket(server, "job", tmp_path)
        assert step == STEPS
        for got in weights, history[STEPS]:
            torch.testing.assert_close(got, want[STEPS], **tolerance)
        with kvd.Client("s3://runs/job", **options) as run:
            assert [info.key for info in run.list(delimiter="/")] == ["step-11/", "step-12/"]


def kill(pid, delay):
    time.sleep(delay)
    os.kill(pid, signal.SIGKILL)
