"""Third-party libraries that reach kvd through fsspec."""

import datasets
import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import webdataset


@pytest.fixture
def url(key):
    return f"kvd://default/{key}"


def test_torch_save(url):
    weights = torch.rand(3_000_000)
    with fsspec.open(url, "wb") as file:
        torch.save({"weights": weights}, file)
    with fsspec.open(url) as file:
        assert torch.equal(torch.load(file)["weights"], weights)


def checkpoint_rank(rank, url, rendezvous):
    dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=2)
    for step in 1.0, 2.0:  # the second save overwrites the first
        dcp.save({f"shard{rank}": torch.full([1_500_000], step + rank)}, checkpoint_id=url)
        other = torch.zeros(1_500_000)
        dcp.load({f"shard{1 - rank}": other}, checkpoint_id=url)
        assert (other == step + 1 - rank).all()
    dist.destroy_process_group()


def test_distributed_checkpoint(url, tmp_path):
    torch.multiprocessing.spawn(checkpoint_rank, (url, tmp_path / "rendezvous"), nprocs=2)
    assert len(fsspec.filesystem("kvd").glob(f"{url}/*.distcp")) == 2


def test_parquet(key):
    fs, path = fsspec.filesystem("kvd"), f"default/{key}"
    table = pa.table({"id": range(100_000), "part": [0, 1] * 50_000})
    pq.write_to_dataset(table, path, ["part"], filesystem=fs)
    odd = pq.read_table(path, filesystem=fs, columns=["id"], filters=[("part", "=", 1)])
    assert sorted(odd["id"].to_pylist()) == list(range(1, 100_000, 2))


@pytest.mark.parametrize("kind", ["parquet", "json"])
def test_hugging_face_streaming(url, kind, tmp_path, monkeypatch):
    monkeypatch.setattr("datasets.config.HF_UPDATE_DOWNLOAD_COUNTS", False)
    for shard in range(2):
        rows = datasets.Dataset.from_dict({"id": range(shard * 50, shard * 50 + 50)})
        getattr(rows, f"to_{kind}")(f"{url}/{shard}.{kind}")
    stream = datasets.load_dataset(
        kind, data_files=f"{url}/*.{kind}", split="train", streaming=True, cache_dir=tmp_path
    )
    loader = torch.utils.data.DataLoader(stream, batch_size=None, num_workers=2)
    assert sorted(row["id"] for row in loader) == list(range(100))


def test_webdataset(url):
    webdataset.gopen_schemes["kvd"] = lambda url, mode, *_: fsspec.filesystem("kvd").open(url, mode)
    for shard in range(2):
        with webdataset.TarWriter(f"{url}/{shard}.tar") as writer:
            for i in range(shard * 50, shard * 50 + 50):
                writer.write({"__key__": str(i), "cls": i})
    dataset = webdataset.WebDataset(url + "/{0..1}.tar", shardshuffle=False).decode()
    loader = torch.utils.data.DataLoader(
        dataset, batch_size=None, num_workers=2, multiprocessing_context="fork"
    )
    assert sorted(sample["cls"] for sample in loader) == list(range(100))
