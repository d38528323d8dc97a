"""Local servers for the tests, the demo and the benchmark. Run `make build` first."""

import collections
import contextlib
import functools
import json
import os
import random
import signal
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from unittest import mock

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


def thread_states(pid):
    stats = Path(f"/proc/{pid}/task").glob("*/stat")
    return {stat.read_text().rpartition(") ")[2][0] for stat in stats}


def pause(pid):
    """Suspend a process, and wait until none of its threads runs.

    The signal goes to one thread. Until that thread gets a CPU, the others keep answering requests.
    """
    os.kill(pid, signal.SIGSTOP)
    eventually(lambda: thread_states(pid) == {"T"}, ignore=OSError)  # a thread may just have exited


def cpu_seconds(pids):
    """Return the user and system time that some processes have used."""
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def unused_host():
    """Return a loopback address on which a server can use fixed ports."""
    return "127." + ".".join(str(random.SystemRandom().randint(1, 254)) for _ in range(3))


class S3:
    """An S3 server that injects faults. The Go package test/framework/s3test describes them."""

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


class Fabric:
    """Imaginary hosts with RDMA devices. The Go package test/framework/fakeverbs describes them."""

    def __init__(self, process, directory):
        self._process = process
        self._directory = directory
        self._hosts = 0

    def add_host(self, devices=2, register_seconds_per_gib=0):
        nanos_per_mib = int(register_seconds_per_gib * 1e9 / 1024)
        self.call(Host=self._hosts, Rails=devices, RegisterNanosPerMiB=nanos_per_mib)
        self._hosts += 1
        return Host(self, self._hosts - 1, tempfile.mkdtemp(dir=self._directory))

    def call(self, **request):
        print(json.dumps(request), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())


class Host:
    """A host of a `Fabric`."""

    def __init__(self, fabric, number, directory):
        self._call = functools.partial(fabric.call, Host=number)
        self._directory = directory
        self.environment = dict(each.split("=", 1) for each in self._call()["Env"])

    def counters(self):
        """Return fakeverbs.Counters."""
        return collections.Counter(self._call()["Counters"])

    def limit_pages(self, pages):
        """Limit the pages of 4 KiB that the devices register in total. Zero means no limit."""
        self._call(MaxPages=pages)

    @contextlib.contextmanager
    def enter(self):
        """Make the clients that this process connects during the block use an agent on the host."""
        with (
            mock.patch.dict(os.environ, self.environment),
            mock.patch.object(tempfile, "tempdir", self._directory),  # where agents are found
        ):
            yield self


@contextlib.contextmanager
def fake_fabric():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        tempfile.TemporaryDirectory() as directory,
        running(BIN / "fakeverbs", env={**os.environ, "TMPDIR": directory}, **pipes) as process,
    ):
        yield Fabric(process, directory)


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
def dev_cluster(*args, host=None):
    """Run `kvd dev`, on any `host` of a `Fabric`, and point this process and its children at it."""
    for name in [name for name in os.environ if name.startswith("KVD_")]:
        del os.environ[name]
    if host:  # without shared memory, because the clients are only imagined to be elsewhere
        args += "--node-arg=--transports=verbs,tcp", "--node-arg=--require-rdma"
    command = BIN / "kvd", "dev", "--temporary", *args
    with (
        # kvd dev keeps its data if too many nodes are dead to tell whether all is uploaded.
        tempfile.TemporaryDirectory() as scratch,
        running(
            *command,
            stop=signal.SIGTERM,
            stdout=subprocess.PIPE,
            env={**os.environ, **(host.environment if host else {}), "TMPDIR": scratch},
        ) as process,
    ):
        cluster = Cluster(process)
        os.environ["KVD_ENDPOINTS"] = cluster.endpoints
        yield cluster


class SecureCluster:
    """Nodes with TLS and tokens, which a test starts, signals and restarts by name.

    A node is a server if its name starts with "server", and otherwise a cache node.
    """

    def __init__(self, directory, names, *flags):
        import trustme  # the demo's environment lacks it

        self._directory = directory
        self._hosts = {name: unused_host() for name in names}
        self._servers = [name for name in names if name.startswith("server")]
        self._flags = flags
        self._processes = {}
        ca = trustme.CA()
        ca.cert_pem.write_to_path(directory / "ca.pem")
        certificate = ca.issue_cert(*self._hosts.values())
        certificate.private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")
        (directory / "node.pem").chmod(0o600)
        generate = BIN / "kvctl", "token", "generate", "--file=root"
        subprocess.run(generate, cwd=directory, check=True)
        self.endpoints = ",".join(f"{self._hosts[name]}:27400" for name in self._servers)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for name in list(self._processes):
            self.stop(name, signal.SIGKILL)

    def start(self, name, *flags, env=None):
        """Start a node, with the data that it had if it ran before."""
        role = "server" if name in self._servers else "cache"
        arguments = f"""--role={role} --data-dir={name} --listen={self._hosts[name]}:27400
            --join={self.endpoints} --auth=tokens --auth-root-token-file=root
            --tls-cert=node.pem --tls-key=node.pem --tls-peer-ca=ca.pem""".split()
        if role == "server":
            count = len(self._servers)
            arguments += f"--bootstrap-expect={count}", f"--replication={count}"
        command = BIN / "kvd", "start", *arguments, *self._flags, *flags
        self._processes[name] = subprocess.Popen(command, cwd=self._directory, env=env)

    def await_node(self, name):
        """Wait until a node answers requests that need a quorum."""
        endpoint = f"--endpoints={self._hosts[name]}:27400"
        eventually(lambda: self.kvctl(endpoint, "namespace", "ls"), subprocess.CalledProcessError)

    def stop(self, name, signum=signal.SIGTERM):
        process = self._processes.pop(name)
        process.send_signal(signum)
        process.wait()

    def pause(self, name):
        """Make a node silent, as if its host had failed."""
        process = self._processes[name]
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)

    def resume(self, name):
        self._processes[name].send_signal(signal.SIGCONT)

    def kvctl(self, *args):
        flags = f"--endpoints={self.endpoints}", "--ca=ca.pem", "--token-file=root"
        command = BIN / "kvctl", *flags, *args
        return subprocess.check_output(command, cwd=self._directory, text=True)

    def metric(self, node, name):
        """Return the value of a node's metric that has no labels."""
        token = (self._directory / "root").read_text().strip()
        url = f"https://{self._hosts[node]}:27403/metrics"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
        context = ssl.create_default_context(cafile=self._directory / "ca.pem")
        with urllib.request.urlopen(request, context=context) as response:
            lines = response.read().decode().splitlines()
        (value,) = (line.split()[1] for line in lines if line.startswith(f"{name} "))
        return float(value)

    def grant(self, name, grant):
        """Create a token, and return the options of a client that uses it."""
        self.kvctl("token", "create", name, f"--grant={grant}", f"--file={name}")
        files = {"ca": self._directory / "ca.pem", "token_file": self._directory / name}
        return {"endpoints": self.endpoints, **files}


def write_files(directory, files):
    """Store files, given as contents by name, under a directory. None deletes one."""
    for name, value in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if value is None:
            path.unlink()
        else:
            path.write_bytes(value)
