"""The calls that upload, copy, rename and delete directories."""

import os
import signal
import threading
import urllib.request

import fsspec
import pytest
from fsspec.callbacks import Callback

import kvd
from cluster import eventually, write_files

CHECKPOINT = {".metadata": b"marker", "b": b"1", "sub/a": b"2"}


@pytest.fixture
def url(writable_s3, key):
    return f"s3://writable/{key}"


@pytest.fixture
def runs(url):
    with kvd.Client(url, writable=True) as client:
        yield client


def contents(client, prefix):
    return {info.key.removeprefix(prefix): client.get(info.key) for info in client.list(prefix)}


def newest(client, prefix):
    return max(client.list(prefix), key=lambda info: info.version).key


def test_prefix_calls(client, runs, key, tmp_path):
    write_files(tmp_path, CHECKPOINT)
    for each in client, runs:
        assert each.upload_prefix(tmp_path, f"{key}/a/") == len(CHECKPOINT)
        assert each.copy_prefix(f"{key}/a/", f"{key}/b/") == len(CHECKPOINT)
        assert each.rename_prefix(f"{key}/b/", f"{key}/c/") == len(CHECKPOINT)
        assert each.rename_prefix(f"{key}/b/", f"{key}/c/") == 0
        assert each.delete_prefix(f"{key}/a/") == len(CHECKPOINT)
        assert contents(each, f"{key}/") == {f"c/{name}": v for name, v in CHECKPOINT.items()}
    assert newest(runs, f"{key}/c/") == f"{key}/c/.metadata"


def test_ambiguous_prefixes_change_nothing(runs, tmp_path):
    write_files(tmp_path, CHECKPOINT)
    files = {"step-1/model": b"1", "step-10/model": b"10"}
    runs.put_many(files)
    for call, arguments in (
        (runs.delete_prefix, ["step-1"]),
        (runs.copy_prefix, ["step-1", "best"]),
        (runs.rename_prefix, ["step-1/", "best"]),
        (runs.upload_prefix, [tmp_path, "best"]),
    ):
        with pytest.raises(kvd.InvalidError, match="literal=True"):
            call(*arguments)
    with pytest.raises(kvd.InvalidError, match="empty"):
        runs.delete_prefix("")
    assert contents(runs, "") == files
    assert runs.delete_prefix("step-1", literal=True) == 2


def test_overlapping_prefixes_get_a_remedy_that_works(runs):
    runs.put("step-1.tmp/model", b"1")
    with pytest.raises(kvd.InvalidError, match=r'write "step-1\.tmp/" and "step-1/"'):
        runs.rename_prefix("step-1.tmp", "step-1")
    assert runs.rename_prefix("step-1.tmp/", "step-1/") == 1


def test_local_errors_are_os_errors(runs, url, tmp_path):
    with pytest.raises(FileNotFoundError):
        runs.upload_prefix(tmp_path / "missing", "a/")
    write_files(tmp_path, CHECKPOINT)
    fs = fsspec.filesystem("kvd", writable=url)
    with pytest.raises(FileNotFoundError, match="missing"):
        fs.put([f"{tmp_path}/b", f"{tmp_path}/missing"], [f"{url}/b", f"{url}/missing"])
    assert not any(runs.list())


def test_interrupted_call_stops(runs, writable_s3, tmp_path):
    write_files(tmp_path, CHECKPOINT)
    writable_s3.set_faults(Failure="unavailable")
    failed = writable_s3.counts()["Failed"]

    def interrupt():
        eventually(lambda: writable_s3.counts()["Failed"] > failed)
        os.kill(os.getpid(), signal.SIGINT)

    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            threading.Thread(target=interrupt).start()
            runs.upload_prefix(tmp_path, "a/")
    finally:
        signal.signal(signal.SIGINT, handler)
        writable_s3.set_faults()
    assert not any(runs.list())
    assert runs.upload_prefix(tmp_path, "a/") == len(CHECKPOINT)


@pytest.mark.parametrize("in_transaction", [False, True])
def test_fsspec_uploads_the_marker_last(runs, url, tmp_path, in_transaction):
    write_files(tmp_path, CHECKPOINT)
    fs, callback = fsspec.filesystem("kvd", writable=url, skip_instance_cache=True), Callback()
    if in_transaction:
        with fs.transaction:
            fs.put(f"{tmp_path}/", f"{url}/step", recursive=True, callback=callback)
            assert not any(runs.list())
    else:
        fs.put(f"{tmp_path}/", f"{url}/step", recursive=True, callback=callback)
    assert contents(runs, "step/") == CHECKPOINT
    assert newest(runs, "step/") == "step/.metadata"
    assert callback.value == callback.size


def test_fsspec_moves_between_namespaces_in_order(cluster, store, key):
    for name in "from", "to":
        origin = f"--origin=file://{store}/{key}/{name}"
        cluster.kvctl("namespace", "create", f"{name}{key}", origin, "--writable")
    names = ["b", "DONE", "a"]
    with kvd.Client(f"from{key}") as source, kvd.Client(f"to{key}") as target:
        for name in names:
            source.put(f"step/{name}", b"data")
        fsspec.filesystem("kvd").mv(f"from{key}/step", f"to{key}/step", recursive=True)
        assert not any(source.list())
        files = sorted(target.list(), key=lambda info: info.version)
        assert [(info.key, info.dirty) for info in files] == [(f"step/{n}", False) for n in names]


