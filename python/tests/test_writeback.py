"""Namespaces that write back to their origin."""

import functools
import json
import re

import fsspec
import pytest

import kvd
from cluster import eventually, write_files
from kvd._agent import uploads


@pytest.fixture
def write(store, key):
    return functools.partial(write_files, store / key)


@pytest.fixture
def runs(cluster, store, key):
    """A client of a new namespace whose origin is the directory `key`."""
    cluster.kvctl("namespace", "create", f"n{key}", f"--origin=file://{store}/{key}", "--writable")
    with kvd.Client(f"n{key}") as client:
        yield client


@pytest.fixture
def remote(cluster, writable_s3, key):
    """A client of a new namespace in `writable_s3`."""
    cluster.kvctl("namespace", "create", f"n{key}", f"--origin=s3://writable/{key}", "--writable")
    with kvd.Client(f"n{key}", timeout=3) as client:
        yield client
        writable_s3.set_faults()  # closing waits for the uploads


def test_flush(runs, store, key):
    model = bytes(range(256)) * 20_000
    with runs.open("step-1/model.tmp", "wb") as file:
        file.write(model)
    runs.rename("step-1/model.tmp", "step-1/model.pt")
    runs.put("latest", b"1")
    assert [info.key for info in runs.list()] == ["latest", "step-1/model.pt"]

    reports = []
    runs.flush(progress=reports.append)
    assert reports[-1].changes == 0
    assert [path.name for path in (store / key / "step-1").iterdir()] == ["model.pt"]
    assert (store / key / "step-1/model.pt").read_bytes() == model
    assert not runs.stat("latest").dirty


def test_flush_without_an_origin_returns(client, cache):
    client.flush()
    cache.flush()


def test_fsspec_sees_writes_on_top_of_the_origin(runs, write, store, key):
    write({"d/old": b"old", "d/kept": b"kept"})
    fs, root = fsspec.filesystem("kvd"), runs.namespace
    fs.pipe(f"{root}/d/new", b"new")
    fs.rm(f"{root}/d/old")
    assert fs.exists(f"{root}/d/new")
    assert not fs.exists(f"{root}/d/old")
    assert fs.find(root) == [f"{root}/d/kept", f"{root}/d/new"]
    fs.flush(f"kvd://{root}/d")
    assert sorted(path.name for path in (store / key / "d").iterdir()) == ["kept", "new"]


def test_fsspec_treats_markers_as_directories(runs, store, key):
    for name in "run/empty", "run/other", "run/sub/deep":
        (store / key / name).mkdir(parents=True)
    runs.put("run/model", b"1")
    fs = fsspec.filesystem("kvd")
    root = runs.namespace
    assert fs.isdir(f"{root}/run/empty")
    assert fs.ls(f"{root}/run/empty") == []
    assert fs.find(root) == [f"{root}/run/model"]

    fs.rmdir(f"{root}/run/other")
    fs.mv(f"{root}/run", f"{root}/moved", recursive=True)
    assert [info.key for info in runs.list()] == ["moved/empty/", "moved/model", "moved/sub/deep/"]
    fs.rm(f"{root}/moved", recursive=True)
    runs.flush()
    assert not any((store / key).glob("[!.]*"))


def test_origin_objects_keep_their_attributes(remote, writable_s3, key):
    writable_s3.put(f"{key}/a", b"1", {"Content-Type": "text/csv", "X-Amz-Meta-Owner": "vision"})
    assert remote.stat("a", attributes=True).content_type == "text/csv"
    fs, path = fsspec.filesystem("kvd"), f"{remote.namespace}/a"
    fs.setxattr(path, stage="raw")
    assert fs.metadata(path) == {"owner": "vision", "stage": "raw"}


@pytest.mark.parametrize("call", ["copy", "mv"])
def test_fsspec_keeps_the_order_of_writes(runs, call):
    fs, root = fsspec.filesystem("kvd"), runs.namespace
    names = ["b", "a", ".metadata"]
    for name in names:
        runs.put(f"tmp/{name}", b"data")
    getattr(fs, call)(f"{root}/tmp", f"{root}/done", recursive=True)
    files = sorted(runs.list("done/"), key=lambda file: file.version)
    assert [file.key for file in files] == [f"done/{name}" for name in names]
    fs.rm(f"{root}/done", recursive=True)
    assert not any(runs.list("done/"))


def test_fsspec_copies_out_of_a_boundary(cluster, store, key, write):
    write({"inner/a": b"a", "inner/b": b"b"})
    url = f"file://{store}/{key}"
    cluster.kvctl("namespace", "create", f"n{key}", f"--origin={url}/inner", "--writable")
    fs = fsspec.filesystem("kvd", writable=url)
    with pytest.raises(kvd.DeniedError):
        fs.mv(f"{url}/inner", f"{url}/moved", recursive=True)
    assert not fs.exists(f"{url}/moved")
    fs.copy(f"{url}/inner", f"{url}/copy", recursive=True)
    assert fs.cat(f"{url}/copy/b") == b"b"
    fs.flush(f"{url}/copy")


