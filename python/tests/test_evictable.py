"""Namespaces that evict."""

import functools
import json
import logging
import multiprocessing
import os
import pickle
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import kvd
from cluster import SecureCluster, eventually, pause
from kvd._agent import batch as _batch
from kvd._agent import connection

MIB = 1 << 20
MAX_WAIT = 6  # the seconds for which a call may wait for the cluster
MAX_SKIP = 2  # far less than such a wait, even on a busy machine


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


@pytest.fixture
def writer(evicting, key):
    """Another client, because a reader that has put a value has a buffer that fits it."""
    with kvd.Client(key) as client:
        yield client


def test_each_get_counts_once(evicting, writer, monkeypatch):
    monkeypatch.setattr(_batch, "MAX_BUFFER", 16 * MIB)  # so that a value above 2 MiB is streamed
    values = {"small": b"x", "overflows": bytes(3 * MIB // 2), "streamed": bytes(3 * MIB)}
    writer.put_many(values)
    assert evicting.get_many([*values, "absent"], None) == [*values.values(), None]
    stats = evicting.stats()
    assert (stats.hits, stats.misses) == (3, 1)


def test_get_misses_if_a_streamed_value_vanishes(evicting, writer, monkeypatch):
    class VanishingReader(_batch.Reader):
        def read(self, *_):
            evicting.delete("key")
            raise kvd.ChangedError("evicted")

        readinto = read

    monkeypatch.setattr(_batch, "MAX_BUFFER", MIB)  # so that a smaller value is streamed
    monkeypatch.setattr(_batch, "Reader", VanishingReader)
    writer.put("key", bytes(7 * MIB))
    assert evicting.get("key", None) is None
    stats = evicting.stats()
    assert stats.hits + stats.misses == 1, "the get has opened its key twice"
    writer.put("key", bytes(7 * MIB))
    with pytest.raises(kvd.NotFoundError):
        evicting.get_into("key", bytearray(7 * MIB))
    writer.put_many({"key": bytes(7 * MIB), "next": b"x"})
    out = bytearray(7 * MIB)
    assert evicting.get_many_into(["key", "next"], out, None) == [None, 1]
    assert out[:1] == b"x"


def test_views_and_buffers_report_each_miss(evicting):
    large = os.urandom(3 * MIB)  # which a new client's buffer cannot hold
    evicting.put_many({"empty": b"", "small": b"abc", "large": large})
    keys = ["absent", "small", "empty", "gone", "large", "absent"]
    assert evicting.get_views(keys, None) == [None, b"abc", b"", None, large, None]
    out = bytearray(3 + len(large))
    assert evicting.get_many_into(keys, out, default=-1) == [-1, 3, 0, -1, len(large), -1]
    assert out == b"abc" + large
    with pytest.raises(kvd.NotFoundError):
        evicting.get_views(keys)
    with pytest.raises(kvd.NotFoundError):
        evicting.get_many_into(keys, out)


class Compute:
    """Derives a value from each key, and records its calls."""

    def __init__(self, size=20_000):
        self.size = size
        self.calls = []

    def __call__(self, keys):
        self.calls.append(keys)
        return self.values(keys)

    def values(self, keys):
        return [os.fsencode(key).ljust(self.size, b".") for key in keys]


def never(keys):
    raise AssertionError(f"computed {keys}")


def is_hit(client, keys):
    """Ask for keys, check their values and the time, and report whether all were cached."""
    compute, start = Compute(), time.monotonic()
    assert client.get_or_compute(keys, compute) == compute.values(keys)
    assert time.monotonic() - start < MAX_WAIT
    return not compute.calls


def warnings_of(caplog):
    records = [record for record in caplog.records if record.levelno >= logging.WARNING]
    return [record.message for record in records if "get_or_compute" in record.message]


def test_missing_keys_are_computed_together_and_once(evicting):
    compute = Compute()
    assert evicting.get_or_compute([], never) == []
    assert evicting.get_or_compute(iter(["b"]), compute) == compute.values("b")
    keys = ["c", "b", b"a", "c", "a"]
    assert evicting.get_or_compute((key for key in keys), compute) == compute.values(keys)
    assert compute.calls == [["b"], ["c", b"a"]]
    assert evicting.get_or_compute(keys, never) == compute.values(keys)
    stats = evicting.stats()
    assert (stats.hits, stats.misses, stats.bypassed) == (4, 3, 0)
    with pytest.raises(TypeError, match="single key"):
        evicting.get_or_compute("abc", never)


def assert_decoded(got, want):
    if isinstance(want, dict):
        assert list(got) == list(want)
        for name in want:
            assert_decoded(got[name], want[name])
    elif isinstance(want, np.ndarray | np.generic):
        assert type(got) is np.ndarray
        assert (got.dtype.name, got.shape) == (want.dtype.name, want.shape)
        assert got.flags.c_contiguous and got.flags.writeable and got.flags.aligned
        np.testing.assert_array_equal(got, want)
    elif isinstance(want, bytearray | memoryview):
        assert type(got) is bytes and got == want
    else:
        assert repr(got) == repr(want)


def test_compute_must_not_reorder_its_keys(evicting):
    def compute(keys):
        keys.sort()
        return [key.encode() for key in keys]

    with pytest.raises(kvd.InvalidError, match="changed its list"):
        evicting.get_or_compute(["unsorted/b", "unsorted/a"], compute)
    assert evicting.get("unsorted/a", None) is None


def test_hits_and_misses_return_the_same(evicting):
    matrix = np.arange(12).reshape(3, 4)
    dtypes = [
        "?",
        "u1",
        "u2",
        "u4",
        "u8",
        "i1",
        "i2",
        "i4",
        "i8",
        "f2",
        "f4",
        "f8",
        "c8",
        ">i4",
        ">f8",
    ]
    values = {
        "bytes": b"abc",
        "no bytes": b"",
        "bytearray": bytearray(b"abc"),
        "strided view": memoryview(b"abcdef")[::2],
        "pickle": pickle.dumps(print),
        "scalar": np.float32("nan"),
        "no dimensions": np.array(7),
        "no elements": np.zeros((2, 0, 3)),
        "transposed": matrix.T,
        "reversed": matrix[::-1, ::2],
        "broadcast": np.broadcast_to(matrix, (2, 3, 4)),
        "dictionary": {"z": b"odd", "value": matrix, "": np.array(True), "é": matrix[:0]},
        "one member": {"value": b"abc"},
        "no members": {},
        "reward": {"reward": 0.5, "is_correct": True, "answer": "42"},
        **{repr(text): text for text in ("", "é\0\ud800")},
        **{repr(number): number for number in (False, 0, -(2**63), 2**64 - 1, -0.0, 1e400, 1 - 2j)},
        **{dtype: matrix.astype(dtype) for dtype in dtypes},
    }
    for compute in lambda keys: map(values.get, keys), never:
        results = evicting.get_or_compute(values, compute)
        assert_decoded(dict(zip(values, results, strict=True)), values)


def test_results_share_no_memory(evicting):
    buffer = np.zeros(3)

    def reuse_buffer(keys):
        for key in keys:
            buffer[:] = int(key)
            yield buffer

    for compute in reuse_buffer, never, never:
        first, second, duplicate = evicting.get_or_compute(["1", "2", "1"], compute)
        buffer[:] = first[:] = -1
        assert (second.tolist(), duplicate.tolist()) == ([2] * 3, [1] * 3)


@pytest.mark.parametrize(
    ("results", "error"),
    [
        ([b""], kvd.InvalidError),
        ([b""] * 3, kvd.InvalidError),
        (iter(bytes, None), kvd.InvalidError),  # endless
        (None, TypeError),
        ("ab", TypeError),
        ([0, 2**64], kvd.InvalidError),
        (b"ab", TypeError),
        ({b"a": b"", b"b": b""}, TypeError),
        *(
            ([b"", value], TypeError)
            for value in [
                None,
                [b""],
                {1: b""},
                {"nested": {}},
                {"__metadata__": b""},
                np.array([None]),
                np.array(["text"]),
                np.zeros(1, "c16"),
                np.zeros(1, "i4,i4"),
                np.zeros(1, "datetime64[s]"),
                np.ma.masked_equal([1, 2], 1),
            ]
        ),
    ],
)
def test_bad_results_raise_and_store_nothing(client, key, results, error):
    with pytest.raises(error):
        client.get_or_compute([f"{key}/a", f"{key}/b"], lambda keys: results)
    assert not list(client.list(key))


def test_error_of_compute_is_no_outage(evicting):
    def compute(keys):
        raise kvd.UnavailableError("of another cluster")

    with pytest.raises(kvd.UnavailableError, match="another"):
        evicting.get_or_compute(["key"], compute)
    assert [is_hit(evicting, ["key"]) for _ in range(2)] == [False, True]


def safetensors_file(data=b"\1\2", types='"ndarray"', version="1", **entry):
    header = {"value": {"dtype": "U8", "shape": [2], "data_offsets": [0, len(data)], **entry}}
    if types is not None:
        header["__metadata__"] = {"kvd.format": version, "kvd.types": types}
    text = json.dumps(header).encode()
    return len(text).to_bytes(8, "little") + text + data


FOREIGN = {
    "empty": b"",
    "zeros": bytes(100),
    "text": b"written by put",
    "pickle": pickle.dumps(np.zeros(2)),
    "truncated": safetensors_file()[:-1],
    "extended": safetensors_file() + b"\0",
    "no metadata": safetensors_file(types=None),
    "no version": safetensors_file(version="x"),
    "unknown type": safetensors_file(types='"pickle"'),
    "list of types": safetensors_file(types='["ndarray"]'),
    "deep types": safetensors_file(types="[" * 100_000),
    "other member": safetensors_file(types='{"other": "ndarray"}'),
    "unnamed member": safetensors_file(types="{}"),
    "matrix of bytes": safetensors_file(types='"bytes"', shape=[1, 2]),
    "not UTF-8": safetensors_file(b"\xff\xff", types='"str"'),
    "vector of numbers": safetensors_file(types='"int"'),
    "objects": safetensors_file(dtype="O"),
    "not of NumPy": safetensors_file(dtype="BF16", shape=[1]),
    "bad boolean": safetensors_file(dtype="BOOL"),
    "wrong shape": safetensors_file(shape=[3]),
    "inferred shape": safetensors_file(shape=[-1]),
    "huge shape": safetensors_file(b"", shape=[0, 1 << 62]),
    "many dimensions": safetensors_file(shape=[2] + [1] * 100),
}


@pytest.mark.parametrize("name", FOREIGN)
def test_foreign_bytes_raise(client, key, name):
    client.put(key, FOREIGN[name])
    with pytest.raises(kvd.FormatError, match=key):
        client.get_or_compute([key], never)


def test_version_of_the_encoding(evicting):
    evicting.put_many({"current": safetensors_file(), "newer": safetensors_file(version="3")})
    assert evicting.get_or_compute(["current"], never)[0].tolist() == [1, 2]
    with pytest.raises(kvd.IncompatibleError):
        evicting.get_or_compute(["newer"], never)


def test_first_of_two_writers_wins(cluster, key):
    cluster.kvctl("namespace", "create", key, "--storage-quota=8MiB", "--evict", "--immutable")
    with kvd.Client(key) as client:

        def lose_race(keys):
            client.get_or_compute(keys, lambda keys: [b"first"])
            return [b"second"]

        assert client.get_or_compute(["key"], lose_race) == [b"second"]
        assert client.get_or_compute(["key"], never) == [b"first"]
        assert client.stats().bypassed == 0


def test_threads_and_workers(evicting):
    batches = [[f"{i}", f"{i + 1}"] for i in range(20)]
    with multiprocessing.get_context("fork").Pool(2) as workers:
        workers.starmap(is_hit, [(evicting, batch) for batch in batches[:10]])
    with ThreadPoolExecutor(4) as threads:
        hits = list(threads.map(lambda batch: is_hit(evicting, batch), batches))
    assert all(hits[:10])
    assert all(is_hit(evicting, batch) for batch in batches)


def test_values_larger_than_a_buffer_a_request_or_the_queue(cluster, key):
    cluster.kvctl("namespace", "create", key, "--storage-quota=128MiB", "--evict")
    large = {50: 9 * MIB, 70: 17 * MIB, 550: MIB, 551: MIB}
    values = {f"{i}": os.urandom(large.get(i, i * 10)) for i in range(600)}
    # The second client has another queue, and buffers that have not grown.
    for timeout, compute in (60, lambda keys: map(values.get, keys)), (61, never):
        with kvd.Client(key, timeout=timeout) as client:
            assert client.get_or_compute(values, compute) == list(values.values())
            assert client.get_or_compute(values, never) == list(values.values())
            stats = client.stats()
            assert (stats.hits + stats.misses, stats.bypassed) == (2 * len(values), 0)


def test_full_namespace_still_has_hits(cluster, key, caplog):
    cluster.kvctl("namespace", "create", key, "--storage-quota=1MiB", "--evict")
    with kvd.Client(key) as client:
        assert not is_hit(client, ["old"])
        too_large = Compute(2 * MIB)
        for _ in range(3):
            assert client.get_or_compute(["large"], too_large) == too_large.values(["large"])
            assert is_hit(client, ["old"])
            bypassed = client.stats().bypassed  # which waits until the value has left the queue
        assert bypassed == 3
        # A value that never fits keeps no other out, not even for one call.
        assert not is_hit(client, ["a", "b"])
        assert is_hit(client, ["a", "b"])
        assert client.stats().bypassed == 3
        (warning,) = warnings_of(caplog)
        assert "bytes or more" in str(warning)


@pytest.fixture
def nodes(tmp_path):
    """A cluster of one server, with the namespace "features"."""
    with SecureCluster(tmp_path, ["server"], "--shards=1") as nodes:
        nodes.start("server")
        nodes.await_node("server")
        nodes.kvctl("namespace", "create", "features", "--storage-quota=64MiB", "--evict")
        yield nodes


@pytest.fixture
def job(nodes):
    return nodes.grant("job", "features:read,write")


def assert_skips(client):
    """Check that a call does not wait for the cluster."""
    start = time.monotonic()
    assert not is_hit(client, ["old"])
    assert time.monotonic() - start < MAX_SKIP


def test_outage_is_shared_with_workers_and_ends(nodes, job, caplog):
    with kvd.Client("features", **job) as client:
        assert not is_hit(client, ["old"])
        nodes.stop("server", signal.SIGKILL)
        assert not is_hit(client, ["old", "new"])
        assert_skips(client)
        for method in "fork", "spawn":
            worker = multiprocessing.get_context(method).Process(target=assert_skips, args=[client])
            worker.start()
            worker.join()
            assert worker.exitcode == 0
        assert client.stats().bypassed == 5
        nodes.start("server")
        hits = []
        eventually(lambda: hits.append(is_hit(client, ["new"])) or hits[-1])
        assert client.stats().misses == 6 + hits.count(False), "the skipped gets count as misses"
        assert len(warnings_of(caplog)) == 1


def test_workers_outlive_their_parents_client(nodes, job):
    def work(pipe):
        pipe.send(is_hit(client, ["key"]))
        eventually(lambda: is_hit(client, ["key"]))

    nodes.stop("server", signal.SIGKILL)
    with kvd.Client("features", allow_unavailable=True, **job) as client:
        context = multiprocessing.get_context("fork")
        ours, theirs = context.Pipe()
        worker = context.Process(target=work, args=[theirs])
        worker.start()
    assert not ours.recv()
    nodes.start("server")
    worker.join()
    assert worker.exitcode == 0


@pytest.mark.parametrize("size", [100, 5 * MIB], ids=["batched", "streamed"])
def test_cluster_goes_silent_before_the_put(nodes, job, size):
    def compute(keys):
        nodes.pause("server")
        return [bytes(size)]

    with kvd.Client("features", **job) as client:
        start = time.monotonic()
        assert client.get_or_compute(["key"], compute) == [bytes(size)]
        assert time.monotonic() - start < MAX_WAIT
        assert_skips(client)
        assert client.stats().bypassed == 2
        nodes.resume("server")
        eventually(lambda: is_hit(client, ["new"]))


def test_agent_hangs_before_the_put(evicting, caplog):
    assert not is_hit(evicting, ["old"])
    agent = evicting.stats().agent_pid
    hung_at = None

    def compute(keys):
        nonlocal hung_at
        pause(agent)
        hung_at = time.monotonic()
        return [b"value"]

    try:
        assert evicting.get_or_compute(["key"], compute) == [b"value"]
        assert time.monotonic() - hung_at < MAX_WAIT
        assert_skips(evicting)
    finally:
        os.kill(agent, signal.SIGCONT)
    hits = []
    eventually(lambda: hits.append(is_hit(evicting, ["old"])) or hits[-1])
    assert evicting.stats().bypassed == 2 + hits.count(False)
    assert evicting.get("key", None) is None, "the job may have deleted it meanwhile"
    assert len(warnings_of(caplog)) == 1


def test_deadline_does_not_rely_on_the_socket(evicting, monkeypatch):
    """The kernel may end a socket's timeout late, so here it ends a minute late."""
    new_socket = connection._new_socket
    monkeypatch.setattr(connection, "_new_socket", lambda timeout: new_socket(timeout + 60))
    assert not is_hit(evicting, ["old"])
    agent = evicting.stats().agent_pid
    try:
        pause(agent)
        start = time.monotonic()
        assert not is_hit(evicting, ["old"])
        assert time.monotonic() - start < 30
    finally:
        os.kill(agent, signal.SIGCONT)
    eventually(lambda: is_hit(evicting, ["old"]))


def test_full_cluster_still_has_hits(nodes, job, caplog):
    with kvd.Client("features", **job) as client:
        client.get_or_compute(["old"], Compute(100))
        nodes.stop("server")
        nodes.start("server", "--min-free-disk=1000TiB")
        nodes.await_node("server")
        for attempt in range(3):
            assert not is_hit(client, ["new"])
            assert client.stats().bypassed == attempt + 1
        assert client.get_or_compute(["old"], never) == Compute(100).values(["old"])
        nodes.stop("server")
        nodes.start("server")
        eventually(lambda: is_hit(client, ["new"]))
        assert len(warnings_of(caplog)) == 1


def test_quorum_is_lost(tmp_path):
    servers = "server1", "server2", "server3"
    with SecureCluster(tmp_path, servers, "--shards=1") as nodes:
        for name in servers:
            nodes.start(name)
        nodes.await_node("server1")
        nodes.kvctl("namespace", "create", "features", "--storage-quota=64MiB", "--evict")
        with kvd.Client("features", **nodes.grant("job", "features:read,write")) as client:
            for name in servers[1:]:
                nodes.stop(name, signal.SIGKILL)
            assert not is_hit(client, ["new"])
            assert_skips(client)
            nodes.start("server2")
            eventually(lambda: is_hit(client, ["new"]))


@pytest.mark.parametrize("state", ["stopped", "silent"])
def test_job_starts_during_an_outage(nodes, job, state, caplog):
    if state == "stopped":
        nodes.stop("server")
        with pytest.raises(kvd.UnavailableError):
            kvd.Client("features", **job)
    else:
        nodes.pause("server")
    start = time.monotonic()
    with kvd.Client("features", allow_unavailable=True, **job) as client:
        assert time.monotonic() - start < MAX_WAIT
        assert_skips(client)
        assert client.stats().bypassed == 1
        (nodes.start if state == "stopped" else nodes.resume)("server")
        eventually(lambda: is_hit(client, ["key"]))
        assert client.origin is None
        assert len(warnings_of(caplog)) == 1


def test_mistakes_raise_even_if_the_probe_finds_them(nodes, job):
    admin = nodes.grant("admin", "*:read,write")
    mistakes = [
        (kvd.DeniedError, "features", job | {"token_file": None, "token": "wrong"}),
        (kvd.DeniedError, "default", job),
        (kvd.UnknownNamespaceError, "mistyped", admin),
    ]
    for error, namespace, options in mistakes:
        with pytest.raises(error):
            kvd.Client(namespace, allow_unavailable=True, **options)
    nodes.stop("server")
    clients = [kvd.Client(name, allow_unavailable=True, **options) for _, name, options in mistakes]
    assert not any(is_hit(client, ["key"]) for client in clients)
    nodes.start("server")
    for (error, _, _), client in zip(mistakes, clients, strict=True):
        with client, pytest.raises(error):
            eventually(functools.partial(is_hit, client, ["key"]))


def test_denied_put_raises(nodes):
    with kvd.Client("features", **nodes.grant("reader", "features:read")) as client:
        for _ in range(2):
            with pytest.raises(kvd.DeniedError):
                is_hit(client, ["key"])


def test_job_outlives_a_drop(nodes, job, caplog):
    def replace_token(name, grant):
        os.replace(nodes.grant(name, grant)["token_file"], job["token_file"])

    unused = kvd.Client("features", timeout=61, **job)
    with unused, kvd.Client("features", **job) as client:
        assert [is_hit(client, ["old"]) for _ in range(2)] == [False, True]
        nodes.kvctl("namespace", "drop", "--yes", "features")
        eventually(lambda: not is_hit(client, ["old"]) and client.stats().bypassed)
        with pytest.raises((kvd.UnknownNamespaceError, kvd.DeniedError)):
            eventually(lambda: is_hit(unused, [os.urandom(8)]))

        nodes.kvctl("namespace", "create", "features", "--storage-quota=64MiB", "--evict")
        assert_skips(client)  # the drop has revoked the token
        replace_token("reader", "features:read")
        eventually(lambda: client.get("old", True) is True, kvd.Error)
        eventually(lambda: client.get_or_compute(["put"], Compute()) and client.stats().misses > 9)
        replace_token("writer", "features:read,write")
        eventually(lambda: is_hit(client, ["new"]) and client.get("new", None))
        assert len(warnings_of(caplog)) == 1
        assert "until that namespace exists" in caplog.text


def test_job_does_not_follow_its_name_to_a_durable_namespace(cluster, key, caplog):
    name = f"n{key}"
    cluster.kvctl("namespace", "create", name, "--storage-quota=64MiB", "--evict")
    with kvd.Client(name) as client:
        assert [is_hit(client, ["old"]) for _ in range(2)] == [False, True]
        client.stats()
        cluster.kvctl("namespace", "drop", "--yes", name)
        # For a moment, gets still read the dropped namespace, and only puts learn of the drop.
        eventually(lambda: not is_hit(client, [os.urandom(8)]) and client.stats().bypassed > 3)
        cluster.kvctl("namespace", "create", name)
        time.sleep(1.5)  # the agent tries again after a second
        assert not is_hit(client, ["new"])
    with kvd.Client(name, timeout=61) as durable:
        assert not any(durable.list())
    assert "until that namespace exists" in caplog.text


def test_only_a_named_namespace_may_be_unavailable():
    with pytest.raises(kvd.InvalidError, match="allow_unavailable"):
        kvd.Client("s3://bucket/data", allow_unavailable=True)
