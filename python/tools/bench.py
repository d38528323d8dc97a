"""Compares kvd's data loader with others, and starts a dataset of a billion samples.

Each loader has the same samples in its own format, and default settings apart from shuffling. A
first epoch fills its cache and shows how it shuffles. Then rounds of epochs alternate between the
loaders. The results have the format of Report in bench/internal/harness.
"""

import argparse
import functools
import gc
import io
import itertools
import multiprocessing
import os
import random
import re
import statistics
import tarfile
import tempfile
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from importlib import metadata
from pathlib import Path

from torch.utils.data import DataLoader, IterableDataset, Subset

import kvd
import kvd.index
import kvd.torch
from cluster import dev_cluster, s3_server
from harness import LIKE_S3, describe_run, result, write_report

SAMPLE_SIZE, FILES, BATCH_SIZE, WORKERS = 110 << 10, 32, 64, 4
TOKEN_FILES, TOKEN_FILE_SIZE, TOKEN_LENGTH, TOKEN_BATCH_SIZE = 4096, 1 << 30, 2048, 32
BUCKET = "s3://bucket"
PACKAGES = "torch", "webdataset", "litdata", "mosaicml-streaming", "lmdb", "s3torchconnector"
# Without read-ahead, each sample takes a round trip, so the first epochs read only this many keys.
FEW_KEYS = 1024


def make_sample(number):
    """Return a sample whose image ends in its number, so that a reader can check it cheaply."""
    image = random.Random(number).randbytes(SAMPLE_SIZE - 8) + number.to_bytes(8, "big")
    return {"jpg": image, "cls": b"%d" % number}


def number_of(sample):
    image = sample["jpg"]
    if len(image) != SAMPLE_SIZE or int.from_bytes(image[-8:], "big") != int(sample["cls"]):
        raise ValueError(f"wrong image in sample {sample['cls']}")
    return int(sample["cls"])


def number_of_object(key, data):
    return number_of({"jpg": data, "cls": key.rpartition("/")[2]})


def numbers_of(samples):
    return list(map(number_of, samples))


def load(dataset, collate, loader=DataLoader, **options):
    options |= {"num_workers": WORKERS, "persistent_workers": True, "collate_fn": collate}
    return loader(dataset, batch_size=BATCH_SIZE, multiprocessing_context="fork", **options)


class LocalDataset:
    """A typical map-style dataset, which calls `read` with the key of one sample at a time."""

    def __init__(self, read, samples):
        self._read = read
        self._samples = samples

    def __len__(self):
        return self._samples

    def __getitem__(self, number):
        key = f"{number:08}"
        return number_of_object(key, self._read(key))


class TarStreams(IterableDataset):
    """The samples of the tar files that another dataset yields, in their order."""

    def __init__(self, files):
        self._files = files

    def __iter__(self):
        for file in self._files:
            with tarfile.open(fileobj=io.BytesIO(file.read())) as tar:
                for _, members in itertools.groupby(tar, lambda m: m.name.partition(".")[0]):
                    yield {m.name.partition(".")[2]: tar.extractfile(m).read() for m in members}


def connector_options():
    from s3torchconnector import S3ClientConfig

    return {
        "region": os.environ["AWS_REGION"],
        "endpoint": os.environ["AWS_ENDPOINT_URL"],
        "s3client_config": S3ClientConfig(force_path_style=True),
    }


