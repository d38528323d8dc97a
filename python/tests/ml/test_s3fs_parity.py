"""Runs the same scripts against s3fs and kvd, and compares their results."""

import csv
import gc
import io
import pickle
import zipfile

import duckdb
import fsspec
import lightning
import pandas as pd
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq
import pytest
import torch
from fsspec.callbacks import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from moto.server import ThreadedMotoServer

TREE = {"a.txt": b"one\ntwo\nthree", "d/b.bin": bytes(range(256)), "d/e/c.bin": b"", "d.x": b"x"}
SCRIPTS = []


def script(function):
    """Register a function that takes a file system, a directory in it and a local directory."""
    SCRIPTS.append(function)
    return function


def outcome(call, *args, **options):
    try:
        return call(*args, **options)
    except (FileNotFoundError, FileExistsError) as error:
        return type(error)


def write_tree(fs, root):
    fs.pipe({f"{root}/{name}": value for name, value in TREE.items()})


@script
def listings(fs, root, _):
    write_tree(fs, root)
    for path in root, f"{root}/d", f"{root}/d/", f"{root}/a.txt", f"{root}/missing":
        yield fs.exists(path), fs.isfile(path), fs.isdir(path), outcome(fs.ls, path, refresh=True)
        yield fs.find(path), fs.find(path, maxdepth=2), fs.du(path)
    yield [(e["name"], e["type"], e["size"]) for e in fs.listdir(root)]
    yield fs.find(root, withdirs=True), fs.find(root, prefix="d"), list(fs.walk(root))
    for pattern in "*", "*/*", "**", "**/*.bin", "d*", "*/", "[ab].*", "missing/*":
        yield fs.glob(f"{root}/{pattern}")
    yield fs.sizes([f"{root}/a.txt", f"{root}/d.x"]), fs.exists(""), fs.isdir("default")


@script
def bulk_reads(fs, root, _):
    write_tree(fs, root)
    paths = [f"{root}/d/b.bin", f"{root}/a.txt", f"{root}/missing"]
    yield fs.cat(f"{root}/**/*.bin"), fs.cat(paths[:2], start=1, end=3), fs.cat(paths[:1])
    yield fs.cat(paths, on_error="omit"), outcome(fs.cat, paths)
    yield type(fs.cat(paths, on_error="return")[paths[2]])
    yield fs.cat(f"{root}/d", recursive=True, on_error="omit")
    yield fs.cat_ranges(paths[:2] * 2, [0, -3, 250, None], [2, None, 999, None], batch_size=2)
    yield type(fs.cat_ranges(paths, 0, 1)[2]), outcome(fs.cat_ranges, paths, 0, 1, on_error="raise")
    yield fs.head(paths[1], 2), fs.tail(paths[1], 2), fs.read_block(paths[1], 1, 5, b"\n")


@script
def transfers(fs, root, local):
    write_tree(fs, root)
    progress = Callback()
    fs.get(f"{root}/d", f"{local}/copy", recursive=True)
    fs.put(f"{local}/copy/**/*.bin", f"{root}/new/", callback=progress)
    fs.copy(f"{root}/new", f"{root}/copy", recursive=True)
    fs.mv(f"{root}/copy/*.bin", f"{root}/moved/")
    yield fs.cat(fs.find(root)), progress.size, progress.value
    fs.rm(f"{root}/missing")
    fs.rm_file(f"{root}/missing")
    fs.rm(f"{root}/moved", recursive=True)
    yield fs.find(root), outcome(fs.rm, f"{root}/missing", recursive=True)


@script
def reading_files(fs, root, _):
    write_tree(fs, root)
    for options in {}, {"cache_type": "bytes", "block_size": 4}, {"cache_type": "all"}:
        with fs.open(f"{root}/a.txt", **options) as file:
            yield file.path, file.size, file.mode, file.fs is fs, file.info()["size"]
            yield file.full_name == fs.unstrip_protocol(file.path), file.details["name"]
            yield file.readline(), file.loc, pickle.loads(pickle.dumps(file)).read()
            buffer = bytearray(2)
            yield file.readinto(buffer), buffer, file.readuntil(b"h"), file.seek(-2, 2), list(file)
            yield file.seek(100), file.read(), file.seek(0), file.readlines()
        yield file.closed
    yield fs.read_text(f"{root}/a.txt"), outcome(fs.open, f"{root}/missing")


