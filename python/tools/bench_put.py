"""Measures what it costs to cache computed values, beside Mooncake Store and Valkey.

One caller puts new keys over TCP. The CPU time is that of all processes of a system, until they are
idle again. The values are then read, verified and deleted. Results are as in bench.py.
"""

import argparse
import contextlib
import ctypes
import functools
import itertools
import multiprocessing
import os
import socket
import statistics
import subprocess
import time
import uuid
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

import psutil
import valkey

import kvd
from cluster import cpu_seconds, dev_cluster, eventually, free_port, running
from harness import alternate, describe_run, prepare_memory, result, write_report

MIB, GIB = 1 << 20, 1 << 30
HOST = "127.0.0.1"
NODES = 3
MOONCAKE = "mooncake-transfer-engine-non-cuda"
BATCHES = {  # name: the number of values, and their size
    "one value of 64 MiB": (1, 64 * MIB),
    "16 values of 1 MiB": (16, MIB),
    "64 values of 128 KiB": (64, 128 << 10),
    "256 values of 4 KiB": (256, 4 << 10),
    "256 values of 2 KiB": (256, 2 << 10),
}
MAX_BATCHES = 64  # in a round
# Values of up to this size are also read one at a time.
MAX_SINGLE_SIZE = 4 << 10
# The CPU time includes the writes to the drives, which begin after putPause in backlog.go.
DEFERRED_WRITE_SECONDS = 0.7
FLOOR = "a plain socket"
# The libraries in this process have threads, which a fork would lose.
SPAWN = multiprocessing.get_context("spawn")


class System(NamedTuple):
    pids: list[int]  # all but the caller's
    put_many: Callable[[dict[str, bytes]], object]
    get: Callable[[str], bytes] | None = None
    get_many: Callable[[list[str]], list[bytes]] | None = None
    delete_many: Callable[[list[str]], object] | None = None


class Cost(NamedTuple):
    cpu_per_gib: float
    mib_per_second: float
    network_per_byte: float
    batch_get_rate: float = 0  # in MiB/s, like the next
    single_get_rate: float = 0


def spawn(stack, function, *args):
    """Call a function in a new process, and return the ID of that."""
    process = SPAWN.Process(target=function, args=args)
    process.start()
    stack.callback(process.kill)
    return process.pid


def receive(listener, size):
    connection, _ = listener.accept()
    memory = bytearray(size)
    while connection.recv_into(memory, size, socket.MSG_WAITALL):
        pass


def start_socket(stack, size):
    """Start the floor: a process that only receives the bytes into its memory."""

    def put_many(items):
        for value in items.values():
            connection.sendall(value)

    listener = stack.enter_context(socket.create_server((HOST, 0)))
    receiver = spawn(stack, receive, listener, size)
    connection = stack.enter_context(socket.create_connection(listener.getsockname()))
    return System([receiver], put_many)


def start_kvd(stack, transport, *namespace_flags):
    cluster = stack.enter_context(dev_cluster(f"--nodes={NODES}", "--memory=2GiB"))
    cluster.kvctl("namespace", "create", "bench", *namespace_flags)
    client = kvd.Client("bench", endpoints=cluster.endpoints, transport=transport)
    stack.enter_context(client)
    pids = [*cluster.pids, client.stats().agent_pid]
    return System(pids, client.put_many, client.get, client.get_many, client.delete_many)


def start_valkey(stack, program):
    port = free_port()
    command = program, "--bind", HOST, "--port", port, "--save", ""
    server = stack.enter_context(running(*command, stdout=subprocess.DEVNULL))
    client = valkey.Valkey(HOST, port)
    eventually(client.ping, valkey.ConnectionError)
    return System(
        [server.pid], client.mset, client.get, client.mget, lambda keys: client.delete(*keys)
    )


def connect_mooncake(master, memory_bytes, buffer_bytes):
    # Despite its name, the package is linked with CUDA's runtime.
    runtime = metadata.distribution("nvidia-cuda-runtime-cu12")
    ctypes.CDLL(str(runtime.locate_file("nvidia/cuda_runtime/lib/libcudart.so.12")))
    from mooncake.store import MooncakeDistributedStore

    store = MooncakeDistributedStore()
    if code := store.setup(HOST, "P2PHANDSHAKE", memory_bytes, buffer_bytes, "tcp", "", master):
        raise RuntimeError(f"connect to Mooncake Store: error {code}")
    return store


def serve_mooncake(master, size, ready):
    with contextlib.closing(connect_mooncake(master, memory_bytes=size, buffer_bytes=0)):
        ready.wait()
        multiprocessing.parent_process().join()


def start_mooncake(stack, size):
    def put_many(items):
        if code := store.put_batch(list(items), list(items.values())):
            raise RuntimeError(f"put to Mooncake Store: error {code}")

    os.environ.update(
        MC_TCP_ENABLE_CONNECTION_POOL="1",
        MC_TCP_BIND_ADDRESS=HOST,
        MC_STORE_MEMCPY="0",
        MC_LOG_LEVEL="ERROR",
        GLOG_minloglevel="2",
    )
    port = free_port()
    program = metadata.distribution(MOONCAKE).locate_file("mooncake/mooncake_master")
    flags = f"--rpc_address={HOST}", f"--rpc_port={port}"
    flags += f"--metrics_host={HOST}", f"--metrics_port={free_port()}"
    master = stack.enter_context(running(program, *flags))
    eventually(lambda: socket.create_connection((HOST, port)), OSError).close()
    address = f"{HOST}:{port}"
    ready = SPAWN.Barrier(NODES + 1, timeout=60)
    stores = [spawn(stack, serve_mooncake, address, size, ready) for _ in range(NODES)]
    ready.wait()
    store = connect_mooncake(address, memory_bytes=0, buffer_bytes=256 * MIB)
    stack.callback(store.close)
    pids = [master.pid, *stores]
    return System(pids, put_many, store.get, store.get_batch, lambda _: store.remove_all(True))


