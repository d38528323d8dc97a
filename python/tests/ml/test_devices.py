"""Calls that take or return the tensors of a device."""

import random

import numpy as np
import pytest
import safetensors.torch
import torch

import kvd.torch
from kvd._agent import batch, devices, ring, staging
from kvd.torch import load_safetensors, save_safetensors, stream_safetensors
from ranks import SEED
from stand_in import needs_gpu
from weights import assert_same, bytes_of, random_tensor, sharded

DTYPES = [torch.uint8, torch.bool, torch.bfloat16, torch.float32, torch.int64]


def on_gpu(test):
    for mark in needs_gpu:
        test = mark(test)
    return test


def random_view(rng, put=lambda tensor: tensor):
    """Return a tensor of any type and strides, which may need several slots."""
    shape = [rng.choice([1, 2, 7, 33, 40]) for _ in range(rng.choice([0, 1, 2, 3, 3]))]
    tensor = put(random_tensor(shape, rng.choice(DTYPES)))
    tensor = tensor.permute(rng.sample(range(len(shape)), len(shape)))
    return tensor[tuple(slice(rng.randrange(2), None, rng.choice([1, 1, 2])) for _ in shape)]


def random_model(put=lambda tensor: tensor):
    rng = random.Random(SEED)
    return {f"t{i}": random_view(rng, put) for i in range(60)} | {
        "large": put(random_tensor((150, 151), torch.float32)).T
    }


def to_cpu(tensors):
    return {name: tensor.cpu() for name, tensor in dict(tensors).items()}


def test_elements_cover_any_range():
    rng = random.Random(SEED)
    for _ in range(300):
        tensor = random_view(rng)
        start, stop = sorted(rng.randint(0, tensor.numel()) for _ in range(2))
        got = b"".join(map(bytes_of, staging.elements(tensor, start, stop) if start < stop else ()))
        assert got == bytes_of(tensor)[start * tensor.itemsize : stop * tensor.itemsize]


def test_writes(client, key, device, monkeypatch):
    monkeypatch.setattr("kvd._client.writes._PUT_BYTES", 20_000)  # a larger value is streamed
    tensors = random_model(device.put)
    client.put_many({f"{key}/many/{name}": tensor for name, tensor in tensors.items()})
    with client.open(f"{key}/file", "wb") as file:
        for name, tensor in tensors.items():
            client.put(f"{key}/{name}", tensor)
            assert file.write(tensor) == tensor.nbytes
    want = [bytes_of(tensor.cpu()) for tensor in tensors.values()]
    assert client.get_many(f"{key}/{name}" for name in tensors) == want
    assert client.get_many(f"{key}/many/{name}" for name in tensors) == want
    assert client.get(f"{key}/file") == b"".join(want)


