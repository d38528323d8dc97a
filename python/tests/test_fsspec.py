import contextlib
import gc
import multiprocessing
import os
import pickle
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta, timezone

import fsspec
import pytest
from fsspec.tests import abstract

import kvd
from cluster import BIN, eventually, running, unused_host


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        return fsspec.filesystem("kvd")

    @pytest.fixture
    def fs_path(self, key):
        return f"default/{key}"

    @pytest.fixture
    def supports_empty_directories(self):
        return False


class TestConformance(
    abstract.AbstractCopyTests,
    abstract.AbstractGetTests,
    abstract.AbstractOpenTests,
    abstract.AbstractPipeTests,
    abstract.AbstractPutTests,
    Fixtures,
):
    @pytest.fixture(autouse=True)
    def no_empty_directories(self, monkeypatch):
        # The suite expects either that mkdir does nothing or that directories outlive their files.
        monkeypatch.setattr("kvd.fsspec.KvdFileSystem.mkdir", lambda *_, **__: None)

    @pytest.fixture
    def fs_join(self):
        # The suite takes file[1-2] for a pattern, which in kvd needs a wildcard too.
        return lambda *parts: re.sub(r"\]$", "]*", os.path.join(*parts))

    @pytest.fixture
    def local_join(self, fs_join):
        return fs_join


