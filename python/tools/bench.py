"""Compares read throughput from Python with other stores. See docs/using/datasets.md.

All stores hold the same random values and are read in the same shuffled order, with default
settings. Rounds alternate between the stores, and the median round is reported. The stores named
kvd-* use a replicated namespace, and those named cache-* a cache namespace.
"""

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import platform
import random
import re
import statistics
import subprocess
import tempfile
import time
import warnings
from importlib import metadata
from pathlib import Path

from torch.utils.data import DataLoader

import bench_listing
import stores

SMALL, LARGE = 1 << 10, 110 << 10
SINGLE, BATCH, VIEWS = "1 KiB get", "256 x 1 KiB", "64 x 110 KiB"
EPOCH, EPOCH_VIEWS = "epoch", "epoch, views"
COLUMNS = SINGLE, BATCH, VIEWS, EPOCH, EPOCH_VIEWS
PEERS = {
    "valkey": "Valkey",
    "files": "the page cache",
    "lmdb": "LMDB",
    "s3fs": "s3fs",
    "mooncake": "Mooncake Store",
}
RATIOS = [  # name, workload, store, peer
    ("1 KiB get, shm", SINGLE, "kvd-shm", "valkey"),
    ("256 x 1 KiB, shm", BATCH, "kvd-shm", "valkey"),
    ("64 x 110 KiB as views, shm", VIEWS, "kvd-shm", "valkey"),
    ("floor: 64 x 110 KiB, one thread copying", VIEWS, "memcpy", "valkey"),
    ("DataLoader epoch, TCP", EPOCH, "kvd-tcp", "valkey"),
    ("DataLoader epoch with views, TCP", EPOCH_VIEWS, "kvd-tcp", "valkey"),
    ("DataLoader epoch, shm", EPOCH, "kvd-shm", "files"),
    ("floor: DataLoader epoch, copies only", EPOCH, "memcpy", "files"),
    ("DataLoader epoch with views, shm", EPOCH_VIEWS, "kvd-shm", "files"),
    ("DataLoader epoch, cache namespace, TCP", EPOCH, "cache-tcp", "valkey"),
    ("DataLoader epoch, cache namespace, shm", EPOCH, "cache-shm", "files"),
    ("1 KiB get, shm", SINGLE, "kvd-shm", "files"),
    ("DataLoader epoch, shm", EPOCH, "kvd-shm", "lmdb"),
    ("DataLoader epoch, TCP", EPOCH, "kvd-tcp", "mooncake"),
    ("DataLoader epoch, TCP", EPOCH, "kvd-tcp", "s3fs"),
]
PACKAGES = "torch", "redis", "hiredis", "lmdb", "s3fs", "mooncake-transfer-engine-non-cuda"


def generate(prefix, count, size):
    keys = [f"{prefix}{i:08}" for i in range(count)]
    random.Random(0).shuffle(keys)
    return {key: os.urandom(size - len(key)) + key.encode() for key in keys}


def check(key, value):
    """A minimal transform, so that an epoch measures only loading."""
    if value[-len(key) :] != key.encode():
        raise ValueError(f"wrong value for {key}")
    return len(value)


def batches(data, size):
    keys = sorted(data)  # read in a different order than the keys were written
    return [keys[i : i + size] for i in range(0, len(keys) - size + 1, size)]


def calls(read, arguments, values_per_call):
    """Return a function that makes one call and returns the number of values read."""
    arguments = itertools.cycle(arguments)
    return lambda: read(next(arguments)) and values_per_call


def epochs(store, keys, views):
    loader = DataLoader(
        store.dataset(keys, check, views),
        batch_size=64,
        shuffle=True,
        collate_fn=len,
        num_workers=4,
        persistent_workers=True,
        multiprocessing_context=store.start_method,
    )
    return lambda: sum(loader)


def workloads(store, small, large):
    if isinstance(store, stores.S3):
        yield EPOCH, epochs(store, store.keys, views=False)
        return
    for data in small, large:  # verify every byte, which also warms the caches
        for keys in batches(data, 64):
            if list(map(bytes, store.get_views(keys))) != [data[key] for key in keys]:
                raise ValueError(f"{store} returned wrong values")
    yield SINGLE, calls(store.get, sorted(small), 1)
    yield BATCH, calls(store.get_many, batches(small, 256), 256)
    yield VIEWS, calls(store.get_views, batches(large, 64), 64)
    yield EPOCH, epochs(store, list(large), views=False)
    if isinstance(store, stores.Kvd):
        yield EPOCH_VIEWS, epochs(store, list(large), views=True)


def rate(step, seconds):
    count, start = 0, time.perf_counter()
    while (elapsed := time.perf_counter() - start) < seconds:
        count += step()
    return count / elapsed


