"""Measures distributed checkpoints, beside PyTorch's own files, fsspec and s3torchconnector.

With `--device cuda`, the state is on a GPU, and model loads are measured too. Every load is
verified. Results are as in bench.py.
"""

import argparse
import contextlib
import functools
import importlib.util
import itertools
import multiprocessing
import os
import shutil
import tempfile
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from importlib import metadata
from pathlib import Path

import fsspec
import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from s3torchconnector import S3ClientConfig
from s3torchconnector.dcp import S3StorageReader, S3StorageWriter
from torch.distributed.checkpoint._fsspec_filesystem import FsspecReader, FsspecWriter
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import kvd.torch
from cluster import cpu_seconds, dev_cluster, s3_server
from harness import LIKE_S3, alternate, describe_run, result, write_report
from kvd.fsspec import KvdFileSystem

GIB = 1 << 30
RUN = "s3://runs/job"
SAVING_RANKS = 4
REGION = "us-east-1"
CONNECTOR = "s3torchconnector"
CONNECTOR_OPTIONS = {"s3client_config": S3ClientConfig(force_path_style=True)}
LOCAL = "local files"
FSSPEC = "kvd through fsspec"
PACKAGES = "torch", "safetensors", CONNECTOR, "s3fs", "instanttensor"

new_name = map("step-{}".format, itertools.count()).__next__


def generate(size, width, device="cpu"):
    """Return weights with the shapes of a transformer's layers."""
    generator = torch.Generator(device).manual_seed(0)
    shapes = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width), (width,)]
    weights = {}
    for number, shape in enumerate(itertools.cycle(shapes)):
        if size <= 0:
            return weights
        weight = torch.empty(shape, dtype=torch.bfloat16, device=device)
        weight.view(torch.int16).random_(0x7F00, generator=generator)  # without NaN
        weights[f"layers.{number}"] = weight
        size -= weight.nbytes


def save_shard(rank, size, width, path):
    rendezvous = path.with_suffix(".rendezvous").as_uri()
    dist.init_process_group("gloo", rendezvous, rank=rank, world_size=SAVING_RANKS)
    mesh = init_device_mesh("cpu", (SAVING_RANKS,))
    shards = {
        name: distribute_tensor(weight, mesh, [Shard(0)], src_data_rank=None)
        for name, weight in generate(size, width).items()
    }
    dcp.save(shards, checkpoint_id=path)
    dist.destroy_process_group()


def copy_by_reading(fs, source, destination):
    """Stand in for the connector's rename of `.metadata`, which the simulated bucket fails."""
    with fs.create_stream(source, "rb") as reader, fs.create_stream(destination, "wb") as writer:
        writer.write(reader.read())


def timed(function, *args, **options):
    synchronize()
    start = time.perf_counter()
    function(*args, **options)
    synchronize()
    return time.perf_counter() - start


def synchronize():
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()


def is_installed(package):
    return importlib.util.find_spec(package) is not None


