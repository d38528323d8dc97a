"""What earlier versions have stored. Package fixtures, in Go, has the rules for these files."""

import gzip
import io
import json
import os
import pickle
import shlex
import shutil
import typing
from itertools import islice
from pathlib import Path

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from PIL import Image

import kvd
import kvd.index
from archives import tar_of
from kvd._base.compat import COMPUTED_VALUE, LOADER_STATE, SAMPLE_INDEX
from kvd._computed.encoding import decode, encode
from kvd._pickles import PARTS
from kvd.torch import (
    DataLoader,
    Dataset,
    GroupedDataset,
    ImageFolder,
    JsonLinesDataset,
    Mixture,
    ParquetDataset,
    TarDataset,
    TokenDataset,
)
from ranks import flatten

FIXTURES = Path(__file__).parents[3] / "test/framework/fixtures/testdata"
INDEXES = FIXTURES / f"sample-index-{SAMPLE_INDEX.oldest}.zip"
ADDING = bool(os.environ.get("KVD_TEST_ADD_FIXTURES"))
# The names of indexes and the digests of datasets depend on the files' URLs and ETags.
URL = "s3://writable/fixtures"
ROWS = [{"id": n, "text": "é" * n, "list": [n / 2, None], "tokens": [n, 300]} for n in range(20)]


def fixtures(pattern, versions, write):
    """Return the fixture of every supported version."""
    paths = [FIXTURES / pattern.format(n) for n in range(versions.oldest, versions.newest + 1)]
    if ADDING and not paths[-1].exists():
        write(paths[-1])
    return paths