def measure(steps, args):
    for step in steps.values():
        step()
    rounds = [
        {case: rate(step, args.seconds) for case, step in steps.items()} for _ in range(args.rounds)
    ]
    return {case: [rates[case] for rates in rounds] for case in steps}


def ratios(rates):
    """Compare the stores round by round, so that slow changes in machine speed cancel out."""
    for name, workload, store, peer in RATIOS:
        baseline = rates.get((peer, EPOCH if workload == EPOCH_VIEWS else workload))
        if baseline and (store, workload) in rates:
            rounds = [a / b for a, b in zip(rates[store, workload], baseline, strict=True)]
            yield {
                "name": name,
                "value": statistics.median(rounds),
                "unit": f"of {PEERS[peer]}",
                "range": [min(rounds), max(rounds)],
            }


def source_commit():
    """Return the commit of the working tree, like sourceCommit in bench/machine.go."""

    def git(*args):
        root = Path(__file__).parents[2]
        return subprocess.check_output(["git", *args], cwd=root, text=True).strip()

    try:
        changes = git("status", "--porcelain", "--untracked-files=no", ":!docs", ":!README.md")
        return git("rev-parse", "--short=12", "HEAD") + ("+dirty" if changes else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def describe_run():
    """Return the fields of a report that say when, on what code and where it was measured."""
    cpu = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "commit": source_commit(),
        "machine": {
            "cpu": cpu[1] if cpu else "unknown",
            "cores": len(os.sched_getaffinity(0)),
            "os": platform.freedesktop_os_release()["PRETTY_NAME"],
        },
    }


def make_report(rates, args, versions):
    """Return the results in the JSON format of the Go benchmarks in bench/."""
    settings = {name: str(getattr(args, name)) for name in ("samples", "seconds", "rounds")}
    settings |= {"shards": str(stores.SHARDS), "python": platform.python_version()}
    packages = {name: metadata.version(name) for name in PACKAGES}
    rounded = {case: round(statistics.median(rounds)) for case, rounds in rates.items()}
    return {
        "settings": settings | versions | packages,
        "columns": ["store", *COLUMNS],
        "rows": [[store, *(rounded.get((store, c)) for c in COLUMNS)] for store in args.stores],
        "results": list(ratios(rates)),
        "notes": [
            "Rates are values per second. An epoch reads 110 KiB samples with 4 workers.",
            "kvd-* is a replicated namespace and cache-* a cache namespace.",
            f"s3fs reads only {stores.S3.samples} samples per epoch, from SeaweedFS.",
        ],
        "failures": [],
    }


def print_report(report):
    print(f"\n{'values/s':10}", *(f"{column:>13}" for column in COLUMNS))
    for store, *rates in report["rows"]:
        print(f"{store:10}", *(" " * 13 if rate is None else f"{rate:13,}" for rate in rates))
    print()
    for result in report["results"]:
        print("{name:40} {value:6.2f} {unit}".format(**result))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stores", nargs="+", choices=stores.ALL, default=list(stores.ALL))
    parser.add_argument("--samples", type=int, default=2048, help="number of values of each size")
    parser.add_argument("--seconds", type=float, default=0.1, help="minimum duration of a round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--keys", type=int, default=bench_listing.MANY_KEYS, help="size of the largest dataset"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    if args.samples < 256 or args.rounds < 1 or args.seconds <= 0:
        parser.error("--samples must be at least 256, and --rounds and --seconds must be positive")
    if args.keys < bench_listing.FEW_KEYS:
        parser.error(f"--keys must be at least {bench_listing.FEW_KEYS}")
    warnings.filterwarnings("ignore", "This DataLoader will create")
    multiprocessing.set_forkserver_preload(["torch", "s3fs", "redis"])

    run = describe_run()  # now, because the tree may change during the run
    print(f"listing {args.keys:,} keys", flush=True)
    listing_results = bench_listing.measure(args.keys)

    small, large = generate("s", args.samples, SMALL), generate("l", args.samples, LARGE)
    with (
        tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory,
        contextlib.ExitStack() as servers,
        contextlib.ExitStack() as workers,
    ):
        environment, steps = stores.Environment(servers, Path(directory), small, large), {}
        # Workers must stop first, because a Mooncake client cannot exit without its master.
        workers.callback(steps.clear)
        if "s3fs" in args.stores:
            environment.start_s3()  # it starts slowly, so load the other stores meanwhile
        for name in args.stores:
            print(f"loading {name}", flush=True)
            store = stores.ALL[name](environment)
            steps |= {(name, workload): step for workload, step in workloads(store, small, large)}
        os.sync()
        print("measuring", flush=True)
        report = run | make_report(measure(steps, args), args, environment.versions)
        report["results"] += listing_results
        print_report(report)
        if args.json:
            args.json.write_text(json.dumps(report, indent=2) + "\n")


if __name__ == "__main__":
    main()
