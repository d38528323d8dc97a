import os
import random

import pytest

import kvd
from cluster import eventually
from kvd._agent.ranges import CHUNK_SIZE, RUN_SIZE
from kvd._datasets.locality import Owner
from kvd._datasets.prefetch import Prefetcher, cache_capacity
from kvd._datasets.sources import run_owners


def test_ranges_equal_slices(cache, client, write, key):
    files = {"small": os.urandom(1000), "large": os.urandom(3 << 20)}
    write(files)
    values = {f"{key}/{name}": value for name, value in files.items()}
    client.put_many(values)
    rng = random.Random(1)
    ranges = [(f"{key}/large", 0, 3 << 20), (f"{key}/small", 1000, 0)]
    for name in rng.choices(list(values), k=300):
        offset = rng.randrange(len(values[name]))
        ranges.append((name, offset, rng.randint(0, min(len(values[name]) - offset, 50_000))))
    want = [values[name][offset : offset + length] for name, offset, length in ranges]
    for reader in cache, client:
        assert reader.get_ranges(ranges) == want
        out = bytearray(sum(map(len, want)) + 1)
        assert reader.get_ranges_into(ranges, out) == len(out) - 1
        assert out == b"".join(want) + b"\0"


def test_errors_name_the_key(cache, write, key):
    write({"a": bytes(100)})
    name = f"{key}/a"
    for offset, length in (1, 100), (-1, 1), (0, 1 << 62), (1 << 64, 1):
        with pytest.raises(kvd.InvalidError, match=name):
            cache.get_ranges([(name, offset, length)])
    with pytest.raises(kvd.NotFoundError, match=f"{key}/b"):
        cache.get_ranges([(name, 0, 1), (f"{key}/b", 0, 1)])
    with pytest.raises(kvd.InvalidError, match="out has 4 left"):
        cache.get_ranges_into([(name, 0, 6), (name, 0, 6)], bytearray(10))


def test_revision_never_returns_another_version(cache, write, key):
    write({"a": bytes(100)})
    revision = cache.at(prefix=key + "/")
    write({"a": b"x" * 101})
    with pytest.raises(kvd.ChangedError, match=f"{key}/a"):
        revision.get_ranges([(f"{key}/a", 0, 1)])


def test_prefetcher_fetches_only_its_ranges(cache, write, key):
    write({"a": bytes(6 * CHUNK_SIZE)})
    name = f"{key}/a".encode()
    list(cache.list(key + "/"))
    prefetcher = Prefetcher(cache)
    prefetcher.start([(name, 3 * CHUNK_SIZE - 1, CHUNK_SIZE + 2)], release=[(name, 0, 1)])
    eventually(lambda: cache.warm(key + "/", measure_only=True).cached_bytes == 3 * CHUNK_SIZE)
    prefetcher.close()
    assert cache_capacity(cache) > 6 * CHUNK_SIZE


def test_run_owners(cache):
    owners = [Owner(i, 1) for i in range(1, 9)]
    table = run_owners(cache, owners, [(b"a", 0, 99 * RUN_SIZE + 1), (b"b", 0, 0)]).tolist()
    assert len(table) == 100
    assert set(table) == set(range(8))
    assert run_owners(cache, owners, [(b"a", 7 * RUN_SIZE - 1, 2)]).tolist() == table[6:8]