def test_reads(client, key, device, monkeypatch):
    monkeypatch.setattr(batch, "MAX_BUFFER", 1 << 20)  # so that the largest value is streamed
    rng = random.Random(SEED)
    sizes = [rng.choice([0, 1, 999, 12 << 10, 30_001]) for _ in range(150)]
    sizes[70] = (1 << 20) + 3
    values = {f"{key}/{i}": rng.randbytes(size) for i, size in enumerate(sizes)}
    client.put_many(values)
    want = b"".join(values.values())

    out = device.put(torch.zeros(len(want) // 4 + 2, dtype=torch.int32))
    assert client.get_many_into([f"{key}/absent", *values], out, None) == [None, *sizes]
    assert bytes_of(out.cpu()) == want.ljust(out.nbytes, b"\0")

    ranges = [(name, len(value) // 3, len(value) // 2) for name, value in values.items()]
    want = b"".join(values[name][offset : offset + length] for name, offset, length in ranges)
    out = device.put(torch.zeros(len(want) + 2, dtype=torch.uint8))
    assert client.get_ranges_into(ranges, out[1:]) == len(want)
    assert bytes_of(out.cpu()) == b"\0" + want + b"\0"

    for read in [
        lambda: client.get_many_into(values, out),
        lambda: client.get_ranges_into(ranges, out[3:]),
        lambda: client.get_ranges_into([(f"{key}/70", sizes[70], 1)], out),
    ]:
        with pytest.raises(kvd.InvalidError):
            read()
    with pytest.raises(kvd.NotFoundError):
        client.get_ranges_into([*ranges, (f"{key}/absent", 0, 0)], out)
    assert ring.get()._free.qsize() == ring.SLOTS


def test_range_has_one_version(client, key, stand_in, monkeypatch):
    def replace_and_copy(*arguments, copy=stand_in.copy):
        client.put(key, b"n" * size)
        copy(*arguments)

    size = 2 * ring.SLOTS * ring.SLOT_SIZE
    client.put(key, b"o" * size)
    monkeypatch.setattr(stand_in, "copy", replace_and_copy)
    with pytest.raises(kvd.ChangedError):
        client.get_ranges_into([(key, 0, size)], stand_in.empty([size], torch.uint8))


def test_freed_storage_is_refused(client, key, device):
    client.put(key, b"1234")
    freed = device.put(torch.ones(8))[4:]
    freed.untyped_storage().resize_(0)
    for call in [
        lambda: client.put(key, freed),
        lambda: client.get_into(key, freed),
        lambda: client.get_or_compute([f"{key}/computed"], lambda keys: [freed]),
        lambda: save_safetensors({"freed": freed}, client, f"{key}.safetensors"),
    ]:
        with pytest.raises(kvd.InvalidError, match="freed"):
            call()


@pytest.fixture
def model(write):
    tensors = {name: tensor.contiguous() for name, tensor in random_model().items()}
    write(sharded(tensors, 3))
    return tensors


@pytest.mark.parametrize("load", [load_safetensors, stream_safetensors])
def test_load(cache, key, model, device, load):
    got = dict(load(cache, key, device=device.device))
    assert {tensor.device for tensor in got.values()} == {device.device}
    assert_same(to_cpu(got), model)


def test_load_takes_no_memory_beyond_its_results(cache, key, model, stand_in):
    stand_in.capacity = sum(tensor.nbytes for tensor in model.values())
    load_safetensors(cache, key, device=stand_in.device)
    assert sum(stand_in.pinned.values()) == ring.SLOTS * ring.SLOT_SIZE

    stand_in.allocated = 1
    with pytest.raises(torch.OutOfMemoryError):
        load_safetensors(cache, key, device=stand_in.device)
    assert ring.get()._free.qsize() == ring.SLOTS


def test_reusing_a_slot_without_its_event_is_caught(cache, key, model, stand_in, monkeypatch):
    monkeypatch.setattr(ring.Slot, "_record", lambda slot: None)
    got = load_safetensors(cache, key, device=stand_in.device)
    with pytest.raises(AssertionError, match="differs"):
        assert_same(to_cpu(got), model)


def test_suspended_streams_leave_room_for_other_calls(cache, client, key, model, device):
    streams = [stream_safetensors(cache, key, device=device.device) for _ in range(ring.SLOTS + 1)]
    for pairs in zip(*streams, strict=True):
        name, tensor = pairs[-1]
        client.put(key, tensor)
        assert client.get(key) == bytes_of(model[name])


def test_save_safetensors(client, key, device):
    tensors = random_model(device.put)
    tensors |= {"tied": tensors["t0"], "on the host": torch.rand(90, 91).T}
    save_safetensors(tensors, client, f"{key}.safetensors", metadata={"format": "pt"})
    assert_same(safetensors.torch.load(client.get(f"{key}.safetensors")), to_cpu(tensors))


def test_save_safetensors_to_a_url(origin, key):
    tensors = random_model()
    save_safetensors(tensors, f"file://{origin}/{key}/model.safetensors")
    assert_same(safetensors.torch.load_file(origin / key / "model.safetensors"), tensors)
    with pytest.raises(kvd.InvalidError, match="ends in"):
        save_safetensors(tensors, f"file://{origin}/{key}")
    with pytest.raises(TypeError, match="'step' must be a tensor"):
        save_safetensors({"step": 1}, f"file://{origin}/{key}/model.safetensors")


@pytest.mark.parametrize("result", ["tensor", "dictionaries", "generator"])
@pytest.mark.parametrize("to_device", [True, False])
def test_get_or_compute(client, key, device, result, to_device):
    rows = torch.rand(9, 3, 5).transpose(1, 2)
    keys = [f"{key}/{number}" for number in range(len(rows))]
    target = device.device if to_device else torch.device("cpu")

    def reuse_a_buffer(batch):
        buffer = device.put(rows[0])
        for row in batch:
            yield {"row": buffer.copy_(row), "on the host": torch.tensor(7), "array": np.ones(2)}

    def compute(missing):
        batch = device.put(rows[[keys.index(each) for each in missing]])
        if result == "generator":
            return reuse_a_buffer(batch)
        return batch if result == "tensor" else [{"row": row, "one": row[0, 0]} for row in batch]

    client.get_or_compute(keys[::2], compute, device=target)
    for _ in "partly missing", "all hits":
        values = client.get_or_compute(keys, compute, device=target)
        got = values if result == "tensor" else [value["row"] for value in values]
        assert {(t.device, t.untyped_storage().nbytes()) for t in got} == {(target, rows[0].nbytes)}
        assert torch.equal(torch.stack([tensor.cpu() for tensor in got]), rows)
        if result == "generator":
            assert [value["on the host"].cpu().item() for value in values] == [7] * len(rows)


def test_get_or_compute_makes_one_copy(client, key, stand_in):
    keys = [f"{key}/{number}" for number in range(50)]
    for total in 1, 2:  # the miss copies only from the device, and the hit only to it
        batch = stand_in.put(torch.ones(len(keys), 5))
        client.get_or_compute(keys, lambda keys, batch=batch: batch, device=stand_in.device)
        assert stand_in.copies == total


@on_gpu
def test_pinned_tensors_wait_for_the_gpu(client, key):
    want = torch.rand(1 << 20)
    source = want.cuda()
    with torch.cuda.stream(torch.cuda.Stream()):
        torch.cuda._sleep(200_000_000)
        pinned = source.to("cpu", non_blocking=True)
    client.put(key, pinned)
    assert client.get(key) == bytes_of(want)

    client.put(key, torch.zeros_like(want))
    torch.cuda._sleep(200_000_000)
    copy = pinned.to("cuda", non_blocking=True)
    client.get_into(key, pinned)
    assert torch.equal(copy.cpu(), want)


def test_pinned_tensors_wait_for_a_stand_in(client, key, monkeypatch):
    queued = []
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch._C, "_cuda_hasPrimaryContext", bool, raising=False)
    monkeypatch.setattr(torch.cuda, "synchronize", lambda index: queued and queued.pop()(index))
    monkeypatch.setattr(torch.Tensor, "is_pinned", lambda tensor: True)
    pinned, on_device = torch.zeros(4), torch.zeros(4)

    queued.append(pinned.fill_)  # with the number of the GPU
    client.put(key, pinned)
    assert client.get(key) == bytes_of(torch.ones(4))
    queued.append(pinned.add_)
    (value,) = client.get_or_compute([f"{key}/computed"], lambda keys: [pinned])
    assert value.tolist() == [2] * 4
    queued.append(lambda _: on_device.copy_(pinned))
    client.get_into(key, pinned)
    assert on_device.tolist() == [2] * 4


@on_gpu
def test_copies_follow_the_current_stream(client, key):
    with torch.cuda.stream(torch.cuda.Stream()):
        tensor = torch.zeros(1 << 20, device="cuda")
        torch.cuda._sleep(200_000_000)
        client.put(key, tensor.add_(1))
        torch.cuda._sleep(200_000_000)
        client.get_into(key, tensor.add_(1))
    assert torch.equal(tensor.cpu(), torch.ones(1 << 20))


@on_gpu
def test_failed_pinning_leaves_no_error(client, key, small_ring):
    gpu = devices.find(torch.device("cuda"))
    address = ring.get().staging.address
    assert gpu.pin(address, staging.PART_SIZE)  # so that the ring's own attempt fails
    try:
        client.put(key, torch.ones(99, device="cuda"))
        assert torch.ones(2, device="cuda").sum().item() == 2
    finally:
        gpu.unpin(address)
    assert client.get(key) == bytes_of(torch.ones(99))
