"""Compares loaders of files that hold many samples, and starts a dataset of a billion samples.

Each loader has the same samples in the same number of files, in its own format, and has default
settings apart from shuffling. It reads one epoch from an S3 server, which shows the bytes that it
fetches and how it shuffles. Then rounds of cached epochs alternate between the loaders.
"""

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import random
import statistics
import tempfile
import time
import warnings
from concurrent.futures import ProcessPoolExecutor
from importlib import metadata
from pathlib import Path

from torch.utils.data import DataLoader

import kvd
import kvd.index
import kvd.torch
from bench import describe_run, measure
from bench_listing import cost, resident_mib
from cluster import dev_cluster, s3_server

SAMPLE_SIZE, FILES, BATCH_SIZE, WORKERS = 110 << 10, 32, 64, 4
TOKEN_FILES, TOKEN_FILE_SIZE, TOKEN_LENGTH, TOKEN_BATCH_SIZE = 4096, 1 << 30, 2048, 32
BUCKET = "s3://bucket"
PACKAGES = "torch", "webdataset", "litdata", "mosaicml-streaming"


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


class Loaders:
    """Each public method stores the samples in a loader's format, and returns that loader."""

    def __init__(self, directory, cluster, samples):
        self._bucket = directory / "bucket"
        self._local = directory / "local"
        self._cluster = cluster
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

    def kvd_tar(self):
        self._write_tars()
        index = f"file://{self._local}/index"
        kvd.index.main([BUCKET, index, "--prefix=tar/"])
        client = kvd.Client(BUCKET, transport="shm")
        self._cluster.kvctl("evict", f"{BUCKET}/tar/")  # indexing has cached the files
        dataset = kvd.torch.TarDataset(client, "tar/", number_of, index=index)
        return load(dataset, list, kvd.torch.DataLoader, shuffle=True)

    def kvd_objects(self):
        (self._bucket / "objects").mkdir()
        for number in range(self._samples):
            (self._bucket / f"objects/{number:08}").write_bytes(make_sample(number)["jpg"])
        client = kvd.Client(BUCKET, transport="shm")
        dataset = kvd.torch.Dataset(client, "objects/", number_of_object)
        return load(dataset, list, kvd.torch.DataLoader, shuffle=True)

    def webdataset_in_order(self):
        import webdataset

        return load(webdataset.WebDataset(self._write_tars(), shardshuffle=False), numbers_of)

    def webdataset_shuffled(self):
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
            f"{BUCKET}/litdata", cache_dir=str(self._local / "litdata"), shuffle=True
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


KVD = "kvd, tar files"
LOADERS = {
    KVD: Loaders.kvd_tar,
    "kvd, one object per sample": Loaders.kvd_objects,
    "WebDataset, local files in order": Loaders.webdataset_in_order,
    "WebDataset, local files shuffled": Loaders.webdataset_shuffled,
    "LitData": Loaders.litdata,
    "MosaicML Streaming": Loaders.mosaicml,
}