class TestFileSystem(Fixtures):
    def test_text_append_and_ranges(self, fs, fs_path):
        for line in "one", "two":
            with fsspec.open(f"kvd://{fs_path}", "at") as file:
                print(line, file=file)
        assert pickle.loads(pickle.dumps(fs)).read_text(fs_path) == "one\ntwo\n"
        assert fs.cat_file(fs_path, -4, -1) == b"two"

    def test_change_detection(self, fs, fs_path):
        fs.pipe(fs_path, b"old")
        ukey, checksum = fs.ukey(fs_path), fs.checksum(fs_path)
        assert abs(datetime.now(timezone.utc) - fs.modified(fs_path)) < timedelta(minutes=5)
        assert fs.ls(fs_path, detail=True) == [fs.info(fs_path)]
        assert fs.ukey(fs_path) == ukey
        fs.pipe(fs_path, b"new")
        assert fs.ukey(fs_path) != ukey
        assert fs.checksum(fs_path) != checksum

    def test_attributes(self, fs, fs_path):
        fs.pipe(f"{fs_path}/a", b"", ContentType="text/csv", Metadata={"rows": "0"})
        assert fs.info(f"{fs_path}/a")["ContentType"] == "text/csv"
        assert fs.metadata(f"{fs_path}/a") == {"rows": "0"}
        assert fs.getxattr(f"{fs_path}/a", "rows") == "0"
        assert fs.ls(fs_path, detail=True)[0]["mtime"] == fs.modified(f"{fs_path}/a")
        assert fs.checksum(fs_path)
        with pytest.raises(IsADirectoryError):
            fs.modified(fs_path)

    @pytest.mark.parametrize("mode", ["wb", "xb", "ab", "w"])
    def test_ttl(self, fs, fs_path, client, key, mode):
        fs.open(fs_path, mode, ttl=3600).close()
        assert client.stat(key).expires

    @pytest.mark.parametrize("mode", ["w", "wt", "a"])
    @pytest.mark.parametrize("codec", [None, "gzip"])
    def test_interrupted_text_is_discarded(self, fs, fs_path, mode, codec):
        fs.pipe(fs_path, b"old")
        with pytest.raises(ZeroDivisionError), fs.open(fs_path, mode, compression=codec) as file:
            file.write("partial")
            raise ZeroDivisionError
        assert file.closed
        assert fs.cat(fs_path) == b"old"

    def test_text_options(self, fs, fs_path):
        with fs.open(fs_path, "w", encoding="latin-1", newline="\r\n") as file:
            file.write("\N{DEGREE SIGN}\n")
        assert fs.cat(fs_path) == b"\xb0\r\n"

    def test_if_version(self, fs, fs_path, client, key):
        version = client.put(key, b"old")
        fs.pipe(fs_path, b"new", if_version=version)
        with pytest.raises(kvd.ConflictError):
            fs.pipe(fs_path, b"stale", if_version=version)
        with pytest.raises(kvd.InvalidError, match="if_version"):
            fs.open(fs_path, "ab", if_version=version)
        assert fs.cat(fs_path) == b"new"

    def test_transaction(self, fs, fs_path):
        with fs.transaction:
            fs.pipe(fs_path, b"committed")
            assert not fs.exists(fs_path)
        with pytest.raises(ZeroDivisionError), fs.transaction:
            fs.pipe(fs_path, b"discarded")
            raise ZeroDivisionError
        assert fs.cat(fs_path) == b"committed"

    @pytest.mark.parametrize(
        ("source", "target", "options", "want"),
        [
            ("d/a", "b", {}, ["b", "d/s/b"]),
            ("d/a", "d/a", {}, ["d/a", "d/s/b"]),
            ("d/a", "d/", {}, ["d/a", "d/s/b"]),
            ("d/*", "e/", {}, ["d/s/b", "e/a"]),
            ("d", "e", {"recursive": True}, ["e/a", "e/s/b"]),
            ("d/*", "d/old/", {"recursive": True}, ["d/old/a", "d/old/s/b"]),
            ("d/*", "e/", {"recursive": True, "maxdepth": 1}, ["d/s/b", "e/a"]),
        ],
    )
    def test_move(self, fs, fs_path, source, target, options, want):
        fs.pipe({f"{fs_path}/d/a": b"a", f"{fs_path}/d/s/b": b"b"})
        fs.mv(f"kvd://{fs_path}/{source}", f"{fs_path}/{target}", **options)
        assert fs.find(fs_path) == [f"{fs_path}/{name}" for name in want]

    @pytest.mark.parametrize(("source", "target"), [("d", "d/in"), ("d", "d/"), ("d/*", "d/s/")])
    def test_move_into_itself(self, fs, fs_path, source, target):
        files = {f"{fs_path}/d/a": b"a", f"{fs_path}/d/s/b": b"b"}
        fs.pipe(files)
        with pytest.raises(kvd.InvalidError, match="into itself"):
            fs.mv(f"{fs_path}/{source}", f"{fs_path}/{target}", recursive=True)
        assert fs.find(fs_path) == list(files)

    def test_remove_directory(self, fs, fs_path):
        fs.pipe(f"{fs_path}/a", b"a")
        for path in fs_path, "default":
            with pytest.raises(IsADirectoryError, match="recursive=True"):
                fs.rm(path)

    def test_move_in_failed_transaction(self, fs, fs_path):
        fs.pipe(f"{fs_path}/a", b"a")
        with pytest.raises(IsADirectoryError), fs.transaction:
            fs.mv(f"{fs_path}/a", f"{fs_path}/b")
            fs.mv(fs_path, f"{fs_path}-new")
        assert fs.cat(f"{fs_path}/b") == b"a"

    @pytest.mark.parametrize("codec", ["gzip", "bz2", "zip"])
    @pytest.mark.parametrize(("mode", "value"), [("b", b"value"), ("t", "value")])
    def test_compression(self, fs, fs_path, codec, mode, value):
        with fs.open(fs_path, "w" + mode, compression=codec) as file:
            file.write(value)
        with pytest.raises(ZeroDivisionError), fs.open(fs_path, "wb", compression="gzip"):
            raise ZeroDivisionError
        with fs.open(fs_path, "r" + mode, compression=codec) as file:
            assert file.read() == value

    @pytest.mark.parametrize("path", ["default/missing", "missing/key"])
    def test_missing(self, fs, path):
        for call in fs.open, fs.info, fs.ls, fs.cat_file, fs.modified:
            with pytest.raises(FileNotFoundError):
                call(path)

    def test_unreachable_is_not_missing(self):
        fs = fsspec.filesystem("kvd", endpoints="127.0.0.1:1")
        for call in fs.exists, fs.isfile, fs.isdir, fs.glob:
            with pytest.raises(kvd.UnavailableError):
                call("default/checkpoint*")
        with pytest.raises(kvd.UnavailableError):
            list(fs.walk("default"))
        with pytest.raises(kvd.UnavailableError):
            fs.cat(["default/a", "default/b"])

    def test_misspelled_option(self):
        with pytest.raises(TypeError, match="endpoint"):
            fsspec.filesystem("kvd", endpoint="127.0.0.1:1")

    def test_empty_directory(self, fs, fs_path, client, key):
        fs.makedirs(f"{fs_path}/a/b")
        with ThreadPoolExecutor() as thread:
            assert thread.submit(lambda: fsspec.filesystem("kvd").isdir(f"{fs_path}/a/b")).result()
        assert fs.ls(fs_path) == [f"{fs_path}/a"]
        assert fs.ls(f"{fs_path}/a/b") == fs.find(fs_path) == list(client.list(key)) == []
        with pytest.raises(OSError, match="not empty"):
            fs.rmdir(f"{fs_path}/a")
        fs.rmdir(f"{fs_path}/a/b")
        assert not fs.exists(f"{fs_path}/a/b")
        fs.rm(fs_path, recursive=True)
        assert not fs.exists(fs_path)
        with pytest.raises(FileNotFoundError):
            fs.makedirs("missing/a")

    def test_cat_is_one_batch(self, fs, data, monkeypatch):
        monkeypatch.setattr(kvd.Client, "get", None)
        want = {f"default/{key}": value for key, value in data.items()}
        assert fs.cat(list(want)) == want

    @pytest.mark.parametrize("operation", ["cat_ranges", "get", "pipe"])
    def test_bulk_operations_are_concurrent(self, fs, fs_path, tmp_path, monkeypatch, operation):
        files = {f"{fs_path}/{i}": b"value" for i in range(8)}
        local = [str(tmp_path / str(i)) for i in range(8)]
        fs.pipe(files)
        method, arguments = {
            "cat_ranges": ("cat_file", (list(files), 1, 3)),
            "get": ("get_file", (list(files), local)),
            "pipe": ("pipe_file", (files,)),
        }[operation]
        everyone = threading.Barrier(len(files), timeout=30)
        arrivals = []
        monkeypatch.setattr(fs, method, lambda *_, **__: arrivals.append(everyone.wait()))
        getattr(fs, operation)(*arguments)
        assert len(arrivals) == len(files)

    def test_unclosed_file_is_committed_at_exit(self, fs, fs_path):
        script = f"""
import fsspec
def keeps_the_globals_in_a_cycle(): pass
file = fsspec.filesystem("kvd").open({fs_path!r}, "wb")
file.write(b"value")
"""
        subprocess.run([sys.executable, "-c", script], check=True)
        assert fs.cat(fs_path) == b"value"

    @pytest.mark.parametrize("method", ["read", "readinto", "readline"])
    def test_threads_seek_and_read_in_one_file(self, fs, fs_path, method):
        lines = [b"%099999d\n" % number for number in range(40)]
        size = len(lines[0])
        fs.pipe(fs_path, b"".join(lines))

        def read(number):
            buffer = bytearray(size)
            file.seek(number * size)
            result = getattr(file, method)(buffer if method == "readinto" else size)
            return buffer if method == "readinto" else result

        # DuckDB counts on the interpreter not to switch threads between a seek and its read.
        interval = sys.getswitchinterval()
        sys.setswitchinterval(60)
        try:
            with fs.open(fs_path) as file, ThreadPoolExecutor(8) as threads:
                numbers = [number * 7 % len(lines) for number in range(400)]
                results = list(threads.map(read, numbers))
        finally:
            sys.setswitchinterval(interval)
        assert [n for n, result in zip(numbers, results, strict=True) if result != lines[n]] == []

    @pytest.mark.parametrize("method", ["read", "readinto", "readline"])
    def test_read_that_interrupts_another_fails(self, fs, fs_path, method, monkeypatch):
        fs.pipe(fs_path, b"first\nsecond\n")
        with fs.open(fs_path) as file:
            seek = file._reader.seek

            def seek_and_interrupt(position):  # as a signal's handler would
                monkeypatch.undo()
                seek(position)
                with pytest.raises(RuntimeError, match="open the file again"):
                    file.read(3)

            monkeypatch.setattr(file._reader, "seek", seek_and_interrupt)
            buffer = bytearray(6)
            result = getattr(file, method)(buffer if method == "readinto" else 6)
            assert (buffer if method == "readinto" else result) == b"first\n"
            assert file.read() == b"second\n"

    def test_file_in_a_reference_cycle(self, fs, fs_path, client, key):
        client.put(f"{key}.old", b"old")
        cycle = [client.open(f"{key}.old"), fs.open(fs_path, "wb")]
        cycle[1].write(b"new")
        cycle.append(cycle)
        del cycle
        gc.collect()
        assert client.get(key) == b"new"

    def test_child_does_not_commit_an_inherited_file(self, fs, fs_path):
        files = [fs.open(fs_path, "wb")]
        child = multiprocessing.get_context("fork").Process(target=files.clear)
        child.start()
        child.join()
        assert not fs.exists(fs_path)
        files[0].discard()


