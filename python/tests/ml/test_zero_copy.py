"""Reads into tensors on imitated RDMA devices, whose counters show copies and registrations."""

import contextlib
import gc
import os
import resource
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import kvd
from cluster import dev_cluster, eventually, fake_fabric, pause
from kvd.torch import empty, load_safetensors, stream_safetensors
from weights import assert_same, bytes_of, random_tensor, segments, sharded, stream_threads

MIB = 1 << 20
BLOCK = 32 << 10
DEVICES = 2  # of a host
SIZE = 24 * MIB


@pytest.fixture(scope="module")
def fabric():
    with fake_fabric() as fabric:
        yield fabric


@contextlib.contextmanager
def nodes_on(fabric, s3, *args):
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("KVD_ENDPOINTS")  # which restores it afterwards
        with dev_cluster(f"--store={s3.url}", "--insecure", *args, host=fabric.add_host()) as nodes:
            nodes.kvctl("namespace", "create", "s3", "--origin", "s3://bucket")
            yield nodes


@pytest.fixture(scope="module")
def nodes(fabric, s3_origin):
    with nodes_on(fabric, s3_origin, "--nodes=1", "--memory=1GiB") as nodes:
        yield nodes


@pytest.fixture
def host(fabric, nodes):
    """The host of this test's clients."""
    gc.collect()  # frees the tensors of earlier tests
    with fabric.add_host().enter() as host:
        yield host


@pytest.fixture
def remote(host, s3):
    with kvd.Client("s3", require_rdma=True) as client:
        yield client


@pytest.fixture
def value(remote, key, write):
    """The contents of the object `key`/value, which is not cached."""
    value = bytes_of(random_tensor((SIZE,)))
    write({"value": value})
    return value


def registered(host):
    counters = host.counters()
    return counters["RelaxedBytes"] + counters["StrictBytes"]


@contextlib.contextmanager
def counting(host):
    """Yield a dictionary that gets the increase of the host's counters during the block."""
    before, increase = host.counters(), {}
    yield increase
    increase.update({name: count - before[name] for name, count in host.counters().items()})


def warm(client, key, size=SIZE):
    """Bring the start of an object into a node's memory. A miss may arrive over gRPC instead."""

    def is_in_memory():
        before = client.stats().chunks
        client.get_ranges([(key, 0, size)])
        return client.stats().chunks | {"memory": 0} == before | {"memory": 0}

    eventually(is_in_memory)


