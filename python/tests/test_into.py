import array
import mmap
import os
import tracemalloc

import numpy as np
import pytest

import kvd


def test_values_are_stored_in_the_order_of_their_keys(client, key):
    values = {f"{key}/{i}": os.urandom(i * 977 % 40_000) for i in range(300)}
    client.put_many(values)
    keys = [*reversed(values), f"{key}/7"]
    want = b"".join(values[k] for k in keys)
    out = bytearray(b"\xff" * (len(want) + 3))
    assert client.get_many_into(keys, out) == [len(values[k]) for k in keys]
    assert out == want + b"\xff" * 3
    assert client.get_many_into([], bytearray()) == []


@pytest.mark.parametrize(
    "make",
    [
        lambda: np.zeros((2, 4), np.float16),
        lambda: np.zeros(2, ">u8"),
        lambda: np.zeros((3, 16), np.uint8)[1],
        lambda: array.array("i", [0] * 4),
        lambda: mmap.mmap(-1, 16),
    ],
)
def test_buffer_types(client, key, make):
    client.put(key, bytes(range(16)))
    out = make()
    assert client.get_into(key, out) == 16
    assert bytes(out) == bytes(range(16))


def test_large_value_needs_no_temporary_copy(client, key):
    value = os.urandom(40 << 20)
    client.put_many({f"{key}/large": value, f"{key}/small": b"abc"})
    out = bytearray(len(value) + 6)
    tracemalloc.start()
    try:
        sizes = client.get_many_into([f"{key}/small", f"{key}/large", f"{key}/small"], out)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert sizes == [3, len(value), 3]
    assert out == b"abc" + value + b"abc"
    assert peak < 1 << 20
    with pytest.raises(kvd.InvalidError, match=f"{len(value)} bytes"):
        client.get_into(f"{key}/large", bytearray(10))


def test_cached_object(cache, origin, key):
    value = os.urandom(3 << 20)
    (origin / key).write_bytes(value)
    out = bytearray(len(value))
    assert cache.get_into(key, out) == len(value)
    assert out == value


def test_errors(client, key):
    client.put(key, b"12345678")
    with pytest.raises(kvd.InvalidError, match="8 bytes, but out has 7 left"):
        client.get_many_into([key, key], bytearray(15))
    with pytest.raises(kvd.NotFoundError):
        client.get_into(key + "-missing", bytearray(8))
    with pytest.raises(kvd.InvalidError, match="contiguous"):
        client.get_into(key, np.zeros(32, np.uint8)[::2])
    for out in bytes(8), np.zeros(8, object), [0] * 8:
        with pytest.raises(TypeError):
            client.get_into(key, out)