@pytest.fixture(autouse=True)
def bucket(no_cluster, writable_s3, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", writable_s3.endpoint)
    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(name, "test")


def upload(directory):
    with kvd.Client(URL, writable=True) as client:
        for file in directory.iterdir():
            client.put(file.name, file.read_bytes())


def write_indexes(directory, path):
    data = directory / "data"
    data.mkdir(parents=True)
    lines = "".join(f"{json.dumps(row)}\n" for row in ROWS).encode()
    (data / "a.jsonl").write_bytes(lines)
    (data / "b.jsonl.gz").write_bytes(gzip.compress(lines))
    (data / "c.tar").write_bytes(tar_of([(f"{n}.bin", b"x" * n) for n in range(20)]))
    (data / "d.bin").write_bytes(np.arange(400, dtype="<u2").tobytes())
    pq.write_table(pa.Table.from_pylist(ROWS), data / "e.parquet")
    upload(data)
    kvd.index.main([URL, f"file://{directory}/index", "--jobs=1", "--unpack"])
    shutil.make_archive(str(path).removesuffix(".zip"), "zip", directory)


def install(path, directory):
    """Put a fixture's files in the bucket, and return the URL of their indexes."""
    shutil.unpack_archive(path, directory)
    upload(directory / "data")
    return f"file://{directory}/index"


def test_sample_indexes(tmp_path):
    def write(path):
        write_indexes(tmp_path / "new", path)

    for path in fixtures("sample-index-{}.zip", SAMPLE_INDEX, write):
        index = install(path, tmp_path / path.name)
        assert list(JsonLinesDataset(URL, "a", index=index)) == ROWS
        assert list(JsonLinesDataset(URL, "b", index=index)) == ROWS
        assert [s["bin"] for s in TarDataset(URL, "c", index=index)] == [
            b"x" * n for n in range(20)
        ]
        assert list(ParquetDataset(URL, keys="e", index=index)) == ROWS


@pytest.mark.parametrize(("marker", "version"), [("", 0), (".v1", 1), (".v99", 99)])
def test_unsupported_sample_index(tmp_path, marker, version):
    index = install(INDEXES, tmp_path)
    for file in list((tmp_path / "index/offsets").iterdir()):
        file.rename(file.with_name(file.name.replace(f".v{SAMPLE_INDEX.oldest}", marker)))
    with pytest.raises(kvd.IncompatibleError, match=f"format {version}, but") as error:
        JsonLinesDataset(URL, "b", index=index)
    kvd.index.main(shlex.split(str(error.value).partition("python -m kvd.index")[2]))
    assert list(JsonLinesDataset(URL, "b", index=index)) == ROWS


def loaders(index):
    """Return a loader with each kind of order and digest. Its samples are numbers."""
    objects = Dataset(URL, "", lambda key, _: ord(key[0]))
    tokens = TokenDataset(URL, "d", lambda sample: int(sample[0]), length=8, dtype="uint16")
    lines = JsonLinesDataset(URL, "a", lambda row: 1000 + row["id"], index=index)
    rows = ParquetDataset(URL, None, lambda row: 2000 + row["id"], keys="e", index=index)
    mixture = Mixture([tokens, lines, rows], [3, 2, 1], samples=60)
    return {
        "sequential": DataLoader(range(11), 2),
        "objects": DataLoader(objects, 1, shuffle=True),
        "concatenation": DataLoader(lines + rows, 4, shuffle=True, seed=1),
        "windows": DataLoader(tokens, 4, shuffle=True, seed=2, window=200),
        "mixture": DataLoader(mixture, 4, shuffle=True, seed=3),
        "mixture in windows": DataLoader(mixture, 4, shuffle=True, seed=4, window=800),
    }


def test_loader_states(tmp_path):
    """A state must lead to the same samples in every version, in its epoch and in the next."""
    index = install(INDEXES, tmp_path)

    def write(path):
        with path.open("w") as file:
            for name, loader in loaders(index).items():
                batches = iter(loader)
                list(islice(batches, 3))
                state = loader.state_dict()
                print(json.dumps([name, state, flatten(batches) + flatten(loader)]), file=file)

    for path in fixtures("loader-state-{}.jsonl", LOADER_STATE, write):
        by_name = loaders(index)
        for name, state, samples in map(json.loads, path.read_text().splitlines()):
            loader = by_name[name]
            loader.load_state_dict(state)
            assert flatten(loader) + flatten(loader) == samples, name


def test_unsupported_states(tmp_path):
    install(INDEXES, tmp_path)
    for stateful in DataLoader(range(5)), Dataset(URL):
        unversioned = stateful.state_dict()
        del unversioned["format"]
        for version, state in (0, unversioned), (99, {"format": 99}), (None, {"format": None}):
            with pytest.raises(kvd.IncompatibleError, match=f"format {version}, but"):
                stateful.load_state_dict(state)


def pickled_objects(directory):
    """Return each kind of client, dataset and loader, after it has been used."""
    index = install(INDEXES, directory)
    client = kvd.Client(URL)
    images = directory / "images"
    (images / "cat").mkdir(parents=True)
    for name in "0.png", ".hidden.png":
        Image.new("L", (2, 2)).save(images / "cat" / name)
    tokens = TokenDataset(URL, "d", length=8, dtype="uint16")
    grouped = GroupedDataset(tokens, [[0, 1], [2]])
    datasets = {
        "objects": Dataset(URL),
        "keys": Dataset(URL, ["a.jsonl"]),
        "visible": Dataset(f"file://{images}"),
        "images": ImageFolder(f"file://{images}"),
        "tar": TarDataset(URL, "c", index=index),
        "lines": JsonLinesDataset(URL, "a", index=index),
        "compressed": JsonLinesDataset(URL, "b", index=index),
        "parquet": ParquetDataset(URL, keys="e", index=index),
        "tokens": tokens,
        "grouped": grouped,
        "subset": torch.utils.data.Subset(tokens, [3, 1]),
        "mixture": Mixture([tokens, grouped], [3, 1], samples=20),
    }
    objects = datasets | {
        "client": client,
        "view": client.at(),
        "info": client.stat("a.jsonl"),
        "stats": client.stats(),
        "error": kvd.NotFoundError("missing"),
        "fs": fsspec.filesystem("kvd"),
        "reader": kvd.torch.StorageReader(URL),
        "writer": kvd.torch.StorageWriter(URL),
        "checkpoints": kvd.torch.Checkpoints(URL),
        "unbatched loader": DataLoader(tokens, None),
        "persistent loader": DataLoader(tokens, num_workers=1, persistent_workers=True),
        "local loader": DataLoader(datasets["objects"], shuffle=True, local=True),
        "windowed loader": DataLoader(Mixture([tokens, datasets["tar"]]), shuffle=True, window=800),
    }
    for name, dataset in datasets.items():
        loader = DataLoader(dataset, 2, shuffle=True, collate_fn=len)
        assert sum(loader) == len(dataset)
        objects[f"loader of {name}"] = loader
    return objects


def test_pickles_have_only_public_names(tmp_path):
    names = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            names.add(f"{module}.{name}")
            return super().find_class(module, name)

    pickled = pickle.dumps(pickled_objects(tmp_path))
    loaded = Unpickler(io.BytesIO(pickled)).load()
    assert list(loaded["parquet"]) == list(loaded["compressed"]) == ROWS
    assert {name for name in names if name.startswith("kvd.") and "._" in name} == set()
    for name in PARTS:
        assert getattr(kvd.pickles, name).__module__ == "kvd.pickles"
    assert typing.get_type_hints(kvd.Change)["old"] == kvd.Info | None
    assert typing.get_type_hints(kvd.Writer)


@pytest.mark.parametrize("name", ["objects.pickle.gz", "objects-2.pickle.gz"])
def test_pickles(tmp_path, name):
    """A checkpoint may hold these objects, and none of it loads if one of their classes is missing.

    The first fixture names private modules. Both have each kind of client, dataset and loader.
    """
    if ADDING and not (FIXTURES / name).exists():
        (FIXTURES / name).write_bytes(gzip.compress(pickle.dumps(pickled_objects(tmp_path))))
    install(INDEXES, tmp_path)
    stored = pickle.loads(gzip.decompress((FIXTURES / name).read_bytes()))
    stored = pickle.loads(pickle.dumps(stored))  # as when a resumed job saves a checkpoint
    assert stored["client"].get("d.bin") == (tmp_path / "data/d.bin").read_bytes()
    assert stored["fs"].size(f"kvd://{URL}/a.jsonl") == stored["info"].size
    assert stored["images"].classes == ["cat"]
    for dataset in "tar", "lines", "compressed", "parquet":
        assert len(stored[dataset]) == len(ROWS), dataset


def test_computed_values():
    want = {"bytes": b"odd", "array": np.eye(2), "tensor": torch.arange(3).bfloat16()}
    pattern = "computed-value-{}.safetensors"
    newest = want | {"text": "é", "flag": True, "count": -1, "reward": 0.5, "phase": 1j}
    for path in fixtures(pattern, COMPUTED_VALUE, lambda path: path.write_bytes(encode(newest))):
        value = want if path.name == pattern.format(1) else newest
        assert repr(decode(b"key", path.read_bytes())) == repr(value)
        assert encode(value) == path.read_bytes(), "older jobs read all but numbers and strings"
