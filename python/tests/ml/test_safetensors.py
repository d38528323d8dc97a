"""What `load_safetensors` returns, compared with the safetensors library."""

import contextlib
import gc
import json
import os
import random
import re
import struct

import pytest
import safetensors.torch
import torch

import kvd
from kvd._agent.connection import Connection
from kvd._agent.segment import Arena
from kvd._models.model import split_url
from kvd._types import encode_consistency
from kvd.torch import load_safetensors
from ranks import SEED
from weights import assert_same, random_tensor, sharded, tensor_memory

INDEX = "model.safetensors.index.json"


def common_dtypes():
    """Return each dtype of PyTorch that the library can save, whether or not kvd knows it."""
    dtypes = []
    for dtype in {value for value in vars(torch).values() if isinstance(value, torch.dtype)}:
        try:
            safetensors.torch.save({"t": torch.zeros(16, dtype=torch.uint8).view(dtype)})
        except Exception:
            continue
        dtypes.append(dtype)
    assert torch.bfloat16 in dtypes
    return sorted(dtypes, key=str)


def file_with(header, data=b""):
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    return struct.pack("<Q", len(text)) + text + data


def entry(dtype="U8", shape=(4,), offsets=(0, 4)):
    return {"dtype": dtype, "shape": shape, "data_offsets": offsets}


def test_every_dtype_at_any_offset(s3_url, write, origin, key, tmp_path):
    shapes = (), (0,), (3, 0), (1,), (5, 3), (2, 3, 4), (41, 1001)
    tensors = {
        f"{dtype}{shape}": random_tensor(shape, dtype)
        for dtype in common_dtypes()
        for shape in shapes
        if shape or "float4" not in str(dtype)  # a pair is not a scalar
    }
    saved = safetensors.torch.save(tensors, {"format": "pt"})
    (length,) = struct.unpack_from("<Q", saved)
    header, data = saved[8 : 8 + length], saved[8 + length :]
    write({"aligned.safetensors": saved, "odd.safetensors": file_with(header + b" ", data)})
    want = safetensors.torch.load_file(origin / key / "aligned.safetensors")
    for name in "aligned", "odd":
        got = load_safetensors(f"{s3_url}/{name}.safetensors")
        assert_same(got, want)
        for tensor in got.values():
            assert tensor.data_ptr() % 64 == 0
            assert tensor.untyped_storage().nbytes() == tensor.nbytes
            assert tensor.storage_offset() == 0 and tensor._base is None
    safetensors.torch.save_file(got, tmp_path / "again")  # which refuses shared storage


@pytest.mark.parametrize("transport", ["shm", "tcp", "grpc"])
def test_names_and_rows(s3, key, write, transport, monkeypatch):
    monkeypatch.setattr("kvd._models.tensors._CPU_LOAD_HEADROOM", 1 << 20)
    rng = random.Random(SEED)
    dtypes = common_dtypes()
    tensors = {
        f"t{i}": random_tensor(
            (rng.randrange(200), rng.choice([1, 7, 64, 999])), rng.choice(dtypes)
        )
        for i in range(60)
    }
    write(sharded(tensors, 3))
    with kvd.Client("s3", transport=transport) as client:
        assert_same(load_safetensors(client, key), tensors)
        for _ in range(5):
            names = rng.sample(sorted(tensors), 20)
            bounds = [None, *range(-220, 220, 11)]
            rows = {name: slice(rng.choice(bounds), rng.choice(bounds)) for name in names[:15]}
            want = {name: tensors[name][rows.get(name, slice(None))] for name in names}
            assert_same(load_safetensors(client, key, names=iter(names), rows=rows), want)


def test_bad_choices(s3, key, write):
    header = {"v": entry(), "scalar": entry(shape=(), offsets=(4, 5))}
    header |= {"f6": entry("F6_E2M3", (4,), (5, 8)), "odd": entry("F4", (2, 1), (8, 9))}
    write({"model.safetensors": file_with(header, bytes(9))})
    url = f"s3://bucket/{key}"
    assert load_safetensors(url, names=[]) == {}
    assert list(load_safetensors(url, names=["v", "scalar", "v"])) == ["v", "scalar"]
    for error, names, rows in [
        (kvd.NotFoundError, ["missing"], {}),
        (kvd.InvalidError, ["f6"], {}),
        (kvd.InvalidError, ["odd"], {}),
        (kvd.InvalidError, ["v"], {"scalar": slice(1)}),
        (kvd.InvalidError, ["scalar"], {"scalar": slice(1)}),
        (kvd.InvalidError, ["v"], {"v": slice(0, 4, 2)}),
        (TypeError, ["v"], {"v": 1}),
        (TypeError, "v", {}),
    ]:
        with pytest.raises(error):
            load_safetensors(url, names=names, rows=rows)