class Job:
    """One rank's state, and the places to which it can be saved."""

    def __init__(self, args, directory, bucket):
        self.device = device = args.device
        self.weights = generate(args.mib << 20, args.width, device)
        self.size = sum(weight.nbytes for weight in self.weights.values())
        self.targets = {name: torch.zeros_like(weight) for name, weight in self.weights.items()}
        self.run = None  # the client of the job's directory
        self._directory = directory
        self._bucket = bucket
        self._activations = torch.rand(64, 64, device=device)

    def writer(self, system, name):
        if system == "kvd":
            return kvd.torch.StorageWriter(self.run, name)
        if system == FSSPEC:
            return FsspecWriter(f"kvd://{RUN}/{name}", sync_files=False)
        if system == CONNECTOR:
            writer = S3StorageWriter(REGION, f"{RUN}/{name}", thread_count=4, **CONNECTOR_OPTIONS)
            writer.fs.rename = functools.partial(copy_by_reading, writer.fs)
            return writer
        return dcp.FileSystemWriter(self._directory / name)

    @contextlib.contextmanager
    def saving(self, system):
        """Yield a writer for a new checkpoint, which is then deleted to keep its space free."""
        name = new_name()
        os.environ["AWS_ENDPOINT_URL"] = self._bucket.endpoint
        yield self.writer(system, name)
        self.run.flush()
        self.run.delete_many(info.key for info in self.run.list(f"{name}/"))
        self.run.flush()
        shutil.rmtree(self._directory / name, ignore_errors=True)

    def save(self, system):
        with self.saving(system) as writer:
            return timed(dcp.save, self.weights, storage_writer=writer)

    def train(self, is_done):
        """Return how many steps fit in how many seconds. Like real ones, they need Python."""
        steps = 0
        start = time.perf_counter()
        while not is_done():
            for _ in range(50):
                torch.tanh(self._activations @ self._activations)
            synchronize()
            steps += 1
        return steps, time.perf_counter() - start

    def save_while_training(self, system):
        """Return the stall, and all the time that the save has cost the training."""
        end = time.perf_counter() + 0.3
        steps, seconds = self.train(lambda: time.perf_counter() > end)
        step_seconds = seconds / steps
        with self.saving(system) as writer:
            start = time.perf_counter()
            future = dcp.async_save(self.weights, storage_writer=writer)
            stall = time.perf_counter() - start
            steps, seconds = self.train(future.done)
            future.result()
        return stall, stall + max(seconds - steps * step_seconds, 0)

    def save_in_background(self, system, pids):
        """Return the CPU time per GiB after the stall: Python's, and that of all processes."""
        with self.saving(system) as writer:
            others = cpu_seconds(pids)
            future = dcp.async_save(self.weights, storage_writer=writer)
            own = time.process_time()
            future.result()
            own = time.process_time() - own
            others = cpu_seconds(pids) - others
        return own * GIB / self.size, (own + others) * GIB / self.size

    def load(self, reader, want=None):
        for target in self.targets.values():
            target.zero_()
        seconds = timed(dcp.load, self.targets, storage_reader=reader)
        verify(self.targets, want or self.weights)
        return seconds

    @functools.cached_property
    def _host_copy(self):
        return torch.zeros(self.size, dtype=torch.uint8, pin_memory=self.device == "cuda")

    def copy_once(self, to_host=True):
        """Return the time to copy the state to or from memory that is ready, and pinned."""
        parts = self._host_copy.split([weight.nbytes for weight in self.weights.values()])
        tensors = self.weights if to_host else self.targets
        pairs = list(
            zip(parts, [t.view(-1).view(torch.uint8) for t in tensors.values()], strict=True)
        )

        def copy():
            for host, tensor in pairs:
                target, source = (host, tensor) if to_host else (tensor, host)
                target.copy_(source, non_blocking=True)

        return timed(copy)


def verify(got, want):
    if not all(
        torch.equal(got[name], weight.to(got[name].device)) for name, weight in want.items()
    ):
        raise ValueError("a load returned wrong bytes")


def compare(task, measurements, rounds):
    for system, seconds in alternate(measurements, rounds).items():
        yield result(task, system, "s", *seconds)


def each(function, systems, *args):
    return {system: functools.partial(function, system, *args) for system in systems}


def measure_saves(job, where, systems, rounds):
    yield from compare(f"Save, {where}", each(job.save, systems), rounds)
    floor = "a pinned copy" if job.device == "cuda" else "one copy"
    measurements = each(job.save_while_training, systems) | {floor: lambda: (job.copy_once(),)}
    for system, times in alternate(measurements, rounds).items():
        tasks = f"Stall of an asynchronous save, {where}", f"Training time lost in all, {where}"
        for task, seconds in zip(tasks, zip(*times, strict=True), strict=False):
            yield result(task, system, "s", *seconds)


def measure_cpu(job, cluster, rounds):
    pids = [*cluster.pids, job.run.stats().agent_pid]
    measurements = each(job.save_in_background, ["kvd", FSSPEC], pids)
    for system, times in alternate(measurements, rounds).items():
        tasks = "Python's CPU time after the stall", "CPU time of all processes after the stall"
        for task, seconds in zip(tasks, zip(*times, strict=True), strict=True):
            yield result(task, system, "s per GiB", *seconds)