def test_threads_children_and_pickles_are_fenced_with_their_process(tmp_path):
    endpoints = f"{unused_host()}:27400"
    (tmp_path / "runs").mkdir()

    @contextlib.contextmanager
    def new_cluster(data_dir):
        flags = f"--listen={endpoints}", "--shards=1", f"--store=file://{tmp_path}/runs"
        create = "namespace", "create", "runs", f"--origin=file://{tmp_path}/runs", "--writable"
        with running(BIN / "kvd", "start", f"--data-dir={tmp_path / data_dir}", *flags):
            eventually(lambda: kvd.Client(endpoints=endpoints), kvd.Error).close()
            subprocess.run([BIN / "kvctl", f"--endpoints={endpoints}", *create], check=True)
            yield

    def require_refusal():
        # An agent that has seen the first cluster does not even talk to the second.
        with pytest.raises((kvd.FencedError, kvd.WrongClusterError)):
            fsspec.filesystem("kvd", endpoints=endpoints).pipe("runs/done", b"")

    with new_cluster("first"):
        fs = fsspec.filesystem("kvd", endpoints=endpoints)
        fs.pipe("runs/shard", b"data")
    with new_cluster("second"):
        with ThreadPoolExecutor() as threads:
            threads.submit(require_refusal).result()
        child = multiprocessing.get_context("fork").Process(target=require_refusal)
        child.start()
        child.join()
        assert child.exitcode == 0

        write = "import pickle, sys; pickle.load(sys.stdin.buffer).pipe('runs/done', b'')"
        command = sys.executable, "-c", write
        other = subprocess.run(command, input=pickle.dumps(fs), capture_output=True, check=False)
        assert re.search(b"FencedError|WrongClusterError", other.stderr)