BAD_FILES = {
    "empty": b"",
    "short": b"\0\0\0",
    "no-header": file_with(b""),
    "header-past-the-end": struct.pack("<Q", 3) + b"{}",
    "huge-header": struct.pack("<Q", 2**64 - 1) + b"{}",
    "lfs-pointer": b"version https://git-lfs.github.com/spec/v1\n",
    "not-json": file_with(b"{"),
    "not-utf-8": file_with(b'{"\xff": 1}'),
    "utf-16": file_with("{}".encode("utf-16")),
    "array": file_with([]),
    "deep": file_with(b'{"t":' + b"[" * 200_000),
    "long-number": file_with(b'{"t":' + b"1" * 10_000 + b"}"),
    "repeated": file_with(b'{"t":%b,"t":%b}' % ((json.dumps(entry()).encode(),) * 2), bytes(4)),
    "metadata": file_with({"__metadata__": {"a": 1}}),
    "entry": file_with({"t": 1}),
    "no-dtype": file_with({"t": {"shape": [4], "data_offsets": [0, 4]}}, bytes(4)),
    "dtype": file_with({"t": entry("F7")}, bytes(4)),
    "dtype-list": file_with({"t": entry([])}, bytes(4)),
    "negative-shape": file_with({"t": entry(shape=(-2, -2))}, bytes(4)),
    "float-shape": file_with({"t": entry(shape=(4.0,))}, bytes(4)),
    "bool-shape": file_with({"t": entry(shape=(True, 4))}, bytes(4)),
    "wrapping-shape": file_with({"t": entry(shape=(2**62 + 1, 4))}, bytes(4)),
    "huge-empty": file_with({"t": entry(shape=(0, 2**62, 2**62), offsets=(0, 0))}),
    "wrong-size": file_with({"t": entry("F32")}, bytes(4)),
    "half-byte": file_with({"t": entry("F4", (3,), (0, 1))}, bytes(1)),
    "reversed": file_with({"t": entry(offsets=(4, 0))}, bytes(4)),
    "in-the-header": file_with({"t": entry(offsets=(-4, 0))}),
    "three-offsets": file_with({"t": entry(offsets=(0, 4, 4))}, bytes(4)),
    "overlap": file_with({"a": entry(), "b": entry()}, bytes(4)),
    "gap": file_with({"t": entry(offsets=(4, 8))}, bytes(8)),
    "truncated": file_with({"t": entry()}, bytes(3)),
    "terabyte": file_with({"t": entry(shape=(2**40,), offsets=(0, 2**40))}, bytes(4)),
    "trailing": file_with({"t": entry()}, bytes(5)),
}


@pytest.mark.parametrize("name", BAD_FILES)
def test_bad_header(cache, origin, key, write, name):
    write({"bad.safetensors": BAD_FILES[name]})
    with pytest.raises(kvd.FormatError, match=re.escape(f"{origin}/{key}/bad.safetensors")):
        load_safetensors(cache, f"{key}/bad.safetensors")


def test_damaged_header_is_refused_or_read_as_by_the_library(client, key, tmp_path):
    rng = random.Random(SEED)
    saved = safetensors.torch.save({"a": torch.arange(6.0).view(2, 3), "b": torch.arange(3)})
    for _ in range(150):
        damaged = bytearray(saved)
        damaged[rng.randrange(len(saved) - 48)] = rng.choice(b'0123456789-.e ,:"[]{}\0\xff')
        client.put(f"{key}.safetensors", damaged)
        try:
            want = safetensors.torch.load(bytes(damaged))
        except safetensors.SafetensorError:
            with pytest.raises(kvd.FormatError, match=key):
                load_safetensors(client, f"{key}.safetensors")
        else:
            assert_same(load_safetensors(client, f"{key}.safetensors"), want)


