import array
import contextlib
import importlib.metadata
import io
import os
from datetime import datetime, timedelta, timezone

import numpy as np
import pytest

import kvd
from cluster import eventually
from kvd._agent.connection import Connection, Op


def test_put_get_delete(client, key):
    version = client.put(key, b"value")
    assert client.get(key) == client.get(key.encode()) == b"value"
    info = client.stat(key)
    assert (info.key, info.size, info.version, info.expires) == (key, 5, version, None)
    assert client.delete(key)
    assert not client.delete(key)
    assert client.get(key, None) is None
    for read in client.get, client.stat, client.open:
        with pytest.raises(kvd.NotFoundError, match=key):
            read(key)


@pytest.mark.parametrize(
    "value",
    [
        b"",
        bytearray(b"a"),
        array.array("d", [1, 2]),
        np.eye(3),
        np.arange(6).reshape(2, 3).T,
        np.empty((0, 2)),
    ],
)
def test_any_buffer(client, key, value):
    client.put(key, value)
    assert client.get(key) == memoryview(value).tobytes()


def test_conditions(client, key):
    first = client.put(key, b"1", if_absent=True)
    second = client.put(key, b"2", if_version=first)
    for condition in {"if_absent": True}, {"if_version": first}:
        with pytest.raises(kvd.ConflictError) as conflict:
            client.put(key, b"3", **condition)
        assert conflict.value.version == second
    with pytest.raises(kvd.ConflictError):
        client.delete(key, if_version=first)
    assert client.delete(key, if_version=second)


def test_ttl(client, key):
    client.put(key, b"", ttl=timedelta(hours=1))
    remaining = client.stat(key).expires - datetime.now(timezone.utc)
    assert remaining.total_seconds() == pytest.approx(3600, abs=300)
    client.put(key, b"", ttl=0.01)
    eventually(lambda: client.get(key, None) is None)


@pytest.mark.parametrize("transport", ["shm", "tcp", "grpc"])
@pytest.mark.parametrize("consistency", ["linearizable", "stale"])
def test_transports(data, transport, consistency):
    values = list(data.values())
    with kvd.Client(transport=transport, consistency=consistency) as client:
        eventually(
            lambda: client.get_many(data, None) == values and transport in client.stats().gets
        )


def test_batches(client, data, key):
    first = next(iter(data))
    assert client.get_many([]) == client.put_many([]) == []
    assert client.get_many([first, key, first], None) == [data[first], None, data[first]]
    assert client.get_many(list(data) * 100) == list(data.values()) * 100
    assert list(client.prefetch(data, batch_size=7)) == list(data.values())
    with pytest.raises(kvd.NotFoundError):
        client.get_many([first, key])
    results = client.put_many({first: b"", key: b""}, if_absent=True, return_exceptions=True)
    assert list(map(type, results)) == [kvd.ConflictError, int]
    assert client.delete_many([*data, "missing"]) == len(data)


def test_put_many_from_reused_buffer(client, key):
    def items():
        buffer = bytearray(1)
        for buffer[0] in b"ab":
            yield key + buffer.decode(), buffer

    client.put_many(items())
    assert client.get_many([key + "a", key + "b"]) == [b"a", b"b"]


def test_large_put_bypasses_the_socket_and_spares_views(client, key, monkeypatch):
    client.put(key, b"viewed" * 10_000)
    (view,) = client.get_views([key])
    sent = []
    write = Connection._write

    def record(connection, request):
        sent.append(len(request))
        write(connection, request)

    monkeypatch.setattr(Connection, "_write", record)
    data = {f"{key}/{size}": os.urandom(size) for size in (100_000, 0, 1, 3 << 20)}
    client.put_many(data)
    assert sum(sent) < 1000
    assert client.get_many(data) == list(data.values())
    assert view == b"viewed" * 10_000


