"""Threads, child processes, signals and crashes."""

import multiprocessing
import os
import pickle
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import pytest

import kvd
from cluster import BIN, eventually, pause, running, thread_states, unused_host
from kvd._agent.connection import Connection, Op, Scope
from kvd._base.compat import AGENT_PROTOCOL
from kvd._errors import AgentError

FORK = multiprocessing.get_context("fork")


def verify(client, data):
    for _ in range(5):
        assert [client.get(key) for key in data] == client.get_views(data) == list(data.values())
    return client.stats().agent_pid


def await_exit(pid):
    eventually(lambda: thread_states(pid) <= {"Z"}, ignore=OSError)


def kill(pid):
    os.kill(pid, signal.SIGKILL)
    await_exit(pid)


@pytest.fixture
def during_next_call(monkeypatch):
    """Run a function between the next request and its response."""
    receive = Connection.receive

    def schedule(action):
        def intercept(connection):
            monkeypatch.undo()
            action()
            return receive(connection)

        monkeypatch.setattr(Connection, "receive", intercept)

    return schedule


def test_threads(client, data):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(verify, [client] * 8, [data] * 8))


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_share_the_agent(client, data, method):
    with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
        assert set(pool.map(verify, [client] * 4, [data] * 4)) == {verify(client, data)}
        with pytest.raises(kvd.ConflictError) as conflict:
            pool.submit(client.put, min(data), b"", if_absent=True).result()
        assert conflict.value.version > 0


def test_fork_with_views_and_open_files(client, data, key):
    values, reader, writer = (
        client.prefetch(data, batch_size=1),
        client.open(min(data)),
        client.open(key, "wb"),
    )
    first, views, parent_done = next(values), client.get_views(data), FORK.Event()

    def check():
        assert reader.read() == first
        assert [first, *values] == list(data.values())

    def child():
        verify(client, data)
        parent_done.wait()
        assert views == list(data.values())
        check()
        with pytest.raises(kvd.InvalidError):
            writer.close()

    process = FORK.Process(target=child, daemon=True)
    process.start()
    views.clear()
    client.get_many(reversed(data))
    parent_done.set()
    process.join()
    assert process.exitcode == 0
    check()
    writer.close()


@pytest.mark.parametrize("mapped", [False, True])
def test_interrupt(client, data, during_next_call, mapped):
    if mapped:
        client.get(min(data))
    during_next_call(lambda: signal.raise_signal(signal.SIGINT))
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):
        client.get(max(data))
    signal.signal(signal.SIGINT, previous)
    verify(client, data)


def test_reads_survive_the_agent(client, data, during_next_call):
    values, reader = client.prefetch(data, batch_size=3), client.open(min(data))
    first, views = next(values), client.get_views(data)
    agent = verify(client, data)
    pause(agent)
    during_next_call(lambda: kill(agent))
    assert verify(client, data) != agent
    assert [first, *values] == views == list(data.values())
    assert reader.read() == first


def test_long_listing_survives_the_agent(client, key):
    keys = [f"{key}/{i:04}".ljust(1000, "x") for i in range(1500)]  # more than the socket holds
    client.put_many(dict.fromkeys(keys, b""))
    items = client.list(key)
    first = next(items)
    assert next(client.list(key)) == first  # abandons its request
    kill(client.stats().agent_pid)
    assert [info.key for info in [first, *items]] == keys


def test_client_stays_fenced_in_a_new_agent(tmp_path):
    endpoints = f"{unused_host()}:27400"
    (tmp_path / "runs").mkdir()

    def start(data_dir):
        flags = f"--listen={endpoints}", "--shards=1", f"--store=file://{tmp_path}/runs"
        return running(BIN / "kvd", "start", f"--data-dir={tmp_path / data_dir}", *flags)

    def connect():
        url = f"file://{tmp_path}/runs"
        return eventually(lambda: kvd.Client(url, writable=True, endpoints=endpoints), kvd.Error)

    with start("first"):
        old = connect()
    with start("second"), old, connect() as new:
        new.put("shard", b"new")
        kill(new.stats().agent_pid)
        for fenced in old, pickle.loads(pickle.dumps(old)):
            assert fenced.get("shard") == b"new"
            with pytest.raises(kvd.FencedError):
                fenced.put("done", b"")
            with pytest.raises(kvd.FencedError):
                fenced.flush()
        with connect() as newest:
            newest.put("done", b"")
        new.flush()


