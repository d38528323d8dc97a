import contextlib
import json
import multiprocessing
import os
import pickle
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import fsspec
import pytest

import kvd
from cluster import eventually, free_port, s3_server
from kvd._datasets.formats.formats import index_id


def test_keys_are_relative_to_the_url(origin, key, write):
    write({"train/a": b"1", "train/b/c": b"2", "train2": b"3"})
    with kvd.Client(f"file://{origin}/{key}/train") as client:
        assert client.get("b/c") == b"2"
        assert [info.key for info in client.list()] == ["a", "b/c"]
        client.at()
        assert client.revisions()[0].prefix == ""
        with pytest.raises(kvd.Error, match="writable"):
            client.put("a", b"")


def test_writable_url(origin, key, write):
    write({"config": b""})
    with kvd.Client(f"file://{origin}/{key}", writable=True) as runs:
        runs.put("1/model", b"weights")
        with kvd.Client(f"file://{origin}/{key}/1") as run:
            assert run.get("model") == b"weights"
            run.flush()
    assert (origin / key / "1/model").read_bytes() == b"weights"


def test_reader_lists_what_is_written_inside_its_url(origin, key, write):
    write({"data/a": b""})
    with kvd.Client(f"file://{origin}/{key}") as reader:
        assert [info.key for info in reader.list()] == ["data/a"]
        with kvd.Client(f"file://{origin}/{key}/runs", writable=True) as runs:
            runs.put("model", b"weights")
        assert [info.key for info in reader.list()] == ["data/a", "runs/model"]


def test_unreachable_cluster_is_an_error(origin, monkeypatch):
    monkeypatch.setenv("KVD_ENDPOINTS", f"127.0.0.1:{free_port()}")
    with pytest.raises(kvd.UnavailableError):
        kvd.Client(f"file://{origin}")


@pytest.mark.parametrize("demand", [{"token": "t"}, {"cluster_id": "c"}, {"require_rdma": True}])
def test_settings_of_a_cluster_rule_out_the_local_cache(no_cluster, origin, demand):
    with pytest.raises(kvd.InvalidError, match="set KVD_ENDPOINTS"):
        kvd.Client(f"file://{origin}", timeout=1, **demand)


def test_only_endpoints_select_a_cluster(cluster, no_cluster, origin, key, write):
    write({"config": b""})
    with pytest.raises(kvd.InvalidError, match="set KVD_ENDPOINTS"):
        kvd.Client()
    with kvd.Client(f"file://{origin}/{key}") as client:
        assert client.get("config") == b""
    assert f"{origin}/{key}" not in cluster.kvctl("namespace", "list")
    assert list(Path(os.environ["KVD_CACHE_DIR"]).iterdir())


def test_writes_wait_for_the_origin(no_cluster, origin, key, write, caplog):
    caplog.set_level("INFO", logger="kvd")
    write({"config": b"old"})
    directory = origin / key
    with kvd.Client(f"file://{directory}", writable=True) as client:
        assert "local cache" in caplog.text
        with client.open("model.tmp", "wb") as file:
            file.write(bytes(3 << 20))
        assert (directory / "model.tmp").stat().st_size == 3 << 20
        client.rename("model.tmp", "model")
        client.put("latest", b"1")
        client.delete("config")
        assert {path.name for path in directory.iterdir()} == {"latest", "model"}

        write({"latest": b"written by another host"})
        assert client.get("latest") == b"written by another host"
        with pytest.raises(kvd.Error):
            client.put("latest/inside a file", b"")
        client.put("after", b"a refusal blocks nothing")
        assert (directory / "after").exists()


def test_failed_write_does_not_replace_a_newer_object(no_cluster):
    with s3_server("-writable") as s3, kvd.Client(s3.url, writable=True, timeout=3) as client:
        client.put("latest", b"old")
        s3.set_faults(Failure="stall")
        with pytest.raises(kvd.OriginUnavailableError):  # it stalls before the put is sent
            client.put("latest", b"failed")
        s3.set_faults()
        s3.put("latest", b"newer", {})
        eventually(lambda: client.put("later", b""), kvd.Error)
        assert client.get("latest") == b"newer"


