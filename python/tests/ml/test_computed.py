"""Computed tensors, and the store guide's example on two hosts, with TLS and tokens."""

import os
import random
import re
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.torch
import torch

import kvd
import kvd.torch
import tutorial
from cluster import SecureCluster, fake_fabric

GUIDE = Path(__file__).resolve().parents[3] / "docs/using/store.md"
SECTION = GUIDE.read_text().partition("### Caching computed values")[2]
SIZES = {"empty": 0, "in its record": 100, "one chunk": 128 << 10, "many chunks": (9 << 20) + 1}


def guide_block(language, containing=""):
    blocks = re.findall(f"```{language}\n(.*?)```", SECTION, re.S)
    return next(block for block in blocks if containing in block)


def never(keys):
    raise AssertionError(f"computed {keys}")


@pytest.fixture(scope="module")
def fabric():
    with fake_fabric() as fabric:
        yield fabric


@pytest.fixture(scope="module")
def job(fabric, tmp_path_factory):
    """A job's client options for a server and a cache node, which have the guide's namespace."""
    names = "server", "cache"
    flags = "--transports=verbs,tcp", "--require-rdma", "--shards=1"
    with SecureCluster(tmp_path_factory.mktemp("computed"), names, *flags) as nodes:
        for name in names:
            nodes.start(name, env=os.environ | fabric.add_host().environment)
            nodes.await_node(name)
        nodes.kvctl(*guide_block("sh").removeprefix("kvctl").split())
        yield nodes.grant("job", "latents:read,write")


@pytest.mark.parametrize("transport", ["tcp", "verbs"])
def test_two_hosts_compute_each_value_once(fabric, job, transport):
    values = {f"{transport}/{name}": random.randbytes(size) for name, size in SIZES.items()}
    keys = list(values)
    computed = []

    def compute(missing):
        computed.extend(missing)
        return [values[key] for key in missing]

    # The second host finds some values, and computes the others. One of its keys occurs twice.
    for batch in keys[::3], [*keys, keys[1]]:
        with fabric.add_host().enter(), kvd.Client("latents", transport=transport, **job) as client:
            for _epoch in range(2):
                assert client.get_or_compute(batch, compute) == [values[key] for key in batch]
                stats = client.stats()  # waits for the queue, so the next epoch reads the nodes
            assert stats.bytes[transport] >= SIZES["many chunks"]
    assert sorted(computed) == sorted(keys)


@pytest.fixture(params=["job", "no_cluster"])
def environment(request, monkeypatch):
    """Set the variables of a job, with a cluster and then without one."""
    for name, value in (request.getfixturevalue(request.param) or {}).items():
        monkeypatch.setenv(f"KVD_{name.upper()}", str(value))


def test_guide(environment):
    files = {name: name.encode() for name in "123"}
    decoded = []

    def decode_clip(file):
        decoded.append(file)
        return torch.full([3], float(file))

    def run_job(encoder, names):
        own = {"read_clip": files.get, "decode_clip": decode_clip, "device": "cpu"}
        example = own | {"encoder": encoder}
        exec(guide_block("python"), example)
        with example["client"]:
            latents = example["latents_of"](names)
        clips = torch.tensor([[float(files[name])] * 3 for name in names])
        torch.testing.assert_close(latents, encoder(clips))

    encoder = torch.nn.Linear(3, 5000)
    run_job(encoder, ["1", "2"])
    run_job(encoder, ["2", "3", "1"])
    assert decoded == [b"1", b"2", b"3"]
    files["2"] = b"7"
    run_job(encoder, ["1", "2"])
    assert decoded[3:] == [b"7"]
    run_job(torch.nn.Linear(3, 5000), ["1", "2"])


def test_guide_dataset(no_cluster, origin, key, write):
    write({"1": b"1", "2": b"2", "3": b"3"})
    example = {}
    exec(guide_block("python", "class DecodedClips"), example)
    exec(guide_block("python", "def remove_version"), example)

    def epoch(factor):
        """Return the samples. Those that are decoded in this epoch are multiplied by `factor`."""
        example["decode_clip"] = lambda file: torch.full([500], factor * float(file))
        dataset = example["DecodedClips"](f"file://{origin}/{key}", cache)
        return [int(batch[0, 0]) for batch in torch.utils.data.DataLoader(dataset, num_workers=2)]

    with kvd.Client("latents", allow_unavailable=True) as cache:
        assert epoch(factor=1) == [1, 2, 3]
        write({"2": b"44"})
        assert epoch(factor=-1) == [1, -44, 3]
        example["remove_version"](cache, "decoder-v1")
        assert epoch(factor=10) == [10, 440, 30]


def test_readme(no_cluster):
    (code,) = (code for *_, code in tutorial.blocks("../../README.md") if "get_or_compute" in code)
    embeddings = np.arange(6.0).reshape(2, 3)
    for encode in lambda texts: embeddings, never:
        example = {"model": SimpleNamespace(encode=encode)}
        exec(code, example)
        example["cache"].close()
        np.testing.assert_array_equal(example["vectors"], embeddings)


