import os

import fsspec
import pytest

import kvd
from cluster import write_files

LARGE = 3 << 20


@pytest.fixture(params=[10, LARGE])
def value(request):
    return os.urandom(request.param)


def test_copy(client, key, value):
    version = client.put(key, value, content_type="a/b", metadata={"k": "v"})
    copied = client.copy(key, f"{key}-copy", if_absent=True, if_source_version=version)
    source, copy = client.stat(key), client.stat(f"{key}-copy")
    assert (copy.version, copy.etag, copy.metadata) == (copied, source.etag, {"k": "v"})
    with pytest.raises(kvd.ConflictError) as conflict:
        client.copy(key, f"{key}-copy", if_absent=True)
    assert conflict.value.version == copied
    with pytest.raises(kvd.ConflictError, match="source"):
        client.copy(key, f"{key}-copy", if_source_version=version + 1)
    client.delete(key)
    assert client.get(f"{key}-copy") == value
    with pytest.raises(kvd.NotFoundError, match=key):
        client.copy(key, f"{key}-copy")


def test_rename(client, key, value):
    client.put(key, value, ttl=3600, metadata={"k": "v"})
    before = client.stat(key)
    with pytest.raises(kvd.InvalidError):
        client.rename(key, key)
    client.rename(key, f"{key}-new")
    after = client.stat(f"{key}-new")
    assert (after.modified, after.etag, after.metadata) == (
        before.modified,
        before.etag,
        {"k": "v"},
    )
    assert after.expires
    assert client.get_many([key, f"{key}-new"], None) == [None, value]


def test_append(client, key, value):
    for size in 0, len(value):
        with client.open(key, "ab") as file:
            assert file.tell() == size
            file.write(value)
    with client.open(key, "ab") as late:
        with client.open(key, "ab") as file:
            file.write(b"first")
        late.write(b"second")
        with pytest.raises(kvd.ConflictError):
            late.close()
    assert client.get(key) == value + value + b"first"


def test_file_system_moves_no_bytes(client, key):
    def chunks_read():
        return sum(client.stats().chunks.values())

    fs, root, value = fsspec.filesystem("kvd"), f"default/{key}", os.urandom(80 << 20)
    fs.pipe(f"{root}/d/a", value, ContentType="a/b")
    before = chunks_read()
    fs.copy(f"{root}/d/a", f"{root}/d/b")
    fs.mv(f"{root}/d", f"{root}/e", recursive=True)
    with fs.open(f"{root}/e/a", "ab") as file:
        file.write(b"tail")
    fs.setxattr(f"{root}/e/b", kept="1", removed="2")
    fs.setxattr(f"{root}/e/b", removed=None)
    assert chunks_read() == before
    assert fs.cat(fs.find(root)) == {f"{root}/e/a": value + b"tail", f"{root}/e/b": value}
    assert chunks_read() > before
    assert fs.info(f"{root}/e/a")["ContentType"] == "a/b"
    assert fs.metadata(f"{root}/e/b") == {"kept": "1"}
    fs.rm(root, recursive=True)


def test_move_into_a_source(key):
    fs, root = fsspec.filesystem("kvd"), f"default/{key}"
    fs.pipe({f"{root}/a": b"a", f"{root}/b": b"b"})
    fs.mv([f"{root}/a", f"{root}/b"], [f"{root}/b", f"{root}/c"])
    want = {f"{root}/b": b"a", f"{root}/c": b"b"}
    assert fs.cat(fs.find(root)) == want
    for targets in "cb", "dd":
        with pytest.raises(kvd.InvalidError):
            fs.mv([f"{root}/b", f"{root}/c"], [f"{root}/{name}" for name in targets])
    assert fs.cat(fs.find(root)) == want


def test_copy_from_an_origin(origin, key):
    fs = fsspec.filesystem("kvd")
    (origin / key).write_bytes(b"value")
    fs.copy(f"cache/{key}", f"default/{key}")
    assert fs.cat(f"default/{key}") == b"value"


def test_copy_to_an_unknown_namespace(key):
    fs = fsspec.filesystem("kvd")
    fs.pipe(f"default/{key}/a", b"value")
    with pytest.raises(FileNotFoundError, match="misspelled"):
        fs.copy(f"default/{key}", f"misspelled/{key}", recursive=True)


def test_move_between_namespaces(cluster, key):
    cluster.kvctl("namespace", "create", key)
    fs = fsspec.filesystem("kvd")
    fs.pipe(f"default/{key}", b"value", Metadata={"k": "v"})
    fs.mv(f"default/{key}", f"{key}/a")
    assert not fs.exists(f"default/{key}")
    assert (fs.cat(f"{key}/a"), fs.metadata(f"{key}/a")) == (b"value", {"k": "v"})


@pytest.mark.parametrize("source", ["run", "run/*", "ru?"])
def test_move_leaves_no_skipped_name_behind(cluster, store, key, source):
    files = {"run/model": b"weights", "run/logs/Icon\r": b"", "other/model": b"weights"}
    write_files(store / key, files)
    cluster.kvctl("namespace", "create", f"n{key}", f"--origin=file://{store}/{key}", "--writable")
    fs = fsspec.filesystem("kvd")
    with pytest.raises(kvd.InvalidError, match="Icon"):
        fs.mv(f"n{key}/{source}", f"n{key}/done/", recursive=True)
    fs.mv(f"n{key}/other", f"n{key}/moved", recursive=True)
    assert fs.find(f"n{key}") == [f"n{key}/moved/model", f"n{key}/run/model"]


def test_recursive_copies_omit_no_name_unless_told(cluster, store, key, tmp_path):
    write_files(store / key, {"run/model": b"weights", "run/logs/Icon\r": b""})
    cluster.kvctl("namespace", "create", f"n{key}", f"--origin=file://{store}/{key}", "--writable")
    fs = fsspec.filesystem("kvd")
    revision = kvd.Client(f"n{key}").at().revision
    for transfer, source, target in (
        (fs.get, f"n{key}/run", f"{tmp_path}/live"),
        (fs.get, f"n{key}@{revision}/run", f"{tmp_path}/fixed"),
        (fs.copy, f"n{key}/run", f"n{key}/copy"),
    ):
        with pytest.raises(kvd.InvalidError, match=r"Icon.*skip_invalid"):
            transfer(source, target, recursive=True)
        transfer(source, target, recursive=True, skip_invalid=True)
    assert (tmp_path / "live/model").read_bytes() == fs.cat(f"n{key}/copy/model") == b"weights"