def index_with(weight_map):
    return {INDEX: json.dumps({"weight_map": weight_map}).encode()}


GOOD = file_with({"t": entry()}, b"good")
SHARD = "model-00001-of-00002.safetensors"


@pytest.mark.parametrize(
    ("files", "error", "named"),
    [
        ({"config.json": b"{}"}, kvd.NotFoundError, ""),
        ({SHARD: GOOD}, kvd.FormatError, ""),
        ({"a.safetensors": GOOD, "b.safetensors": GOOD}, kvd.InvalidError, ""),
        ({"model.safetensors": GOOD, SHARD: GOOD} | index_with({"t": SHARD}), kvd.InvalidError, ""),
        (index_with({"t": SHARD}), kvd.NotFoundError, SHARD),
        ({SHARD: GOOD} | index_with({"u": SHARD}), kvd.FormatError, SHARD),
        ({SHARD: GOOD[:-1]} | index_with({"t": SHARD}), kvd.FormatError, SHARD),
        ({INDEX: b"<html>"}, kvd.FormatError, INDEX),
        (index_with([]), kvd.FormatError, INDEX),
        (index_with({"t": 1}), kvd.FormatError, INDEX),
        (index_with({"t": "../other/model.safetensors"}), kvd.FormatError, INDEX),
        (index_with({"t": "/etc/passwd"}), kvd.FormatError, INDEX),
    ],
)
def test_bad_directory(cache, key, write, files, error, named):
    write(files)
    with pytest.raises(error, match=re.escape(f"{key}/{named}")):
        load_safetensors(cache, key)


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize(
    "others",
    [
        ["adapter_config.json", "adapter_model.safetensors"],
        ["adapter_config.json", "adapter_model.bin"],
        ["pytorch_lora_weights.safetensors"],
        ["model.fp16.safetensors"],
        ["model.fp16-00001-of-00002.safetensors"],
    ],
    ids=lambda names: names[-1],
)
def test_other_weights_beside_a_model_are_refused(cache, key, write, shards, others):
    write(sharded({"a": torch.ones(3), "b": torch.ones(2)}, shards) | dict.fromkeys(others, GOOD))
    with pytest.raises((kvd.InvalidError, kvd.FormatError)) as raised:
        load_safetensors(cache, key)
    assert "00001-of-" not in str(raised.value)


def test_adapter_alone(cache, key, write):
    write({"adapter_config.json": b"{}", "adapter_model.safetensors": GOOD})
    assert bytes(load_safetensors(cache, key)["t"]) == b"good"
    write({"pytorch_model.bin": b"base"})
    with pytest.raises(kvd.InvalidError, match="adapter beside a model"):
        load_safetensors(cache, key)


@pytest.mark.parametrize(
    ("index", "shard"),
    [
        ("model.safetensors.index.fp16.json", "model.fp16-0000{}-of-00002.safetensors"),
        ("model.safetensors.index.fp16.json", "model-0000{}-of-00002.fp16.safetensors"),
        ("model.safetensors.fp16.index.json", "layers-{}.safetensors"),
    ],
)
def test_variant(cache, key, write, index, shard):
    tensors = {name: torch.ones(3, dtype=torch.half) for name in "12"}
    write({shard.format(n): safetensors.torch.save({n: t}) for n, t in tensors.items()})
    write({index: index_with({name: shard.format(name) for name in tensors})[INDEX]})
    assert_same(load_safetensors(cache, key), tensors)

    write(sharded(tensors, 2))
    with pytest.raises(kvd.InvalidError) as raised:
        load_safetensors(cache, key)
    suggested = re.findall(r"[\w.-]+\.safetensors[\w.]*", str(raised.value))
    assert set(suggested) == {index, INDEX}
    for name in suggested:
        assert_same(load_safetensors(cache, f"{key}/{name}"), tensors)


def test_ways_to_name_a_model(s3_url, write):
    tensors = {"a": torch.ones(3), "b": torch.zeros(2)}
    write(sharded(tensors, 2) | {"sub/x.safetensors": GOOD})
    for arguments in [s3_url], [f"{s3_url}/"], [f"{s3_url}/{INDEX}"], [s3_url, INDEX]:
        assert_same(load_safetensors(*arguments), tensors)
    write({"consolidated.safetensors": GOOD})
    for arguments in [f"{s3_url}/consolidated.safetensors"], [f"{s3_url}/sub"], [s3_url, "sub/"]:
        assert bytes(load_safetensors(*arguments)["t"]) == b"good"


