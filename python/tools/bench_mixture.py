"""Compares a 3:1 mixture of two URLs with one dataset of the same files."""

import statistics
import tempfile
import time
from pathlib import Path

from cluster import dev_cluster, s3_server
from kvd.torch import DataLoader, Mixture, TokenDataset

ROUNDS, BATCH_SIZE, WORKERS = 5, 32, 2
CACHE_SIZE = 256 << 20
SMALL_CACHE = "--nodes=1", "--node-arg=--arena-size=128MiB", "--node-arg=--disk-cache=256MiB"


def make_dataset(bucket, name, size, sample_size, is_mixed):
    """Write 16 files of `size` bytes in all, and return their dataset."""
    for number in range(16):
        path = bucket / name / ("web" if number < 12 else "code") / f"{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            file.truncate(size // 16)
    url, options = f"s3://bucket/{name}", {"length": sample_size // 4, "dtype": "uint32"}
    if not is_mixed:
        return TokenDataset(url, **options)
    return Mixture([TokenDataset(f"{url}/{part}", **options) for part in ("web", "code")], [3, 1])


def load(dataset, **options):
    options |= {"persistent_workers": True, "multiprocessing_context": "fork", "collate_fn": len}
    return DataLoader(dataset, BATCH_SIZE, shuffle=True, num_workers=WORKERS, **options)


def rate(loader, epochs):
    start = time.perf_counter()
    return sum(sum(loader) for _ in range(epochs)) / (time.perf_counter() - start)


def compare_rates(bucket):
    rates = {"cold": ([], []), "cached": ([], [])}
    for number in range(ROUNDS):
        for is_mixed in False, True:
            loader = load(make_dataset(bucket, f"{number}-{is_mixed}", 64 << 20, 4096, is_mixed))
            rates["cold"][is_mixed].append(rate(loader, 1))
            rates["cached"][is_mixed].append(rate(loader, 3))
    for name, (single, mixed) in rates.items():
        ratios = sorted(a / b for a, b in zip(mixed, single, strict=True))
        print(
            f"{name}: {statistics.median(mixed):,.0f} samples/s, {statistics.median(ratios):.2f} "
            f"of one dataset ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        )


def count_fetches(bucket, s3):
    size = 4 * CACHE_SIZE
    loader = load(make_dataset(bucket, "large", size, 64 << 10, True), window=CACHE_SIZE // 3)
    for epoch in range(2):
        before = s3.counts()["Bytes"]
        sum(loader)
        fetched = (s3.counts()["Bytes"] - before) / size
        print(f"epoch {epoch} at 4 times the cache: {fetched:.2f} bytes fetched per byte used")


def main():
    with (
        tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory,
        s3_server("-dir", directory, "-latency=20ms") as s3,
    ):
        with dev_cluster(f"--store={s3.url}"):
            compare_rates(Path(directory))
        with dev_cluster(f"--store={s3.url}", *SMALL_CACHE):
            count_fetches(Path(directory), s3)


if __name__ == "__main__":
    main()
