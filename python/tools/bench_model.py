"""Measures loading a safetensors file, beside the library and Run:ai's model streamer.

Every load is into new memory, and is verified. So is a stream, while its memory is measured.
Results are as in bench.py.
"""

import argparse
import contextlib
import functools
import os
import re
import tempfile
import time
from importlib import metadata
from pathlib import Path

import safetensors.torch
import torch
from runai_model_streamer import SafetensorsStreamer

import kvd.torch
from bench import BUCKET
from cluster import cpu_seconds, dev_cluster, fake_fabric, s3_server
from harness import LIKE_S3, alternate, describe_run, prepare_memory, result, write_report

KEY = "model.safetensors"
EMBEDDING = "embedding"
LAYER_BYTES = 8 << 20
REGISTER_SECONDS_PER_GIB = 1.28  # 20 ms for a region of 16 MiB
PACKAGES = "torch", "safetensors", "runai-model-streamer"


def checksum(tensors):
    """Read every byte."""
    return sum(int(tensor.view(-1).view(torch.int64).sum()) for tensor in tensors) % (1 << 64)


def random_weights(size):
    return torch.empty(size // 8, dtype=torch.int64).random_().view(torch.bfloat16)


class Model:
    """A file in which each layer has a large matrix and a small vector, after any embedding."""

    def __init__(self, directory, size, embedding_size=0):
        self.path = directory / KEY
        tensors = {EMBEDDING: random_weights(embedding_size)} if embedding_size else {}
        for layer in range((size - embedding_size) // LAYER_BYTES):
            tensors[f"{layer}.weight"] = random_weights(LAYER_BYTES).view(1024, -1)
            tensors[f"{layer}.bias"] = random_weights(2048)
        self.sizes = {name: tensor.nbytes for name, tensor in tensors.items()}
        safetensors.torch.save_file(tensors, self.path)
        self.size = self.path.stat().st_size
        self._checksum = checksum(tensors.values())
        self._header_size = self.size - sum(tensor.nbytes for tensor in tensors.values())

    def verify(self, tensors):
        if checksum(tensors) != self._checksum:
            raise ValueError("a load returned wrong bytes")

    def get_into(self, client, out):
        client.get_into(KEY, out)
        return self.without_header(out)

    def without_header(self, file):
        return [file[self._header_size :]]

    def get_into_new(self, client):
        return self.get_into(client, torch.empty(self.size, dtype=torch.uint8))


def load(client):
    return kvd.torch.load_safetensors(client, KEY).values()


def stream(client):
    return (tensor for _, tensor in kvd.torch.stream_safetensors(client, KEY))


def load_with_runai():
    with SafetensorsStreamer() as streamer:
        streamer.stream_file(f"{BUCKET}/{KEY}")
        return [tensor for _, tensor in streamer.get_tensors()]


def measure_times(model, cluster, rounds):
    def seconds(read, *arguments):
        prepare_memory(model.size)
        start = time.perf_counter()
        tensors = read(*arguments)  # freeing them is not timed
        model.verify(tensors)
        return time.perf_counter() - start

    def cold_seconds(read, client):
        cluster.kvctl("evict", BUCKET)
        return seconds(read, client)

    with kvd.Client(BUCKET, transport="shm") as shm, kvd.Client(BUCKET, transport="tcp") as tcp:
        measurements = {
            "cold": functools.partial(cold_seconds, load, shm),
            "cold stream": functools.partial(cold_seconds, stream, shm),
            "Run:ai": functools.partial(seconds, load_with_runai),
            "safetensors": functools.partial(
                seconds, lambda: safetensors.torch.load_file(model.path).values()
            ),
        }
        clients = {"shared memory": shm, "TCP": tcp}
        for name, client in clients.items():
            measurements[name] = functools.partial(seconds, load, client)
            measurements[name, "get_into"] = functools.partial(seconds, model.get_into_new, client)
        times = alternate(measurements, rounds)
    task = "Load a file that only the bucket has"
    yield result(task, "kvd", "s", *times["cold"])
    yield result(task, "Run:ai", "s", *times["Run:ai"])
    task = "Stream a file that only the bucket has"
    yield result(task, "kvd", "s", *times["cold stream"])
    yield result(task, "Run:ai", "s", *times["Run:ai"])
    for name in clients:
        task = f"Load a cached file, {name}"
        yield result(task, "kvd", "s", *times[name])
        yield result(task, "safetensors from the page cache", "s", *times["safetensors"])
        yield result(task, "Run:ai", "s", *times["Run:ai"])
        yield result(task, "get_into", "s", *times[name, "get_into"])


def process_seconds(host, agent):
    """Return the CPU time of this process and its agent, without the imitated device's."""
    device = host.counters()["CPUTime"] / 1e9
    return time.process_time() + cpu_seconds([agent]) - device


def process_mib(agent):
    """Return the private memory of this process and its agent, and what they share."""
    smaps = "".join(Path(f"/proc/{pid}/smaps").read_text() for pid in (os.getpid(), agent))
    private = re.findall(r"Anonymous: +(\d+)", smaps)
    shared = re.findall(r"kvd-(?:tensor|buffer).*?Pss: +(\d+)", smaps, re.S)
    return sum(map(int, private + shared)) / 1024


def measure_cpu(model, host, rounds):
    def cpu(read, *arguments):
        """Return the seconds per GiB of this process and its agent, and this thread's share."""
        prepare_memory(model.size)
        used = [process_seconds(host, agent), time.thread_time()]
        tensors = read(client, *arguments)
        total, thread = process_seconds(host, agent) - used[0], time.thread_time() - used[1]
        model.verify(tensors)
        return total / model.size * (1 << 30), 100 * thread / total

    with host.enter(), kvd.Client(BUCKET, require_rdma=True) as client:
        agent = client.stats().agent_pid
        reused = kvd.torch.empty(model.size, torch.uint8)
        measurements = {
            "kvd": functools.partial(cpu, load),
            "get_into": functools.partial(cpu, model.get_into_new),
            "reused": functools.partial(cpu, model.get_into, reused),
        }
        results = alternate(measurements, rounds)
    for system in "kvd", "get_into":
        seconds, shares = zip(*results[system], strict=True)
        yield result("CPU time of a load, imitated RDMA", system, "s per GiB", *seconds)
        yield result("The Python thread's share of that", system, "%", *shares)
    seconds, _ = zip(*results["reused"], strict=True)
    yield result("CPU time of a read into a reused tensor", "kvd", "s per GiB", *seconds)


def measure_stream(model, host, rounds):
    def peak_mib(read):
        samples = [process_mib(agent)]

        def sampled():
            for number, tensor in enumerate(read(client)):
                yield tensor
                if number % 64 == 0 or number == len(model.sizes) - 1:
                    samples.append(process_mib(agent))

        model.verify(sampled())
        return max(samples) - samples[0]

    def cpu(read, names, new_memory):
        size = sum(model.sizes[name] for name in names)
        prepare_memory(new_memory)
        start = process_seconds(host, agent)
        tensors = read(client, KEY, names=names)  # freeing those of a load is not timed
        for _ in tensors:
            pass
        return (process_seconds(host, agent) - start) / size * (1 << 30)

    def reread(client, key, names):
        """Read as many bytes into one registered tensor, which is the least that a stream costs."""
        size = sum(model.sizes[name] for name in names)
        for start in range(0, size, len(reused)):
            yield client.get_ranges_into([(key, start, min(len(reused), size - start))], reused)

    window = 3 * model.sizes[EMBEDDING]  # about the memory of a stream
    names = list(model.sizes)
    layers = [name for name in names if name != EMBEDDING]
    with host.enter(), kvd.Client(BUCKET, require_rdma=True) as client:
        agent = client.stats().agent_pid
        task = "Host memory to stream a large model"
        yield result(task, "kvd", "MiB", peak_mib(stream))
        yield result(task, "a load", "MiB", peak_mib(load))
        yield result(task, "twice the largest tensor", "MiB", 2 * max(model.sizes.values()) >> 20)
        reused = kvd.torch.empty(8 * LAYER_BYTES, torch.uint8)
        measurements = {
            "a load": functools.partial(cpu, kvd.torch.load_safetensors, names, model.size),
            "kvd": functools.partial(cpu, kvd.torch.stream_safetensors, names, window),
            "layers": functools.partial(cpu, kvd.torch.stream_safetensors, layers, window),
            "a reused tensor": functools.partial(cpu, reread, names, LAYER_BYTES),
        }
        results = alternate(measurements, rounds)
    task = "CPU time of that stream, imitated RDMA"
    for system in "kvd", "a load", "a reused tensor":
        yield result(task, system, "s per GiB", *results[system])
    yield result("The same without its embedding", "kvd", "s per GiB", *results["layers"])


def measure_growth(model, host):
    """Read each layer twice in a row, as two ranks would, from a node that is still empty."""
    with host.enter(), kvd.Client(BUCKET, require_rdma=True) as client:
        out = kvd.torch.empty(model.size, torch.uint8)
        for start in range(0, model.size, LAYER_BYTES):
            layer = out[start : start + LAYER_BYTES]
            for _ in range(2):
                client.get_ranges_into([(KEY, start, len(layer))], layer)
        model.verify(model.without_header(out))
        carried = client.stats().bytes
    share = 100 * carried.get("grpc", 0) / sum(carried.values())
    yield result("Bytes over gRPC while a node registers memory", "kvd", "%", round(share, 2))


def measure_large_model(directory, args):
    size = args.stream_mib << 20
    model = Model(directory, size, embedding_size=size // 16)  # the share in Llama 3 8B
    memory = f"--memory={args.stream_mib * 5 // 4 + 512}MiB"
    with (
        s3_server("-dir", directory) as s3,
        fake_fabric() as fabric,
        dev_cluster(f"--store={s3.url}", "--nodes=1", memory, host=fabric.add_host()),
    ):
        yield from measure_stream(model, fabric.add_host(), args.rounds)


def measure(directory, args):
    yield from measure_large_model(directory, args)
    model = Model(directory, args.mib << 20)
    with contextlib.ExitStack() as stack:
        s3 = stack.enter_context(s3_server("-dir", directory))
        s3.set_faults(**LIKE_S3)
        os.environ.update(
            AWS_ENDPOINT_URL=s3.endpoint,
            AWS_REGION="us-east-1",
            AWS_ACCESS_KEY_ID="bench",
            AWS_SECRET_ACCESS_KEY="bench",
            RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING="0",
        )
        flags = f"--store={s3.url}", "--nodes=1", f"--memory={2 * args.mib + 512}MiB"
        with dev_cluster(*flags) as cluster:
            yield from measure_times(model, cluster, args.rounds)
        fabric = stack.enter_context(fake_fabric())
        with dev_cluster(*flags, host=fabric.add_host()):
            yield from measure_cpu(model, fabric.add_host(), args.rounds)
        s3.set_faults()  # the faster a node fills, the more of its data is in new memory
        slow_host = fabric.add_host(register_seconds_per_gib=REGISTER_SECONDS_PER_GIB)
        with dev_cluster(*flags, host=slow_host):
            yield from measure_growth(model, fabric.add_host())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=512, help="size of the model")
    parser.add_argument("--stream-mib", type=int, default=4096, help="size of the large model")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to FILE")
    args = parser.parse_args()

    report = describe_run()
    settings = {
        "size": f"{args.mib}MiB",
        "large model": f"{args.stream_mib}MiB",
        "rounds": str(args.rounds),
    }
    report["settings"] = settings | {name: metadata.version(name) for name in PACKAGES}
    with tempfile.TemporaryDirectory(prefix="kvd-bench-") as directory:
        report["results"] = list(measure(Path(directory), args))
    write_report(report, args.json)


if __name__ == "__main__":
    main()