@pytest.mark.parametrize(
    ("url", "directory", "name"),
    [
        (
            "s3://b/m.safetensors?endpoint=http://h/x",
            "s3://b/?endpoint=http://h/x",
            "m.safetensors",
        ),
        ("s3://b/d?endpoint=http://h/x.json", "s3://b/d?endpoint=http://h/x.json", ""),
        ("s3://b.json", "s3://b.json", ""),
        ("hf://org/name@v1/m.safetensors", "hf://org/name@v1/", "m.safetensors"),
        ("file:///m.safetensors", "file:///", "m.safetensors"),
        ("file:///what?/m.safetensors?strict=true", "file:///what?/?strict=true", "m.safetensors"),
    ],
)
def test_split_url(url, directory, name):
    assert split_url(url) == (directory, name)


def test_one_file_needs_no_listing(s3, key, write):
    write({"model.safetensors": GOOD})
    with kvd.Client("s3") as client:
        lists = s3.counts()["Lists"]
        assert bytes(load_safetensors(client, f"{key}/model.safetensors")["t"]) == b"good"
        assert s3.counts()["Lists"] == lists


def version(number):
    return {name: torch.full((600_000,), float(number)) for name in "abc"}


@pytest.fixture
def after_first_tensor(monkeypatch):
    """Run a function once a load has read its first tensor, and before it reads the others."""
    fill_ranges = Arena.fill_ranges
    monkeypatch.setattr("kvd._models.stream.MAX_KEYS", 1)
    monkeypatch.setattr("kvd._models.stream._MAX_REQUESTS", 1)
    actions = []

    def intercept(*arguments):
        fill_ranges(*arguments)
        while actions:
            actions.pop()()

    monkeypatch.setattr(Arena, "fill_ranges", intercept)
    return actions.append


def test_hosts_begin_at_different_tensors(cache, key, write, monkeypatch):
    tensors = {name: random_tensor((9,)) for name in "abc"}
    write(sharded(tensors, 1))
    firsts = set()
    for host in range(16):
        monkeypatch.setattr("kvd._models.tensors._host_id", f"host-{host}".encode)
        got = load_safetensors(cache, key)
        assert_same(got, tensors)
        _, first = min((tensor.data_ptr(), name) for name, tensor in got.items())
        firsts.add(first)
    assert firsts == set(tensors)


def test_shards_have_one_version(s3_url, write, after_first_tensor):
    def replace():
        write(sharded(version(2), 3))
        kvd.Client(s3_url).close()  # a new client makes live reads see the new files

    write(sharded(version(1), 3))
    after_first_tensor(replace)
    with pytest.raises(kvd.ChangedError):
        load_safetensors(s3_url)

    with kvd.Client(s3_url) as client:
        revision = client.at().revision
    assert_same(load_safetensors(s3_url), version(2))
    after_first_tensor(lambda: write(sharded(version(3), 3)))
    assert_same(load_safetensors(s3_url, revision=revision), version(2))  # from the cache
    assert_same(load_safetensors(s3_url), version(3))


@pytest.mark.parametrize("shards", [1, 3])
def test_version_without_a_revision(client, key, after_first_tensor, shards):
    def store(number):
        client.put_many({f"{key}/{k}": v for k, v in sharded(version(number), shards).items()})

    store(1)
    after_first_tensor(lambda: store(2))
    with pytest.raises(kvd.ChangedError):
        load_safetensors(client, key)
    assert_same(load_safetensors(client, key), version(2))


def test_replaced_file_is_not_mixed(s3_url, write, after_first_tensor):
    write(sharded(version(1), 1))
    after_first_tensor(lambda: write(sharded(version(2), 1)))
    with contextlib.suppress(kvd.ChangedError):  # unless a cache has all of the old file
        assert_same(load_safetensors(f"{s3_url}/model.safetensors"), version(1))