@pytest.mark.parametrize("call", ["copy", "mv"])
def test_fsspec_reports_a_missing_source(runs, url, call):
    runs.put("a", b"data")
    fs = fsspec.filesystem("kvd", writable=url)
    with pytest.raises(FileNotFoundError, match="missing"):
        getattr(fs, call)([f"{url}/a", f"{url}/missing"], [f"{url}/b", f"{url}/c"])


@pytest.fixture
def wave_sizes(runs, writable_s3, key):
    """Count the files of each wave under a prefix, by the spans that the bucket has for them."""

    def count(prefix):
        runs.flush()
        sizes, first_committed = [], 0
        for info in sorted(runs.list(prefix), key=lambda info: info.version):
            address = f"{writable_s3.endpoint}/writable/{key}/{info.key}"
            with urllib.request.urlopen(address) as response:
                began = int(response.headers["X-Amz-Meta-Kvd-Write"].split("-")[-2])
            if began >= first_committed:
                sizes.append(0)
                first_committed = info.version
            sizes[-1] += 1
        return sizes

    return count


@pytest.mark.parametrize("call", ["pipe", "put", "copy", "mv"])
def test_fsspec_bulk_call_writes_one_wave(runs, url, wave_sizes, tmp_path, call):
    fs = fsspec.filesystem("kvd", writable=url, batch_size=4)
    files = {f"rank-{rank}": b"data" for rank in range(40)}
    write_files(tmp_path, files)
    for name in files:
        os.utime(tmp_path / name, (1e9, 1e9))
    runs.put("step/config", b"first")
    if call == "pipe":
        fs.pipe({f"{url}/step/{name}": data for name, data in files.items()})
    elif call == "put":
        fs.put(f"{tmp_path}/*", f"{url}/step/")
    else:
        runs.put_many([(f"tmp/{name}", data) for name, data in files.items()])
        getattr(fs, call)(f"{url}/tmp/*", f"{url}/step/")
    runs.put("step/done", b"last")
    assert wave_sizes("step/") == [1, len(files), 1]


def test_fsspec_without_concurrency_writes_in_series(url, wave_sizes):
    fs = fsspec.filesystem("kvd", writable=url, batch_size=1)
    fs.pipe({f"{url}/step/{name}": b"data" for name in ("b", "a", "done")})
    assert wave_sizes("step/") == [1, 1, 1]


def test_fsspec_copies_files_of_unknown_order_together(url, wave_sizes, store, key):
    write_files(store / key, {str(i): b"data" for i in range(5)})
    for path in (store / key).iterdir():
        os.utime(path, (1e9, 1e9))
    fs = fsspec.filesystem("kvd", writable=url)
    fs.copy(f"file://{store}/{key}", f"{url}/copy", recursive=True)
    assert wave_sizes("copy/") == [5]


def test_repeated_copy_with_attributes_writes_nothing(runs, url):
    for name in "a", "done":
        runs.put(f"step/{name}", b"data")
    fs = fsspec.filesystem("kvd", writable=url)
    listings = []
    for _ in range(2):
        fs.copy(f"{url}/step/", f"{url}/best/", recursive=True, content_type="a/b")
        listings.append([info.version for info in runs.list("best/")])
    assert listings[0] == listings[1]


def test_fsspec_finishes_a_move_of_which_one_file_is_left(runs, url):
    for name in "a", "done":
        runs.put(f"step/{name}", b"data")
    runs.copy_prefix("step/", "best/")
    runs.delete("step/done")
    fsspec.filesystem("kvd", writable=url).mv(f"{url}/step/*", f"{url}/best/", recursive=True)
    assert not any(runs.list("step/"))
    assert newest(runs, "best/") == "best/done"


def test_fsspec_moves_metadata_onto_equal_bytes(client, runs, url, key):
    client.put(f"{key}/a", b"data", metadata={"k": "v"})
    runs.put("a", b"data")
    fsspec.filesystem("kvd", writable=url).mv(f"default/{key}/a", f"{url}/a")
    assert runs.stat("a", attributes=True).metadata == {"k": "v"}


def test_fsspec_uploads_the_descriptors_of_its_own_process(runs, url, tmp_path):
    write_files(tmp_path, {"a": b"named"})
    with open(tmp_path / "a", "rb") as named, open(os.memfd_create("b"), "wb", 0) as unnamed:
        unnamed.write(b"unnamed")
        paths = [f"/dev/fd/{file.fileno()}" for file in (named, unnamed)]
        fsspec.filesystem("kvd", writable=url).put(paths, [f"{url}/a", f"{url}/b"])
    assert contents(runs, "") == {"a": b"named", "b": b"unnamed"}


def test_fsspec_creates_a_directory_only_once(url, tmp_path):
    write_files(tmp_path, CHECKPOINT)
    fs = fsspec.filesystem("kvd", writable=url)
    fs.put(f"{tmp_path}/", f"{url}/step", recursive=True, mode="create")
    with pytest.raises(FileExistsError):
        fs.put(f"{tmp_path}/", f"{url}/step", recursive=True, mode="create")
