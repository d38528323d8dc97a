"""Measures `get_or_compute` beside Valkey with safetensors.

Each round passes over new keys three times, so each key misses once and then hits twice. Computing
a value takes no time. Results are as in bench.py. This command measures one row in a few seconds:

    bench_compute.py --value tensor --batch 1 --workers 0 --keys 512 --rounds 1
"""

import argparse
import contextlib
import functools
import itertools
import multiprocessing
import os
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import safetensors.numpy
import safetensors.torch
import torch
import valkey

import kvd
from bench_put import DEFERRED_WRITE_SECONDS, HOST, NODES, settle
from cluster import cpu_seconds, dev_cluster, eventually, free_port, running
from harness import alternate, describe_run, result, write_report

STEP_KEYS = 256  # the samples of one training step, which one worker loads
MICROSECONDS = 1e6
STORE_TIMEOUT_SECONDS = 30

Compute = Callable[[list[str]], list[Any]]


class Kind(NamedTuple):
    """A type of value, and how a user of Valkey would encode it."""

    create: Callable[[int], Any]  # returns a random value of that many bytes
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def create_dictionary(size: int) -> dict[str, torch.Tensor]:
    return {"embedding": torch.rand(size // 8), "tokens": torch.randint(50_000, (size // 16,))}


KINDS = {
    "bytes": Kind(create=os.urandom, encode=bytes, decode=bytes),
    "array": Kind(
        create=lambda size: torch.rand(size // 4).numpy(),
        encode=lambda array: safetensors.numpy.save({"value": array}),
        decode=lambda data: safetensors.numpy.load(data)["value"],
    ),
    "tensor": Kind(
        create=lambda size: torch.rand(size // 4),
        encode=lambda tensor: safetensors.torch.save({"value": tensor}),
        decode=lambda data: safetensors.torch.load(data)["value"],
    ),
    "dictionary": Kind(
        create=create_dictionary, encode=safetensors.torch.save, decode=safetensors.torch.load
    ),
}


def is_equal(got: Any, want: Any) -> bool:
    if isinstance(want, dict):
        return got.keys() == want.keys() and all(is_equal(got[name], want[name]) for name in want)
    return got == want if isinstance(want, bytes) else numpy.array_equal(got, want)


class Row(NamedTuple):
    kind: str
    batch: int  # keys per call
    workers: int

    def __str__(self) -> str:
        keys = "one key" if self.batch == 1 else f"{self.batch} keys"
        place = f"{self.workers} workers" if self.workers else "a loop"
        return f"{self.kind.capitalize()}, {keys}, {place}"


class Kvd:
    """A new cluster, and a client with default settings."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        cluster = stack.enter_context(dev_cluster(f"--nodes={NODES}", "--memory=2GiB"))
        cluster.kvctl("namespace", "create", "bench", "--evict", "--storage-quota=4GiB")
        self._client = stack.enter_context(kvd.Client("bench"))
        # A client with other settings shares nothing with the first, so it sees only stored values.
        self._observer = stack.enter_context(kvd.Client("bench", transport="grpc"))
        self.pids = [*cluster.pids, self._client.stats().agent_pid]

    def get_or_compute(self, keys: list[str], compute: Compute, _: Kind) -> list[Any]:
        return self._client.get_or_compute(keys, compute)

    def await_stored(self, keys: list[str]) -> None:
        deadline = time.monotonic() + STORE_TIMEOUT_SECONDS
        for key in keys:
            while self._observer.get(key, None) is None:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"kvd has not stored {key}")
                time.sleep(0.002)

    def delete(self, keys: list[str]) -> None:
        self._client.delete_many(keys)


class Valkey:
    """A new server without persistence, and what a user would write to cache values in it."""

    def __init__(self, stack: contextlib.ExitStack, program: str) -> None:
        port = free_port()
        command = program, "--bind", HOST, "--port", port, "--save", ""
        server = stack.enter_context(running(*command, stdout=subprocess.DEVNULL))
        self._client = valkey.Valkey(HOST, port)
        eventually(self._client.ping, valkey.ConnectionError)
        self.pids = [server.pid]

    def get_or_compute(self, keys: list[str], compute: Compute, kind: Kind) -> list[Any]:
        stored = [self._client.get(keys[0])] if len(keys) == 1 else self._client.mget(keys)
        pairs = zip(keys, stored, strict=True)
        values = {key: kind.decode(data) for key, data in pairs if data is not None}
        if missing := [key for key in keys if key not in values]:
            values.update(zip(missing, compute(missing), strict=True))
            self._client.mset({key: kind.encode(values[key]) for key in missing})
        return [values[key] for key in keys]

    def await_stored(self, keys: list[str]) -> None:
        """Return at once, because Valkey stores a value before it answers."""

    def delete(self, keys: list[str]) -> None:
        self._client.delete(*keys)


class Step(NamedTuple):
    prefix: str
    must_hit: bool

    @property
    def keys(self) -> list[str]:
        return [f"{self.prefix}/{index}" for index in range(STEP_KEYS)]


class Steps(torch.utils.data.Dataset[float]):
    """Loads the samples of a step, and returns the seconds that the calls took."""

    def __init__(self, system: Kvd | Valkey, row: Row, values: list[Any]) -> None:
        self._system = system
        self._row = row
        self._values = values

    def __getitem__(self, step: Step) -> float:
        keys = step.keys
        values = dict(zip(keys, self._values, strict=True))

        def compute(missing: list[str]) -> list[Any]:
            if step.must_hit:
                raise LookupError(f"{missing[0]} was not stored")
            return [values[key] for key in missing]

        kind = KINDS[self._row.kind]
        size = self._row.batch
        batches = [keys[first : first + size] for first in range(0, len(keys), size)]
        results = []
        start = time.perf_counter()
        for batch in batches:
            results += self._system.get_or_compute(batch, compute, kind)
        seconds = time.perf_counter() - start
        # Verifying the misses as well would add to their CPU time.
        if step.must_hit and not all(map(is_equal, results, self._values)):
            raise ValueError("a hit returned a wrong value")
        return seconds


class Job:
    """Runs steps in a loop, or in the workers of a loader, which last as long as the job."""

    def __init__(self, system: Kvd | Valkey, row: Row, values: list[Any]) -> None:
        self.system = system
        self._steps: list[Step] = []
        self._loader = torch.utils.data.DataLoader(
            Steps(system, row, values),
            batch_size=None,
            sampler=self._steps,
            num_workers=row.workers,
            persistent_workers=row.workers > 0,
            multiprocessing_context="fork" if row.workers else None,
        )

    def run(self, steps: list[Step]) -> float:
        """Return the microseconds that the callers waited for each key."""
        self._steps[:] = steps
        return sum(self._loader) * MICROSECONDS / (len(steps) * STEP_KEYS)


class Cost(NamedTuple):
    """What one key costs. All times are in microseconds."""

    miss: float
    first_hit: float
    later_hit: float
    stored_per_second: float
    cpu: float


METRICS = [  # the name and the unit of each field of Cost
    ("miss", "µs"),
    ("first hit", "µs"),
    ("later hit", "µs"),
    ("stored", "values/s"),
    ("CPU time until stored", "µs per value"),
]


def measure_cost(job: Job, count: int) -> Cost:
    def total_cpu_seconds() -> float:
        workers = [process.pid for process in multiprocessing.active_children()]
        return time.process_time() + cpu_seconds([*system.pids, *workers])

    system = job.system
    misses = [Step(uuid.uuid4().hex, must_hit=False) for _ in range(count // STEP_KEYS)]
    hits = [step._replace(must_hit=True) for step in misses]
    last_keys = [step.keys[-1] for step in misses]

    settle(system.pids)
    cpu_before = total_cpu_seconds()
    start = time.perf_counter()
    miss = job.run(misses)
    system.await_stored(last_keys)
    seconds = time.perf_counter() - start
    time.sleep(DEFERRED_WRITE_SECONDS)
    settle(system.pids)
    cpu = total_cpu_seconds() - cpu_before

    first_hit = job.run(hits)
    later_hit = job.run(hits)
    system.delete([key for step in misses for key in step.keys])
    settle(system.pids)
    return Cost(miss, first_hit, later_hit, count / seconds, cpu * MICROSECONDS / count)


def compare(
    row: Row, systems: dict[str, Kvd | Valkey], args: argparse.Namespace
) -> Iterator[dict[str, Any]]:
    values = [KINDS[row.kind].create(args.size) for _ in range(STEP_KEYS)]
    measurements = {
        name: functools.partial(measure_cost, Job(system, row, values), args.keys)
        for name, system in systems.items()
    }
    costs = alternate(measurements, args.rounds)
    for field, (metric, unit) in enumerate(METRICS):
        for name, rounds in costs.items():
            yield result(f"{row}: {metric}", name, unit, *(cost[field] for cost in rounds))


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--value", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument(
        "--batch", nargs="+", type=int, default=[1, STEP_KEYS], help="keys per call"
    )
    parser.add_argument("--workers", nargs="+", type=int, default=[0, 2], help="0 means a loop")
    parser.add_argument("--size", type=int, default=4096, help="bytes per value")
    parser.add_argument("--keys", type=int, default=2048, help="new keys per round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    if min(args.size, args.keys, args.rounds, *args.batch) < 1 or min(args.workers) < 0:
        parser.error("--workers must not be negative, and the other numbers must be positive")
    if args.keys % STEP_KEYS or any(STEP_KEYS % batch for batch in args.batch):
        parser.error(f"--keys must be a multiple of {STEP_KEYS}, and --batch a divisor of it")
    return args


def main() -> None:
    args = parse_args()
    torch.set_num_threads(1)  # as in a loader's worker
    install = Path(__file__).parents[2] / "test/framework/tools/conda-bin.sh"
    server = subprocess.check_output([install, "valkey-server", "valkey-server"], text=True).strip()
    report = describe_run()
    report["settings"] = {
        "size": f"{args.size} bytes",
        "keys": str(args.keys),
        "rounds": str(args.rounds),
        "safetensors": metadata.version("safetensors"),
        "Valkey": subprocess.check_output([server, "--version"], text=True).partition(" sha=")[0],
    }
    rows = itertools.starmap(Row, itertools.product(args.value, args.batch, args.workers))
    with contextlib.ExitStack() as stack:
        systems: dict[str, Kvd | Valkey] = {"kvd": Kvd(stack), "Valkey": Valkey(stack, server)}
        report["results"] = [each for row in rows for each in compare(row, systems, args)]
    write_report(report, args.json)


if __name__ == "__main__":
    main()
