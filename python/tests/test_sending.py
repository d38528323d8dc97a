"""Writes that take their bytes from a segment, or copy them without the interpreter's lock."""

import ctypes
import os
import random
from pathlib import Path

import pytest

import kvd
from cluster import eventually
from kvd._agent.buffer import SharedBuffer
from kvd._agent.segment import allocate

MIB = 1 << 20


@pytest.fixture(params=["replicated", "write-back", "direct"])
def writer(request, writable_s3, key, monkeypatch):
    """A client of each destination of a write."""
    if request.param == "replicated":
        yield request.getfixturevalue("client")
        return
    if request.param == "direct":
        request.getfixturevalue("no_cluster")
        monkeypatch.setenv("AWS_ENDPOINT_URL", writable_s3.endpoint)
        for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
            monkeypatch.setenv(name, "test")
    with kvd.Client(f"s3://writable/{key}/", writable=True) as client:
        yield client


def test_writes_of_any_size_and_memory_keep_their_order(writer, key):
    rng = random.Random(1)
    segment = allocate(12 * MIB)
    sizes = [0, 1, 300_000, MIB, 9 * MIB + 1]
    writes = [(size, kind) for size in sizes for kind in ("segment", "read-only", "bytes")]
    rng.shuffle(writes)
    written = []
    with writer.open(key, "wb") as file:
        for size, kind in writes:
            data = rng.randbytes(size)
            start = rng.randrange(len(segment) - size)
            view = segment[start : start + size]
            view[:] = data
            value = {"segment": view, "read-only": view.toreadonly(), "bytes": data}[kind]
            assert file.write(value) == size
            view[:] = bytes(size)  # the write has finished with the memory
            written.append(data)
    assert writer.get(key) == b"".join(written)


def test_large_copies_release_the_lock(client, key, monkeypatch):
    copied = []

    def memmove(target, source, size, memmove=ctypes.memmove):  # ctypes releases the lock
        copied.append(size)
        memmove(target, source, size)

    monkeypatch.setattr(ctypes, "memmove", memmove)
    data = os.urandom(2 * MIB)
    client.put(key, data)
    assert client.get(key) == data
    with client.open(key, "wb") as file:
        file.write(data)
    assert sum(copied) == 2 * len(data)


def test_python_copies_nothing_from_a_segment(writer, key, monkeypatch):
    segment = allocate(3 * MIB)
    segment[:] = os.urandom(len(segment))
    for method in "write", "write_at":
        monkeypatch.delattr(SharedBuffer, method)
    for value in segment, segment[7:500_000].toreadonly():
        version = writer.put(key, value, content_type="a/b")
        assert writer.get(key) == value
        info = writer.stat(key)
        assert (info.version, info.content_type) == (version, "a/b")
    with pytest.raises(kvd.ConflictError):
        writer.put(key, segment, if_absent=True)


def test_nodes_give_up_the_segment(cluster, key):
    def lent_segments():
        descriptors = (fd for pid in cluster.pids for fd in Path(f"/proc/{pid}/fd").iterdir())
        return [fd for fd in descriptors if "kvd-tensor" in os.readlink(fd)]

    segment = allocate(20 * MIB)
    with kvd.Client(f"s3://writable/{key}/", writable=True) as client:
        client.put(key, segment)
        eventually(lambda: not lent_segments(), ignore=FileNotFoundError)
