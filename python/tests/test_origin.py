"""What the client asks of an S3 origin, and what it does when the origin fails."""

import time

import fsspec
import pytest

import kvd


def test_directories_take_one_request(s3, key, write):
    write({f"tree/{d}/{f}": b"" for d in range(3) for f in range(400)})
    write({f"flat/{i:04}": b"" for i in range(1200)})
    fs = fsspec.filesystem("kvd")
    before = s3.requests()
    assert len(fs.ls(f"s3/{key}/tree")) == 3
    assert len(fs.glob(f"s3/{key}/flat/001*")) == 10
    assert s3.requests() - before == 2


def test_a_cached_revision_needs_no_origin(s3, key, write):
    write({"a/1": b"1", "a/2": b"2", "b": b"3"})
    revision = kvd.Client("s3").warm(key + "/").revision
    s3.set_faults(Failure="denied")
    before = s3.requests()
    fs, root = fsspec.filesystem("kvd"), f"s3@{revision}/{key}"
    files = [f"{root}/a/1", f"{root}/a/2", f"{root}/b"]
    assert fs.find(root) == files
    assert fs.glob(f"{root}/**/[12]") == fs.glob(f"{root}/a/*") == fs.ls(f"{root}/a") == files[:2]
    assert [fs.exists(root + path) for path in ("", "/a", "/b", "/c")] == [True] * 3 + [False]
    assert fs.du(root) == len(fs.cat(root, recursive=True)) == 3
    assert s3.requests() == before


CALLS = {
    "get": lambda client, key: client.get(f"{key}/file"),
    "get_many": lambda client, key: client.get_many([f"{key}/file"] * 2),
    "read": lambda client, key: client.open(f"{key}/file").read(),
    "stat": lambda client, key: client.stat(f"{key}-unlisted"),
    "open": lambda client, key: client.open(f"{key}-unlisted"),
    "list": lambda client, key: list(client.list(f"{key}-unlisted/")),
    "browse": lambda client, key: list(client.list(f"{key}-unlisted/", delimiter="/")),
    "at": lambda client, key: client.at(prefix=key + "/"),
    "warm": lambda client, key: client.warm(key + "/", timeout=1),
}


@pytest.mark.parametrize(
    ("call", "failure"), [("get", "trickle"), ("read", "trickle"), *((c, "stall") for c in CALLS)]
)
def test_timeout(s3, key, write, call, failure):
    write({"file": bytes(1000)})
    client = kvd.Client("s3", timeout=1)
    s3.set_faults(Failure=failure)
    start = time.monotonic()
    with pytest.raises((kvd.TimedOutError, kvd.OriginUnavailableError)):
        CALLS[call](client, key)
    assert time.monotonic() - start < 8  # the nodes wait longer than this for the origin


def test_listing_outlasts_the_timeout_while_it_makes_progress(s3, key, write):
    # Ten pages take 7 s. The client may learn of the first one only after 2.5 s, because a node
    # records its progress once a second and reports it by polling.
    write({f"{i:04}": b"" for i in range(10_000)})
    s3.set_faults(Latency=700_000_000)
    client = kvd.Client("s3", timeout=5)
    for reader in client, client.at(prefix=key + "/"):
        assert len(list(reader.list(key + "/"))) == 10_000
