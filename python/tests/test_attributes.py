import os
from datetime import datetime, timedelta, timezone

import pytest

import kvd


@pytest.mark.parametrize("size", [0, 100_000, 3 << 20])
def test_round_trip(client, key, size):
    value, metadata = os.urandom(size), {"epoch": "7", "épreuve": ""}
    client.put(key, value, content_type="a/b", metadata=metadata)
    info = client.stat(key)
    assert (info.size, info.content_type, info.metadata) == (size, "a/b", metadata)
    assert abs(datetime.now(timezone.utc) - info.modified) < timedelta(minutes=5)
    with client.open(key) as file:
        assert file.info == info
    assert client.get_many([key, key]) == [value, value]
    (listed,) = client.list(key)
    assert (listed.modified, listed.etag) == (info.modified, info.etag)

    with client.open(key, "wb", content_type="c/d") as file:
        file.write(value + b"x")
    changed = client.stat(key)
    assert (changed.content_type, changed.metadata) == ("c/d", None)
    assert changed.etag != info.etag


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"metadata": {"k": "v" * 2048}}, kvd.InvalidError),
        ({"metadata": {"k": "\udcff"}}, kvd.InvalidError),
        ({"metadata": {"k": 1}}, TypeError),
        ({"metadata": {1: "v"}}, TypeError),
        ({"content_type": "a\nb"}, kvd.InvalidError),
    ],
)
def test_invalid(client, key, options, error):
    with pytest.raises(error):
        client.put(key, b"", **options)
    with pytest.raises(error):
        client.open(key, "wb", **options)
    assert client.get(key, None) is None


def test_origin_time(cache, origin, key):
    (origin / key).write_bytes(b"value")
    os.utime(origin / key, (1_600_000_000, 1_600_000_000))
    assert cache.stat(key).modified == datetime.fromtimestamp(1_600_000_000, timezone.utc)
