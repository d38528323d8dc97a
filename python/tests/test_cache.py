import os

import fsspec
import pytest

import kvd


def test_read_through(cache, origin, key):
    data = {f"{key}/{size}": os.urandom(size) for size in (0, 1000, 3_000_000)}
    (origin / key).mkdir()
    for name, value in data.items():
        (origin / name).write_bytes(value)
    assert cache.get_many(data) == list(data.values())
    assert cache.stats().chunks["origin"] > 0
    assert [info.key for info in cache.list(key + "/")] == list(data)

    fs, paths = fsspec.filesystem("kvd"), [f"cache/{name}" for name in data]
    assert fs.glob(f"kvd://cache/{key}/*") == fs.find(f"cache/{key}") == paths
    assert fs.cat_file(paths[-1], -100) == data[max(data)][-100:]


def test_object_changed_while_open(cache, origin, key):
    (origin / key).write_bytes(bytes(20 << 20))
    with cache.open(key) as file:
        (origin / key).write_bytes(b"new")
        with pytest.raises(kvd.ChangedError, match="open the key again"):
            file.read()
    assert cache.open(key).read() == b"new"


def test_errors(cache):
    assert cache.get("missing", None) is None
    with pytest.raises(kvd.InvalidError):
        cache.get("../secret")
    with pytest.raises(kvd.InvalidError):
        cache.put("key", b"")
    with pytest.raises(kvd.InvalidError, match="read-only"):
        cache.open("key", "wb")
    with pytest.raises(kvd.OriginError):
        kvd.Client("broken").get("key")