def test_tuples_of_tensors(client, key):
    keys = [f"{key}/a", f"{key}/b"]
    embeddings = torch.rand(2, 2, 4)
    with pytest.raises(kvd.InvalidError, match="tuple"):
        client.get_or_compute(keys, lambda keys: (embeddings, torch.ones(2, 2, dtype=torch.bool)))
    rows = client.get_or_compute(keys, lambda keys: embeddings.unbind())
    assert torch.equal(torch.stack(rows), embeddings)


def test_hits_and_misses_return_the_same(client, key):
    matrix = torch.arange(12.0).reshape(3, 4)
    dtypes = torch.bool, torch.uint16, torch.int64, torch.bfloat16, torch.float8_e4m3fn
    tensors = {
        "no dimensions": torch.tensor(1.5, dtype=torch.bfloat16),
        "no elements": torch.empty(2, 0, 3),
        "transposed": matrix.T,
        "slice": matrix[1:, ::2],
        "expanded": matrix[:1].expand(5, 4),
        "conjugated": (matrix * 1j).conj(),
        "parameter": torch.nn.Parameter(matrix),
        "with a gradient": torch.nn.Parameter(matrix) * 2,
        "channels last": torch.rand(2, 3, 4, 5).to(memory_format=torch.channels_last),
        **{str(dtype): matrix.to(dtype) for dtype in dtypes},
    }
    values = {f"{key}/{name}": tensor for name, tensor in tensors.items()}
    values[key] = tensors | {"bytes": b"odd", "array": np.arange(3)}
    for compute in lambda keys: map(values.get, keys), never:
        *singles, members = client.get_or_compute(values, compute)
        assert members["bytes"] == b"odd" and type(members["array"]) is np.ndarray
        for single, (name, want) in zip(singles, tensors.items(), strict=True):
            for got in single, members[name]:
                assert type(got) is torch.Tensor and got.is_contiguous() and not got.requires_grad
                assert (got.dtype, got.shape) == (want.dtype, want.shape)
                assert got.tolist() == want.tolist()


def test_device(client, key):
    value = {"tensor": torch.ones(2), "array": np.ones(2)}
    for compute in lambda keys: [value], never:
        (got,) = client.get_or_compute([key], compute, device="meta")
        assert got["tensor"].is_meta and type(got["array"]) is np.ndarray
    with torch.device("meta"), torch.inference_mode():
        (got,) = client.get_or_compute([key], never)
    assert got["tensor"].tolist() == [1, 1]


def test_data_frame_is_refused(client, key):
    import pandas

    keys = [f"{key}/a", f"{key}/b"]
    frame = pandas.DataFrame({"label": [1, 2], "score": [0.5, 0.25]})
    with pytest.raises(TypeError, match="not DataFrame"):
        client.get_or_compute(keys, lambda keys: frame)
    assert client.get_or_compute(keys, lambda keys: frame["label"]) == [1, 2]


def test_tensors_that_cannot_be_encoded(client, key):
    with pytest.raises(kvd.InvalidError, match="dense"):
        client.get_or_compute([key], lambda keys: [torch.eye(2).to_sparse()])
    with pytest.raises(TypeError, match="complex128"):
        client.get_or_compute([key], lambda keys: [torch.ones(2, dtype=torch.complex128)])


def test_safetensors_reads_the_values(client, key, tmp_path):
    value = {"odd": torch.ones(3, dtype=torch.uint8), "wide": torch.rand(2, 3, dtype=torch.float64)}
    client.get_or_compute([key], lambda keys: [value])
    (tmp_path / "file").write_bytes(client.get(key))
    torch.testing.assert_close(safetensors.torch.load_file(tmp_path / "file"), value)
    client.put(key, safetensors.torch.save(value))
    with pytest.raises(kvd.FormatError):
        client.get_or_compute([key], never)


def test_workers_of_a_loader(client, key):
    def collate(numbers):
        keys = [f"{key}/{number}" for number in numbers]
        return torch.stack(client.get_or_compute(keys, lambda keys: torch.rand(len(keys), 5000)))

    loader = torch.utils.data.DataLoader(
        range(20), batch_size=4, num_workers=2, collate_fn=collate, multiprocessing_context="fork"
    )
    first, second = (torch.cat(list(loader)) for _epoch in range(2))
    assert torch.equal(first, second)


def test_misses_in_shared_memory(client, key):
    client.put_many({f"{key}/a": b"abc", f"{key}/b": b"de"})
    keys = [f"{key}/{name}" for name in ("absent", "a", "gone", "b")]
    out = kvd.torch.empty(5, dtype=torch.uint8)
    assert client.get_many_into(keys, out, None) == [None, 3, None, 2]
    assert bytes(out.tolist()) == b"abcde"
    with pytest.raises(kvd.NotFoundError):
        client.get_many_into(keys, out)