def test_fsspec_removes_no_data_before_its_marker(cluster, runs, store, key):
    fs, root = fsspec.filesystem("kvd"), runs.namespace
    fs.pipe({f"{root}/step/rank-{rank}": b"data" for rank in range(8)})
    runs.put("step/done", b"marker")
    # Another program replaces the marker while the deletes wait, so its delete cannot succeed.
    block(runs, store / key / "log")
    fs.rm(f"{root}/step", recursive=True)
    (store / key / "step/done").write_bytes(b"their marker")
    resolve = functools.partial(cluster.kvctl, "-n", root, "resolve")
    resolve("log", "--discard", "--proceed")
    with pytest.raises(kvd.OriginConflictError, match="step/done"):
        runs.flush()
    assert len(list((store / key / "step").iterdir())) == 9
    resolve("step/done", "--overwrite")
    runs.flush()
    assert not list((store / key).glob("step/*"))


def block(client, file):
    """Cause a conflict, for which the upload of the file's next change has to wait."""
    client.put(file.name, b"first")
    client.flush()
    with client.open(file.name, "ab") as log:  # logs are uploaded late
        log.write(b"ours")
    file.write_bytes(b"theirs")
    with pytest.raises(kvd.OriginConflictError):
        client.flush()


def test_front_ends_declare_directories(cluster, runs, store, key):
    root = f"file://{store}/{key}"
    stuck = kvd.Client(f"{root}/stuck", writable=True)
    block(stuck, store / key / "stuck/taken")
    stuck.put("taken", b"x")
    with pytest.raises(kvd.OriginConflictError):
        stuck.close()

    with kvd.Client(f"{root}/client", writable=True) as client:
        client.put("step/model", b"x")
    fs = fsspec.filesystem("kvd", writable=f"{root}/fsspec", skip_instance_cache=True)
    fs.pipe_file(f"{root}/fsspec/step/model", b"x")
    cluster.kvctl("-n", f"{root}/kvctl", "put", "--writable", "step/model", "x")
    for job in "client", "fsspec", "kvctl":
        runs.flush(f"{job}/")
        assert (store / key / job / "step/model").exists()
    assert re.search(f"{key}/stuck/ is blocked: .*taken", cluster.kvctl("status"))

    # These declare only their keys, although their directory contains the job that is stuck.
    cluster.kvctl("put", f"{root}/config", "x")
    assert (store / key / "config").exists()
    with kvd.Client(f"{root}/client") as dataset:
        dataset.at().save_revision(f"{root}/data.rev")
    assert (store / key / "data.rev").exists()
    cluster.kvctl("-n", runs.namespace, "resolve", "stuck/taken", "--discard")
    runs.flush()


@pytest.mark.parametrize("first", ["data", "latest"])
def test_fsspec_sees_dirty_files_of_a_nested_namespace(cluster, runs, write, store, key, first):
    (store / f"{key}-data").write_bytes(b"sample")
    write({"latest": b"100"})
    block(runs, store / key / "taken")
    runs.put("taken", b"blocks the uploads")
    runs.put("latest", b"200")
    urls = {"data": f"file://{store}/{key}-data", "latest": f"file://{store}/{key}/latest"}
    fs = fsspec.filesystem("kvd", skip_instance_cache=True)
    fs.cat_file(urls[first])
    assert fs.cat_file(urls["latest"]) == b"200"
    assert fs.cat_file(urls["data"]) == b"sample"
    cluster.kvctl("-n", runs.namespace, "resolve", "taken", "--discard", "--proceed")
    runs.flush()


def test_clients_move_into_a_new_namespace(cluster, write, store, key):
    write({"data": b"sample", "runs/latest": b"100"})
    url = f"file://{store}/{key}"
    earlier = fsspec.filesystem("kvd", timeout=5, skip_instance_cache=True)
    assert earlier.cat_file(f"{url}/data") == b"sample"
    with kvd.Client(url), kvd.Client(f"{url}/runs") as inside:
        cluster.kvctl("namespace", "create", f"n{key}", f"--origin={url}/runs", "--writable")
        runs = kvd.Client(f"n{key}")
        block(runs, store / key / "runs/taken")
        runs.put("taken", b"blocks the uploads")
        runs.put("latest", b"200")
        with pytest.raises(kvd.OriginConflictError):
            runs.close()
        with kvd.Client(f"{url}/runs") as client:
            assert client.get("latest") == b"200"
        eventually(lambda: inside.get("latest") == b"200", kvd.Error)
        assert inside.origin == f"{url}/runs/"
        with pytest.raises(kvd.Error, match="taken"):  # its client is above the new namespace
            earlier.cat_file(f"{url}/runs/latest")
        earlier.invalidate_cache()
        for fs in fsspec.filesystem("kvd", skip_instance_cache=True), earlier:
            assert fs.cat_file(f"{url}/data") == b"sample"
            assert fs.cat_file(f"{url}/runs/latest") == b"200"
    cluster.kvctl("-n", f"n{key}", "resolve", "taken", "--discard", "--proceed")
    cluster.kvctl("-n", f"n{key}", "flush")