def test_reader_sees_a_write_under_another_url(no_cluster, origin, key, write):
    write({"out/a": b"old"})
    url = f"file://{origin}/{key}"
    with kvd.Client(url) as reader, kvd.Client(f"{url}/out", writable=True) as writer:
        assert [info.key for info in reader.list()] == ["out/a"]
        assert reader.get("out/a") == b"old"
        writer.put("a", b"new")
        writer.put("b", b"")
        assert reader.get("out/a") == b"new"
        assert [info.key for info in reader.list()] == ["out/a", "out/b"]


@pytest.mark.parametrize("size", [1, 20 << 20])
def test_close_fails_without_progress(no_cluster, size):
    with s3_server("-writable") as s3, kvd.Client(s3.url, writable=True, timeout=3) as client:
        client.put("model", b"old")
        file = client.open("model", "wb")
        file.write(bytes(size))
        s3.set_faults(Failure="unavailable")
        with pytest.raises(kvd.Error, match="no progress for 3s"):
            file.close()
        s3.set_faults()
        assert client.get("model") == b"old"


@pytest.mark.parametrize("scheme", ["s3", "file"])
def test_writable_url_may_be_empty(no_cluster, tmp_path, scheme):
    with s3_server("-writable") as s3:
        urls = {"s3": s3.url.replace("?", "/new?"), "file": f"file://{tmp_path}/new"}
        with kvd.Client(urls[scheme], writable=True) as client:
            assert not client.revisions()
            assert not list(client.list())
            client.put("first", b"1")
            assert client.get("first") == b"1"
            assert [item.key for item in client.list()] == ["first"]


def save_and_load(url, ready, done):
    os.setpgid(0, 0)  # as torchrun does
    with kvd.Client(url, writable=True) as client:
        client.put(f"rank-{os.getpid()}", client.get("config"))
        assert client.get(f"rank-{os.getpid()}") == b"1"
        ready.wait(60)
        done.wait(60)


def test_ranks_that_write_share_one_node(no_cluster, origin, key, write, tmp_path):
    write({"config": b"1"})
    fork = multiprocessing.get_context("fork")
    ready, done = fork.Barrier(5), fork.Event()
    args = f"file://{origin}/{key}", ready, done
    ranks = [fork.Process(target=save_and_load, args=args) for _ in range(4)]
    for rank in ranks:
        rank.start()
    ready.wait(60)
    nodes = [path for path in (tmp_path / "scratch").glob("*/*/node") if path.is_socket()]
    done.set()
    for rank in ranks:
        rank.join()
    assert len(nodes) == 1


def status():
    program = Path(kvd.__file__).with_name("kvd")
    return subprocess.check_output([program, "status"], text=True)


def read_in_new_group(pickled):
    os.setpgid(0, 0)  # as torchrun does
    return pickle.loads(pickled).get("a")


def test_ranks_and_urls_share_the_local_cache(no_cluster, origin, key, write, monkeypatch):
    monkeypatch.setenv("KVD_CACHE_MEMORY", "600MiB")
    write({"1/a": b"1", "2/a": b"2"})
    fork = multiprocessing.get_context("fork")
    url = f"file://{origin}/{key}"
    with kvd.Client(f"{url}/1") as one, kvd.Client(f"{url}/2") as two, fork.Pool(1) as pool:
        assert one.get("a") == b"1"
        assert pool.apply(read_in_new_group, [pickle.dumps(two)]) == b"2"
        assert re.findall(r"limited to (.*) of memory", status()) == ["600 MiB"]


def test_reader_sees_the_writers_of_its_host(no_cluster, origin, key, write):
    write({"out/model": b"old"})
    url = f"file://{origin}/{key}"
    with kvd.Client(url) as reader:
        assert reader.get("out/model") == b"old"
        with kvd.Client(f"{url}/out", writable=True) as writer:
            writer.put("model", b"new")
            assert reader.get("out/model") == b"new"
            writer.put("model", b"last")
        assert reader.get("out/model") == b"last"


