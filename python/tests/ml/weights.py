"""Helpers for the tests of tensors in shared memory."""

import json
import math
import random
import re
import threading
from pathlib import Path

import safetensors.torch
import torch

import tutorial
from ranks import SEED

_rng = random.Random(SEED)


def guide_example(name, page="models.md", replace=None, **variables):
    """Run a block of a guide, with some of its text replaced, and return all variables."""
    (code,) = (text for mark, _, text in tutorial.blocks(page) if mark == f"test: {name}")
    for old, new in (replace or {}).items():
        assert old in code
        code = code.replace(old, str(new))
    exec(f"import kvd.torch, torch\n{code}", variables)
    return variables


def awkward_model(seed=0, tied=True, dtype=torch.bfloat16):
    """Return a model with odd sizes, buffers and a transposed parameter. It maps 7 values to 1."""
    torch.manual_seed(seed)
    linear = torch.nn.Linear
    model = torch.nn.Sequential(linear(7, 7), linear(7, 7), linear(7, 3), linear(3, 1))
    model.append(torch.nn.Tanh())  # bounds the output, so that minimizing it does not diverge
    if tied:
        model[1].weight = model[0].weight
    model[2].weight = torch.nn.Parameter(torch.randn(7, 3).T)
    model.register_buffer("seed", torch.tensor(seed))
    return model.to(dtype)


def random_tensor(shape, dtype=torch.uint8):
    data = bytearray(_rng.randbytes(math.prod(shape) * dtype.itemsize))
    if not data:
        return torch.empty(shape, dtype=dtype)
    if dtype == torch.bool:
        data = bytearray(byte & 1 for byte in data)
    return torch.frombuffer(data, dtype=dtype).view(shape)


def bytes_of(tensor):
    if not tensor.numel():
        return b""
    # A single element counts as contiguous with any stride, but then cannot be viewed as bytes.
    flat = tensor.detach().reshape(-1).contiguous().as_strided([tensor.numel()], [1])
    return flat.view(torch.uint8).numpy().tobytes()


def assert_same(got, want):
    """Compare bits, because NaN differs from itself, and some dtypes have no comparison."""
    assert got.keys() == want.keys()
    for name, tensor in got.items():
        assert (tensor.dtype, tensor.shape) == (want[name].dtype, want[name].shape), name
        is_same = bytes_of(tensor) == bytes_of(want[name])
        assert is_same, f"{name} differs; KVD_SEED={SEED}"


def sharded(tensors, count):
    """Return the files of a model, as Transformers names them."""
    if count == 1:
        return {"model.safetensors": safetensors.torch.save(tensors)}
    shards = [f"model-{i + 1:05}-of-{count:05}.safetensors" for i in range(count)]
    weight_map = {name: shards[i % count] for i, name in enumerate(tensors)}
    files = {
        shard: safetensors.torch.save({n: t for n, t in tensors.items() if weight_map[n] == shard})
        for shard in shards
    }
    return files | {"model.safetensors.index.json": json.dumps({"weight_map": weight_map}).encode()}


def tensor_memory(pid):
    """Return the bytes of tensors' shared memory that are resident in a process."""
    smaps = Path(f"/proc/{pid}/smaps").read_text()
    return sum(int(kib) << 10 for kib in re.findall(r"kvd-tensor.*?Rss: +(\d+)", smaps, re.S))


def segments(pid):
    """Return how many mappings and descriptors of tensors' shared memory a process has."""
    process = Path(f"/proc/{pid}")
    descriptors = sum("kvd-tensor" in str(fd.resolve()) for fd in (process / "fd").iterdir())
    return (process / "maps").read_text().count("kvd-tensor") + descriptors


def stream_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith("kvd-stream")]