def test_fsspec_changes_nothing_from_above_a_namespace(cluster, write, store, key):
    names = ["proj/a", "proj/runs/model", "proj/z"]
    write(dict.fromkeys(names, b"x"))
    url = f"file://{store}/{key}"
    cluster.kvctl("namespace", "create", f"n{key}", f"--origin={url}/proj/runs")
    fs = fsspec.filesystem("kvd", writable=url, skip_instance_cache=True)
    with pytest.raises(kvd.DeniedError):
        fs.mv(f"{url}/proj", f"{url}/old", recursive=True)
    with pytest.raises(kvd.DeniedError):
        fs.rm(f"{url}/proj", recursive=True)
    assert [path.partition(f"{key}/")[2] for path in fs.find(url)] == names


def test_fsspec_transaction_uploads_in_order(cluster, runs, store, key):
    block(runs, store / key / "data")
    fs = fsspec.filesystem("kvd", skip_instance_cache=True)
    large = bytes(9 << 20)
    # This file may overtake the data, and its upload shows that the marker has had the time to.
    with runs.open("unrelated", "wb") as unrelated:
        unrelated.write(large)
        with fs.transaction:
            fs.pipe_file(f"{runs.namespace}/data", b"weights")
            fs.pipe_file(f"{runs.namespace}/marker", large)
    eventually((store / key / "unrelated").exists)
    with pytest.raises(kvd.OriginConflictError):
        runs.flush()
    assert not (store / key / "marker").exists()
    cluster.kvctl("-n", runs.namespace, "resolve", "data", "--discard", "--proceed")
    runs.flush()
    assert (store / key / "marker").exists()


def test_conflict(cluster, runs, write, store, key):
    version = runs.put("latest", b"1")
    runs.flush()
    write({"latest": b"10"})
    with pytest.raises(kvd.ConflictError):
        runs.put("latest", b"2", if_version=version)

    with runs.open("latest", "ab") as file:  # logs are uploaded late
        file.write(b"2")
    write({"latest": b"theirs"})
    with pytest.raises(kvd.OriginConflictError, match="latest"):
        runs.flush()
    assert (store / key / "latest").read_bytes() == b"theirs"
    assert runs.get("latest") == b"102"
    cluster.kvctl("-n", runs.namespace, "resolve", "latest", "--overwrite")
    runs.flush()
    assert (store / key / "latest").read_bytes() == b"102"


@pytest.mark.parametrize(
    ("faults", "error"),
    [
        ({"ReadOnly": True}, kvd.OriginDeniedError),
        ({"Full": True}, kvd.OriginFullError),
        ({"Failure": "unavailable"}, kvd.TimedOutError),
    ],
)
def test_failing_origin_loses_nothing(remote, writable_s3, faults, error):
    writable_s3.set_faults(**faults)
    remote.put("model", b"weights")
    with pytest.raises(error):
        remote.flush(timeout=1 if error is kvd.TimedOutError else 60)
    assert remote.stat("model").dirty
    writable_s3.set_faults()
    remote.flush(timeout=60)
    assert not remote.stat("model").dirty


def test_dirty_limit(cluster, remote, writable_s3, caplog):
    cluster.kvctl("namespace", "set", remote.namespace, "--dirty-limit=1MiB")
    writable_s3.set_faults(Full=True)
    with pytest.raises(kvd.ExhaustedError, match="limit"):
        for i in range(100):
            remote.put(str(i), bytes(300_000))
    assert "waiting for room" in caplog.text


def test_new_revision_has_a_dirty_log(remote):
    remote.put("log", b"1")
    remote.flush()
    with remote.open("log", "ab") as file:  # logs are uploaded late
        file.write(b"2")
    assert remote.at().get("log") == b"12"


def test_fsspec_saves_in_a_directory_during_an_outage(writable_s3, key):
    run = f"s3://writable/{key}"
    fs = fsspec.filesystem("kvd", writable=run, timeout=10)
    fs.pipe_file(f"{run}/first", b"")
    writable_s3.set_faults(Failure="unavailable")
    try:
        with fsspec.open(f"kvd://{run}/step/model", "wb", writable=run, timeout=10) as file:
            file.write(b"weights")
        assert fs.cat_file(f"{run}/step/model") == b"weights"
    finally:
        writable_s3.set_faults()
    fs.flush(run)


def test_changes_of_a_failed_request_are_awaited(runs, monkeypatch):
    """The agent reports both an error and a change if a delete of many files stops halfway."""
    loads = json.loads

    def add_error(text):
        trailer = loads(text)
        if "unflushed" in trailer:
            trailer["error"] = {"class": "DeniedError", "message": "stopped halfway"}
        return trailer

    with monkeypatch.context() as patch, pytest.raises(kvd.DeniedError, match="halfway"):
        patch.setattr(json, "loads", add_error)
        runs.put("a", b"data")
    assert uploads.unflushed(runs._pool)