def test_interrupted_write_is_not_resent(client, key, during_next_call):
    agent = client.stats().agent_pid
    pause(agent)
    during_next_call(lambda: kill(agent))
    with pytest.raises(kvd.OutcomeUnknownError):
        client.put(key, b"value")
    assert client.get(key, None) is None


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (AgentError, lambda c, key: c.get(key)),
        (AgentError, lambda c, key: c.put(key, bytes(8 << 20))),  # never sent completely
        (kvd.OutcomeUnknownError, lambda c, key: c.put(key, b"value")),
    ],
)
def test_stopped_agent(key, monkeypatch, error, call):
    monkeypatch.setattr("kvd._agent.connection._ATTEMPTS", 1)
    with eventually(lambda: kvd.Client(timeout=1), kvd.UnavailableError) as client:
        agent = client.stats().agent_pid
        pause(agent)
        try:
            with pytest.raises(error, match="not responding"):
                call(client, key)
        finally:
            os.kill(agent, signal.SIGCONT)
        assert client.stats().agent_pid == agent


def test_running_agent_may_exceed_the_timeout():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        settings = {"endpoints": f"127.0.0.1:{silent.getsockname()[1]}", "timeout": 3 * 10**9}
        with pytest.raises(kvd.UnavailableError) as error:
            Connection(10**9).call(
                Op.HELLO, args={"protocol": AGENT_PROTOCOL, "settings": settings}
            )
    assert not isinstance(error.value, AgentError)


def test_files_never_mix_data_across_agents(client, key):
    client.put(key, b"old")
    reader, writer = client.open(key), client.open(key, "wb")
    kill(client.stats().agent_pid)
    client.put(key, b"new")
    for _ in range(2):
        with pytest.raises(kvd.ChangedError):
            reader.read()
    for call in lambda: writer.write(bytes(2 << 20)), writer.close:
        with pytest.raises(AgentError):
            call()
    assert client.get(key) == b"new"


@pytest.mark.parametrize("restart", [False, True])
def test_counters_survive_an_aborted_file(key, restart):
    with kvd.Client(timeout=31 + restart) as alone:  # no other client has these settings
        if restart:
            kill(alone.stats().agent_pid)
            alone.stats()
        alone.put(key, b"")
        alone.open(key, "wb").abort()
        time.sleep(1)  # the agent gives no sign that it has noticed the disconnection
        assert alone.stats().writes == 1


def test_concurrent_restart_starts_one_agent(client, data):
    kill(client.stats().agent_pid)
    with ThreadPoolExecutor(6) as pool:
        assert len(set(pool.map(verify, [client] * 6, [data] * 6))) == 1


def test_malformed_requests_do_not_affect_other_clients(client, data):
    agent = client.stats().agent_pid
    for request in (200,), (Op.READ,), (Op.COMMIT,), (Op.HELLO,), (Op.GET, [], None, Scope(), 99):
        with pytest.raises(kvd.Error):
            client._pool.run(Connection.call, *request)
    assert verify(client, data) == agent


def job(tmp_path, script, *wrapper):
    """Run `script` with its own agent and without Go. The job first prints the agent's PID."""
    setup = "import kvd, os, sys; c = kvd.Client(); print(c.stats().agent_pid)\n"
    temporary = tmp_path / ("long" * 30)
    temporary.mkdir()
    return running(
        *wrapper,
        sys.executable,
        "-uc",
        setup + script,
        env={**os.environ, "TMPDIR": str(temporary), "PATH": ""},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    )