class Loaders:
    """Each public method stores the samples in a loader's format, and returns that loader."""

    def __init__(self, directory, samples):
        self._bucket = directory / "bucket"
        self._local = directory / "local"
        self._samples = samples
        self._per_file = samples // FILES

    def _write_tars(self):
        """Return the paths of the tar files, which the first call writes."""
        import webdataset

        directory = self._bucket / "tar"
        pattern = str(directory / "%04d.tar")
        if not directory.exists():
            directory.mkdir()
            with webdataset.ShardWriter(pattern, self._per_file, verbose=0) as writer:
                for number in range(self._samples):
                    writer.write({"__key__": f"{number:08}", **make_sample(number)})
        return [pattern % number for number in range(FILES)]

    def _write_objects(self):
        """Return a directory with one file per sample, which the first call writes."""
        directory = self._bucket / "objects"
        if not directory.exists():
            directory.mkdir()
            for number in range(self._samples):
                (directory / f"{number:08}").write_bytes(make_sample(number)["jpg"])
        return directory

    def kvd_tar(self):
        self._write_tars()
        url, index = f"{BUCKET}/tar", f"file://{self._local}/index"
        kvd.index.main([url, index])
        dataset = kvd.torch.TarDataset(url, transform=number_of, index=index)
        return load(dataset, list, kvd.torch.DataLoader, shuffle=True)

    def kvd_objects(self):
        self._write_objects()
        dataset = kvd.torch.Dataset(f"{BUCKET}/objects", transform=number_of_object)
        return load(dataset, list, kvd.torch.DataLoader, shuffle=True)

    def kvd_few_objects(self):
        dataset = Subset(self.kvd_objects().dataset, range(min(FEW_KEYS, self._samples)))
        return load(dataset, list, kvd.torch.DataLoader, shuffle=True)

    def connector_few_objects(self):
        from s3torchconnector import S3MapDataset

        def decode(file):
            return number_of_object(file.key, file.read())

        self._write_objects()
        url = f"{BUCKET}/objects/"
        dataset = S3MapDataset.from_prefix(url, transform=decode, **connector_options())
        return load(Subset(dataset, range(min(FEW_KEYS, len(dataset)))), list, shuffle=True)

    def connector_tar(self):
        from s3torchconnector import S3IterableDataset

        self._write_tars()
        url = f"{BUCKET}/tar/"
        files = S3IterableDataset.from_prefix(url, enable_sharding=True, **connector_options())
        return load(TarStreams(files), numbers_of)

    def files(self):
        directory = self._write_objects()

        def read(key):
            with open(f"{directory}/{key}", "rb") as file:
                return file.read()

        return load(LocalDataset(read, self._samples), list, shuffle=True)

    def lmdb(self):
        import lmdb

        size = 2 * self._samples * SAMPLE_SIZE
        database = lmdb.open(str(self._local / "lmdb"), map_size=size, lock=False)
        with database.begin(write=True) as writer:
            for path in sorted(self._write_objects().iterdir()):
                writer.put(path.name.encode(), path.read_bytes())
        reader = database.begin()
        dataset = LocalDataset(lambda key: reader.get(key.encode()), self._samples)
        return load(dataset, list, shuffle=True)

    def webdataset(self):
        import webdataset

        dataset = webdataset.WebDataset(self._write_tars(), shardshuffle=FILES).shuffle(1000)
        return load(dataset, numbers_of)

    def litdata(self):
        import litdata
        from litdata.streaming import Cache, downloader

        downloader._OBSTORE_CLIENT_OPTIONS["allow_http"] = True  # it has no setting for this
        writer = Cache(str(self._bucket / "litdata"), chunk_size=self._per_file)
        for number in range(self._samples):
            writer[number] = make_sample(number)
        writer.done()
        writer.merge()
        dataset = litdata.StreamingDataset(
            f"{BUCKET}/litdata",
            cache_dir=str(self._local / "litdata"),
            max_cache_size="100GB",  # the default is next to nothing if just over 50 GB are free
            shuffle=True,
        )
        return load(dataset, numbers_of, litdata.StreamingDataLoader)

    def mosaicml(self):
        import streaming

        columns = {"jpg": "bytes", "cls": "bytes"}
        limit = self._per_file * (SAMPLE_SIZE + 64)
        out = str(self._bucket / "mds")
        with streaming.MDSWriter(out=out, columns=columns, size_limit=limit) as writer:
            for number in range(self._samples):
                writer.write(make_sample(number))
        places = {"remote": f"{BUCKET}/mds", "local": str(self._local / "mds")}
        dataset = streaming.StreamingDataset(**places, shuffle=True, batch_size=BATCH_SIZE)
        # The workers would otherwise share the connection that has read the dataset's index.
        dataset.streams[0]._downloader.clean_up()
        return load(dataset, numbers_of)


PACKED, SEPARATE = "Cached epoch, many samples per file", "Cached epoch, one key per sample"
TASKS = {
    PACKED: {
        "kvd": Loaders.kvd_tar,
        "LitData": Loaders.litdata,
        "MosaicML Streaming": Loaders.mosaicml,
        "WebDataset": Loaders.webdataset,
    },
    SEPARATE: {"kvd": Loaders.kvd_objects, "LMDB": Loaders.lmdb, "the page cache": Loaders.files},
}


