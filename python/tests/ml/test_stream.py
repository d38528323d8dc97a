"""What `stream_safetensors` yields, and the memory that it takes."""

import gc
import itertools
import os
import random
import subprocess
import sys
import threading

import pytest
import safetensors.torch
import torch

import kvd
from cluster import eventually
from kvd._agent import ring
from kvd._agent.segment import Arena
from kvd._errors import AgentError
from kvd.torch import load_safetensors, stream_safetensors
from ranks import SEED
from weights import (
    assert_same,
    bytes_of,
    random_tensor,
    segments,
    sharded,
    stream_threads,
    tensor_memory,
)

LARGEST = 256 << 10
HEADROOM = 64 << 10
BOUND = 2 * (LARGEST + HEADROOM)


@pytest.fixture(autouse=True)
def arenas(s3, monkeypatch, cache):  # s3 must outlast the patches of no_cluster
    """All arenas that the test has opened. Nothing of a stream may outlast the test."""
    monkeypatch.setattr("kvd._models.tensors._MAX_HEADROOM", HEADROOM)
    opened = []

    def open_arena(size):
        opened.append(Arena(size))
        return opened[-1]

    monkeypatch.setattr("kvd._models.stream.Arena", open_arena)
    if segments(os.getpid()):
        gc.collect()  # frees the tensors of earlier tests
    yield opened
    ring._rings.clear()
    assert not stream_threads()
    assert segments(os.getpid()) == 0
    eventually(lambda: segments(cache.stats().agent_pid) == 0)