class Archive:
    """A bucket with checkpoints that PyTorch has written, which kvd may never have seen."""

    URL = "s3://archive"

    def __init__(self, args, job, directory, stack):
        self.directory = directory
        self._job = job
        dcp.save(job.weights, checkpoint_id=directory / "whole")
        with ProcessPoolExecutor(SAVING_RANKS, multiprocessing.get_context("spawn")) as ranks:
            arguments = args.mib << 20, args.width, directory / "sharded"
            for save in [ranks.submit(save_shard, r, *arguments) for r in range(SAVING_RANKS)]:
                save.result()
        self._want = {"whole": job.weights, "sharded": generate(args.mib << 20, args.width)}
        safetensors.torch.save_file(job.weights, directory / "model.safetensors")
        self.s3 = stack.enter_context(s3_server("-dir", directory, bucket="archive"))
        self.s3.set_faults(**LIKE_S3)

    def load(self, system, client, kind, is_cold):
        name = new_name() if is_cold else kind
        if is_cold:
            shutil.copytree(self.directory / kind, self.directory / name, copy_function=os.link)
        os.environ["AWS_ENDPOINT_URL"] = self.s3.endpoint
        url = f"{self.URL}/{name}"
        readers = {
            "kvd": lambda: kvd.torch.StorageReader(client, name),
            FSSPEC: lambda: FsspecReader(f"kvd://{url}"),
            "s3fs": lambda: FsspecReader(url, endpoint_url=self.s3.endpoint),
            CONNECTOR: lambda: S3StorageReader(REGION, url, **CONNECTOR_OPTIONS),
            LOCAL: lambda: dcp.FileSystemReader(self.directory / name),
        }
        return self._job.load(readers[system](), self._want[kind])

    def measure(self, where, rounds):
        os.environ["AWS_ENDPOINT_URL"] = self.s3.endpoint
        remote = ["kvd", FSSPEC, CONNECTOR, *filter(is_installed, ["s3fs"])]
        with kvd.Client(self.URL) as client:
            for task, systems, kind, is_cold in [
                ("Cached restore", ["kvd", FSSPEC, LOCAL], "whole", False),
                ("Cached restore, resharded", ["kvd", FSSPEC, LOCAL], "sharded", False),
                ("Cold restore", remote, "whole", True),
            ]:
                measurements = each(self.load, systems, client, kind, is_cold)
                yield from compare(f"{task}, {where}", measurements, rounds)
                if self._job.device == "cuda" and task == "Cached restore":
                    yield from self._measure_models(client, where, rounds)

    def _measure_models(self, client, where, rounds):
        path = self.directory / "model.safetensors"

        def load_instantly():
            from instanttensor import safe_open

            with safe_open(str(path), framework="pt", device=0) as file:
                return dict(file.tensors())

        def measure(load):
            tensors = {}
            seconds = timed(lambda: tensors.update(load()))
            verify(tensors, self._job.weights)
            return seconds

        loads = {
            "kvd": lambda: kvd.torch.load_safetensors(client, path.name, device="cuda"),
            "safetensors": lambda: safetensors.torch.load_file(path, device="cuda"),
        }
        if is_installed("instanttensor"):
            loads["InstantTensor"] = load_instantly
        measurements = {system: functools.partial(measure, load) for system, load in loads.items()}
        measurements["a pinned copy"] = lambda: self._job.copy_once(to_host=False)
        yield from compare(f"Load a cached model, {where}", measurements, rounds)


def measure(directory, args):
    os.environ.update(AWS_REGION=REGION, AWS_ACCESS_KEY_ID="bench", AWS_SECRET_ACCESS_KEY="bench")
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    fsspec.config.conf["kvd"] = {"writable": RUN}
    with contextlib.ExitStack() as stack:
        bucket = stack.enter_context(s3_server("-writable", bucket="runs"))
        bucket.set_faults(**LIKE_S3)
        job = Job(args, directory, bucket)
        archive = Archive(args, job, directory / "archive", stack)
        memory = 2 * args.mib + 512
        flags = f"--store={bucket.url}", f"--store={archive.s3.url}", f"--memory={memory}MiB"
        with dev_cluster(*flags) as cluster, kvd.Client(RUN, writable=True) as job.run:
            systems = ["kvd", FSSPEC, CONNECTOR, LOCAL]
            yield from measure_saves(job, "three nodes", systems, args.rounds)
            yield from measure_cpu(job, cluster, args.rounds)
            yield from archive.measure("three nodes", args.rounds)

        del os.environ["KVD_ENDPOINTS"]
        KvdFileSystem.clear_instance_cache()
        os.environ.update(
            AWS_ENDPOINT_URL=bucket.endpoint,
            KVD_CACHE_DIR=str(directory / "cache"),
            XDG_DATA_HOME=str(directory),
        )
        with kvd.Client(RUN, writable=True) as job.run:
            yield from measure_saves(job, "no cluster", ["kvd", FSSPEC, CONNECTOR], args.rounds)
        KvdFileSystem.clear_instance_cache()
        yield from archive.measure("no cluster", args.rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu")
    parser.add_argument("--mib", type=int, default=512, help="size of the state")
    parser.add_argument("--width", type=int, default=1024, help="hidden size of the layers")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    warnings.filterwarnings("ignore", "torch.distributed is .*single process")
    warnings.filterwarnings("ignore", category=FutureWarning)

    report = describe_run()
    settings = {"size": f"{args.mib}MiB", "width": str(args.width), "rounds": str(args.rounds)}
    if args.device == "cuda":
        settings["GPU"] = torch.cuda.get_device_name()
    versions = {name: metadata.version(name) for name in PACKAGES if is_installed(name)}
    report["settings"] = settings | versions
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        report["results"] = list(measure(Path(directory), args))
    write_report(report, args.json)


if __name__ == "__main__":
    main()