@pytest.mark.parametrize("read_size", [4 << 20, 64 << 10])
def test_open_files_share_the_memory_of_the_agent(client, key, tmp_path, read_size):
    client.put(key, os.urandom(24 << 20))
    script = f"""
def descriptors():
    return len(os.listdir("/proc/self/fd"))

with c.open({key!r}) as file:
    want = file.read(4 << 20)
before = descriptors()
files = [c.open({key!r}) for _ in range(150)]
for file in files:
    assert b"".join(file.read({read_size}) for _ in range((4 << 20) // {read_size})) == want
print(descriptors() - before)
input()
"""
    with job(tmp_path, script) as process:
        agent = int(process.stdout.readline())
        assert int(process.stdout.readline()) == 0
        assert len(os.listdir(f"/proc/{agent}/fd")) < 100
        # RssShmem is left out: it counts the pages of the nodes that the agent has read.
        status = Path(f"/proc/{agent}/status").read_text().splitlines()
        kib = {line.split()[0]: int(line.split()[1]) for line in status if line.endswith("kB")}
        # A buffer for each file would take 600 MiB. The margin is for uncollected garbage.
        assert kib["RssAnon:"] + kib["RssFile:"] <= 256 << 10


def test_open_file_survives_an_interrupt(client, key, during_next_call):
    client.put(key, b"old")
    with client.open(key) as reader:
        client.put(key, b"new")
        during_next_call(lambda: signal.raise_signal(signal.SIGINT))
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        with pytest.raises(KeyboardInterrupt):
            reader.read()
        signal.signal(signal.SIGINT, previous)
        assert reader.read() == b"old"


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGKILL])
def test_job_ended_during_blocked_call_leaves_nothing(tmp_path, signum):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        script = f"""
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
kvd.Client(endpoints="127.0.0.1:{silent.getsockname()[1]}", timeout=3600)
"""
        with job(tmp_path, script) as process, silent.accept()[0]:
            os.killpg(process.pid, signum)
            assert process.wait() == -signum
            await_exit(int(process.stdout.readline()))
    assert not list(tmp_path.rglob("*.sock"))


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1"])
def test_checkpoint_on_preemption(tmp_path, client, key, name):
    script = f"""
import signal, time
file = c.open({key!r}, "wb")  # an open file cannot move to a new agent
file.write(bytes(8 << 20))
def save(*_):
    time.sleep(0.5)
    with file:
        file.write(bytes(8 << 20))
    sys.exit()
signal.signal(signal.{name}, save)
print("ready")
time.sleep(60)
"""
    with job(tmp_path, script) as process:
        agent = int(process.stdout.readline())
        process.stdout.readline()
        for pid in agent, process.pid:
            os.kill(pid, signal.Signals[name])
        assert process.wait() == 0
    assert client.stat(key).size == 16 << 20
    await_exit(agent)


@pytest.mark.parametrize("victim", ["parent", "worker"])
def test_killed_process_releases_its_memory(tmp_path, key, victim):
    script = f"""
role = "parent" if os.fork() else "worker"
if role == {victim!r}:
    c.get("missing", None)
    file = c.open({key!r}, "wb")
    file.write(bytes(5 << 20))
    print(os.getpid())
    os.kill(os.getpid(), 9)
c.stats()
input()
print(c.get({key!r}, None))
"""
    with job(tmp_path, script) as process:
        agent = int(process.stdout.readline())
        await_exit(int(process.stdout.readline()))
        maps = Path(f"/proc/{agent}/maps")
        eventually(lambda: not maps.exists() or "kvd-buffer" not in maps.read_text(), OSError)
        assert process.communicate("\n")[0] == "None\n"
    await_exit(agent)


def test_small_dev_shm(client, key, tmp_path):
    mount = f'{shutil.which("mount")} -t tmpfs -o size=64m tmpfs /dev/shm && exec "$@"'
    wrapper = [shutil.which("unshare"), "--map-root-user", "--mount", "/bin/sh", "-c", mount, "sh"]
    if subprocess.call([*wrapper, "true"]):
        pytest.skip("cannot create a mount namespace")
    client.put(key, b"x" * 500_000)
    script = f"""
assert all(bytes(view) == b"x" * 500_000 for view in c.get_views([{key!r}] * 200))
assert not os.listdir("/dev/shm")
"""
    with job(tmp_path, script, *wrapper) as process:
        assert process.wait() == 0
