"""Namespaces that evict."""

import os

import pytest

import kvd
from kvd import _batch

MIB = 1 << 20


@pytest.fixture
def evicting(cluster, key):
    cluster.kvctl("namespace", "create", key, "--storage-quota", "8MiB", "--evict")
    with kvd.Client(key) as client:
        yield client


def test_batches_conditions_and_streams(evicting):
    values = {"small": b"x", "large": os.urandom(2 * MIB)}
    evicting.put_many(values)
    assert evicting.get_many([*values, "absent"], None) == [*values.values(), None]
    with pytest.raises(kvd.ConflictError):
        evicting.put("large", bytes(MIB), if_absent=True)
    with pytest.raises(kvd.ExhaustedError):
        evicting.put("huge", bytes(9 * MIB))
    streamed = os.urandom(7 * MIB)
    with evicting.open("streamed", "wb") as file:
        file.write(streamed)
    with evicting.open("streamed") as file:
        assert file.read() == streamed


def test_each_get_counts_once(evicting, monkeypatch):
    monkeypatch.setattr(_batch, "MAX_BUFFER", 16 * MIB)  # so that a value above 2 MiB is streamed
    values = {"small": b"x", "overflows": bytes(3 * MIB // 2), "streamed": bytes(3 * MIB)}
    evicting.put_many(values)
    assert evicting.get_many([*values, "absent"], None) == [*values.values(), None]
    stats = evicting.stats()
    assert (stats.hits, stats.misses) == (3, 1)


def test_get_misses_if_a_streamed_value_vanishes(evicting, monkeypatch):
    class VanishingReader(_batch.Reader):
        def read(self, *_):
            evicting.delete("key")
            raise kvd.ChangedError("evicted")

        readinto = read

    monkeypatch.setattr(_batch, "MAX_BUFFER", MIB)  # so that a smaller value is streamed
    monkeypatch.setattr(_batch, "Reader", VanishingReader)
    evicting.put("key", bytes(7 * MIB))
    assert evicting.get("key", None) is None
    stats = evicting.stats()
    assert stats.hits + stats.misses == 1, "the get has opened its key twice"
    evicting.put("key", bytes(7 * MIB))
    with pytest.raises(kvd.NotFoundError):
        evicting.get_into("key", bytearray(7 * MIB))