def test_load_makes_no_stale_read(client, key, monkeypatch):
    client.put(f"{key}/model.safetensors", GOOD)
    call, levels = Connection.call, set()

    def record(connection, op, fields=(), args=None, scope=None):
        if scope is None:  # not a read
            return call(connection, op, fields, args)
        levels.add(scope.level)
        return call(connection, op, fields, args, scope)

    with kvd.Client(consistency="stale") as stale:
        monkeypatch.setattr(Connection, "call", record)
        assert bytes(load_safetensors(stale, key)["t"]) == b"good"
    assert levels == {encode_consistency("linearizable")}


def test_memory_is_freed_with_each_tensor(cache, key, write):
    """The model is larger than the 64 MiB that a container has in /dev/shm by default."""
    tensors = {name: torch.full((6 << 20,), float(i)) for i, name in enumerate("abc")}
    write(sharded(tensors, 1))
    gc.collect()
    got = load_safetensors(cache, key)
    assert_same(got, tensors)
    assert tensor_memory(os.getpid()) >= 72 << 20
    last_row = got["b"][-1:]
    got.clear()
    assert tensor_memory(os.getpid()) <= 25 << 20
    assert last_row.item() == 1
    del last_row
    assert tensor_memory(os.getpid()) == 0


def test_child_keeps_a_tensor_that_its_parent_drops(cache, key, write):
    write(sharded(version(1), 1))
    got = load_safetensors(cache, key)
    dropped, done = os.pipe()
    if (child := os.fork()) == 0:
        del got["a"]
        os.read(dropped, 1)
        os._exit(0 if got["b"].numpy().all() else 1)
    del got["b"]
    os.write(done, b".")
    assert os.waitpid(child, 0)[1] == 0
    assert got["a"].all()


def test_a_wrong_url_gets_the_accepted_names(write, key):
    write({"model.bin": GOOD})
    for name, error in ("typo", kvd.NotFoundError), ("model.bin", kvd.InvalidError):
        with pytest.raises(error, match=r"a model is a \*\.safetensors file"):
            load_safetensors(f"s3://bucket/{key}/{name}")


@pytest.mark.parametrize("load", [load_safetensors, kvd.torch.stream_safetensors])
def test_tensor_that_the_index_omits_is_loaded(origin, key, load):
    from transformers import GPT2Config, GPT2LMHeadModel

    directory, url = origin / key, f"file://{origin}/{key}"
    config = GPT2Config(vocab_size=64, n_embd=8, n_layer=2, n_head=1, n_positions=8)
    GPT2LMHeadModel(config).save_pretrained(directory, max_shard_size="4KB")
    index = json.loads((directory / INDEX).read_text())
    everything = set(index["weight_map"])
    omitted = "transformer.h.0.attn.c_attn.weight"
    del index["weight_map"][omitted]
    (directory / INDEX).write_text(json.dumps(index))

    theirs = GPT2LMHeadModel.from_pretrained(directory).state_dict()
    ours = dict(load(url))
    assert ours.keys() == everything
    assert all(torch.equal(tensor, theirs[name]) for name, tensor in ours.items())
    assert torch.equal(dict(load(url, names=iter([omitted])))[omitted], theirs[omitted])
    with pytest.raises(kvd.NotFoundError, match="no tensor 'absent'"):
        dict(load(url, names=["absent"]))


@pytest.mark.parametrize("shards", [1, 2])
def test_hidden_files_are_not_weights(origin, key, write, shards):
    tensors = {name: random_tensor((2,)) for name in "ab"}
    files = sharded(tensors, shards)
    write(files | {f"._{name}": b"\0\5\x16\7 Mac OS X" for name in [*files, "model.safetensors"]})
    assert load_safetensors(f"file://{origin}/{key}").keys() == tensors.keys()


def test_index_as_windows_saves_it(origin, key, write):
    url = f"file://{origin}/{key}"
    files = sharded({name: random_tensor((2,)) for name in "aé"}, 2)
    text = json.dumps(json.loads(files[INDEX]), indent=2, ensure_ascii=False).replace("\n", "\r\n")
    write(files | {INDEX: text.encode("utf-8-sig")})
    assert load_safetensors(url).keys() == set("aé")
    for encoding in "utf-16", "cp1252":
        write({INDEX: text.encode(encoding)})
        with pytest.raises(kvd.FormatError, match=r"index\.json .*not UTF-8"):
            load_safetensors(url)