def files_per_batch(batches, samples):
    """Return the mean number of files that a batch draws on, if consecutive samples share one."""
    return statistics.mean(len({n * FILES // samples for n in batch}) for batch in batches)


def rate(loader, seconds):
    """Read whole epochs for at least some seconds, and return the samples per second."""
    # The machine may have dropped this loader's files from the page cache while the others ran.
    for _ in loader:
        pass
    samples, start = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - start) < seconds:
        samples += sum(map(len, loader))
    return samples / elapsed


def compare(task, factory, args):
    """Return the results of a task's loaders."""
    loaders, mixing = {}, []
    for system, make in TASKS[task].items():
        print(f"{task}: preparing {system}", flush=True)
        loaders[system] = make(factory)
        batches = list(loaders[system])
        if sorted(itertools.chain(*batches)) != list(range(args.samples)):
            raise ValueError(f"{system} did not return each sample once")
        if task == PACKED:
            files = files_per_batch(batches, args.samples)
            mixing.append(result("Files that a batch draws on", system, "files", files))
    os.sync()
    order = list(loaders)
    rates = {system: [] for system in order}
    for _ in range(args.rounds):
        for system in order:
            rates[system].append(rate(loaders[system], args.seconds))
        order.reverse()
    return [result(task, system, "samples/s", *rates[system]) for system in rates] + mixing


def time_epoch(loader):
    """Read one epoch, including the start of the workers, and return the samples per second."""
    start = time.perf_counter()
    numbers = list(itertools.chain(*loader))
    elapsed = time.perf_counter() - start
    if sorted(numbers) != list(range(len(numbers))):
        raise ValueError("a loader did not return each sample once")
    return len(numbers) / elapsed


def compare_new_jobs(layout, ours, connector, evict, rounds):
    """Compare a new job's first epoch with that of s3torchconnector, which has no cache."""
    print(f"New job, {layout}", flush=True)
    cold, cached, direct = [], [], []
    for _ in range(rounds):
        gc.collect()  # stops earlier loaders, which read ahead into their next epoch
        evict()
        cold.append(time_epoch(ours()))
        cached.append(time_epoch(ours()))
        direct.append(time_epoch(connector()))
    for cache, rates in ("cold", cold), ("cached", cached):
        task = f"New job, {cache}, {layout}"
        yield result(task, "kvd", "samples/s", *rates)
        yield result(task, "s3torchconnector", "samples/s", *direct)


def measure_loaders(directory, args):
    (directory / "bucket").mkdir()
    (directory / "local").mkdir()
    with s3_server("-dir", directory / "bucket") as s3:
        os.environ.update(
            AWS_ENDPOINT_URL=s3.endpoint,
            S3_ENDPOINT_URL=s3.endpoint,
            AWS_REGION="us-east-1",
            AWS_ACCESS_KEY_ID="bench",
            AWS_SECRET_ACCESS_KEY="bench",
        )
        factory = Loaders(directory, args.samples)
        with dev_cluster(f"--store={s3.url}", f"--store=file://{directory}/local") as cluster:
            results = compare(PACKED, factory, args) + compare(SEPARATE, factory, args)
            s3.set_faults(**LIKE_S3)
            evict = functools.partial(cluster.kvctl, "evict", BUCKET)
            layouts = {
                "many samples per file": (factory.kvd_tar, factory.connector_tar),
                "one key per sample": (factory.kvd_few_objects, factory.connector_few_objects),
            }
            for layout, loaders in layouts.items():
                results += compare_new_jobs(layout, *loaders, evict, args.rounds)
            gc.collect()  # stops the workers before the servers
            return results


def peak_mib():
    kib = re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]
    return int(kib) / 1024


def first_batch(url):
    """Return the samples, seconds and peak added MiB of a new rank's way to its first batch."""
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before, start = peak_mib(), time.perf_counter()
    dataset = kvd.torch.TokenDataset(kvd.Client(url), length=TOKEN_LENGTH, dtype="uint16")
    next(iter(kvd.torch.DataLoader(dataset, TOKEN_BATCH_SIZE, shuffle=True)))
    return len(dataset), time.perf_counter() - start, peak_mib() - before


def measure_start(directory):
    directory.mkdir()
    for number in range(TOKEN_FILES):
        with open(directory / f"{number:04}.bin", "wb") as file:
            file.truncate(TOKEN_FILE_SIZE)
    with dev_cluster():
        url = f"file://{directory}"
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as rank:
            samples, seconds, mib = rank.submit(first_batch, url).result()
    task = f"First batch of {samples:,} samples"
    return [result(task, "kvd", "s", seconds), result(f"{task}: added memory", "kvd", "MiB", mib)]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=4096)
    parser.add_argument("--seconds", type=float, default=1, help="minimum duration of a round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    unit = BATCH_SIZE * WORKERS
    if args.samples < unit or args.samples % unit or args.rounds < 1 or args.seconds <= 0:
        parser.error(f"--samples must be a multiple of {unit}, and all flags must be positive")
    warnings.filterwarnings("ignore", "This DataLoader will create")

    report = describe_run()  # now, because the tree may change during the run
    settings = {name: str(getattr(args, name)) for name in ("samples", "seconds", "rounds")}
    report["settings"] = settings | {name: metadata.version(name) for name in PACKAGES}
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        start = measure_start(Path(directory, "tokens"))
        report["results"] = measure_loaders(Path(directory), args) + start
    write_report(report, args.json)


if __name__ == "__main__":
    main()