def files_per_batch(batches, samples):
    """Return the mean number of files that a batch draws on, if consecutive samples share one."""
    return statistics.mean(len({n * FILES // samples for n in batch}) for batch in batches)


def first_epoch(name, loader, s3, samples):
    """Return the bytes fetched per byte of samples, and the files per batch."""
    before = s3.counts()["Bytes"]
    batches = list(loader)
    if sorted(itertools.chain(*batches)) != list(range(samples)):
        raise ValueError(f"{name} did not return each sample once")
    fetched = (s3.counts()["Bytes"] - before) / (samples * SAMPLE_SIZE)
    return fetched or None, files_per_batch(batches, samples)


def epochs(loader):
    """Return a function that reads the next epoch, and returns its number of samples."""
    return lambda: sum(map(len, loader))


def first_batch(url):
    """Return the samples, seconds and peak added MiB of a new rank's way to its first batch."""
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before, start = resident_mib(fields=["VmHWM:"]), time.perf_counter()
    dataset = kvd.torch.TokenDataset(kvd.Client(url), length=TOKEN_LENGTH, dtype="uint16")
    next(iter(kvd.torch.DataLoader(dataset, TOKEN_BATCH_SIZE, shuffle=True)))
    return len(dataset), time.perf_counter() - start, resident_mib(fields=["VmHWM:"]) - before


def measure_start(directory):
    directory.mkdir()
    for number in range(TOKEN_FILES):
        with open(directory / f"{number:04}.bin", "wb") as file:
            file.truncate(TOKEN_FILE_SIZE)
    with dev_cluster():
        url = f"file://{directory}"
        with kvd.Client(url) as client:
            client.refresh()
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as rank:
            samples, seconds, mib = rank.submit(first_batch, url).result()
    name = f"TokenDataset of {samples:,} samples"
    return [
        cost(f"{name}: time to the first batch", seconds, "s"),
        cost(f"{name}: added memory of a rank", mib, "MiB"),
    ]


def measure_loaders(directory, args):
    """Return the results of `first_epoch`, and the rate of each round, by loader."""
    (directory / "bucket").mkdir()
    (directory / "local").mkdir()
    with contextlib.ExitStack() as stack:
        s3 = stack.enter_context(s3_server("-dir", directory / "bucket"))
        os.environ.update(
            AWS_ENDPOINT_URL=s3.endpoint,
            S3_ENDPOINT_URL=s3.endpoint,
            AWS_REGION="us-east-1",
            AWS_ACCESS_KEY_ID="bench",
            AWS_SECRET_ACCESS_KEY="bench",
        )
        stores = f"--store={s3.url}", f"--store=file://{directory}/local"
        cluster = stack.enter_context(dev_cluster(*stores))
        loaders, firsts, steps = Loaders(directory, cluster, args.samples), {}, {}
        stack.callback(steps.clear)  # the workers stop before the servers
        for name, make in LOADERS.items():
            if name != KVD and args.only not in name:
                continue
            print(f"loading {name}", flush=True)
            loader = make(loaders)
            firsts[name] = first_epoch(name, loader, s3, args.samples)
            steps[name] = epochs(loader)
        del loader
        os.sync()
        print("measuring", flush=True)
        return firsts, measure(steps, args)


def ratios(rates):
    """Compare the loaders round by round, so that slow changes in machine speed cancel out."""
    for peer in rates:
        if peer != KVD:
            rounds = [a / b for a, b in zip(rates[KVD], rates[peer], strict=True)]
            yield {
                "name": "cached epoch of tar files, fully shuffled",
                "value": statistics.median(rounds),
                "unit": f"of {peer}",
                "range": [min(rounds), max(rounds)],
            }


def make_report(firsts, rates, args):
    """Return the results in the JSON format of the Go benchmarks in bench/."""
    settings = {name: str(getattr(args, name)) for name in ("samples", "seconds", "rounds")}
    rows = [[name, round(statistics.median(rates[name])), *firsts[name]] for name in rates]
    ideal = FILES * (1 - (1 - 1 / FILES) ** BATCH_SIZE)
    installed = [name for name in PACKAGES if any(metadata.distributions(name=name))]
    return {
        "settings": settings | {name: metadata.version(name) for name in installed},
        "columns": ["Loader", "Cached samples/s", "Bytes from the bucket", "Files per batch"],
        "rows": rows,
        "results": list(ratios(rates)),
        "notes": [
            f"{WORKERS} workers read {args.samples:,} samples of 110 KiB in {FILES} files.",
            "Bytes from the bucket are those of the first epoch, per byte of samples.",
            f"In a random order, a batch of {BATCH_SIZE} draws on about {ideal:.0f} of the files.",
        ],
        "failures": [],
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=int, default=8192)
    parser.add_argument("--seconds", type=float, default=1, help="minimum duration of a round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--only", default="", metavar="TEXT", help="compare only with loaders whose name has TEXT"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    unit = BATCH_SIZE * WORKERS
    if args.samples < unit or args.samples % unit or args.rounds < 1 or args.seconds <= 0:
        parser.error(f"--samples must be a multiple of {unit}, and all flags must be positive")
    if not any(args.only in name for name in LOADERS):
        parser.error(f"--only must be a part of one of these names: {'; '.join(LOADERS)}")
    warnings.filterwarnings("ignore", "This DataLoader will create")

    run = describe_run()  # now, because the tree may change during the run
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        start = [] if args.only else measure_start(Path(directory, "tokens"))
        report = run | make_report(*measure_loaders(Path(directory), args), args)
    report["results"] += start

    print(f"\n{'':34}", *(f"{column:>22}" for column in report["columns"][1:]))
    for name, rate, fetched, files in report["rows"]:
        print(f"{name:34} {rate:22,} {fetched or 0:22.3f} {files:22.1f}")
    print()
    for result in report["results"]:
        print("{name:65} {value:6.2f} {unit}".format(**result))
    if args.json:
        args.json.write_text(json.dumps(report, indent=2) + "\n")


if __name__ == "__main__":
    main()