def settle(pids):
    """Wait until some processes together use at most a fifth of a core."""
    interval = 0.2

    def idle():
        before = cpu_seconds(pids)
        time.sleep(interval)
        return cpu_seconds(pids) - before <= interval / 5

    eventually(idle)


def measure_gets(get_many, batches):
    """Read and verify each batch, and return the MiB per second of the reads alone."""
    seconds = size = 0
    for batch in batches:
        keys = list(batch)
        start = time.perf_counter()
        values = get_many(keys)
        seconds += time.perf_counter() - start
        if values != list(batch.values()):
            raise ValueError("a get returned wrong bytes")
        size += sum(map(len, values))
    return size / MIB / seconds


def measure_cost(system, values, size):
    """Put batches of `values` until they add up to `size` bytes, or there are `MAX_BATCHES`."""

    def counters():
        cpu = time.process_time() + cpu_seconds(system.pids)
        return cpu, psutil.net_io_counters(pernic=True)["lo"].bytes_sent

    batch_size = sum(map(len, values))
    count = min(size // batch_size, MAX_BATCHES)
    size = count * batch_size
    batches = [{uuid.uuid4().hex: value for value in values} for _ in range(count)]
    prepare_memory(size)
    os.sync()  # or the disk would still be busy with the previous system's round
    settle(system.pids)
    cpu_before, sent_before = counters()
    start = time.perf_counter()
    for batch in batches:
        system.put_many(batch)
    seconds = time.perf_counter() - start
    time.sleep(DEFERRED_WRITE_SECONDS)
    settle(system.pids)
    cpu, sent = counters()

    cost = Cost((cpu - cpu_before) * GIB / size, size / MIB / seconds, (sent - sent_before) / size)
    if not system.get:
        return cost

    cost = cost._replace(batch_get_rate=measure_gets(system.get_many, batches))
    if len(values[0]) <= MAX_SINGLE_SIZE:
        rate = measure_gets(lambda keys: [system.get(key) for key in keys], batches[:8])
        cost = cost._replace(single_get_rate=rate)
    system.delete_many(list(itertools.chain(*batches)))
    settle(system.pids)
    return cost


def compare(batch, systems, size, rounds):
    count, value_size = BATCHES[batch]
    values = [os.urandom(value_size) for _ in range(count)]
    measurements = {
        name: functools.partial(measure_cost, system, values, size)
        for name, system in systems.items()
    }
    costs = alternate(measurements, rounds)
    floor = statistics.median(cost.cpu_per_gib for cost in costs.pop(FLOOR))
    print(f"CPU time, {batch}: the floor is {floor:.2f} s per GiB", flush=True)
    for name, rounds_of_system in costs.items():
        cpu, rates, network, batch_gets, single_gets = zip(*rounds_of_system, strict=True)
        yield result(f"Put {batch}", name, "MiB/s", *rates)
        yield result(f"Get {batch}", name, "MiB/s", *batch_gets)
        if value_size <= MAX_SINGLE_SIZE:
            yield result(f"Get {batch}, one at a time", name, "MiB/s", *single_gets)
        yield result(f"CPU time, {batch}", name, "s per GiB", *cpu) | {"floor": floor}
        yield result(f"Network traffic, {batch}", name, "bytes per byte", *network)


def measure(valkey_server, transport, batches, size, rounds):
    with contextlib.ExitStack() as stack:
        systems = {
            FLOOR: start_socket(stack, size),
            "kvd": start_kvd(stack, transport, "--evict", f"--storage-quota={4 * size}"),
            # In one cluster, the collection of durable values would be charged to the others.
            "a durable put": start_kvd(stack, transport),
            "Mooncake Store": start_mooncake(stack, size),
            "Valkey": start_valkey(stack, valkey_server),
        }
        for batch in batches:
            yield from compare(batch, systems, size, rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=192, help="what each system stores per round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--batch", action="append", choices=BATCHES, help="measure only this one")
    parser.add_argument(
        "--transport",
        choices=("tcp", "shm"),
        default="tcp",
        help="with shm, kvd's nodes read the values from lent memory, as on the writer's own host",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()
    if args.mib < 64 or args.mib % 64 or args.rounds < 1:
        parser.error("--mib must be a multiple of 64, and all flags must be positive")

    install = Path(__file__).parents[2] / "test/framework/tools/conda-bin.sh"
    server = subprocess.check_output([install, "valkey-server", "valkey-server"], text=True).strip()
    report = describe_run()
    report["settings"] = {
        "size": f"{args.mib}MiB",
        "rounds": str(args.rounds),
        "transport": args.transport,
        MOONCAKE: metadata.version(MOONCAKE),
        "Valkey": subprocess.check_output([server, "--version"], text=True).partition(" sha=")[0],
    }
    batches = args.batch or BATCHES
    report["results"] = list(measure(server, args.transport, batches, args.mib * MIB, args.rounds))
    write_report(report, args.json)


if __name__ == "__main__":
    main()
