"""Indexed files in a directory that change without getting a new version."""

import gzip
import io
import os
import shlex
import shutil
import time

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import kvd
import kvd.index
from archives import tar_of
from kvd.torch import JsonLinesDataset, ParquetDataset, TarDataset

CLOCK_TICK = 0.02  # more than the precision of the times of files


def parquet_of(**columns):
    file = io.BytesIO()
    pq.write_table(pa.table(columns), file, compression="none")
    return file.getvalue()


# The dataset, and two contents of one size, each with its samples.
FILES = {
    "a.jsonl": (JsonLinesDataset, (b"1\n2\n3\n", [1, 2, 3]), (b"45678\n", [45678])),
    "a.tar": (
        lambda url, **options: TarDataset(url, transform=lambda s: s["__key__"], **options),
        (tar_of([("a.x", b"1"), ("b.y", b"2")]), ["a", "b"]),
        (tar_of([("c.x", b"1"), ("c.y", b"2")]), ["c"]),
    ),
    "a.jsonl.gz": (
        JsonLinesDataset,
        (gzip.compress(b"1\n2\n", 0), [1, 2]),
        (gzip.compress(b"1\n3\n", 0), [1, 3]),
    ),
    "a.parquet": (
        ParquetDataset,
        (parquet_of(x=[1, 2]), [{"x": 1}, {"x": 2}]),
        (parquet_of(x=[2, 1]), [{"x": 2}, {"x": 1}]),
    ),
    "renamed-column.parquet": (
        ParquetDataset,
        (parquet_of(x=[1]), [{"x": 1}]),
        (parquet_of(y=[1]), [{"y": 1}]),
    ),
}


class Data:
    """A directory with one indexed file."""

    def __init__(self, directory, name):
        self.directory = directory
        self.file = directory / name
        self.url = f"file://{directory}"
        self.dataset, (self.old, self.old_samples), (self.new, self.new_samples) = FILES[name]
        assert len(self.old) == len(self.new)
        self.unpack(self.old, directory)
        self.unpack(self.new, directory.with_suffix(".other"))
        self.index()

    def unpack(self, contents, directory):
        time.sleep(CLOCK_TICK)
        directory.mkdir(exist_ok=True)
        (directory / self.file.name).write_bytes(contents)
        os.utime(directory / self.file.name, (0, 0))
        time.sleep(CLOCK_TICK)

    def swap(self):
        """Exchange the directory for the other one, which keeps the files' change times."""
        other = self.directory.with_suffix(".other")
        aside = self.directory.rename(self.directory.with_suffix(".aside"))
        other.rename(self.directory)
        aside.rename(other)

    def index(self):
        kvd.index.main([self.url, f"{self.url}-index", "--jobs=1", "--unpack"])

    def remove_stamps(self):
        (stamp,) = self.directory.parent.glob(f"{self.directory.name}-index/offsets/*--*")
        stamp.unlink()

    def read(self, **options):
        return list(self.dataset(self.url, index=f"{self.url}-index", **options))

    def follow_the_advice(self, **options):
        with pytest.raises(kvd.FormatError, match="same size and modification time") as error:
            self.read(**options)
        kvd.index.main(shlex.split(str(error.value).partition("python -m kvd.index")[2]))
        return self.read(**options)


@pytest.fixture(autouse=True)
def notes(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture(params=FILES)
def data(request, origin, key):
    return Data(origin / key, request.param)


@pytest.fixture
def opened(monkeypatch):
    """The keys that this process has opened as files."""
    keys = []
    original = kvd.Client.open

    def record(self, key, *args, **options):
        keys.append(key)
        return original(self, key, *args, **options)

    monkeypatch.setattr(kvd.Client, "open", record)
    return keys


def test_replaced_file(data):
    assert data.read() == data.old_samples
    data.unpack(data.new, data.directory)
    assert data.follow_the_advice() == data.new_samples


def test_replaced_file_without_a_cluster(no_cluster, tmp_path):
    test_replaced_file(Data(tmp_path / "data", "a.parquet"))


def test_replaced_file_of_a_stored_revision(data):
    with kvd.Client(data.url) as client:
        revision = client.at().revision
    assert data.read(revision=revision) == data.old_samples
    data.unpack(data.new, data.directory)
    assert data.follow_the_advice(revision=revision) == data.new_samples


def test_directories_that_are_swapped_back_and_forth(data):
    for samples in data.new_samples, data.old_samples:
        data.swap()
        assert data.follow_the_advice() == samples


def test_unchanged_contents_are_read_once(data, opened, notes, capsys):
    def copy_tree():
        original = data.directory.rename(data.directory.with_suffix(".original"))
        shutil.copytree(original, data.directory)

    def reads_the_file():
        opened.clear()
        assert data.read() == data.old_samples
        return data.file.name in opened

    assert not reads_the_file()
    for change in (
        lambda: data.file.chmod(0o444),
        lambda: os.link(data.file, data.directory / ".link"),
        copy_tree,
    ):
        change()
        assert reads_the_file()
        assert not reads_the_file()

    shutil.rmtree(notes)
    notes.touch()  # so that no note can be written
    assert reads_the_file()
    data.index()
    assert "0 indexed, 1 already indexed" in capsys.readouterr().out
    assert not reads_the_file()


def test_index_without_stamps(data, opened):
    data.remove_stamps()
    assert data.read() == data.old_samples
    assert data.file.name not in opened
    data.file.chmod(0o600)
    assert data.read() == data.old_samples
    data.unpack(data.new, data.directory)
    assert data.follow_the_advice() == data.new_samples


def test_indexer_without_the_mount(data, monkeypatch):
    monkeypatch.setattr("kvd._datasets.formats.stamps._take_stamp", lambda *_: None)
    data.swap()
    data.index()
    assert data.read() == data.new_samples