def test_device_writes_straight_to_the_tensor(host, remote, key, value):
    warm(remote, f"{key}/value")
    out = empty((3, SIZE // 2 + 1), torch.bfloat16).zero_()
    flat = out.view(-1).view(torch.uint8)
    for view in out, out[1], flat[7 : 7 + SIZE], flat.numpy()[SIZE:]:
        out.zero_()
        with counting(host) as read:
            assert remote.get_into(f"{key}/value", view) == SIZE
        assert bytes_of(torch.as_tensor(view)).startswith(value)
        assert flat.count_nonzero() == SIZE - value.count(0)
        assert read["ReadBytes"] >= SIZE > 100 * read["BouncedBytes"]
    assert read["Registrations"] == 0

    ranges = [(f"{key}/value", 5, 8 * MIB), (f"{key}/value", 0, 0), (f"{key}/value", SIZE - 9, 9)]
    with counting(host) as read:
        assert remote.get_ranges_into(ranges, flat[3:]) == 8 * MIB + 9
    assert bytes_of(flat[3 : 3 + 8 * MIB + 9]) == value[5 : 5 + 8 * MIB] + value[-9:]
    assert read["BouncedBytes"] < 4 * BLOCK


def test_batches_and_errors(host, key, monkeypatch):
    monkeypatch.setattr("kvd._agent.into.MAX_KEYS", 7)
    values = {f"{key}/{i}": os.urandom(i * 77_777 % 1_200_000) for i in range(20)}
    keys = [*reversed(values), f"{key}/7"]
    want = b"".join(values[k] for k in keys)
    with kvd.Client() as client:
        client.put_many(values)
        out = empty(len(want) + 2, torch.uint8).fill_(255)
        assert client.get_many_into(keys, out[1:]) == [len(values[k]) for k in keys]
        assert bytes_of(out) == b"\xff" + want + b"\xff"
        out.fill_(255)
        assert client.get_ranges_into([(k, 0, len(values[k])) for k in keys], out[1:]) == len(want)
        assert bytes_of(out) == b"\xff" + want + b"\xff"

        out.fill_(255)
        with pytest.raises(kvd.InvalidError, match="77777 bytes, but out has 77776 left"):
            client.get_many_into([f"{key}/1"] * 2, out[: 2 * 77_777 - 1])
        with pytest.raises(kvd.InvalidError, match="9 bytes, but out has 8 left"):
            client.get_ranges_into([(f"{key}/1", 0, 9)], out[:8])
        assert (out[2 * 77_777 - 1 :] == 255).all()
        with pytest.raises(kvd.InvalidError):
            client.get_ranges_into([(f"{key}/1", 77_777, 1)], out)
        with pytest.raises(kvd.NotFoundError):
            client.get_into(f"{key}/missing", out)


def test_empty_is_like_that_of_pytorch():
    for shape, dtype in ((), None), (3, torch.int8), ([2, 0], torch.half), ((2, 3), torch.cfloat):
        got, want = empty(shape, dtype), torch.empty(shape, dtype=dtype)
        assert (got.shape, got.stride(), got.dtype) == (want.shape, want.stride(), want.dtype)
    with torch.device("meta"):
        assert empty(1).is_cpu and empty(0).is_cpu
    with pytest.raises(kvd.ExhaustedError):
        empty(1 << 60, torch.uint8)


def test_empty_without_descriptors():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        with pytest.raises(kvd.ExhaustedError, match="open files"):
            empty(1)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_threads_share_one_registration(host, remote, key, value):
    remote.get_into(f"{key}/value", empty(SIZE, torch.uint8))
    before, out = registered(host), empty((4, SIZE), torch.uint8)
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda row: remote.get_into(f"{key}/value", row), out))
    assert bytes_of(out) == value * 4
    assert (registered(host) - before) // out.nbytes == DEVICES


def test_forked_child_reads_for_its_parent(remote, key, value):
    out = empty((2, SIZE), torch.uint8)
    remote.get_into(f"{key}/value", out[0])
    if (child := os.fork()) == 0:
        try:
            remote.get_into(f"{key}/value", out[1])
            del out
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert bytes_of(out) == value * 2
    agent = remote.stats().agent_pid
    del out
    eventually(lambda: segments(agent) == 0)


def test_memory_lives_as_long_as_any_view(host, remote, key, value):
    remote.get_into(f"{key}/value", empty(SIZE, torch.uint8))
    agent, before = remote.stats().agent_pid, registered(host)
    out = empty(SIZE, torch.uint8)
    remote.get_into(f"{key}/value", out)
    view = out.numpy()[1:]
    del out
    assert registered(host) >= before + DEVICES * SIZE
    assert view.tobytes() == value[1:]
    del view
    assert segments(agent) == segments(os.getpid()) == 0
    assert registered(host) < before + SIZE

    out = empty(SIZE, torch.uint8)
    with kvd.Client("s3", require_rdma=True) as other:
        other.get_into(f"{key}/value", out)
    eventually(lambda: segments(agent) == 0)
    os.kill(agent, signal.SIGKILL)
    assert bytes_of(out) == value

    out.zero_()
    with counting(host) as read:  # a new agent registers it too
        remote.get_into(f"{key}/value", out)
    assert bytes_of(out) == value
    assert read["ReadBytes"] >= SIZE > 100 * read["BouncedBytes"]
    del out
    assert segments(remote.stats().agent_pid) == segments(os.getpid()) == 0


