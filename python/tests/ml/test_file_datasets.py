"""Datasets of tar, JSON Lines and token files."""

import gzip
import io
import itertools
import json
import os
import random
import re
import shlex
import shutil
import struct
import subprocess
import tarfile
import threading
import tracemalloc

import numpy as np
import pytest
import safetensors.numpy
import torch
import torch.distributed as dist
import webdataset
from torch.utils.data import ConcatDataset, Subset

import kvd
import kvd.index
from archives import numbered_tar, tar_of
from cluster import dev_cluster, eventually, s3_server
from kvd._agent.ranges import RUN_SIZE
from kvd._datasets.sources import run_owners
from kvd.torch import DataLoader, JsonLinesDataset, Mixture, TarDataset, TokenDataset
from ranks import SEED, flatten, gather, global_batches, run_ranks
from test_local_loader import move_to_host, real_owners

SMALL_CACHE = "--nodes=1", "--node-arg=--arena-size=128MiB", "--node-arg=--disk-cache=256MiB"

# Checking the type would read the first file, and so cache it.
UNREAD_BYTES = {"dtype": "uint8", "trust_dtype": True}


@pytest.fixture
def files(origin, key):
    """A client for the directory that `write` fills."""
    (origin / key).mkdir()
    with kvd.Client(f"file://{origin}/{key}") as client:
        yield client


@pytest.fixture
def index_url(origin, key):
    return f"file://{origin}/{key}-index"


@pytest.fixture
def indexed(files, write, index_url):
    """A function that writes files, indexes them, and returns the URL of the indexes."""

    def indexed(contents):
        write(contents)
        kvd.index.main([files.namespace, index_url, "--jobs=2"])
        return index_url

    return indexed


def number_of(sample):
    number = int(sample["cls"])
    assert set(sample["bin"][:: 1 << 10]) == {number % 251}
    return number


def first_token(tokens):
    return int(tokens[0])


def numbered_tars(sizes):
    bounds = itertools.pairwise(itertools.accumulate(sizes, initial=0))
    return {f"{i}.tar": numbered_tar(range(*ends)) for i, ends in enumerate(bounds)}


def npy_of(array):
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def torch_file(**options):
    file = io.BytesIO()
    torch.save(torch.zeros(9), file, **options)
    return file.getvalue()


def read_all(dataset, **options):
    return list(itertools.chain.from_iterable(DataLoader(dataset, 7, collate_fn=list, **options)))


