"""Compares read throughput from Python with other stores. See docs/guides/python.md.

All stores hold the same random values and are read in the same shuffled order, with default
settings. Rounds alternate between the stores, and the median round is reported. The stores named
kvd-* use a replicated namespace, and those named cache-* a cache namespace.
"""

import argparse
import contextlib
import itertools
import os
import random
import statistics
import tempfile
import time
import warnings
from pathlib import Path

from torch.utils.data import DataLoader

import stores

SMALL, LARGE = 1 << 10, 110 << 10
SINGLE, BATCH, VIEWS = "1 KiB get", "256 x 1 KiB", "64 x 110 KiB"
EPOCH, EPOCH_VIEWS = "epoch", "epoch, views"
RATIOS = [
    (SINGLE, "shm", "valkey"),
    (BATCH, "shm", "valkey"),
    (VIEWS, "shm", "valkey"),
    (EPOCH, "tcp", "valkey"),
    (EPOCH_VIEWS, "tcp", "valkey"),
    (EPOCH, "shm", "files"),
    (EPOCH_VIEWS, "shm", "files"),
]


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
    keys = sorted(data)  # unrelated to the order in which they were stored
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
    return {case: statistics.median(rates[case] for rates in rounds) for case in steps}


def report(rates, names):
    columns = SINGLE, BATCH, VIEWS, EPOCH, EPOCH_VIEWS
    print(f"\n{'values/s':10}", *(f"{column:>13}" for column in columns))
    for name in names:
        print(f"{name:10}", *(f"{rates[name, c]:13,.0f}" for c in columns if (name, c) in rates))
    print()
    for kind, (workload, transport, peer) in itertools.product(["kvd", "cache"], RATIOS):
        if (name := f"{kind}-{transport}") in names and peer in names:
            baseline = rates[peer, EPOCH if workload == EPOCH_VIEWS else workload]
            print(f"{workload:13} {name:9} / {peer:7}{rates[name, workload] / baseline:6.2f}x")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stores", nargs="+", choices=stores.ALL, default=list(stores.ALL))
    parser.add_argument("--samples", type=int, default=2048, help="number of values of each size")
    parser.add_argument("--seconds", type=float, default=0.4, help="minimum duration of a round")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    if args.samples < 256 or args.rounds < 1 or args.seconds <= 0:
        parser.error("--samples must be at least 256, and --rounds and --seconds must be positive")
    warnings.filterwarnings("ignore", "This DataLoader will create")

    small, large = generate("s", args.samples, SMALL), generate("l", args.samples, LARGE)
    with (
        tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory,
        contextlib.ExitStack() as stack,
    ):
        environment, steps = stores.Environment(stack, Path(directory), small | large), {}
        stack.callback(steps.clear)  # stops the workers
        for name in args.stores:
            print(f"loading {name}", flush=True)
            store = stores.ALL[name](environment)
            steps |= {(name, workload): step for workload, step in workloads(store, small, large)}
        os.sync()
        report(measure(steps, args), args.stores)


if __name__ == "__main__":
    main()