def test_listing_shows_the_writes_that_a_tag_hides(origin, key, write):
    write({"a": b"", "sub/b": b""})
    url = f"file://{origin}/{key}"
    with kvd.Client(url) as reader, kvd.Client(f"{url}/sub", writable=True) as writer:
        reader.tag("v1")
        writer.put("c", b"")
        assert [info.key for info in reader.list()] == ["a", "sub/b", "sub/c"]
        assert [info.key for info in reader.at("v1").list()] == ["a", "sub/b"]


def test_ambiguous_tag_warns(origin, key, write, caplog):
    write({"sub/a": b""})
    url = f"file://{origin}/{key}".rstrip("/")
    with kvd.Client(url) as outer, kvd.Client(f"{url}/sub") as inner:
        inner.tag("nested")
        assert "also has the tag" not in caplog.text
        outer.tag("nested")
        assert "/sub/ also has the tag nested" in caplog.text


def test_tag_must_cover_the_url(no_cluster, origin, key, write):
    write({"a": b"", "sub/b": b""})
    with kvd.Client(f"file://{origin}/{key}") as client:
        part = client.at(prefix="sub/").revision
        with pytest.raises(kvd.NotListedError):
            client.tag("v1", part)
        client.tag("v1")
        assert [info.key for info in client.at("v1").list()] == ["a", "sub/b"]


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_revision_moves_between_hosts(no_cluster, monkeypatch, origin, key, write, scheme):
    def on_host(name):
        monkeypatch.setenv("KVD_CACHE_DIR", f"{scratch}/{name}")
        return kvd.Client(f"file://{origin}/{key}/data")

    scratch = os.environ["KVD_CACHE_DIR"]
    file = f"{scheme}{origin}/{key}/train.rev"
    write({"data/train/a": b"a", "data/val/a": b""})
    with on_host("first") as client:
        client.at()
        revision = client.save_revision(file, prefix="train/")
    with on_host("second") as client:
        assert client.at(revision, prefix="train/").get("train/a") == b"a"
    write({"data/train/b": b"b"})
    with on_host("third") as client:
        view = client.at(file)
        assert (view.revision, [info.key for info in view.list("train/")]) == (
            revision,
            ["train/a"],
        )
        assert [change.key for change in client.diff(file)] == ["train/b"]
        with pytest.raises(kvd.UnknownRevisionError, match="as a file"):
            client.at(revision, prefix="train/")
        with pytest.raises(kvd.UnknownRevisionError):
            client.at(file + "-missing")
        with pytest.raises(kvd.InvalidError, match="not an intact revision file"):
            client.at(f"{scheme}{origin}/{key}/data/train/a")


def test_index_does_not_depend_on_the_spelling_of_a_url(no_cluster, s3_origin, key, write):
    write({"d/a.tar": b"a"})
    bucket, parameters = s3_origin.url.split("?")
    ids = set()
    for path, name in ("/d", "a.tar"), ("/d/", "a.tar"), ("", "d/a.tar"):
        with kvd.Client(f"{bucket}/{key}{path}?{parameters}") as client:
            ids.add(index_id(client, client.stat(name), columns=None))
    assert len(ids) == 1


def test_reads_continue_if_the_cache_is_lost(no_cluster, origin, key, write, tmp_path):
    write({"a": b"1", "b": b"2", "c": b"3"})
    with kvd.Client(f"file://{origin}/{key}") as client:
        view = client.at()
        assert view.get("a") == b"1"
        os.kill(int(re.findall(r"process (\d+)", status())[0]), signal.SIGKILL)
        assert view.get("b") == b"2"

        process = int(re.findall(r"process (\d+)", status())[0])
        shutil.rmtree(tmp_path / "scratch")
        eventually(lambda: has_exited(process))
        assert view.get("c") == b"3"


def test_unusable_cache_names_its_variable(no_cluster, origin, monkeypatch):
    monkeypatch.setenv("KVD_CACHE_DIR", "/proc/none")
    with pytest.raises(kvd.UnavailableError, match="set KVD_CACHE_DIR"):
        kvd.Client(f"file://{origin}")


def test_client_keeps_its_agent_if_variables_change(no_cluster, origin, key, write, monkeypatch):
    write({"a": b"1"})
    with kvd.Client(f"file://{origin}/{key}") as client:
        monkeypatch.setenv("HF_HUB_OFFLINE", "1")
        with pickle.loads(pickle.dumps(client)) as worker:
            assert worker.stats().agent_pid == client.stats().agent_pid