def test_interrupted_put_does_not_overtake_the_next(client, key, monkeypatch):
    receive = Connection.receive

    def interrupt(connection):
        monkeypatch.setattr(Connection, "receive", receive)
        raise KeyboardInterrupt

    old = os.urandom(8 << 20)
    for _ in range(3):
        client.put(key, old)  # maps the buffer, which takes a response too
        monkeypatch.setattr(Connection, "receive", interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.put(key, old)
        version = client.put(key, b"new")
        with pytest.raises(kvd.TimedOutError):
            client.wait(key, version, timeout=0.5)


def test_batch_larger_than_buffer(client, key, monkeypatch):
    monkeypatch.setattr("kvd._agent.batch.MAX_BUFFER", 2 << 20)
    monkeypatch.setattr("kvd._client.writes._PUT_BYTES", 1 << 20)
    data = {f"{key}/{i}": os.urandom(9 << 20 if i == 7 else 200_000) for i in range(40)}
    client.put_many(data)
    for read in client.get_many, client.get_views, client.prefetch:
        assert list(map(bytes, read(data))) == list(data.values())


def test_large_batch_is_one_sided(client, key):
    data = {f"{key}/{i}": os.urandom(100_000) for i in range(64)}
    client.put_many(data)

    def read_over_shm():
        before = client.stats().gets.get("shm", 0)
        assert client.get_many(data) == list(data.values())
        return client.stats().gets.get("shm", 0) - before == len(data)

    eventually(read_over_shm)


def test_list(client, key):
    client.put_many((key.encode() + name, name) for name in [b"a", b"b/1", b"b/2", b"c", b"\xfe"])

    def names(**options):
        return [info.key.removeprefix(key) for info in client.list(key, **options)]

    assert names() == ["a", "b/1", "b/2", "c", "\udcfe"]
    assert names(delimiter="/") == ["a", "b/", "c", "\udcfe"]
    assert names(start_after=key + "a", limit=3) == ["b/1", "b/2", "c"]
    assert names(limit=np.int64(1)) == ["a"]
    assert client.get(key + "\udcfe") == b"\xfe"


@pytest.mark.parametrize(
    "derive", [lambda view: view, lambda view: view[:], lambda view: np.frombuffer(view, "u1")]
)
def test_kept_views_stay_valid(client, data, derive):
    descriptors = len(os.listdir("/proc/self/fd"))
    kept = [derive(client.get_views([key])[0]) for key in data]
    assert len(os.listdir("/proc/self/fd")) <= descriptors + 4
    client.close()
    assert list(map(bytes, kept)) == list(data.values())


def test_dropped_views_free_their_buffer(client, data):
    for key in data:
        assert not isinstance(client.get_views([key])[0].obj, bytearray), "the value was copied"


@pytest.mark.parametrize("size", [0, 1000, 9_000_001])
def test_files(client, key, size):
    value = os.urandom(size)
    with client.open(key, "wb") as writer:
        writer.write(value[:10])
        writer.write(value[10:])
        assert writer.tell() == size
        assert client.get(key, None) is None
    with client.open(key) as reader:
        client.put(key, b"newer")
        assert reader.info.version == writer.version
        assert reader.read(5) + reader.read() == value
        start = reader.seek(-size // 2, io.SEEK_END)
        assert reader.read(100) == value[start : start + 100]
        reader.seek(size + 1)
        assert reader.read() == b""


def test_read_of_many_blocks(client, key, monkeypatch):
    monkeypatch.setattr("kvd._agent.files._READ_BLOCK", 100_000)
    value = os.urandom(1_234_567)
    client.put(key, value)
    with client.open(key) as reader:
        reader.seek(7)
        assert reader.read() == value[7:]


@pytest.mark.parametrize("size", [1, 1 << 20, 3 << 20])
def test_failed_block_fails_the_close(client, key, size, monkeypatch):
    client.put(key, b"old")
    send = Connection.send

    def spoil_first_block(self, op, fields=(), args=None, *rest, **options):
        if op == Op.WRITE:
            monkeypatch.undo()
            args = {"size": -1}
        send(self, op, fields, args, *rest, **options)

    monkeypatch.setattr(Connection, "send", spoil_first_block)
    file = client.open(key, "wb")
    with contextlib.suppress(kvd.InvalidError):
        file.write(bytes(size))
    with pytest.raises(kvd.InvalidError):
        file.close()
    assert client.get(key) == b"old"


def test_random_reads_request_only_what_they_need(client, key, monkeypatch):
    value = os.urandom(3 << 20)
    client.put(key, value)
    sizes, send = [], Connection.send

    def record(self, op, fields=(), args=None, *rest, **options):
        if op == Op.READ:
            sizes.append(args["size"])
        send(self, op, fields, args, *rest, **options)

    monkeypatch.setattr(Connection, "send", record)
    with client.open(key) as reader:
        for offset, size in (2 << 20, 2048), (5, 100_000), (1 << 20, 300_000):
            sizes.clear()
            reader.seek(offset)
            assert reader.read(size) == value[offset : offset + size]
            assert size <= sum(sizes) <= 2 * size
        sizes.clear()
        reader.seek(0)
        assert b"".join(reader) == value
        assert len(sizes) < 25, "sequential reads grow"


def test_unfinished_writes_change_nothing(client, key):
    client.put(key, b"old")
    with pytest.raises(ZeroDivisionError), client.open(key, "wb") as file:
        file.write(bytes(5 << 20))
        raise ZeroDivisionError
    client.open(key, "wb").write(b"never closed")
    with pytest.raises(kvd.InvalidError, match="never closed"):
        client.open(f"{key}.next", "wb")
    with pytest.raises(kvd.ConflictError), client.open(key, "xb") as file:
        file.write(b"new")
    assert client.get(key) == b"old"


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (TypeError, lambda c: c.get(1)),
        (TypeError, lambda c: c.get_many("key")),
        (TypeError, lambda c: c.list(None)),
        (TypeError, lambda c: c.put("k", "text")),
        (TypeError, lambda c: c.put("k", 5)),
        (TypeError, lambda c: c.put("k", np.array([None]))),
        (TypeError, lambda c: c.put("k", b"", ttl="1h")),
        (TypeError, lambda c: c.put("k", b"", if_version="1")),
        (kvd.InvalidError, lambda c: c.get("")),
        (kvd.InvalidError, lambda c: c.get("k" * 100_000)),
        (kvd.InvalidError, lambda c: c.get("k", consistency="strong")),
        (kvd.InvalidError, lambda c: c.put("k", b"", ttl=0)),
        (kvd.InvalidError, lambda c: c.put("k", b"", if_absent=True, if_version=1)),
        (kvd.InvalidError, lambda c: c.open("k", "r+")),
        (kvd.InvalidError, lambda c: c.prefetch([], batch_size=0)),
        (kvd.InvalidError, lambda c: kvd.Client("localhost:7400")),
        (kvd.InvalidError, lambda c: kvd.Client(transport="udp")),
        (kvd.UnavailableError, lambda c: kvd.Client(endpoints="127.0.0.1:1")),
        (kvd.WrongClusterError, lambda c: kvd.Client(cluster_id="0" * 32)),
    ],
)
def test_bad_arguments(client, error, call):
    with pytest.raises(error):
        call(client)
    assert client.get("k", None) is None