@script
def writing_files(fs, root, _):
    with fs.open(f"{root}/a", "wb", block_size=5 << 20) as file:
        yield file.write(b"one"), file.flush(), file.loc, file.path, file.fs is fs
    with fs.open(f"{root}/a", "ab") as file:
        yield file.tell(), file.write(b"two")
    pickle.dump(1, fs.open(f"{root}/unclosed", "wb"))
    gc.collect()
    for name, finish in ("kept", "commit"), ("dropped", "discard"):
        with fs.open(f"{root}/{name}", "wb", autocommit=False) as file:
            file.write(b"value")
        getattr(file, finish)()
    fs.touch(f"{root}/empty")
    fs.pipe(f"{root}/text", "value")
    with fs.open(f"{root}/z.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr(zipfile.ZipInfo("member"), "value")
    fs.invalidate_cache()
    yield fs.cat(fs.find(root))
    with fsspec.open(f"zip://member::{fs.unstrip_protocol(root)}/z.zip") as file:
        yield file.read()


@script
def generic_options(fs, root, _):
    write_tree(fs, root)
    options = {"use_listings_cache": False, "listings_expiry_time": 1, "max_paths": 1}
    options |= {"skip_instance_cache": True, "asynchronous": False, "loop": None}
    options |= {"default_block_size": 7, "default_cache_type": "bytes", "default_fill_cache": False}
    other, _ = fsspec.url_to_fs(fs.unstrip_protocol(root), **options)
    with pickle.loads(pickle.dumps(other)).open(f"{root}/a.txt") as file:
        yield file.blocksize, file.cache.name, file.read()


@script
def local_caches(fs, root, local):
    write_tree(fs, root)
    for cache in "blockcache", "filecache", "simplecache":
        url = f"{cache}::{fs.unstrip_protocol(root)}"
        options = {cache: {"cache_storage": f"{local}/{cache}"}}
        for _ in range(2):
            with fsspec.open(f"{url}/d/b.bin", **options) as file:
                yield file.seek(10), file.read(5)
        with fsspec.open(f"{url}/{cache}", "wb", **options) as file:
            file.write(b"value")
        yield fs.cat(f"{root}/{cache}")


@script
def mapper(fs, root, _):
    store = fs.get_mapper(root, create=True)
    store.setitems({"a": b"1", "b/c": b"2"})
    yield dict(store), store.getitems(["a", "x"], on_error="omit"), store.pop("a"), "a" in store
    store.clear()
    yield len(store)


@script
def change_detection(fs, root, _):
    fs.pipe(f"{root}/a", b"old")
    before = fs.ukey(f"{root}/a"), fs.checksum(f"{root}/a")
    fs.pipe(f"{root}/a", b"new")
    yield fs.ukey(f"{root}/a") != before[0], fs.checksum(f"{root}/a") != before[1]
    yield abs(pd.Timestamp.now("UTC") - fs.modified(f"{root}/a")) < pd.Timedelta(minutes=5)


@script
def data_frames(fs, root, _):
    url, frame = fs.unstrip_protocol(root), pd.DataFrame({"id": range(6), "part": [0, 1] * 3})
    frame.to_csv(f"{url}/t.csv.gz", index=False)
    frame.to_parquet(f"{root}/t", partition_cols=["part"], filesystem=fs)
    yield pd.read_csv(f"{url}/t.csv.gz").to_dict()
    yield pyarrow.dataset.dataset(f"{root}/t", filesystem=fs).to_table().to_pydict()


@script
def duckdb_queries(fs, root, _):
    url = fs.unstrip_protocol(root)
    for shard in range(2):
        table = pa.table({"id": range(shard * 50, shard * 50 + 50)})
        pq.write_table(table, f"{root}/{shard}.parquet", filesystem=fs)
    with duckdb.connect(config={"autoload_known_extensions": False}) as db:
        db.register_filesystem(fs)
        rows = f"select id, id % 2 as part from read_parquet('{url}/*.parquet')"
        yield db.sql(f"select count(*), sum(id) from ({rows})").fetchall()
        for _ in range(2):  # the second time replaces the file
            db.sql(f"copy ({rows}) to '{url}/all.csv'")
        yield db.sql(f"select sum(id) from read_csv('{url}/all.csv')").fetchall()
        options = "format parquet, partition_by part, overwrite_or_ignore"
        db.sql(f"copy ({rows}) to '{url}/parts' ({options})")
        yield db.sql(f"select sum(id) from read_parquet('{url}/parts/*/*.parquet')").fetchall()


class LoggingModel(BoringModel):
    def __init__(self, rate=0.1):
        super().__init__()
        self.save_hyperparameters()

    def training_step(self, batch, index):
        self.log(f"epoch{self.current_epoch}", float(index))  # a new column rewrites the CSV file
        return super().training_step(batch, index)


@script
def lightning_loggers(fs, root, _):
    url = fs.unstrip_protocol(root).replace("s3:", "s3a:")  # TensorBoard bypasses s3fs for s3://
    for _ in range(2):  # the second run gets the next version
        lightning.Trainer(
            logger=[CSVLogger(url, "csv"), TensorBoardLogger(url, "board")],
            callbacks=ModelCheckpoint(save_last=True),
            max_epochs=2,
            limit_train_batches=2,
            limit_val_batches=0,
            log_every_n_steps=1,
            enable_progress_bar=False,
        ).fit(LoggingModel())
    fs.invalidate_cache()
    yield [name.partition(".tfevents")[0] for name in fs.find(root)]
    run = f"{root}/csv/version_1"
    yield list(csv.reader(io.StringIO(fs.read_text(f"{run}/metrics.csv"))))
    yield fs.cat(f"{run}/hparams.yaml")
    with fs.open(f"{run}/checkpoints/last.ckpt") as file:
        yield torch.load(file)["global_step"]


@pytest.fixture(scope="module")
def s3():
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    url = "http://{}:{}".format(*server.get_host_and_port())
    fsspec.config.conf["s3"] = {"key": "test", "secret": "test", "endpoint_url": url}
    fs = fsspec.filesystem("s3")
    fs.mkdir("default")  # the same paths are then valid in both file systems
    yield fs
    del fsspec.config.conf["s3"]
    server.stop()


@pytest.mark.parametrize("script", SCRIPTS)
def test_same_results(script, s3, key, tmp_path):
    want = list(script(s3, f"default/{key}", tmp_path / "s3"))
    assert list(script(fsspec.filesystem("kvd"), f"default/{key}", tmp_path / "kvd")) == want
