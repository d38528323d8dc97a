"""Local servers for the tests, the demo and the benchmark. Run `make build` first."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

BIN = Path(__file__).resolve().parents[2] / "bin"


@contextlib.contextmanager
def running(*command, stop=signal.SIGKILL, **options):
    """Run a process for the duration of the block."""
    with subprocess.Popen([str(arg) for arg in command], text=True, **options) as process:
        try:
            yield process
        finally:
            process.send_signal(stop)


def eventually(attempt, ignore=(), timeout=60):
    """Call `attempt` until it returns a true value, and return that."""
    deadline, last = time.monotonic() + timeout, None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except ignore as error:
            last = error
        time.sleep(0.02)
    raise TimeoutError(f"condition not met within {timeout} s") from last


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def unused_host():
    """Return a loopback address on which a server can use fixed ports."""
    return "127." + ".".join(str(random.SystemRandom().randint(1, 254)) for _ in range(3))


class S3:
    """An S3 server that injects faults. The Go package internal/test/s3test describes them."""

    def __init__(self, process, bucket):
        self.endpoint = process.stdout.readline().strip()
        self._bucket = bucket
        self.url = f"s3://{bucket}?anonymous=true&endpoint={self.endpoint}"

    def set_faults(self, **faults):
        url, body = f"{self.endpoint}/-/faults", json.dumps(faults).encode()
        urllib.request.urlopen(urllib.request.Request(url, body, method="PUT")).close()

    def put(self, key, data, headers):
        """Write an object as another program would."""
        url = f"{self.endpoint}/{self._bucket}/{key}"
        urllib.request.urlopen(urllib.request.Request(url, data, headers, method="PUT")).close()

    def counts(self):
        with urllib.request.urlopen(f"{self.endpoint}/-/counts") as response:
            return json.load(response)

    def requests(self):
        """Return the number of requests so far."""
        counts = self.counts()
        return counts["Gets"] + counts["Heads"] + counts["Lists"]


@contextlib.contextmanager
def s3_server(*args, bucket="bucket"):
    command = BIN / "s3test", "-bucket", bucket, *args
    with running(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield S3(process, bucket)


class Cluster:
    def __init__(self, process):
        self._process = process
        hint = next((line for line in process.stdout if "KVD_ENDPOINTS=" in line), None)
        if hint is None:
            raise RuntimeError("kvd dev failed to start")
        self.endpoints = hint.strip().partition("=")[2]
        hint = next(line for line in process.stdout if line.startswith("Status page:"))
        self.status_page = hint.split()[-1].rstrip("/")
        children = Path(f"/proc/{process.pid}/task").glob("*/children")
        self.pids = sorted(int(pid) for file in children for pid in file.read_text().split())

    def kvctl(self, *args):
        command = [BIN / "kvctl", "--timeout=1m", f"--endpoints={self.endpoints}", *args]
        return subprocess.check_output(command, text=True)

    def kill_node(self):
        os.kill(self.pids.pop(), signal.SIGKILL)

    def kill(self):
        """Kill all nodes, and kvd dev, so that nothing is flushed."""
        self._process.kill()
        while self.pids:
            with contextlib.suppress(ProcessLookupError):
                self.kill_node()


@contextlib.contextmanager
def dev_cluster(*args):
    """Run `kvd dev` and point this process and its children at it."""
    for name in [name for name in os.environ if name.startswith("KVD_")]:
        del os.environ[name]
    command = BIN / "kvd", "dev", "--temporary", *args
    with (
        # kvd dev keeps its data if too many nodes are dead to tell whether all is uploaded.
        tempfile.TemporaryDirectory() as scratch,
        running(
            *command,
            stop=signal.SIGTERM,
            stdout=subprocess.PIPE,
            env={**os.environ, "TMPDIR": scratch},
        ) as process,
    ):
        cluster = Cluster(process)
        os.environ["KVD_ENDPOINTS"] = cluster.endpoints
        yield cluster