def test_each_client_runs_its_own_credential_process(no_cluster, tmp_path, monkeypatch):
    keys = json.dumps({"Version": 1, "AccessKeyId": "$JOB", "SecretAccessKey": "x"})
    (tmp_path / "keys").write_text(f"echo {json.dumps(keys)}")
    (tmp_path / "config").write_text(f"[profile p]\ncredential_process = sh {tmp_path}/keys")
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    with s3_server("-writable") as s3, contextlib.ExitStack() as clients:
        url = s3.url.replace("anonymous=true", "profile=p")
        s3.put("first", b"1", {})
        s3.put("second", b"2", {})
        for job, value in {"first": b"1", "second": b"2"}.items():
            s3.set_faults(AccessKey=job)
            monkeypatch.setenv("JOB", job)
            assert clients.enter_context(kvd.Client(url, timeout=10)).get(job) == value


def test_job_sees_only_marked_warnings(no_cluster, origin, key, write):
    """To have no cluster is no reason for one."""
    write({"a": b"1", "Icon\r": b""})
    url = f"file://{origin}/{key}"

    def stderr_of(job):
        command = [sys.executable, "-c", f"import kvd; {job}"]
        return subprocess.run(command, capture_output=True, text=True, check=True).stderr

    assert stderr_of(f"kvd.Client({url!r}, writable=True).put('b', b'2')") == ""
    warnings = stderr_of(f"list(kvd.Client({url!r}).list())").splitlines()
    assert warnings
    assert all(line.startswith("kvd: ") for line in warnings)


def has_exited(pid):
    try:
        return "State:\tZ" in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True


def test_fsspec_takes_urls(origin, key, write):
    write({"train/a/1": b"1", "train/b/2": b"2", "runs/old": b"old"})
    top = f"kvd://file://{origin}/{key}"
    listed = f"file:{origin}/{key}"
    fs = fsspec.filesystem("kvd", skip_instance_cache=True)
    assert fs.cat(f"{top}/train/*/*") == {f"{listed}/train/a/1": b"1", f"{listed}/train/b/2": b"2"}
    assert not fs.exists(f"{top}/missing/file")
    with pytest.raises(kvd.InvalidError, match="the option writable"):
        fs.pipe_file(f"{top}/runs/new", b"")
    assert fs.cat_file(f"{top}/runs/old") == b"old"

    with fsspec.open(f"{top}/runs/1/tmp", "wb", writable=f"file://{origin}/{key}/runs") as file:
        file.write(b"new")
    assert fs.cat_file(f"{top}/runs/1/tmp") == b"new"
    writer = fsspec.filesystem("kvd", writable=f"file://{origin}/{key}/runs")
    writer.mv(f"{top}/runs/1/tmp", f"{top}/runs/old")
    fresh = fsspec.filesystem("kvd", skip_instance_cache=True)
    assert fresh.ls(top) == [f"{listed}/runs", f"{listed}/train"]
    assert fresh.cat_file(f"{top}/runs/old") == b"new"


def test_fsspec_needs_no_cluster(no_cluster, origin, key, write):
    write({f"data/{i}/file": b"%d" % i for i in range(12)})
    top = f"kvd://file://{origin}/{key}"
    fs = fsspec.filesystem("kvd", writable=f"file://{origin}/{key}/out", skip_instance_cache=True)
    assert [fs.cat_file(f"{top}/data/{i}/file") for i in range(12)] == [
        b"%d" % i for i in range(12)
    ]
    assert not fs.exists(f"{top}/missing/file")
    fs.copy(f"{top}/data/1/file", f"{top}/out/copy")
    assert (origin / key / "out/copy").read_bytes() == b"1"


@pytest.mark.parametrize(("url", "mistake"), [("b/x", "lacks a scheme"), ("s3:/b/x", "with s3://")])
def test_mistaken_url(no_cluster, url, mistake):
    with pytest.raises(kvd.InvalidError, match=mistake):
        kvd.Client(url)
