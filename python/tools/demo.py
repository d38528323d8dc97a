"""Runs examples/train.py through failures, including the loss of the cluster.

Every loss must equal that of training on local files.
"""

import contextlib
import gzip
import os
import signal
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

from cluster import dev_cluster, free_port, running

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
DEBIAN_DATASET = Path("/usr/share/datasets/fashion-mnist")
DATASET_URL = "https://github.com/zalandoresearch/fashion-mnist/raw/master/data/fashion"
PIXELS, RANKS, SAMPLES_PER_STEP = 28 * 28, 2, 200
KILL_NODE_STEP, KILL_JOB_STEP, KILL_CLUSTER_STEP = 80, 170, 520


def read_dataset_file(name):
    if not DEBIAN_DATASET.exists():
        try:
            with urllib.request.urlopen(f"{DATASET_URL}/{name}", timeout=30) as response:
                return gzip.decompress(response.read())
        except OSError as error:
            sys.exit(
                f"failed to download {name}: {error}; run apt-get install dataset-fashion-mnist"
            )
    return gzip.decompress((DEBIAN_DATASET / name).read_bytes())


def write_images(directory):
    """Convert the IDX archives to one image file per sample, and return their number."""
    labels = read_dataset_file("train-labels-idx1-ubyte.gz")[8:]
    pixels = read_dataset_file("train-images-idx3-ubyte.gz")[16:]
    for label in set(labels):
        os.makedirs(f"{directory}/train/{label}")
    for i, label in enumerate(labels):
        with open(f"{directory}/train/{label}/{i:05}.pgm", "wb") as file:
            file.write(b"P5 28 28 255\n" + pixels[i * PIXELS : (i + 1) * PIXELS])
    return len(labels)


def kill_group(pid):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def train(script, *args):
    """Yield the steps that a job reports. Closing the generator kills the job."""
    env = {
        **os.environ,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "WORLD_SIZE": str(RANKS),
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
    }
    command, ranks = [sys.executable, EXAMPLES / script, *args], []
    with contextlib.ExitStack() as stack:
        for rank in range(RANKS):
            env["RANK"] = str(rank)
            process = running(*command, env=env, stdout=subprocess.PIPE, start_new_session=True)
            ranks.append(stack.enter_context(process))
        for process in ranks:
            stack.callback(kill_group, process.pid)
        for line in ranks[0].stdout:
            if line.startswith("step="):
                yield {name: float(value) for name, value in (f.split("=") for f in line.split())}
        if any(process.wait() for process in ranks):
            sys.exit(f"{script} failed")


@contextlib.contextmanager
def new_cluster(directory):
    """Start an empty cluster whose origins are in `directory`."""
    os.makedirs(f"{directory}/runs", exist_ok=True)
    stores = f"--store=file://{directory}/data", f"--store=file://{directory}/runs"
    with dev_cluster(*stores) as cluster:
        cluster.kvctl("namespace", "create", "fashion", f"--origin=file://{directory}/data")
        cluster.kvctl(
            "namespace", "create", "runs", f"--origin=file://{directory}/runs", "--writable"
        )
        yield cluster


def resume(source):
    """Start the job again, and yield its steps."""
    with contextlib.closing(train("train.py")) as job:
        first = next(job)
        if first["step"] == 1:
            sys.exit("the job did not resume from its checkpoint")
        print(f"  step {first['step']:.0f}: resumed from the checkpoint in {source}")
        yield first
        yield from job


def run_until(job, last):
    """Yield a job's steps up to the given one, and kill the job."""
    with contextlib.closing(job):
        for step in job:
            yield step
            if step["step"] == last:
                return


def train_with_failures(directory):
    steps = []
    with new_cluster(directory) as cluster:
        for step in run_until(train("train.py"), KILL_JOB_STEP):
            steps.append(step)
            if step["step"] == KILL_NODE_STEP:
                cluster.kill_node()
                print(f"  step {KILL_NODE_STEP}: killed one of the three nodes")
        print(f"  step {KILL_JOB_STEP}: killed the training job")
        steps += run_until(resume("kvd"), KILL_CLUSTER_STEP)
        cluster.kill()
    print(f"  step {KILL_CLUSTER_STEP}: killed the job and all nodes, and deleted their data")
    with new_cluster(directory):
        steps += resume("the origin, through a new cluster")
    return steps


def report(runs, steps_per_epoch):
    print(f"\n{'':22}{'samples/s':>10}{'waiting for data':>19}{'last loss':>11}")
    for name, run in runs.items():
        for epoch in range(int(run[-1]["step"]) // steps_per_epoch):
            steps = [step for step in run if (step["step"] - 1) // steps_per_epoch == epoch]
            seconds, wait = (sum(step[field] for step in steps) for field in ("seconds", "wait"))
            print(
                f"{f'{name}, epoch {epoch + 1}':22}{len(steps) * SAMPLES_PER_STEP / seconds:10,.0f}"
                f"{wait:10.2f} s ({wait / seconds:4.0%}){steps[-1]['loss']:11.4f}"
            )


def main():
    with tempfile.TemporaryDirectory(prefix="kvd-demo-") as directory:
        samples = write_images(f"{directory}/data")
        print(f"Training on {samples:,} local Fashion-MNIST files: {RANKS} ranks, 2 workers each")
        local = list(train("train_local.py", f"{directory}/data"))
        print("Training again through a cache namespace that starts empty")
        cached = train_with_failures(directory)
    report({"local files": local, "kvd": cached}, samples // SAMPLES_PER_STEP)
    expected, actual = ({(s["step"], s["loss"]) for s in run} for run in (local, cached))
    if expected != actual:
        sys.exit(f"the losses differ, first at step {min(expected ^ actual)[0]:.0f}")
    print(f"\nAll {len(expected)} losses are identical.")


if __name__ == "__main__":
    main()
