"""Measures unmodified readers of common formats on files that only the bucket has.

Each reads through kvd's fsspec file system, through a mount, and through s3fs, all with default
settings. What it has read is verified after the clock has stopped. Results are as in bench.py.
"""

import argparse
import collections
import contextlib
import io
import multiprocessing
import os
import random
import shutil
import subprocess
import tarfile
import tempfile
import time
import uuid
import warnings
from concurrent.futures import ProcessPoolExecutor
from importlib import metadata
from pathlib import Path

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.tensor import Shard, distribute_tensor, init_device_mesh

from bench import BUCKET, SAMPLE_SIZE
from cluster import BIN, dev_cluster, s3_server
from harness import LIKE_S3, describe_run, prepare_memory, result, write_report

PACKAGES = "torch", "safetensors", "pyarrow", "s3fs"
MIB = 1 << 20
LAYER_BYTES = 32 * MIB
LAYER = {  # the shapes of a transformer's layer, with two bytes for each element
    **{f"attention.{name}": (1024, 1024) for name in "qkvo"},
    **{f"mlp.{name}": (4096, 1024) for name in ("gate", "up", "down")},
    **{f"{name}_norm": (1024,) for name in ("attention", "mlp")},
}
SAVING_RANKS = 4
GROUP_BYTES, GROUP_ROWS = 16 * MIB, 1 << 16


def is_url(location):
    return "://" in location


