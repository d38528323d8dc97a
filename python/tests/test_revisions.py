import pickle
import subprocess
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import fsspec
import pytest

import kvd
from cluster import BIN


@pytest.fixture
def versions(cache, key, write):
    """Two revisions of the prefix `key`. All objects of the first one but "cold" are cached."""
    write({"same": b"same", "changed": b"old", "removed": b"removed", "cold": b"old"})
    old = cache.at(prefix=key + "/").revision
    cache.get_many(f"{key}/{name}" for name in ("same", "changed", "removed"))
    write({"changed": b"newer", "removed": None, "cold": b"newer", "d/added": b"added"})
    return old, cache.at(prefix=key + "/").revision


def test_read_at_a_revision(cache, key, versions):
    old, new = versions
    assert (cache.revision, cache.at(prefix=key + "/").revision) == (None, new)
    for client in cache.at(old), pickle.loads(pickle.dumps(kvd.Client("cache", revision=old))):
        assert client.revision == old
        names = [info.key.removeprefix(key) for info in client.list(key + "/")]
        assert names == ["/changed", "/cold", "/removed", "/same"]
        changed = f"{key}/changed"
        assert client.get(changed) == client.open(changed).read() == b"old"
        assert kvd.Client("cache").get(changed) == b"newer"
        assert client.stat(changed).size == 3
        assert client.get_many([changed, f"{key}/d/added"], None) == [b"old", None]
        with pytest.raises(kvd.ChangedError):
            client.get(f"{key}/cold")
        with pytest.raises(kvd.NotListedError):
            client.get_many([changed, "other"], None)
        with pytest.raises(kvd.NotListedError):
            list(client.list(""))
        assert client.warm(key + "/", measure_only=True).revision == old
        with pytest.raises(kvd.ChangedError):
            client.warm(key + "/")
        client.close()
    assert cache.get(f"{key}/same") == b"same"


def test_tags(cache, key, versions, caplog):
    old, new = versions
    tag = f"run-{key}"
    assert cache.at(old).tag(tag) == cache.tag(tag, old) == cache.at(tag).revision == old
    assert "no versioning" in caplog.text
    with pytest.raises(kvd.ConflictError):
        cache.tag(tag, new)
    with pytest.raises(kvd.InvalidError):
        cache.tag("not a tag", new)

    current, previous, *_ = cache.revisions()
    assert (current.id, previous.id, previous.tags) == (new, old, [tag])
    assert current.prefix == key + "/"
    assert current.bytes - previous.bytes == 2
    assert timedelta(0) <= current.age <= previous.age < timedelta(hours=1)

    cache.delete_tag(tag)
    for call in cache.at, cache.delete_tag, lambda name: kvd.Client("cache", revision=name):
        with pytest.raises(kvd.UnknownRevisionError):
            call(tag)


@pytest.mark.parametrize("scheme", ["", "file://"])
@pytest.mark.parametrize("mode", ["cluster", "no_cluster"])
def test_a_saved_revision_is_never_replaced(request, origin, key, write, mode, scheme):
    request.getfixturevalue(mode)
    write({"data/a": b"a", "runs/notes": b"text"})
    url, file = f"file://{origin}/{key}/data", f"{scheme}{origin}/{key}/runs/data.rev"
    with kvd.Client(url) as client, ThreadPoolExecutor() as ranks:
        (saved,) = set(ranks.map(client.save_revision, [file] * 3))
        write({"data/b": b"b"})
        with pytest.raises(kvd.ConflictError, match=f"has revision {saved}"):
            client.save_revision(file)
        with pytest.raises(kvd.ConflictError, match="not a revision"):
            client.save_revision(file.replace("data.rev", "notes"))
        command = BIN / "kvctl", "revisions", url, "--save", file
        result = subprocess.run(command, capture_output=True, text=True)
        assert result.returncode and f"has revision {saved}" in result.stderr
        assert client.at(file).revision == saved
    assert (origin / key / "runs/notes").read_bytes() == b"text"