def test_a_url_is_not_written_as_a_key(client):
    url = "s3://bucket/runs/model.pt"
    client.put("source", b"x")
    writes = (
        lambda: client.put(url, b"x"),
        lambda: client.put_many({url: b"x"}),
        lambda: client.open(url, "wb"),
        lambda: client.copy("source", url),
    )
    for write in writes:
        with pytest.raises(kvd.InvalidError, match="'s3://bucket/runs/', writable=True"):
            write()
    assert client.get(url, None) is None
    client.put(url.encode(), b"x")
    assert client.get(url) == b"x"


def test_errors_name_the_argument(client):
    for name, value in ("tls", 1), ("token", b"x"):
        with pytest.raises(TypeError, match=name):
            kvd.Client(**{name: value})
    with pytest.raises(kvd.InvalidError, match="if_version"):
        client.delete("k", if_version=0)


def test_unknown_namespace_is_reported_once():
    with pytest.raises(kvd.UnknownNamespaceError) as error:
        kvd.Client("missing")
    assert str(error.value).count("missing") == 1


def test_closed(client):
    client.close()
    with pytest.raises(kvd.InvalidError):
        client.get("k")


def test_arrays_of_pointers_are_rejected(client, key):
    client.put(key, np.zeros(2, [("O", "i4")]))
    for dtype in object, [("id", "i8"), ("name", object)]:
        with pytest.raises(TypeError):
            client.put(key, np.zeros(2, dtype))


def test_version_is_that_of_the_distribution():
    assert kvd.__version__ == importlib.metadata.version("kvd-cache")
