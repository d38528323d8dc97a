"""Measures what unpacking Parquet costs, and compares reading the copies with streaming the files.

The text is this repository's documentation. A file has each part of it once, so it compresses as
prose does. Images are random bytes, since JPEG hardly compresses, and tokens follow Zipf's law.
Results are as in bench.py.
"""

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from importlib import metadata
from pathlib import Path

import datasets
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from torch.utils.data import DataLoader

import kvd.index
import kvd.torch
from bench import BATCH_SIZE
from cluster import cpu_seconds, dev_cluster
from harness import describe_run, result, write_report

TEXT_SIZES = {"2 KiB of text": 2048, "200 bytes of text": 200}
FILES, GROUP_ROWS, IMAGE_SIZE = 4, 1000, 110 << 10
TOKENS, VOCABULARY = 2048, 50_257
PACKAGES = "torch", "pyarrow", "datasets"
PRINT_WORKER_KIB = """
import resource, kvd.index
kvd.index.main()
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""


def text_table(size):
    """Return rows like those of a corpus from the web."""
    pages = sorted((Path(__file__).resolve().parents[2] / "docs").rglob("*.md"))
    text = "".join(page.read_text() for page in pages)
    rng = random.Random(size)
    rows = [
        {
            "text": text[start : start + size],
            "id": rng.randbytes(16).hex(),
            "url": f"https://example.com/{start}",
            "language": "en",
            "score": rng.random(),
        }
        for start in range(0, len(text) - size, size)
    ]
    rng.shuffle(rows)
    return pa.Table.from_pylist(rows)


def image_table(rows, size):
    rng = random.Random(size)
    images = [{"bytes": rng.randbytes(size), "path": f"{number}.jpg"} for number in range(rows)]
    return pa.table({"image": images, "label": range(rows)})


def token_table(rows):
    weights = 1 / np.arange(1, VOCABULARY + 1)
    rng = np.random.default_rng(1)
    tokens = rng.choice(rng.permutation(VOCABULARY), (rows, TOKENS), p=weights / weights.sum())
    return pa.table({"id": range(rows), "input_ids": list(tokens)})


def integer_table(rows):
    """Return rows like those of a recommender: a user, an item and a rating."""
    rng = np.random.default_rng(1)
    limits = {"user": 100_000, "item": 10_000, "rating": 5}
    return pa.table({name: rng.integers(limit, size=rows) for name, limit in limits.items()})


def repeated(table, rows):
    return pa.concat_tables([table] * (rows // len(table) + 1))[:rows]


class Files:
    """Parquet files in a new directory, and a place for their copies."""

    def __init__(self, parent, tables, **options):
        self._data = Path(tempfile.mkdtemp(dir=parent))
        self._copies = Path(tempfile.mkdtemp(dir=parent))
        self.url = self._data.as_uri()
        self.index = self._copies.as_uri()
        self.unpack_arguments = [self.url, self.index, "--unpack"]
        for number, table in enumerate(tables):
            pq.write_table(table, self._data / f"{number}.parquet", **options)

    def relative_size(self):
        """Return the size of the copies and indexes, divided by that of the files."""
        copies = sum(path.stat().st_size for path in self._copies.glob("*/*"))
        return copies / sum(path.stat().st_size for path in self._data.iterdir())


def measure_size(directory, name, table, codec):
    files = Files(directory, [table], compression=codec)
    kvd.index.main(files.unpack_arguments)
    return result(f"Size of the copy: {name}, {codec}", "kvd", "times", files.relative_size())


def measure_epochs(directory, name, table, rows, node_pids, rounds, arrays=False):
    # Snappy cannot see repetitions that are this far apart, but a dictionary would.
    tables = [repeated(table, rows // FILES)] * FILES
    files = Files(directory, tables, row_group_size=GROUP_ROWS, use_dictionary=["language"])
    kvd.index.main(files.unpack_arguments)
    client = kvd.Client(files.url)
    dataset = kvd.torch.ParquetDataset(client, index=files.index, arrays=arrays)
    stream = datasets.load_dataset(
        "parquet",
        data_files=f"kvd://{files.url}/*.parquet",
        storage_options={"kvd": {"revision": dataset.revision}},
        split="train",
        streaming=True,
        cache_dir=directory,
    )
    if arrays:
        stream = stream.with_format("numpy")
    loaders = {
        "kvd": kvd.torch.DataLoader(dataset, BATCH_SIZE, shuffle=True, collate_fn=list),
        "datasets": DataLoader(stream.shuffle(seed=1), BATCH_SIZE, collate_fn=list),
        "datasets in order": DataLoader(stream, BATCH_SIZE, collate_fn=list),
    }
    expected = sorted(pa.concat_tables(tables)["id"].to_pylist())
    for system, loader in loaders.items():
        if sorted(row["id"] for batch in loader for row in batch) != expected:
            raise ValueError(f"{system} did not return each row once")

    pids = {os.getpid(), *node_pids, client.stats().agent_pid}
    rates = {system: [] for system in loaders}
    cpu_rates = {system: [] for system in loaders}
    order = list(loaders)
    for _ in range(rounds):
        for system in order:
            start, cpu_start = time.perf_counter(), cpu_seconds(pids)
            count = sum(map(len, loaders[system]))
            rates[system].append(count / (time.perf_counter() - start))
            cpu_rates[system].append(count / (cpu_seconds(pids) - cpu_start))
        order.reverse()
    tasks = {f"Cached epoch: {name}": rates, f"Cached epoch: {name}, in CPU time": cpu_rates}
    return [
        result(task, system, "rows/s", *values)
        for task, systems in tasks.items()
        for system, values in systems.items()
    ]


def measure_memory(directory, args):
    rows = args.group_bytes // args.group_row_bytes
    page_rows = max((1 << 20) // args.group_row_bytes, 1)
    table = repeated(image_table(page_rows, args.group_row_bytes), rows)
    files = Files(directory, [table], row_group_size=rows, use_dictionary=False)
    command = sys.executable, "-c", PRINT_WORKER_KIB, *files.unpack_arguments
    kib = int(subprocess.check_output(command).split()[-1])
    task = f"A worker's memory for a row group of {args.group_bytes / 1e9:g} GB"
    return result(task, "kvd", "MiB", kib / 1024)


def measure(directory, args):
    texts = {name: text_table(size) for name, size in TEXT_SIZES.items()}
    with dev_cluster("--nodes=1") as cluster:
        for name, table in texts.items():
            yield from measure_epochs(directory, name, table, args.rows, cluster.pids, args.rounds)
        tokens = token_table(GROUP_ROWS)
        for form in "lists", "arrays":
            name, rows = f"{TOKENS:,} tokens as {form}", args.rows // 4
            yield from measure_epochs(
                directory, name, tokens, rows, cluster.pids, args.rounds, arrays=form == "arrays"
            )
        for name, table in texts.items():
            for codec in "Snappy", "zstd":
                yield measure_size(directory, name, table, codec)
        yield measure_size(directory, f"{TOKENS:,} tokens", tokens, "Snappy")
        yield measure_size(directory, "three integers", integer_table(10 * args.rows), "Snappy")
        yield measure_size(directory, "images", image_table(100, IMAGE_SIZE), "Snappy")
        yield measure_memory(directory, args)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=16_000, help="of an epoch of text")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--group-bytes", type=int, default=10**9, help="of the large row group")
    parser.add_argument("--group-row-bytes", type=int, default=4096, help="of each of its rows")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = False
    # This pause after each shuffled epoch would outweigh one that is as short as these.
    datasets.config.SLEEP_TIME_ON_THREADS_SHUTDOWN = 0

    report = describe_run()
    settings = {name: str(getattr(args, name)) for name in ("rows", "rounds", "group_row_bytes")}
    report["settings"] = settings | {name: metadata.version(name) for name in PACKAGES}
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        report["results"] = list(measure(directory, args))
    write_report(report, args.json)


if __name__ == "__main__":
    main()
