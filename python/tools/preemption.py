"""Trains with the Hugging Face Trainer on a cluster with TLS and tokens, whose hosts are preempted.

An unprivileged user runs three servers, and a job with one rank on each of two hosts. Each of those
has a cache node, and a mount for the checkpoints and the logs beside them. The job is killed twice,
and each time resumes on new hosts with a dataset that has grown. The first time, one of its hosts
vanishes without notice. The second time, all nodes get SIGTERM, and a successor replaces the
cluster.

Run this as root, in network, mount and PID namespaces of its own, with the programs on PATH.
"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import sys
import uuid
from pathlib import Path

from archives import labeled_images, tar_of
from cluster import eventually
from shared_home import GATEWAY, Host, prepare_site, sh
from tutorial import ROOT, TIMEOUT_SECONDS, Bucket, forget_settings

JOB = ROOT / "python/tests/ml/file_job.py"
SAMPLES, EPOCH_STEPS, LAST_STEP = 120, 10, 20
# The job saves every four steps, so each run after the first repeats three.
RUNS = range(1, 8), range(5, 16), range(13, LAST_STEP + 1)
DATA, INDEX, CHECKPOINTS, STATE = (
    f"s3://{Bucket.NAME}/{prefix}" for prefix in ("data", "index", "runs", "state")
)
MOUNT = "/tmp/runs"


class Site:
    """Creates hosts, on which ada has a terminal and runs a node."""

    HOSTS = 12

    def __init__(self, stack, programs):
        self._stack = stack
        self._numbers = itertools.count(1)
        self._programs = programs
        self.endpoints = ""

    def new_host(self):
        host = Host(self._stack, next(self._numbers), self._programs)
        self._stack.callback(host.kill)
        # With a boot ID of its own, the host is not offered the others' shared memory.
        script = f"""
            echo {uuid.uuid4()} >/mnt/boot_id
            mount --bind /mnt/boot_id /proc/sys/kernel/random/boot_id
        """
        sh(script, host.enter)
        return host

    def login(self, host, token):
        terminal = host.login("ada")
        settings = f"KVD_ENDPOINTS={self.endpoints} KVD_CA=~/certs/ca.crt KVD_TOKEN_FILE=~/{token}"
        terminal.run(f"export {settings}")
        return terminal

    def start_node(self, host, flags):
        command = (
            f"exec kvd start --data-dir /tmp/kvd --memory 512MiB --listen {host.address}:7400"
            f" --join {self.endpoints} --credentials certs/node --store s3:// --log-level warn"
            f" {flags}"
        )
        return host.login("ada").start(command)

    def start_servers(self, hosts):
        """Start a cluster on empty disks, and return its processes."""
        self.endpoints = ",".join(f"{host.address}:7400" for host in hosts)
        return [self.start_node(host, f"--bootstrap-expect 3 --state {STATE}") for host in hosts]


class Worker:
    """A host of the job, with its cache node and its mount."""

    def __init__(self, site):
        self.host = site.new_host()
        self.node = site.start_node(self.host, "--role cache")
        self.terminal = site.login(self.host, "job.token")
        self.terminal.run(f"mkdir {MOUNT}")
        self.terminal.run(f"kvd mount {CHECKPOINTS} {MOUNT} --writable --background")

    def start_rank(self, rank, first, kill_step):
        launcher = f"torchrun --nnodes 2 --node-rank {rank} --master-addr {first.host.address}"
        job = f"{JOB} classifier {DATA} {INDEX} {MOUNT} {kill_step}"
        return self.terminal.start(f"OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0 {launcher} {job}")

    def last_logged_step(self, rank):
        line = self.terminal.run(f"tail -n 1 {MOUNT}/rank{rank}.jsonl")
        return json.loads(line)["step"]


def train(site, steps):
    """Run the job on two new hosts until it is killed or ends, and return those hosts."""
    workers = [Worker(site), Worker(site)]
    is_last = steps[-1] == LAST_STEP
    kill_step = 0 if is_last else steps[-1]
    launchers = [w.start_rank(rank, workers[0], kill_step) for rank, w in enumerate(workers)]
    for launcher in launchers:
        assert (launcher.wait(TIMEOUT_SECONDS) == 0) == is_last
    # A line is acknowledged once it is visible to the other host.
    eventually(
        lambda: workers[0].last_logged_step(1) == workers[1].last_logged_step(0) == steps[-1]
    )
    return workers


def preempt(nodes):
    for node in nodes:
        node.send_signal(signal.SIGTERM)
    assert [node.wait(TIMEOUT_SECONDS) for node in nodes] == [0] * len(nodes)


def await_cluster(terminal):
    terminal.run("until kvctl namespace list >/dev/null 2>&1; do sleep 1; done")


def check_logs(bucket):
    """Check that each epoch saw every sample once, and that repeated steps had the same result."""
    samples = {step: [] for step in range(1, LAST_STEP + 1)}
    for rank in range(2):
        log = bucket.get(f"runs/rank{rank}.jsonl")
        records = [json.loads(line) for line in log.splitlines()]
        assert [record["step"] for record in records] == [*itertools.chain(*RUNS)]
        by_step = {}
        for record in records:
            assert by_step.setdefault(record["step"], record) == record
        for step, record in by_step.items():
            samples[step] += record["samples"]
    for first in 1, 1 + EPOCH_STEPS:
        seen = [i for step in range(first, first + EPOCH_STEPS) for i in samples[step]]
        assert sorted(seen) == list(range(SAMPLES))


def check_last_checkpoint(bucket):
    directory = f"runs/checkpoint-{LAST_STEP}"
    for name in "model.safetensors", "optimizer.pt", "rng_state_0.pth", "rng_state_1.pth":
        assert bucket.get(f"{directory}/{name}")
    state = json.loads(bucket.get(f"{directory}/trainer_state.json"))
    assert state["global_step"] == LAST_STEP


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--s3", metavar="PROGRAM", required=True, help="the path of s3test")
    args = parser.parse_args()
    forget_settings()
    os.environ.pop("TMPDIR", None)
    programs = sorted({path.resolve() for path in (ROOT, Path(sys.prefix), Path(sys.base_prefix))})
    prepare_site(programs)
    with contextlib.ExitStack() as stack:
        bucket = Bucket.serve(stack, args.s3, GATEWAY)
        for i in range(5):
            bucket.put(f"data/{i}.tar", tar_of(labeled_images(range(i, SAMPLES, 5))))

        def grow_dataset(number):
            bucket.put(f"data/0{number}.tar", tar_of(labeled_images([number])))

        site = Site(stack, programs)
        hosts = [site.new_host() for _ in range(3)]
        addresses = " ".join(Host.address_of(number) for number in range(1, Site.HOSTS + 1))
        hosts[0].login("ada").run(f"kvctl cert node {addresses}")
        servers = site.start_servers(hosts)
        operator = site.login(hosts[0], "certs/root.token")
        await_cluster(operator)
        operator.run(f"python -m kvd.index {DATA} {INDEX}")
        operator.run(f"kvctl tag {DATA} classifier")
        grants = f"--grant {DATA}:read --grant {INDEX}:read --grant {CHECKPOINTS}:read,write"
        operator.run(f"kvctl token create job {grants} --file job.token")

        vanished, notified = train(site, RUNS[0])
        vanished.host.kill()
        preempt([notified.node])
        notified.host.kill()
        grow_dataset(1000)

        workers = train(site, RUNS[1])
        preempt([*servers, *(worker.node for worker in workers)])
        for host in *hosts, *(worker.host for worker in workers):
            host.kill()

        hosts = [site.new_host() for _ in range(3)]
        site.start_servers(hosts)
        operator = site.login(hosts[0], "certs/root.token")
        await_cluster(operator)
        grow_dataset(1001)

        workers = train(site, RUNS[2])
        workers[0].terminal.run(f"kvctl flush {CHECKPOINTS}")
        check_logs(bucket)
        check_last_checkpoint(bucket)
        operator.run("kvctl cluster health", "healthy")


if __name__ == "__main__":
    main()
