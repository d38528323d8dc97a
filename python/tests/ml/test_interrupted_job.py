"""A job with two ranks, TLS and tokens is interrupted at random moments while it saves."""

import contextlib
import io
import os
import random
import re
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request

import pytest
import torch

import kvd
import saving_job
from cluster import SecureCluster, running, s3_server
from ranks import SEED
from saving_job import RANKS, weights

URL = "s3://runs/job"
STEPS = 3  # of each run
BUCKET_LATENCY_SECONDS = 0.03  # so that the uploads are well behind the job
FAULTS = "exception in a save", "exception anywhere", "Ctrl-C", "Ctrl-C in one rank", "SIGKILL"


class Bucket:
    """Reads the job's directory without kvd."""

    def __init__(self, server):
        self._url = f"{server.endpoint}/runs"

    def get(self, path):
        with urllib.request.urlopen(f"{self._url}{path}") as response:
            return response.read()

    def load(self, name):
        return torch.load(io.BytesIO(self.get(f"/job/{name}")))

    def steps(self):
        listing = self.get("?list-type=2&prefix=job/step-").decode()
        return {int(step) for step in re.findall(r"<Key>job/step-(\d+)/", listing)}

    def load_checkpoint(self):
        """Check the latest checkpoint, and return its step. The cluster may still be uploading."""
        while True:
            step = self.load("latest")
            try:
                for rank in range(RANKS):
                    assert torch.equal(self.load(f"step-{step}/{rank}.pt"), weights(step, rank))
                return step
            except urllib.error.HTTPError:
                if self.load("latest") == step:
                    raise


def run_job(environment, rendezvous, fault, rng, seconds):
    """Return a run's last step, its ranks' exit statuses, and how long they took after starting.

    A signal arrives within `seconds`.
    """
    # Rank 0 writes two files in each step, of which the second is `latest`.
    failing_write = 2 * rng.randint(1, STEPS) if fault == "exception in a save" else 0
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank in range(RANKS):
            arguments = URL, STEPS, rendezvous, rank, 0 if rank else failing_write
            command = running(
                sys.executable,
                saving_job.__file__,
                *arguments,
                env=environment,
                stdout=subprocess.PIPE,
                start_new_session=True,  # so that each rank has its own agent, as on its own host
            )
            ranks.append(stack.enter_context(command))
        (last_step,) = {int(process.stdout.readline()) for process in ranks}
        start = time.monotonic()
        signals = {
            "exception anywhere": (signal.SIGUSR1, [rng.choice(ranks)]),
            "Ctrl-C": (signal.SIGINT, ranks),
            "Ctrl-C in one rank": (signal.SIGINT, [rng.choice(ranks)]),
            "SIGKILL": (signal.SIGKILL, [rng.choice(ranks)]),
        }
        if fault in signals:
            signum, targets = signals[fault]
            time.sleep(seconds * rng.random() ** 2)  # the saves come first, and the wait is long
            for process in targets:
                process.send_signal(signum)
        return last_step, [process.wait() for process in ranks], time.monotonic() - start


@pytest.mark.timeout(420)
def test_bucket_always_has_a_checkpoint(tmp_path):
    rng = random.Random(SEED)
    faults = [None, *rng.sample(FAULTS, len(FAULTS)), None]
    with (
        s3_server("-writable", bucket="runs") as server,
        SecureCluster(tmp_path, ["server"], f"--store={server.url}", "--shards=1") as nodes,
    ):
        nodes.start("server")
        nodes.await_node("server")
        options = nodes.grant("job", f"{URL}:read,write")
        settings = {f"KVD_{name.upper()}": str(value) for name, value in options.items()}
        environment = os.environ | settings | {"GLOO_SOCKET_IFNAME": "lo"}
        server.set_faults(Latency=int(BUCKET_LATENCY_SECONDS * 1e9))
        bucket = Bucket(server)
        saved = 0
        seconds = 0
        for run, fault in enumerate(faults):
            rendezvous = tmp_path / f"rendezvous-{run}"
            last_step, statuses, took = run_job(environment, rendezvous, fault, rng, seconds)
            seconds = seconds or took
            step = bucket.load_checkpoint()
            print(f"KVD_SEED={SEED} {fault=} {statuses=} {last_step=} {step=}")
            assert saved <= step <= last_step
            saved = step
            if fault in (None, "exception in a save"):
                assert (statuses == [0] * RANKS) == (fault is None)
            if statuses[0] == 0:
                assert step == last_step
                assert bucket.steps() == {step - 1, step}


def test_loader_worker_does_not_wait(writable_s3, key):
    def save(batch):
        run.put("sample", b"computed")
        run.close()
        return batch

    with kvd.Client(f"s3://writable/{key}", writable=True) as run:
        writable_s3.set_faults(ReadOnly=True)
        try:
            loader = torch.utils.data.DataLoader([7], num_workers=1, collate_fn=save)
            assert list(loader) == [[7]]
        finally:
            writable_s3.set_faults()