def test_reads_copy_if_registration_fails(host, remote, key, value, write, caplog):
    tensors = {"t": random_tensor((SIZE,))}
    write(sharded(tensors, 1))
    warm(remote, f"{key}/value")
    host.limit_pages((registered(host) + SIZE // 2) // 4096)
    out = empty(SIZE, torch.uint8)
    with counting(host) as read:
        remote.get_into(f"{key}/value", out)
    assert bytes_of(out) == value
    assert read["BouncedBytes"] >= SIZE
    assert "failed to register" in caplog.text
    assert_same(load_safetensors(remote, key), tensors)


def test_thousands_of_tensors(host, remote, key, write):
    tensors = {f"t{i}": random_tensor((i % 7 + 1, 512), torch.float16) for i in range(5000)}
    size = sum(tensor.nbytes for tensor in tensors.values())
    write(sharded(tensors, 4))
    load_safetensors(remote, key)
    before, limits = registered(host), resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(
        resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/dev/fd"))) + 8, limits[1])
    )
    try:
        with counting(host) as read:
            got = load_safetensors(remote, key)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert_same(got, tensors)
    assert len({tensor.untyped_storage().data_ptr() for tensor in got.values()}) == len(tensors)
    assert read["Registrations"] < 20  # the agent may also add buffers of its own
    assert read["BouncedBytes"] < size / 20
    # One segment is mapped twice, since a fork needs a private mapping.
    assert (segments(os.getpid()), segments(remote.stats().agent_pid)) == (2, 0)
    # Memory that stays registered would grow with each model, unlike the agent's own buffers.
    models = [got, *(load_safetensors(remote, key) for _ in range(4))]
    assert (registered(host) - before) / len(models) < size / 4


def test_stream_registers_its_memory_once(host, remote, key, write):
    tensors = {f"t{i}": random_tensor((MIB,)) for i in range(64)}
    write(sharded(tensors, 1))
    load_safetensors(remote, key)  # after which the agent has its own buffers
    with counting(host) as read:
        for name, tensor in stream_safetensors(remote, key):
            assert bytes_of(tensor) == bytes_of(tensors[name])
    assert read["Registrations"] <= 6 * DEVICES  # two arenas, and buffers of the agent
    assert read["ReadBytes"] >= 64 * MIB > 10 * read["BouncedBytes"]


def test_buffer_is_reused_only_after_its_last_view(host, remote, key, write):
    write({"a": b"a" * BLOCK, "b": b"b" * BLOCK})

    def registers_no_buffer():
        with kvd.Client("s3", require_rdma=True) as client, counting(host) as read:
            assert client.get(f"{key}/b") == b"b" * BLOCK
        return read["Registrations"] == 0

    with kvd.Client("s3", require_rdma=True) as first:
        (kept,) = first.get_views([f"{key}/a"])
    eventually(registers_no_buffer)
    assert kept == b"a" * BLOCK


def test_only_the_chosen_blocks_are_read(host, remote, key, write):
    tensors = {name: random_tensor((1024, 2048), torch.float32) for name in "abcd"}
    write(sharded(tensors, 2))
    revision = remote.at(prefix=f"{key}/")
    revision.warm(f"{key}/")
    with counting(host) as read:
        got = load_safetensors(revision, key, names=["c"], rows={"c": slice(256, 512)})
    assert_same(got, {"c": tensors["c"][256:512]})
    assert 2 * MIB <= read["ReadBytes"] < 2 * MIB + 6 * BLOCK  # two edges, the header and metadata


@contextlib.contextmanager
def in_the_middle(s3, client, key, action):
    """Call `action` in a thread once the block has read a part of `key` and awaits the rest."""
    warm(client, key, SIZE // 2)
    s3.set_faults(Failure="stall")
    before = client.stats().chunks["memory"]
    header_chunks = 2

    def wait_and_act():
        try:
            eventually(lambda: client.stats().chunks["memory"] > before + header_chunks)
            action()
        finally:
            s3.set_faults()

    with ThreadPoolExecutor(1) as thread:
        acted = thread.submit(wait_and_act)
        yield
        acted.result()


@pytest.fixture
def interrupt():
    """A function that raises `TimeoutError` in the main thread, and waits until it has.

    Unlike `KeyboardInterrupt`, kvd could mistake that for an error of its socket.
    """
    handled = threading.Semaphore(0)

    def handle(*_):
        handled.release()
        raise TimeoutError

    def interrupt():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        assert handled.acquire(timeout=60)

    previous = signal.signal(signal.SIGUSR1, handle)
    yield interrupt
    signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("ending", [signal.SIGCONT, signal.SIGKILL])
def test_interrupted_call_waits_for_the_agent(s3, remote, key, value, interrupt, ending):
    agent, out = remote.stats().agent_pid, empty(SIZE, torch.uint8)
    ended = threading.Event()

    def interrupt_while_stopped():
        try:
            pause(agent)
            for _ in range(3):
                interrupt()
                time.sleep(0.1)
        finally:
            ended.set()
            os.kill(agent, ending)

    with in_the_middle(s3, remote, f"{key}/value", interrupt_while_stopped):
        with pytest.raises(TimeoutError):
            remote.get_into(f"{key}/value", out)
        assert ended.is_set()
        out.zero_()
    assert remote.get(f"{key}/value") == value  # so the rest has arrived
    assert not out.any()
    remote.get_into(f"{key}/value", out)
    assert bytes_of(out) == value


@pytest.fixture(params=["load", "stream"])
def read(request):
    def copy_stream(*arguments):
        return {name: tensor.clone() for name, tensor in stream_safetensors(*arguments)}

    return load_safetensors if request.param == "load" else copy_stream


@pytest.fixture
def model(write, monkeypatch):
    # A host with this ID begins with the first tensor.
    monkeypatch.setattr("kvd._models.tensors._host_id", lambda: b"")
    tensors = {f"t{i}": random_tensor((SIZE // 8,)) for i in range(8)}
    write(sharded(tensors, 1))
    return tensors


def test_interrupted_load_leaks_nothing(host, s3, remote, key, model, read, interrupt):
    file = f"{key}/model.safetensors"
    with in_the_middle(s3, remote, file, interrupt):
        remote._pool.buffer_size = MIB  # one as large as `warm` needs would look like a segment
        before = registered(host)
        with pytest.raises(TimeoutError):
            read(remote, file)
    assert segments(os.getpid()) == segments(remote.stats().agent_pid) == 0
    assert registered(host) - before < SIZE
    assert_same(read(remote, file), model)


def test_load_survives_the_agent(s3, remote, key, model, read):
    file, agent = f"{key}/model.safetensors", remote.stats().agent_pid
    with in_the_middle(s3, remote, file, lambda: os.kill(agent, signal.SIGKILL)):
        assert_same(read(remote, file), model)
    assert segments(os.getpid()) == segments(remote.stats().agent_pid) == 0


def test_load_survives_a_node_and_fails_without_any(fabric, host, s3, key, model, read, write):
    file = f"{key}/model.safetensors"
    with nodes_on(fabric, s3) as nodes, kvd.Client("s3", require_rdma=True, timeout=5) as client:
        with in_the_middle(s3, client, file, nodes.kill_node):
            assert_same(read(client, file), model)

        write({"other.safetensors": sharded(model, 1)["model.safetensors"]})
        file, agent = f"{key}/other.safetensors", client.stats().agent_pid
        with in_the_middle(s3, client, file, nodes.kill), pytest.raises(kvd.UnavailableError):
            read(client, file)
        assert segments(os.getpid()) == segments(agent) == 0


def test_abandoned_stream_cancels_its_reads(host, s3, remote, key, model):
    file = f"{key}/model.safetensors"
    warm(remote, file, SIZE // 4)
    s3.set_faults(Failure="stall")
    requests = s3.requests()
    for _, tensor in stream_safetensors(remote, file):
        eventually(lambda: s3.requests() > requests)
        during = registered(host)
        del tensor
        break
    assert segments(os.getpid()) == segments(remote.stats().agent_pid) == 0
    assert registered(host) < during
    assert not stream_threads()


def test_read_gives_up_on_an_outage(host, s3, key, value):
    with kvd.Client("s3", timeout=1) as client:
        client.stat(f"{key}/value")
        s3.set_faults(Failure="unavailable")
        with pytest.raises(kvd.UnavailableError):
            client.get_into(f"{key}/value", empty(SIZE, torch.uint8))
