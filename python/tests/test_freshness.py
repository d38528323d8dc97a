"""What a live client sees and asks of the bucket, which is the same with and without a cluster."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest

import kvd
from cluster import eventually


def test_new_client_sees_what_the_bucket_has(s3_url, write):
    write({"replaced": b"old", "deleted": b"old"})
    keys = "added", "deleted", "replaced"
    with kvd.Client(s3_url) as earlier:  # it shares its agent with the new client
        earlier.warm()
        assert earlier.get_many(keys, None) == [None, b"old", b"old"]
        write({"added": b"new", "deleted": None, "replaced": b"newer"})
        with kvd.Client(s3_url) as client:
            assert client.get_many(keys, None) == [b"new", None, b"newer"]
        for reader in earlier, earlier.at():
            assert [info.key for info in reader.list()] == ["added", "replaced"]


def test_workers_ask_nothing_that_their_client_has_listed(s3_url, s3, write):
    write({"a": b"1", "b": b"2"})
    with kvd.Client(s3_url) as earlier:
        earlier.get_many(["a", "b"])
    with kvd.Client(s3_url) as client:
        revisions = client.revisions()
        keys = [info.key for info in client.list()]
        before = s3.requests()
        with pickle.loads(pickle.dumps(client)) as worker:
            assert list(worker.prefetch(keys, batch_size=1)) == [b"1", b"2"]
        assert s3.requests() == before
        assert client.revisions() == revisions


def test_fsspec_asks_again_when_told_to(s3_url, write):
    write({"a": b"1"})
    fs = fsspec.filesystem("kvd", skip_instance_cache=True)
    assert fs.cat_file(f"{s3_url}/a") == b"1"
    write({"a": b"22"})
    fs.invalidate_cache()
    assert fs.cat_file(f"{s3_url}/a") == b"22"
    write({"a": b"333"})
    assert fs.info(f"{s3_url}/a", refresh=True)["size"] == 3
    assert len(fs.ls(s3_url)) == len(fs.find(s3_url)) == 1
    assert not fs.exists(f"{s3_url}/b")
    write({"b": b""})
    assert fs.exists(f"{s3_url}/b")
    assert len(fs.ls(s3_url)) == len(fs.find(s3_url)) == 2


@pytest.mark.parametrize("call", ["get_many", "get_ranges", "cat"])
def test_batches_are_concurrent(s3_url, s3, write, call):
    keys = [f"{i:03}" for i in range(700)]
    write(dict.fromkeys(keys, b"x"))
    # One request at a time would outlast both the client's timeout and the test's.
    s3.set_faults(Latency=300_000_000)
    fs = fsspec.filesystem("kvd", skip_instance_cache=True)
    with kvd.Client(s3_url) as client:
        calls = {
            "get_many": lambda: client.get_many(keys),
            "get_ranges": lambda: client.get_ranges((key, 0, 1) for key in keys),
            "cat": lambda: list(fs.cat([f"{s3_url}/{key}" for key in keys]).values()),
        }
        assert calls[call]() == [b"x"] * len(keys)


def test_stored_revisions_are_named_while_a_listing_waits(s3_url, s3, write, caplog):
    write({"a": b"1"})
    with kvd.Client(s3_url, timeout=120) as client, ThreadPoolExecutor() as threads:
        stored = client.at().revision
        s3.set_faults(Failure="unavailable")
        view = threads.submit(client.at)
        try:
            eventually(lambda: stored in caplog.text)
            assert not view.done()
        finally:
            s3.set_faults()
        assert view.result().revision == stored


@pytest.mark.parametrize("kind", ["tag", "file"])
def test_new_file_system_reads_a_revision_during_an_outage(s3_url, s3, write, tmp_path, kind):
    write({"train/a": b"1"})
    with kvd.Client(s3_url) as client:
        client.warm()
        client.tag("v1")
        client.save_revision(tmp_path / "saved")
    revision = "v1" if kind == "tag" else str(tmp_path / "saved")
    s3.set_faults(Failure="unavailable")
    fs = fsspec.filesystem("kvd", revision=revision, skip_instance_cache=True)
    assert fs.cat_file(f"{s3_url}/train/a") == b"1"
