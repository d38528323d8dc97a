"""Measures how the cost of a dataset grows with the number of its keys. bench.py includes it.

The origin has 1,000 class directories, which are links to one directory of tiny files.
"""

import argparse
import itertools
import statistics
import tempfile
import time
from pathlib import Path

import kvd
import kvd.torch
from cluster import dev_cluster

CLASSES, FEW_KEYS, MANY_KEYS = 1000, 10_000, 10_000_000
ROUNDS, BATCHES, BATCH_SIZE = 9, 40, 256
NAMESPACE = "images"

# Clients with equal settings share their cache of the listing.
unique_timeouts = itertools.count(100)


def write_classes(root, keys):
    first = root / "n0000"
    first.mkdir(parents=True)
    for number in range(keys // CLASSES):
        (first / f"{number:08}.jpg").write_bytes(b"image")
    for number in range(1, CLASSES):
        (root / f"n{number:04}").symlink_to(first.name)


def build_seconds(build, prefix):
    """Return the time to create a dataset with a client that has read nothing yet."""
    with kvd.Client(NAMESPACE, timeout=next(unique_timeouts)) as client:
        start = time.perf_counter()
        build(client, prefix)
        return time.perf_counter() - start


def compare_builds(build):
    """Return the median seconds for few keys and for many."""
    rounds = [(build_seconds(build, "few/"), build_seconds(build, "many/")) for _ in range(ROUNDS)]
    return map(statistics.median, zip(*rounds, strict=True))


def resident_mib(pid="self", fields=("RssAnon:", "RssShmem:")):
    """Return a process's memory, including what it has inherited but not its code."""
    lines = map(str.split, Path(f"/proc/{pid}/status").read_text().splitlines())
    return sum(int(line[1]) for line in lines if line[0] in fields) / 1024


def worker_mib(dataset):
    """Return the most memory that a worker uses at the start of a shuffled epoch."""
    loader = kvd.torch.DataLoader(
        dataset,
        BATCH_SIZE,
        shuffle=True,
        collate_fn=lambda _: resident_mib(),
        num_workers=2,
        multiprocessing_context="fork",
    )
    return max(itertools.islice(loader, BATCHES))


def cost(name, value, unit):
    return {"name": name, "value": value, "unit": unit, "cost": True}


def measure(keys):
    """Return results in the format of the Go benchmarks in bench/."""
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        write_classes(Path(directory, "few"), FEW_KEYS)
        write_classes(Path(directory, "many"), keys)
        with dev_cluster(f"--store=file://{directory}") as cluster:
            cluster.kvctl("namespace", "create", NAMESPACE, "--origin", f"file://{directory}")
            with kvd.Client(NAMESPACE) as client:
                client.refresh("few/")
                return list(measure_listed(client, client.refresh("many/").objects))


def measure_listed(client, keys):
    baseline = worker_mib(range(keys))
    used = worker_mib(kvd.torch.Dataset(client, "many/"))
    yield cost(f"Dataset of {keys:,} keys: memory per worker", used - baseline, "MiB")
    agent = resident_mib(client.stats().agent_pid, ["RssAnon:"])
    yield cost(f"Dataset of {keys:,} keys: memory of the agent", agent, "MiB")

    def all_files(client, prefix):
        return kvd.torch.ImageFolder(client, prefix, all_files=True)

    for name, build in ("Dataset", kvd.torch.Dataset), ("ImageFolder(all_files=True)", all_files):
        few, many = compare_builds(build)
        name = f"{name} of {keys:,} keys: time to create"
        yield cost(name, many * 1000, "ms")
        yield cost(name, many / few, f"of {FEW_KEYS:,} keys")
    seconds = build_seconds(kvd.torch.ImageFolder, "many/")
    yield cost(f"ImageFolder of {keys:,} keys: time to create", seconds, "s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=MANY_KEYS)
    for result in measure(parser.parse_args().keys):
        print("{name:65} {value:8.2f} {unit}".format(**result))