def random_tar(rng):
    """Return an archive with odd names, and members of all kinds between those of a sample."""
    format = rng.choice([tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
    directories = ["", "", "./", "a.b/", "/abs/", "__meta__/", "x/__y__/", "d" * 120 + "/"]
    stems = ["s", "s p", "\N{SNOWMAN}", "\udcff", "line\nbreak", "__k", " size=", "_"]
    if format != tarfile.USTAR_FORMAT:
        stems += ["n" * 99, "n" * 600]
    others = [tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.FIFOTYPE, b"Z"]
    members = []
    for number in range(rng.randint(0, 12)):
        base = f"{rng.choice(directories)}{rng.choice(stems)}{number}"
        names = [base + e for e in (".jpg", ".CLS", ".seg.png", ".", "", ".v__", ".json")]
        names = rng.sample([*names, ".top", "__a.b__"], rng.randint(1, 5))
        if rng.random() < 0.3:
            names.append(f"h{number}/.hidden")  # a sample of its own
        for name in names:
            info = tarfile.TarInfo(name)
            info.type = rng.choice(
                [tarfile.REGTYPE, tarfile.AREGTYPE, tarfile.CONTTYPE] * 4 + others
            )
            if format == tarfile.PAX_FORMAT:
                info.mtime = rng.choice([0, 1.5])  # a fraction takes an extended header
            data = rng.randbytes(rng.choice([0, 1, 511, 512, 513, 3000]))
            if info.issym() or info.islnk():
                info.name = f"link{number}"  # with an extension, it would be refused
                info.linkname = "t" * (10 if format == tarfile.USTAR_FORMAT else 300)
            if info.type in others[:-1]:
                info.size, data = rng.choice([0, 700]), None
            elif format == tarfile.PAX_FORMAT and rng.random() < 0.2:
                info.pax_headers = {"size": str(len(data))}
            members.append((info, data))
    has_global_header = members and rng.random() < 0.5
    return tar_of(members, format, pax_headers={"comment": "global"} if has_global_header else {})


def webdataset_samples(directory):
    paths = sorted(map(str, directory.glob("*.tar")))
    samples = list(webdataset.WebDataset(paths, shardshuffle=False))
    for sample in samples:
        sample["__url__"] = os.path.basename(sample["__url__"])
        sample.pop("__local_path__", None)
    return samples


def test_tar_samples_equal_those_of_webdataset(files, indexed, origin, key, tmp_path):
    archives = {f"{i:03}.tar": random_tar(random.Random(f"{SEED}/{i}")) for i in range(150)}
    with webdataset.TarWriter(str(tmp_path / "writer")) as writer:
        for i in range(5):
            writer.write({"__key__": f"a/{i}", "txt": "text", "json": {"i": i}, "cls": i})
    archives["writer.tar"] = (tmp_path / "writer").read_bytes()
    tree = tmp_path / "tree" / ("d" * 90)
    tree.mkdir(parents=True)
    for name in "a.jpg", "a.cls", "b" * 80 + ".jpg":
        (tree / name).write_text(name)
    (tree / "a.link").symlink_to("a.jpg")
    (tree / "c.jpg").hardlink_to(tree / "a.jpg")
    for format in "gnu", "oldgnu", "posix", "ustar":
        flags = f"--format={format}", "--sort=name", "-h", "--hard-dereference", "-C", tree.parent
        archives[f"{format}.tar"] = subprocess.check_output(["tar", "-c", *flags, "."])

    url = indexed(archives)
    expected = webdataset_samples(origin / key)
    assert len(expected) > 500
    assert read_all(TarDataset(files, index=url)) == expected, f"KVD_SEED={SEED}"
    viewed = TarDataset(files, "", lambda s: (type(s["txt"]), s), index=url, views=True)[-1]
    assert viewed == (memoryview, expected[-1])
    assert isinstance(viewed[1]["txt"], bytes)


def test_json_lines_with_few_offsets_in_memory(files, indexed, monkeypatch):
    monkeypatch.setattr("kvd._datasets.offsets._BLOCK", 8)
    monkeypatch.setattr("kvd._datasets.offsets._MAX_ENTRIES", 20)
    rng = random.Random(SEED)
    values = [{"i": i, "text": "\N{LINE SEPARATOR}\n" * rng.randrange(9)} for i in range(300)]
    lines = [
        json.dumps(v, ensure_ascii=False) + rng.choice(["\n", "\r\n", "\n \n"]) for v in values
    ]
    texts = {
        "a.jsonl": "\n" + "".join(lines[:16]),
        "b.jsonl": "\N{BYTE ORDER MARK}\n",
        "c.ndjson": "\n\N{BYTE ORDER MARK}" + "".join(lines[16:]).rstrip(),
        "README.md": "not a part of the dataset",
    }
    url = indexed({name: text.encode() for name, text in texts.items()})
    dataset = JsonLinesDataset(files, index=url)
    assert read_all(dataset) == values
    assert read_all(dataset, shuffle=True, num_workers=2) == read_all(values, shuffle=True)


def test_tokens(files, write, caplog):
    arrays = [np.arange(n, dtype=np.uint16) + 60000 for n in (100, 3, 0, 48)]
    raw = {f"{name}.bin": array.tobytes() for name, array in zip("abc", arrays, strict=False)}
    write(raw | {"d.npy": npy_of(arrays[3].reshape(1, 48)), "a.idx": b"other"})
    for length, stride in (8, None), (9, 8), (4, 10), (100, 1):
        dataset = TokenDataset(files, length=length, stride=stride, dtype="uint16")
        starts = [(a, i) for a in arrays for i in range(0, len(a) - length + 1, stride or length)]
        want = [array[i : i + length].tolist() for array, i in starts]
        assert [tokens.tolist() for tokens in read_all(dataset)] == want
    assert "3 of 4 files, such as 'b.bin', have fewer than 100 tokens" in caplog.text
    assert len(TokenDataset(files, files.list("d"), length=8)) == 6
    with pytest.raises(IndexError):
        dataset[1]


@pytest.mark.parametrize(
    ("name", "data", "reason"),
    [
        ("x.npy", npy_of(np.zeros(9, np.uint16))[:-2], "truncated"),
        ("x.npy", npy_of(np.zeros(9, np.uint16)).replace(b"(9,)", b"(9,("), "header"),
        ("x.npy", bytes(100), "header"),
        ("x.npy", npy_of(np.zeros(9, np.int32)), "type int32"),
        ("x.npy", npy_of(np.zeros((3, 3), np.uint16).T), "Fortran"),
        ("x.bin", bytes(9), "truncated"),
        ("x.bin", gzip.compress(b""), "compressed"),
        ("x.bin", b"version https://git-lfs.github.com/spec/v1", "Git LFS"),
        ("x.bin.zst", bytes(8), "compressed"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_token_files_are_named(files, write, name, data, reason):
    write({"good.bin": bytes(200), name: data})
    with pytest.raises(kvd.FormatError, match=reason) as raised:
        TokenDataset(files, length=100, dtype="uint16")
    assert repr(name) in str(raised.value)


@pytest.mark.parametrize(
    ("start", "reason"),
    [
        (np.array([20240520, 1, 9], "<i4").tobytes(), "llm.c"),
        (np.array([20240801, 7, 9], "<i4").tobytes(), "llm.c"),
        (b"MMIDIDX\0\0", "Megatron"),
        (npy_of(np.zeros(9, np.uint16)), "NumPy"),
        (safetensors.numpy.save({"x": np.zeros(9, np.uint16)}), "safetensors"),
        (torch_file(_use_new_zipfile_serialization=True), "torch.save"),
        (torch_file(_use_new_zipfile_serialization=False), "torch.save"),
        (np.array([2, 16, 116, 216], "<u4").tobytes(), "LitData"),
        (gzip.compress(b"tokens"), "compressed"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_no_sample_comes_from_a_bin_file_with_a_header(files, write, start, reason):
    write({"a.bin": bytes(4), "chunk-0-0.bin": start.ljust(2048, b"\0")})
    dataset = TokenDataset(files, length=2, dtype="uint16")
    assert dataset[0].tolist() == [0, 0]
    for index in -1, -2:
        with pytest.raises(kvd.FormatError, match=rf"'chunk-0-0\.bin'.*{reason}"):
            dataset[index]


def llm_c_file(tokens):
    header = np.zeros(256, "<i4")
    header[:3] = 20240520, 1, len(tokens)  # the magic number and version for GPT-2
    return header.tobytes() + tokens.tobytes()


TOKENS = np.arange(50_000, 50_012, dtype="<u2")
DOLMA = {"part-0.npy": TOKENS.tobytes(), "part-0.csv.gz": gzip.compress(b"0,12,id")}
DATATROVE = {"0.ds": TOKENS.tobytes(), "0.ds.index": bytes(8), "0.ds.metadata": b"gpt2|2\n12\n12 T"}
LLM_C = {"web_train_1.bin": llm_c_file(TOKENS), "web_val_0.bin": llm_c_file(TOKENS[:4])}


@pytest.mark.parametrize(
    ("contents", "options", "mistake", "reason"),
    [
        pytest.param(DOLMA, {"header": 0}, {"header": None}, "pass header=0", id="dolma"),
        pytest.param(DATATROVE, {}, {"dtype": "uint8"}, "type uint16, not uint8", id="datatrove"),
        pytest.param(
            LLM_C,
            {"header": 1024, "pattern": "*_train_*"},
            {"dtype": "uint32"},
            "records 12 tokens",
            id="llm.c",
        ),
        pytest.param(
            {"a/b.tok": b"head" + TOKENS.tobytes()},
            {"header": 4, "pattern": "*.tok", "vocab_size": 50_012},
            {"vocab_size": 50_011},
            r"'a/b\.tok' has the token 50011 at byte 26",
            id="other",
        ),
    ],
)
def test_tokens_are_read_as_their_tools_write_them(
    files, write, contents, options, mistake, reason
):
    write(contents)
    options = {"length": 4, "dtype": "uint16"} | options
    assert torch.cat(read_all(TokenDataset(files, **options))).tolist() == TOKENS.tolist()
    with pytest.raises(kvd.FormatError, match=reason):
        read_all(TokenDataset(files, **options | mistake))


def test_json_lines_with_another_suffix(files, write, index_url):
    write({"a.json": b"1\n2\n", "b/c.json": b"3\n"})
    with pytest.raises(kvd.InvalidError, match=r"pattern='\*\.json'"):
        JsonLinesDataset(files, index=index_url)
    with pytest.raises(kvd.NotFoundError) as raised:
        JsonLinesDataset(files, pattern="*.json", index=index_url)
    kvd.index.main(shlex.split(str(raised.value).partition("run python -m kvd.index")[2]))
    assert read_all(JsonLinesDataset(files, pattern="*.json", index=index_url)) == [1, 2, 3]


def test_sequences_of_tokens_stay_within_rows(files, write):
    rows = np.arange(18).reshape(3, 6)
    write({"a.npy": npy_of(rows)})
    for length, stride, want in (6, 6, rows), (3, 3, rows.reshape(6, 3)), (4, 6, rows[:, :4]):
        assert np.array_equal(read_all(TokenDataset(files, length=length, stride=stride)), want)
    for length, stride in (4, 4), (7, 6), (12, 12):
        with pytest.raises(kvd.FormatError, match=r"'a\.npy' has rows of 6"):
            TokenDataset(files, length=length, stride=stride)


def test_unusual_tokens(files, write):
    like_gzip = np.array([35615, 264, 5, 6, 7, 8, 9, 10], "<u2")
    write({"a.bin": like_gzip.tobytes(), "b.npy": npy_of(np.array([1, 1 << 63], np.uint64))})
    assert TokenDataset(files, "a", length=8, dtype="uint16")[0].tolist() == like_gzip.tolist()
    with pytest.raises(kvd.FormatError, match=r"'b\.npy' has the token 9223372036854775808"):
        TokenDataset(files, "b", length=2)[0]


def test_the_type_of_tokens_must_be_that_in_megatrons_index(files, write):
    int32_index = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, 4, 1, 2)
    write({"a.bin": np.array([7, 70000], "<i4").tobytes(), "a.idx": int32_index})
    assert TokenDataset(files, length=2, dtype="int32")[0].tolist() == [7, 70000]
    for keys in "", "a.bin", ["a.bin"]:
        with pytest.raises(kvd.FormatError, match=r"'a\.bin' has tokens of type int32, not uint16"):
            TokenDataset(files, keys, length=2, dtype="uint16")[0]

    old = TokenDataset(files, "a.bin", length=2, dtype="int32")
    write({"a.bin": bytes(4), "a.idx": b"MMIDIDX\0\0" + struct.pack("<QB", 1, 8)})
    assert old[0].tolist() == [7, 70000]  # the new index does not describe the cached version


@pytest.mark.parametrize(("dtype", "largest"), [("u1", 256), ("<i2", 32768), ("<u2", 65536)])
def test_the_vocabulary_must_fit_the_type(files, write, dtype, largest):
    write({"a.bin": bytes(8)})
    assert len(TokenDataset(files, length=1, dtype=dtype, vocab_size=largest))
    with pytest.raises(kvd.InvalidError, match=f"{largest + 1} tokens does not fit"):
        TokenDataset(files, length=1, dtype=dtype, vocab_size=largest + 1)


@pytest.mark.parametrize(
    ("low", "high", "stored", "half", "header"),
    [
        (0, 128_256, "uint32", "uint16", 0),
        (0, 262_144, "uint32", "uint16", 8192),
        (0, 4, "uint32", "uint16", 0),
        (-50_000, 50_000, "int32", "int16", 0),  # as in the guide's recipe for packing
        (0, 50_257, "int64", "int32", 0),
        (0, 50_257, "uint32", "uint16", 0),
        (0, 50_257, "int64", "int16", 0),
        (0, 50_257, "uint64", "uint8", 0),
        (0, 50_257, "uint32", "uint8", 0),
        (0, 50_257, "uint16", "uint8", 0),
        (0, 256, "uint16", "uint8", 0),
    ],
)
def test_halves_of_tokens_are_refused(files, write, low, high, stored, half, header):
    tokens = np.random.default_rng(SEED).integers(low, high, 3000).astype(stored)
    write({"a.bin": bytes(header + 64), "b.bin": bytes(header) + tokens.tobytes()})
    options = {"length": 8, "header": header}
    with pytest.raises(kvd.FormatError, match=rf"'b\.bin'.*dtype=.{stored}."):
        TokenDataset(files, "b", dtype=half, **options)
    with pytest.raises(kvd.FormatError, match=r"'b\.bin' seems to have wider tokens"):
        read_all(TokenDataset(files, dtype=half, **options))
    assert TokenDataset(files, "b", dtype=stored, **options)[0].tolist() == tokens[:8].tolist()


def test_halves_of_tokens_are_refused_although_they_are_in_the_vocabulary(files, write):
    write({"a.bin": np.arange(1000, 2000, dtype="<u4").tobytes()})
    options = {"length": 4, "dtype": "uint16", "vocab_size": 50_257}
    with pytest.raises(kvd.FormatError, match=r'dtype="uint32".*trust_dtype=True'):
        TokenDataset(files, **options)
    assert TokenDataset(files, trust_dtype=True, **options)[0].tolist() == [1000, 0, 1001, 0]


def test_bytes_are_not_taken_for_halves(files, write):
    rng = np.random.default_rng(SEED)
    write({f"{n}.bin": rng.integers(n, size=5000, dtype="u1").tobytes() for n in range(1, 257, 5)})
    # Each Cyrillic letter has two bytes, the first of which is one of only two values.
    letters = "".join(map(chr, rng.integers(0x410, 0x450, 2500)))
    write({"text.bin": letters.encode()})
    assert len(read_all(TokenDataset(files, length=5000, dtype="uint8"))) == 53


def test_tokens_that_only_resemble_halves_are_read(files, write):
    rng = np.random.default_rng(SEED)
    alternating = np.column_stack([np.arange(100, 200), np.ones(100)]).astype("<u2").ravel()
    write(
        {f"small/{n}.bin": rng.integers(n, size=500, dtype="<u2").tobytes() for n in range(1, 40)}
    )
    write({"plain/a.bin": alternating.tobytes(), "numpy/a.npy": npy_of(alternating)})
    write({"llm/a.bin": llm_c_file(alternating)})
    write({"trove/a.ds": alternating.tobytes(), "trove/a.ds.metadata": b"gpt2|2\r\n200"})
    assert len(read_all(TokenDataset(files, "small/", length=500, dtype="uint16"))) == 39
    for prefix, options in [
        ("plain/", {"trust_dtype": True}),
        ("numpy/", {}),
        ("llm/", {"header": 1024}),
        ("trove/", {}),
    ]:
        dataset = TokenDataset(files, prefix, length=200, dtype="uint16", **options)
        assert dataset[0].tolist() == alternating.tolist()


def test_refusals(files, write, client, key, index_url):
    write({"a.bin": bytes(8), "b.txt": b"", "c.tgz": b""})
    options = {"length": 2, "dtype": "uint8"}
    with pytest.raises(kvd.InvalidError, match="pass dtype="):
        TokenDataset(files, length=2)
    with pytest.raises(kvd.InvalidError, match="not both"):
        TokenDataset(files, ["a.bin"], pattern="*.bin", **options)
    with pytest.raises(kvd.FormatError, match=r"'c\.tgz' is compressed"):
        TarDataset(files, "c", index=index_url)
    with pytest.raises(kvd.NotFoundError, match=r"ends in \.jsonl"):
        JsonLinesDataset(files, "b", index=index_url)
    with pytest.raises(kvd.BadSampleError, match=r"byte 6 of 'a\.bin'"):
        TokenDataset(files, "", json.loads, **options)[3]
    with pytest.raises(kvd.InvalidError, match="window cannot be used"):
        DataLoader(Subset(TokenDataset(files, **options), [0]), shuffle=True, window=1)
    client.put(f"{key}/a.bin", bytes(8))
    with pytest.raises(kvd.InvalidError, match="no revision"):
        TokenDataset(client, key, **options)


def test_no_file_is_added_or_left_out_silently(files, write, caplog):
    caplog.set_level("INFO", "kvd")
    names = "train/a.bin", "train/.old/a.bin", "train/._a.bin", "train/b.npz", "train_held/a.bin"
    write({name: bytes([number]) for number, name in enumerate(names)})
    options = {"length": 1, "dtype": "uint8"}
    with pytest.raises(kvd.InvalidError, match="pass 'train/'"):
        TokenDataset(files, "train", **options)
    with pytest.raises(kvd.InvalidError, match=r"such as 'train/b\.npz'.*pattern='\*\.bin'"):
        TokenDataset(files, "train/", **options)
    assert read_all(TokenDataset(files, "train/", first_token, pattern="*.bin", **options)) == [0]
    assert "ignoring 2 hidden files" in caplog.text
    assert read_all(TokenDataset(files, "train_", first_token, **options)) == [4]
    assert read_all(TokenDataset(files, "train/.old/", first_token, **options)) == [1]


def test_a_wrapper_keeps_the_order(files, write):
    class Wrapper(list):
        pass

    write({"a.bin": bytes(range(100))})
    dataset = TokenDataset(files, length=1, dtype="uint8")
    plain, wrapped = (DataLoader(data, shuffle=True) for data in (dataset, Wrapper(dataset)))
    with pytest.raises(kvd.InvalidError, match="copy its digest"):
        wrapped.load_state_dict(plain.state_dict())
    wrapped.dataset.digest = dataset.digest
    wrapped.load_state_dict(plain.state_dict())
    assert flatten(wrapped) == flatten(plain)


def test_a_missing_index_names_a_command_that_works(files, write, origin, key):
    index_url = f"file://{origin}/{key}-not-yet"

    def run_the_advice(name, **options):
        with pytest.raises(kvd.NotFoundError, match=f"such as 'train/{name}'") as raised:
            TarDataset(files, "train/", index=index_url, **options)
        kvd.index.main(shlex.split(str(raised.value).partition("run python -m kvd.index")[2]))
        return read_all(TarDataset(files, "train/", number_of, index=index_url, **options))

    write({"train/a.tar": numbered_tar([0]), "broken.tar": b"x"})
    files.tag(tag := f"first-{os.urandom(4).hex()}")
    write({"train/b.tar": numbered_tar([1])})
    assert run_the_advice("a.tar", revision=tag) == [0]
    assert run_the_advice("b.tar") == [0, 1]

    write({"train/b.tar": numbered_tar([2, 3])})
    assert run_the_advice("b.tar") == [0, 2, 3]

    with kvd.Client(index_url, writable=True) as indexes:
        (name,) = (item.key for item in indexes.list() if item.key.endswith("-2"))
        indexes.put(name, indexes.get(name)[:-8])
        indexes.flush()
    assert run_the_advice("b.tar") == [0, 2, 3]


@pytest.mark.parametrize("is_listed", [False, True])
def test_indexes_from_elsewhere_are_found(files, indexed, origin, key, is_listed):
    indexed({"a.jsonl": b"1\n"})
    copy = origin / f"{key}-copy"
    (copy / "offsets").mkdir(parents=True)
    (copy / "offsets/README").touch()
    if is_listed:
        kvd.Client(f"file://{copy}").at()
    with pytest.raises(kvd.NotFoundError):
        JsonLinesDataset(files, index=f"file://{copy}")
    shutil.copytree(origin / f"{key}-index", copy, dirs_exist_ok=True)
    assert read_all(JsonLinesDataset(files, index=f"file://{copy}")) == [1]


def test_files_with_one_name_size_and_mtime_have_their_own_indexes(
    files, write, origin, key, index_url
):
    write({"a/x.jsonl": b"1\n2\n", "b/x.jsonl": b"345\n"})
    for directory in "ab":
        os.utime(origin / key / directory / "x.jsonl", (0, 0))
        kvd.index.main([f"{files.namespace}/{directory}/", index_url, "--jobs=1"])
    assert read_all(JsonLinesDataset(files, index=index_url)) == [1, 2, 345]
    with kvd.Client("cache") as by_name:
        assert len(JsonLinesDataset(by_name, f"{key}/", index=index_url)) == 3


def test_a_replaced_file_is_never_read(files, indexed, write):
    url = indexed({"a.jsonl": b"1\n2\n"})
    write({"b.bin": bytes(8)})
    dataset = TokenDataset(files, length=2, pattern="*.bin", **UNREAD_BYTES)
    write({"b.bin": b"12345678"})
    with pytest.raises(kvd.ChangedError, match=r"b\.bin"):
        dataset[0]
    write({"a.jsonl": b"3\n4\n"})
    with pytest.raises(kvd.NotFoundError, match=r"a\.jsonl"):
        JsonLinesDataset(files, index=url, pattern="*.jsonl")


@pytest.mark.parametrize("kind", [TarDataset, JsonLinesDataset])
def test_an_index_that_does_not_fit_is_an_error(files, indexed, kind):
    lines = b"".join(b'{"i": %d}\n' % i for i in range(9))
    name, data = ("a.tar", numbered_tar(range(9))) if kind is TarDataset else ("a.jsonl", lines)
    url = indexed({name: data})
    with kvd.Client(url, writable=True) as indexes:
        (index_key,) = (item.key for item in indexes.list() if item.size)
        good, runs = np.split(np.frombuffer(indexes.get(index_key), "<i8"), [10])
        step = good[1]
        forgeries = [
            np.delete(good, 4),  # two samples in one range
            good[1:],
            good[:-1],
            good[-1:],  # no samples
            np.insert(good, 4, good[4]),
            np.insert(good, 4, good[3] + step // 4),
            np.where(good == good[4], good[4] + step // 4, good),
            np.where(good == good[4], 1 << 50, good),
            np.where(good == good[4], -1, good),
        ]
        for offsets in forgeries:
            indexes.delete(index_key)
            index_key = f"{index_key.rpartition('-')[0]}-{len(offsets) - 1}"
            indexes.put(index_key, np.append(offsets, runs))
            indexes.flush()
            with pytest.raises(kvd.FormatError, match=f"does not fit '{name}'"):
                read_all(kind(files, index=indexes))


@pytest.mark.parametrize("window", [None, 40_000])
def test_each_sample_once_across_resumes(files, indexed, monkeypatch, window):
    monkeypatch.setattr("kvd._datasets.samples._MIN_SPAN", 10_000)
    url = indexed(numbered_tars([40, 0, 1, 62]))
    options = {"shuffle": True, "seed": SEED, "window": window}
    dataset = TarDataset(files.namespace, transform=number_of, index=url)
    part = Subset(dataset + dataset, range(95, 150))
    assert sorted(read_all(part, **options)) == [*range(47), *range(95, 103)]
    whole = DataLoader(dataset, 7, **options)
    first, state, order = flatten(whole), whole.state_dict(), flatten(whole)
    assert sorted(order) == list(range(103))
    assert order not in (first, sorted(order))

    indexed({"00.tar": numbered_tar([1000])})  # later jobs start from another revision
    rng, seen = random.Random(SEED), []
    while len(seen) < 103:
        dataset = TarDataset(files, "", number_of, index=url)
        loader = DataLoader(dataset, 7, num_workers=rng.choice([0, 2]), **options)
        loader.load_state_dict(state)
        seen += flatten(itertools.islice(loader, rng.randint(1, 8)))
        state = loader.state_dict()
    assert seen == order, f"KVD_SEED={SEED}"
    with pytest.raises(kvd.InvalidError, match="window changed"):
        DataLoader(dataset, 7, **options | {"window": 50_000}).load_state_dict(state)


def test_each_window_is_prefetched_during_the_previous_one(files, write, monkeypatch):
    hints = []
    monkeypatch.setattr(
        "kvd._datasets.prefetch.Prefetcher.start",
        lambda _, ranges, release: hints.append((ranges, release)),
    )
    write({f"{i}.bin": bytes(100) for i in range(12)})
    loader = DataLoader(TokenDataset(files, length=10, dtype="uint8"), shuffle=True, window=300)
    for _ in range(2):
        list(loader)
    assert len(hints) == 8
    for (before, _), (ranges, released) in itertools.pairwise(hints):
        assert ranges[:3] == before[3:]
        assert set(released) == set(before) - set(ranges)


def test_workers_that_are_not_forked(files, indexed):
    dataset = TarDataset(files, index=indexed(numbered_tars([20])))
    options = {"shuffle": True, "window": 10_000}
    samples = read_all(dataset, num_workers=1, multiprocessing_context="spawn", **options)
    assert samples == read_all(dataset, **options)


def test_waits_for_the_origin(s3, key, write, caplog):
    write({"a.bin": bytes(range(100))})
    with kvd.Client("s3", timeout=0.3) as client:
        dataset = TokenDataset(client, f"{key}/", first_token, length=10, **UNREAD_BYTES)
        s3.set_faults(Failure="unavailable")
        waiting = threading.Thread(target=recover_after_warning, args=(s3, caplog))
        waiting.start()
        assert read_all(dataset) == list(range(0, 100, 10))
        waiting.join()
    assert "available again" in caplog.text


def recover_after_warning(s3, caplog):
    try:
        eventually(lambda: "waiting up to" in caplog.text)
    finally:
        s3.set_faults()


def test_a_billion_samples(files, origin, key):
    for number in range(64):
        with open(origin / key / f"{number}.bin", "wb") as file:
            file.truncate(1 << 30)
    for window in None, 100 << 20:
        tracemalloc.start()
        dataset = TokenDataset(files, length=32, dtype="uint16")
        if not window:
            dataset = Subset(dataset, range(len(dataset)))
        loader = DataLoader(dataset, 8, shuffle=True, window=window)
        loader.load_state_dict(loader.state_dict() | {"position": 10**9})
        batch = next(iter(loader))
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert (len(dataset), batch.shape) == (1 << 30, (8, 32))
        assert peak < 50 << 20


@pytest.mark.parametrize("kind", ["tar", "tokens"])
def test_local_loader_follows_the_owners_of_ranges(files, indexed, write, monkeypatch, kind):
    monkeypatch.setattr("kvd._loader.reader._SEGMENT", 1)
    monkeypatch.setattr("kvd._loader.reader._MIN_SEGMENT_STEPS", 2)
    if kind == "tar":
        archives = {f"{i}.tar": numbered_tar(range(90 * (i % 4)), 70_000) for i in range(6)}
        dataset = TarDataset(files, index=indexed(archives))
    else:
        write({f"{i}.npy": npy_of(np.zeros(i * RUN_SIZE // 3, np.uint16)) for i in range(6)})
        dataset = TokenDataset(files, length=40_001, stride=40_000)
    owners = real_owners(dataset)
    ranges = dataset._source.select(range(len(dataset)))
    middles = [(name, offset + length // 2, 1) for name, offset, length in ranges]
    expected = run_owners(files, owners, middles)
    assert np.array_equal(dataset._source.owners_of(owners)[np.arange(len(dataset))], expected)

    def check(data, window):
        move_to_host(monkeypatch, dist.get_rank())
        options = {"shuffle": True, "window": window, "group": dist.group.WORLD, "collate_fn": list}
        plain = gather(list(DataLoader(data, 16, **options)))
        local = gather(list(DataLoader(data, 16, local=True, **options)))
        assert global_batches(local) == global_batches(plain)
        if len(data) % 3:  # so that padding keeps its places, the last step is divided as usual
            for own, usual in zip(local, plain, strict=True):
                assert own.pop() == usual[-1]
        for step in zip(*local, strict=True):
            shares = [expected[batch] for batch in step]
            supply = np.bincount(np.concatenate(shares), minlength=3)
            hits = [np.count_nonzero(share == rank) for rank, share in enumerate(shares)]
            assert hits == np.minimum(supply, len(shares[0])).tolist()

    monkeypatch.setattr(dataset, "_convert", lambda where, _: ranges.index(where))
    cases = (dataset, None), (dataset, 20 << 20), (dataset + dataset, None)
    run_ranks(3, lambda: list(itertools.starmap(check, cases)))


@pytest.mark.timeout(600)
def test_the_window_in_the_warning_fetches_each_byte_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(os, "environ", os.environ.copy())
    size = 1 << 30
    for number in range(16):
        with open(tmp_path / f"{number}.bin", "wb") as file:
            file.truncate(size // 16)
    with s3_server("-dir", tmp_path) as s3, dev_cluster(f"--store={s3.url}", *SMALL_CACHE) as dev:
        client = kvd.Client("s3://bucket", endpoints=dev.endpoints)
        dataset = TokenDataset(client, "", len, length=1 << 14, dtype="int64")
        list(itertools.islice(DataLoader(dataset, 16), 40))
        assert "window=" not in caplog.text  # reading in order wastes nothing
        loader = torch.utils.data.DataLoader(dataset, 16, shuffle=True)
        advice = next(
            m for _ in loader if (m := re.search(r"window=(\d+) \* 2\*\*20", caplog.text))
        )
        window = int(advice[1]) << 20
        assert size >= 4 * 3 * window

        caplog.clear()  # each of these parts fits in the cache
        other = kvd.Client("s3://bucket", endpoints=dev.endpoints)
        options = {"length": 1 << 14, "dtype": "int64"}
        parts = [TokenDataset(other, [f"{number}.bin"], len, **options) for number in range(16)]
        list(
            itertools.islice(
                torch.utils.data.DataLoader(ConcatDataset(parts), 16, shuffle=True), 40
            )
        )
        assert caplog.text.count("window=") == 1

        caplog.clear()
        dataset = TokenDataset(client, "", len, length=1 << 14, dtype="int64")
        names = [f"{number}.bin" for number in range(16)]
        parts = [TokenDataset(client, keys, len, **options) for keys in (names[:12], names[12:])]
        single, mixed = (
            DataLoader(data, 7, shuffle=True, window=window, num_workers=2, collate_fn=list)
            for data in (dataset, Mixture(parts, [3, 1]))
        )
        for loader, limit in (single, 1.15), (single, 1.15), (mixed, 1.2):
            before = s3.counts()["Bytes"]
            assert len(flatten(loader)) == size >> 17
            assert s3.counts()["Bytes"] - before < limit * size
