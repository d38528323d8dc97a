import pickle

import fsspec
import pytest
from fsspec.tests import abstract

import kvd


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
    pass


class TestFileSystem(Fixtures):
    def test_text_append_and_ranges(self, fs, fs_path):
        for line in "one", "two":
            with fsspec.open(f"kvd://{fs_path}", "at") as file:
                print(line, file=file)
        assert pickle.loads(pickle.dumps(fs)).read_text(fs_path) == "one\ntwo\n"
        assert fs.cat_file(fs_path, -4, -1) == b"two"

    def test_change_detection(self, fs, fs_path):
        fs.pipe(fs_path, b"old")
        with pytest.raises(NotImplementedError, match="ukey"):
            fs.modified(fs_path)
        before = fs.ukey(fs_path)
        assert fs.ukey(fs_path) == before
        fs.pipe(fs_path, b"new")
        assert fs.ukey(fs_path) != before

    @pytest.mark.parametrize("mode", ["wb", "xb", "ab", "w"])
    def test_ttl(self, fs, fs_path, client, key, mode):
        fs.open(fs_path, mode, ttl=3600).close()
        assert client.stat(key).expires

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
            ("d", "d/old", {"recursive": True}, ["d/old/a", "d/old/s/b"]),
            ("d/*", "e/", {"recursive": True, "maxdepth": 1}, ["d/s/b", "e/a"]),
        ],
    )
    def test_move(self, fs, fs_path, source, target, options, want):
        fs.pipe({f"{fs_path}/d/a": b"a", f"{fs_path}/d/s/b": b"b"})
        fs.mv(f"kvd://{fs_path}/{source}", f"{fs_path}/{target}", **options)
        assert fs.find(fs_path) == [f"{fs_path}/{name}" for name in want]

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
        for call in fs.open, fs.info, fs.ls, fs.cat_file, fs.rm, fs.modified:
            with pytest.raises(FileNotFoundError):
                call(path)

    def test_unreachable_is_not_missing(self):
        fs = fsspec.filesystem("kvd", endpoints="127.0.0.1:1")
        for call in fs.exists, fs.isfile, fs.isdir, fs.glob:
            with pytest.raises(kvd.UnavailableError):
                call("default/checkpoint*")