class Model:
    """Weights, and the tensors into which a job loads them."""

    def __init__(self, size):
        self.weights = self.generate(size)
        self.parameters = {name: torch.zeros_like(each) for name, each in self.weights.items()}

    @staticmethod
    def generate(size):
        rng = np.random.default_rng(1)
        return {
            f"layers.{layer}.{name}": torch.from_numpy(rng.integers(1, 1 << 15, shape, np.int16))
            for layer in range(size // LAYER_BYTES)
            for name, shape in LAYER.items()
        }

    def load_state_dict(self, state):
        for name, parameter in self.parameters.items():
            parameter.copy_(state[name])

    def verify_and_clear(self):
        for name, parameter in self.parameters.items():
            if not np.array_equal(parameter.numpy(), self.weights[name].numpy()):
                raise ValueError(f"wrong bytes in {name}")
            parameter.zero_()


class ModelFormat:
    """Like every format, it writes its files, reads them at a path or URL, and verifies that."""

    def __init__(self, model):
        self._model = model

    def verify(self, _):
        self._model.verify_and_clear()


class Checkpoint(ModelFormat):
    def write(self, path):
        dcp.save({"model": self._model.weights}, checkpoint_id=path)

    def read(self, location):
        dcp.load({"model": self._model.parameters}, checkpoint_id=location)


class SortedCheckpoint(Checkpoint):
    """Has its tensors in order of size, in which dcp.save writes those that are on a GPU."""

    def write(self, path):
        by_size = sorted(self._model.weights.items(), key=lambda item: item[1].nbytes)
        dcp.save({"model": dict(by_size)}, checkpoint_id=path)


class ShardedCheckpoint(Checkpoint):
    def write(self, path):
        size = sum(each.nbytes for each in self._model.weights.values())
        with ProcessPoolExecutor(SAVING_RANKS, multiprocessing.get_context("spawn")) as ranks:
            saves = [ranks.submit(save_shard, rank, size, path) for rank in range(SAVING_RANKS)]
            for save in saves:
                save.result()


def save_shard(rank, size, path):
    rendezvous = path.with_suffix(".rendezvous").as_uri()
    dist.init_process_group("gloo", rendezvous, rank=rank, world_size=SAVING_RANKS)
    mesh = init_device_mesh("cpu", (SAVING_RANKS,))
    shards = {
        name: distribute_tensor(weight, mesh, [Shard(0)], src_data_rank=None)
        for name, weight in Model.generate(size).items()
    }
    dcp.save({"model": shards}, checkpoint_id=path)
    dist.destroy_process_group()


class TorchFile(ModelFormat):
    def write(self, path):
        torch.save(self._model.weights, path)

    def read(self, location):
        with fsspec.open(location) as file:
            self._model.load_state_dict(torch.load(file))


class Safetensors(ModelFormat):
    def write(self, path):
        safetensors.torch.save_file(self._model.weights, path)

    def read(self, location):
        if is_url(location):  # the library takes only a path, which it maps, or bytes
            with fsspec.open(location) as file:
                state = safetensors.torch.load(file.read())
        else:
            state = safetensors.torch.load_file(location)
        self._model.load_state_dict(state)


class Parquet:
    """A table of 16 columns of about the same size, of which two are read."""

    COLUMNS, WANTED = 16, ("3", "11")

    def __init__(self, size):
        self._rows = size // GROUP_BYTES * GROUP_ROWS
        self._expected = self._table(self.WANTED)

    def _table(self, names):
        return pa.table({name: self._column(int(name)) for name in names})

    def _column(self, seed):
        """Return strings of varying lengths, so that no two column chunks have the same size."""
        rng = np.random.default_rng(seed)
        lengths = rng.integers(25, size=self._rows)  # with their 4-byte prefix, 16 on average
        offsets = np.append(0, lengths.cumsum()).astype(np.int32)
        buffers = [None, pa.py_buffer(offsets), pa.py_buffer(rng.bytes(offsets[-1]))]
        return pa.Array.from_buffers(pa.binary(), self._rows, buffers)

    def write(self, path):
        table = self._table(map(str, range(self.COLUMNS)))
        pq.write_table(table, path, GROUP_ROWS, use_dictionary=False, compression="none")

    def read(self, location):
        filesystem, path = fsspec.url_to_fs(location) if is_url(location) else (None, location)
        return pq.read_table(path, columns=list(self.WANTED), filesystem=filesystem)

    def verify(self, table):
        if table != self._expected:
            raise ValueError("wrong rows")


class Tar:
    """A shard of images, which is read as a stream, as WebDataset does."""

    def __init__(self, size):
        self._images = [random.Random(n).randbytes(SAMPLE_SIZE) for n in range(size // SAMPLE_SIZE)]

    def write(self, path):
        with tarfile.open(path, "w") as archive:
            for number, image in enumerate(self._images):
                member = tarfile.TarInfo(f"{number}.jpg")
                member.size = len(image)
                archive.addfile(member, io.BytesIO(image))

    def read(self, location):
        with fsspec.open(location) as file, tarfile.open(fileobj=file, mode="r|") as archive:
            return [archive.extractfile(member).read() for member in archive]

    def verify(self, images):
        if images != self._images:
            raise ValueError("wrong images")


def make_formats(size):
    model = Model(size)
    return {
        "dcp.load": Checkpoint(model),
        "dcp.load, sorted by size": SortedCheckpoint(model),
        "dcp.load, resharded": ShardedCheckpoint(model),
        "torch.load": TorchFile(model),
        "safetensors": Safetensors(model),
        "Two Parquet columns": Parquet(size),
        "Tar file": Tar(size),
    }


class Bucket:
    """A directory of a simulated bucket. `roots` has its path or URL for each way to read it."""

    def __init__(self, directory, stack):
        self._objects = directory / "bucket/data"
        self._objects.mkdir(parents=True)
        (self._objects / "empty").touch()
        self.s3 = stack.enter_context(s3_server("-dir", self._objects.parent))
        os.environ.update(
            AWS_ENDPOINT_URL=self.s3.endpoint,
            AWS_REGION="us-east-1",
            AWS_ACCESS_KEY_ID="bench",
            AWS_SECRET_ACCESS_KEY="bench",
        )
        flags = f"--store={self.s3.url}", "--nodes=1", "--memory=2GiB"
        self._cluster = stack.enter_context(dev_cluster(*flags))
        url = f"{BUCKET}/data"
        mount = directory / "mount"
        mount.mkdir()
        subprocess.check_call([BIN / "kvd", "mount", url, mount, "--background"])
        stack.callback(subprocess.check_call, [BIN / "kvd", "unmount", mount])
        self.roots = {"fsspec": f"kvd://{url}", "mount": str(mount), "s3fs": url}
        for root in self.roots.values():  # connecting is not timed
            with fsspec.open(f"{root}/empty"):
                pass

    def read_cold(self, system, file_format, path):
        """Return the seconds that a read takes, and the MiB that the bucket sends for it."""
        name = uuid.uuid4().hex  # so that no cache has even the metadata
        if path.is_dir():
            shutil.copytree(path, self._objects / name, copy_function=os.link)
        else:
            os.link(path, self._objects / name)
        sent = self.s3.counts()["Bytes"]
        start = time.perf_counter()
        contents = file_format.read(f"{self.roots[system]}/{name}")
        seconds = time.perf_counter() - start
        file_format.verify(contents)
        self._cluster.kvctl("evict", BUCKET)  # leaves the next read the same free memory
        return seconds, (self.s3.counts()["Bytes"] - sent) / MIB


def compare(bucket, task, file_format, path, args):
    times, sizes = collections.defaultdict(list), collections.defaultdict(list)
    order = list(bucket.roots)
    for _ in range(args.rounds):
        for system in order:
            prepare_memory(args.mib * MIB)
            seconds, mib = bucket.read_cold(system, file_format, path)
            times[system].append(seconds)
            sizes[system].append(mib)
        order.reverse()
    for system in "fsspec", "mount":
        for suffix, unit, values in ("", "s", times), (": fetched", "MiB", sizes):
            yield result(f"{task}, {system}{suffix}", "kvd", unit, *values[system])
            yield result(f"{task}, {system}{suffix}", "s3fs", unit, *values["s3fs"])


def measure(directory, args):
    with contextlib.ExitStack() as stack:
        bucket = Bucket(directory, stack)
        for number, (name, file_format) in enumerate(make_formats(args.mib * MIB).items()):
            print(name, flush=True)
            path = directory / str(number)
            file_format.write(path)
            bucket.s3.set_faults()
            bucket.read_cold("fsspec", file_format, path)  # the first read imports modules
            for ms in args.latencies:
                bucket.s3.set_faults(Latency=ms * 1_000_000, BytesPerSecond=args.rate)
                yield from compare(bucket, f"{name}, {ms} ms", file_format, path, args)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=256, help="size of each format's files")
    parser.add_argument("--latencies", type=int, nargs="+", default=[30, 200], metavar="MS")
    parser.add_argument(
        "--rate",
        type=int,
        default=LIKE_S3["BytesPerSecond"],
        help="bytes per second of each connection to the bucket, or 0 for no limit",
    )
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    if args.mib * MIB < LAYER_BYTES:
        parser.error(f"--mib must be at least {LAYER_BYTES // MIB}")
    warnings.filterwarnings("ignore", "torch.distributed is disabled")

    report = describe_run()
    settings = {"size": f"{args.mib}MiB", "rate": str(args.rate), "rounds": str(args.rounds)}
    report["settings"] = settings | {name: metadata.version(name) for name in PACKAGES}
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        report["results"] = list(measure(Path(directory), args))
    write_report(report, args.json)


if __name__ == "__main__":
    main()