@pytest.fixture
def model(write):
    rng = random.Random(SEED)
    sizes = [LARGEST, LARGEST, 0, 1, 999, LARGEST // 3, LARGEST // 2 + 1, LARGEST - 1] * 8
    rng.shuffle(sizes)
    tensors = {f"t{i:02}": random_tensor((size,)) for i, size in enumerate(sizes)}
    write(sharded(tensors, 3))
    return tensors


def copy(stream):
    return {name: tensor.clone() for name, tensor in stream}


def test_dropped_memory_is_reused(s3_url, model, arenas):
    assert_same(copy(stream_safetensors(s3_url)), model)
    assert sum(arena.size for arena in arenas) == BOUND


def test_memory_between_kept_tensors_is_reused(cache, key, write, arenas):
    model = {f"t{i:02}": random_tensor((100 if i % 2 else LARGEST,)) for i in range(64)}
    write(sharded(model, 1))
    stream = stream_safetensors(cache, key)
    assert_same({n: t.clone() if len(t) == LARGEST else t for n, t in stream}, model)
    assert len(arenas) == 2


@pytest.mark.parametrize("share", [0.1, 0.5, 1])
def test_kept_views_stay_valid_and_add_only_their_size(cache, key, model, share):
    rng, kept = random.Random(SEED), {}
    for name, tensor in stream_safetensors(cache, key):
        assert_same({name: tensor}, {name: model[name]})
        if rng.random() < share:
            kept[name] = tensor.numpy()[1:]
    del tensor
    assert_same({n: torch.from_numpy(a) for n, a in kept.items()}, {n: model[n][1:] for n in kept})
    partial_pages = 2 * len(model) * 4096
    assert tensor_memory(os.getpid()) <= sum(map(len, kept.values())) + partial_pages


def test_next_tensor_is_read_while_the_caller_works(cache, key, write, monkeypatch):
    count = 6
    write(sharded({f"t{i}": random_tensor((LARGEST,)) for i in range(count)}, 1))
    fill_ranges, reads = Arena.fill_ranges, threading.Semaphore(0)

    def record(*arguments):
        fill_ranges(*arguments)
        reads.release()

    monkeypatch.setattr(Arena, "fill_ranges", record)
    for name, _ in stream_safetensors(cache, key):
        if name == "t0":
            assert reads.acquire(timeout=60)  # its own
        if name != f"t{count - 1}":
            assert reads.acquire(timeout=60)


def test_all_ranks_get_one_order(cache, key, model, monkeypatch):
    orders = set()
    for rank in range(3):
        monkeypatch.setattr("kvd._models.tensors._host_id", f"host-{rank}".encode)
        names = random.Random(rank).sample(list(model), len(model))
        rows = dict.fromkeys(model, slice(rank, rank + 1))
        got = copy(stream_safetensors(cache, key, names=names, rows=rows))
        assert_same(got, {name: model[name][rows[name]] for name in model})
        orders.add(tuple(got))
    assert len(orders) == 1


def test_no_tensor_of_another_version_is_yielded(client, key):
    def store(value):
        tensors = {f"t{i}": torch.full((LARGEST,), value, dtype=torch.uint8) for i in range(8)}
        client.put(f"{key}.safetensors", safetensors.torch.save(tensors))

    store(1)
    with pytest.raises(kvd.ChangedError):
        for _, tensor in stream_safetensors(client, f"{key}.safetensors"):
            assert tensor[0] == 1
            store(2)


@pytest.mark.parametrize("replaced", [1, 2])
def test_each_file_of_a_batch_is_checked_before_a_tensor_is_yielded(
    client, key, monkeypatch, replaced
):
    old, new = (sharded({name: torch.full((8,), value) for name in "ab"}, 2) for value in (1, 2))
    client.put_many({f"{key}/{name}": data for name, data in old.items()})
    shard = f"model-{replaced:05}-of-00002.safetensors"
    fill_ranges = Arena.fill_ranges

    def replace_and_fill(*arguments):
        client.put(f"{key}/{shard}", new[shard])
        fill_ranges(*arguments)

    monkeypatch.setattr(Arena, "fill_ranges", replace_and_fill)
    with pytest.raises(kvd.ChangedError, match=shard):
        next(stream_safetensors(client, key))


def test_abandoned_at_any_point(cache, key, model):
    for count in range(12):
        stream = stream_safetensors(cache, key)
        kept = dict(next(stream) for _ in range(count))
        del stream
        assert not stream_threads()
        assert_same(kept, {name: model[name] for name in kept})


def test_interrupted_cleanup_completes(cache, key, model, monkeypatch):
    join = threading.Thread.join

    def interrupt_main_thread(thread):
        if threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        join(thread)

    def close_after_interrupt(arena, close=Arena.close):
        interrupted.wait()
        close(arena)

    interrupted = threading.Event()
    stream = stream_safetensors(cache, key, names=[n for n, t in model.items() if len(t)])
    next(stream)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(threading.Thread, "join", interrupt_main_thread)
        patch.setattr(Arena, "close", close_after_interrupt)
        stream.close()
    interrupted.set()
    eventually(lambda: not stream_threads())


def test_lack_of_memory_is_an_error(cache, key, model, monkeypatch):
    monkeypatch.setattr("kvd._models.stream.Arena", lambda _: Arena(1 << 60))
    with pytest.raises(kvd.ExhaustedError):
        copy(stream_safetensors(cache, key))


def test_program_exits_with_an_open_stream(key, write):
    write({"value": bytes(8)})
    program = f"""
import kvd, kvd._models.stream
client = kvd.Client("cache")
ranges = [(b"{key}/value", 0, 8)] * 9
stream = kvd._models.stream.stream_ranges(client._pool, client._scope, ranges, 0, len)
view = next(stream)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True)
    assert (result.returncode, result.stderr) == (0, b"")


def test_child_keeps_its_tensor_and_cannot_continue(cache, key, model):
    stream = stream_safetensors(cache, key)
    name, tensor = next(pair for pair in stream if len(pair[1]) == LARGEST)
    finished, finish = os.pipe()
    if (child := os.fork()) == 0:
        try:
            with pytest.raises(AgentError):
                list(stream)
            os.read(finished, 1)
            assert_same({name: tensor}, {name: model[name]})
            os._exit(0)
        finally:
            os._exit(1)
    del tensor
    rest = copy(stream)
    os.write(finish, b".")
    assert os.waitpid(child, 0)[1] == 0
    assert_same(rest, {name: model[name] for name in rest})


def test_load_to_the_meta_device(cache, key, model):
    got = load_safetensors(cache, key, device=torch.device("meta"))
    torch.testing.assert_close(got, {name: tensor.to("meta") for name, tensor in model.items()})


@pytest.mark.hardware
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
@pytest.mark.parametrize("device", [0, "cuda", "cuda:0"])
def test_load_to_a_gpu(cache, origin, key, model, device):
    want = {}
    for shard in (origin / key).glob("*.safetensors"):
        want |= safetensors.torch.load_file(shard, device=device)
    torch.testing.assert_close(load_safetensors(cache, key, device=device), want)


def test_tensors_are_private_after_a_fork(cache, key, model):
    stream = stream_safetensors(cache, key)
    got = dict(itertools.islice(stream, 9))  # the stream goes on to fill their neighbors
    loaded = load_safetensors(cache, key)
    before = [*got.values(), *loaded.values()]
    want = [tensor.clone() for tensor in before]
    changed, change = os.pipe()
    if (child := os.fork()) == 0:
        try:
            os.read(changed, 1)
            is_unchanged = list(map(bytes_of, before)) == list(map(bytes_of, want))
            for tensor in before:
                tensor.numpy().fill(1)
            os._exit(0 if is_unchanged else 1)
        finally:
            os._exit(1)
    for tensor in before[::2]:
        tensor.zero_()
    os.write(change, b".")
    assert os.waitpid(child, 0)[1] == 0
    assert not any(tensor.any() for tensor in before[::2])
    assert all(map(torch.equal, before[1::2], want[1::2]))
    for name, tensor in stream:
        assert_same({name: tensor}, {name: model[name]})
        tensor.zero_()
