"""Check that unmodified libraries on two hosts can share files.

Usage: hosts.py PROGRAM LOCAL A B [ROUNDS], where A and B are two mounts of one namespace.
"""

import json
import multiprocessing
import os
import re
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

ROUNDS = int(sys.argv[5]) if len(sys.argv) > 5 else 50
ROWS = 2000
TIMEOUT = 120


def datasets_cache(local, a, b):
    """Both hosts ask for a dataset at the same moment. One builds the cache, and the other uses it."""
    os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_DISABLE_PROGRESS_BARS="1", HF_HOME=str(local / "hf"))
    import datasets

    source = local / "data.csv"
    source.write_text("x\n" + "".join(f"{i}\n" for i in range(ROWS)))
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(2, timeout=TIMEOUT)

    def load(mount):
        try:
            for i in range(ROUNDS):
                barrier.wait()
                data = datasets.load_dataset("csv", data_files=str(source), cache_dir=str(mount / f"cache{i}"))
                assert list(data["train"]["x"]) == list(range(ROWS))
        except BaseException:
            barrier.abort()
            raise

    hosts = [context.Process(target=load, args=(mount,)) for mount in (a, b)]
    for host in hosts:
        host.start()
    for host in hosts:
        host.join()
    assert [host.exitcode for host in hosts] == [0, 0]


def tensorboard(local, a, b):
    """TensorBoard on one host shows the steps that a run on the other goes on to log."""
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    # This is what PyTorch's SummaryWriter uses.
    writer = EventFileWriter(str(a / "runs/one"))
    # The data server is the default. With "true", TensorBoard fails instead of falling back.
    options = ["--logdir", str(b / "runs"), "--port=0", "--host=127.0.0.1", "--reload_interval=1", "--load_fast=true"]
    server = subprocess.Popen([sys.executable, "-m", "tensorboard.main", *options], stderr=subprocess.PIPE, text=True)
    try:
        address = next(match[0] for line in server.stderr if (match := re.search(r"http://127\.0\.0\.1:\d+", line)))
        for step in range(4):
            loss = Summary(value=[Summary.Value(tag="loss", simple_value=step)])
            writer.add_event(Event(wall_time=time.time(), step=step, summary=loss))
            writer.flush()
            deadline = time.monotonic() + TIMEOUT
            while (shown := shown_steps(address)) != list(range(step + 1)):
                assert time.monotonic() < deadline, f"TensorBoard shows {shown} after step {step}"
                time.sleep(0.2)
    finally:
        server.terminate()
        writer.close()


def shown_steps(address):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(address + "/data/plugin/scalars/scalars?run=one&tag=loss") as response:
            return [step for _, step, _ in json.load(response)]
    except urllib.error.HTTPError:
        return []


if __name__ == "__main__":
    {"datasets_cache": datasets_cache, "tensorboard": tensorboard}[sys.argv[1]](*map(Path, sys.argv[2:5]))