def test_a_revision_has_empty_directories(cache, origin, key, write):
    write({"a": b"a"})
    (origin / key / "empty").mkdir()
    view = cache.at(prefix=f"{key}/")
    assert [item.key for item in view.list(f"{key}/", delimiter="/")] == [
        f"{key}/a",
        f"{key}/empty/",
    ]
    assert [item.key for item in view.list(f"{key}/")] == [f"{key}/a"]


def test_diff(cache, key, versions):
    changes = [
        (change.key.removeprefix(key), *(info and info.size for info in (change.old, change.new)))
        for change in cache.diff(versions[0])
    ]
    assert changes == [
        ("/changed", 3, 5),
        ("/cold", 3, 5),
        ("/d/added", None, 5),
        ("/removed", 7, None),
    ]
    assert [c.key for c in cache.diff(*versions, prefix=f"{key}/d/")] == [f"{key}/d/added"]


def test_listing_of_a_revision_is_a_snapshot(cache, key, write):
    names = [f"{i:04}".ljust(250, "x") for i in range(3000)]  # several parts of a response
    write({"first": b""})
    empty = cache.at(prefix=key + "/").revision
    write(dict.fromkeys(names, b"") | {"first": None})
    assert len(list(cache.diff(empty))) == len(names) + 1
    items = cache.at(prefix=key + "/").list(key + "/")
    first = next(items)
    write({names[-1]: None})
    assert [info.key for info in [first, *items]] == [f"{key}/{name}" for name in names]


def test_warm(cache, key, write):
    write({"a": bytes(1000), "b": bytes(500)})
    assert cache.warm(key + "/", measure_only=True).cached_bytes == 0
    states = []
    job = cache.warm(key + "/", bytes_per_second=1 << 30, progress=states.append)
    assert (job.objects, job.fetched_bytes, job.cached_bytes) == (2, 1500, 1500)
    assert states[-1] == job
    with pytest.raises(kvd.NotFoundError):
        cache.warm("misspelled/")


def test_replicated_namespace(client):
    assert client.origin is None
    for call in client.at, client.revisions, client.warm:
        with pytest.raises(kvd.InvalidError, match="no origin"):
            call()


def test_invalid_names_are_counted(key, write, caplog):
    write({"Icon\r": b"", "image": b""})
    fs = fsspec.filesystem("kvd")
    assert fs.ls(f"s3/{key}") == [f"s3/{key}/image"]
    assert "omits 1 names" in caplog.text
    assert kvd.Client("s3").warm(key + "/").skipped == 1


def test_fsspec(key, versions):
    old, _ = versions
    for fs, root in (
        (fsspec.filesystem("kvd", revision=old), f"cache/{key}"),
        (fsspec.filesystem("kvd"), f"cache@{old}/{key}"),
    ):
        paths = [f"{root}/{name}" for name in ("changed", "cold", "removed", "same")]
        assert fs.ls(root) == fs.find(root) == fs.glob(f"kvd://{root}/*") == paths
        assert fs.cat([paths[0], paths[2]]) == {paths[0]: b"old", paths[2]: b"removed"}
        assert fs.isdir(root)
        assert not fs.exists(f"{root}/d")
    with fsspec.open(f"kvd://cache@{old}/{key}/changed") as file:
        assert file.read() == b"old"
    with pytest.raises(kvd.UnknownRevisionError):
        fs.exists(f"cache@misspelled/{key}")


def test_fsspec_does_not_take_an_unlisted_directory_for_empty(cache, key, write):
    write({"train/a": b"", "val/a": b""})
    root = f"cache@{cache.at(prefix=f'{key}/train/').revision}/{key}"
    fs = fsspec.filesystem("kvd")
    for call in fs.find, fs.du, lambda path: fs.glob(path + "/*"), lambda path: list(fs.walk(path)):
        with pytest.raises(kvd.NotListedError):
            call(f"{root}/val")
    assert fs.find(f"{root}/train/missing") == []


def test_revision_waits_for_uploads(origin, key, write):
    write({"a": b"1"})
    with kvd.Client(f"file://{origin}/{key}", writable=True) as client:
        for i in range(50):
            client.put(f"written/{i}", b"sample")
        assert client.warm().objects == 51
        client.delete("a")
        assert len(list(client.at().list())) == 50
