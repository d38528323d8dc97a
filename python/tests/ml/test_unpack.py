"""Datasets of Parquet and compressed JSON Lines files, which are read from copies."""

import gzip
import io
import itertools
import json
import pickle
import random
import shlex
import shutil
import subprocess
import sys
import uuid
from decimal import Decimal

import datasets
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch.distributed as dist
import zstandard

import kvd
import kvd.index
from archives import numbered_tar
from cluster import running
from kvd._datasets.formats import parquet as _parquet
from kvd._datasets.formats.schema import Schema
from kvd.torch import DataLoader, JsonLinesDataset, Mixture, ParquetDataset, TarDataset
from ranks import SEED, flatten, global_batches, run_ranks


@pytest.fixture
def url(origin, key):
    return f"file://{origin}/{key}"


@pytest.fixture
def index(url):
    return f"{url}-index"


@pytest.fixture
def unpack(write, url, index):
    def unpack(files, *flags):
        write(files)
        kvd.index.main([url, index, "--jobs=2", "--unpack", *flags])

    return unpack


def parquet_of(columns, **options):
    file = io.BytesIO()
    pq.write_table(pa.table(columns), file, **options)
    return file.getvalue()


def lines_of(numbers):
    return b"".join(b'{"id": %d}\n' % number for number in numbers)


def id_of(row):
    return row["id"]


def read_all(dataset):
    return list(itertools.chain.from_iterable(DataLoader(dataset, 7, collate_fn=list)))


def flip(data, offset):
    damaged = bytearray(data)
    damaged[offset] ^= 1
    return bytes(damaged)


def columns_of_all_types():
    """Return each type by itself and in each kind of container, with nulls at every level."""
    leaves = [
        pa.array([first, None, last], kind)
        for kind, first, last in [
            (pa.null(), None, None),
            (pa.bool_(), True, False),
            (pa.int64(), -(2**63), 2**63 - 1),
            (pa.uint64(), 0, 2**64 - 1),
            (pa.float16(), 0.5, 65504.0),
            (pa.float32(), 0.1, float("inf")),
            (pa.float64(), -0.0, float("nan")),
            (pa.string(), "", "\N{SNOWMAN}\0"),
            (pa.large_binary(), b"", b"\xff"),
            (pa.binary(2), b"ab", b"\0\0"),
            (pa.date32(), -1, 20_000),
            (pa.time32("ms"), 0, 1),
            (pa.time64("us"), 0, 1),
            (pa.duration("ns"), -1, 10**15),
            (pa.timestamp("ns"), -1, 10**18 + 1),
            (pa.timestamp("ms", "Europe/Paris"), 1635640200000, 1635643800000),  # both 02:30
            (pa.decimal128(38, 20), Decimal(0), Decimal("-1e-20")),
            (pa.decimal256(76, 0), Decimal(10**75), Decimal(1)),
            (pa.uuid(), uuid.UUID(int=1).bytes, bytes(16)),
            (pa.json_(), "{}", "[1]"),
        ]
    ]
    leaves.append(pa.DictionaryArray.from_arrays([1, None, 0], ["a", "b"], ordered=True))
    mask = pa.array([False, False, True])
    dates = pa.array([1, 2, 3], pa.date32())
    columns = [pa.array([[1, 2]] * 3, pa.fixed_shape_tensor(pa.int8(), [2]))]
    for leaf in leaves:
        struct = pa.StructArray.from_arrays([leaf, dates], ["x", "date"], mask=mask)
        columns += [
            leaf,
            struct,
            pa.ListArray.from_arrays([0, 3, 3, 3], leaf, mask=mask),
            pa.LargeListArray.from_arrays([0, 3, 3, 3], struct, mask=mask),
            pa.FixedSizeListArray.from_arrays(leaf, 1),
            pa.MapArray.from_arrays([0, 3, None, 3], pa.array([1, 1, 2]), leaf),
        ]
    return {str(column.type): column for column in columns}


def test_rows_equal_those_of_pyarrow(url, index, unpack):
    data = parquet_of(columns_of_all_types())
    unpack({"a.parquet": data})
    dataset = pickle.loads(pickle.dumps(ParquetDataset(url, index=index)))
    expected = pq.ParquetFile(io.BytesIO(data)).read().to_pylist()
    for row, want in zip(read_all(dataset), expected, strict=True):
        assert list(map(repr, row.items())) == list(map(repr, want.items()))


def test_a_value_that_python_lacks_is_named(url, index, unpack):
    unpack({"a.parquet": parquet_of({"day": pa.array([10**8], pa.date32())})})
    with pytest.raises(kvd.BadSampleError, match=r"'a\.parquet': cannot convert.*'day'"):
        ParquetDataset(url, index=index)[0]


def test_columns_of_the_hub(url, index, write):
    features = datasets.Features(
        image=datasets.Image(),
        audio=datasets.Audio(),
        label=datasets.ClassLabel(names=["a", "b"]),
        matrix=datasets.Array2D((1, 2), "int32"),
    )
    media = [{"bytes": b"\xff\xd8", "path": None}, None]
    columns = {"image": media, "audio": media, "label": [1, 0], "matrix": [[[1, 2]], [[3, 4]]]}
    data = parquet_of(pa.table(columns, features.arrow_schema))
    write({"a.parquet": data, "dataset_info.json": b"{}"})
    # Unlike this process, the command does not know the extension types of datasets.
    subprocess.run([sys.executable, "-m", "kvd.index", url, index, "--unpack"], check=True)
    assert read_all(ParquetDataset(url, index=index)) == pq.read_table(io.BytesIO(data)).to_pylist()


def test_compressed_json_lines(url, index, unpack, write):
    text = random.Random(SEED).randbytes(100_000).hex()
    data = lines_of([0]) + b" \r\n" + json.dumps(text).encode()
    skippable = b"\x50\x2a\x4d\x18\x01\0\0\0x"
    files = {
        "a.jsonl.gz": gzip.compress(data[:5]) + gzip.compress(data[5:]),
        "b.jsonl.zst": zstandard.compress(data[:5]) + skippable + zstandard.compress(data[5:]),
        "c.jsonl.zst": zstandard.compress(b""),
    }
    write(files)
    with pytest.raises(SystemExit, match="pass --unpack"):
        kvd.index.main([url, index])
    unpack({})
    assert read_all(JsonLinesDataset(url, index=index)) == [{"id": 0}, text] * 2
    with pytest.raises(kvd.BadSampleError, match=r"b\.jsonl\.zst"):
        JsonLinesDataset(url, transform=id_of, index=index)[3]

    unpack({"a.jsonl": data})
    with pytest.raises(kvd.InvalidError, match=r"'a\.jsonl' is not"):
        JsonLinesDataset(url, index=index)
    assert read_all(JsonLinesDataset(url, index=index, pattern="*.jsonl")) == [{"id": 0}, text]


def test_damaged_files_are_named(unpack, origin, key, capsys):
    gz = gzip.compress(lines_of(range(99)))
    zst = zstandard.ZstdCompressor(write_checksum=True).compress(lines_of(range(99)))
    parquet = parquet_of({"id": range(99)}, compression="none", write_page_checksum=True)
    files = {"text.jsonl.gz": gzip.compress(b"{}\nx\n"), "a.jsonl.xz": b"x"}
    for suffix, data in ("jsonl.gz", gz), ("jsonl.zst", zst), ("parquet", parquet):
        files[f"empty.{suffix}"] = b""
        files[f"cut.{suffix}"] = data[:-1]
        files[f"half.{suffix}"] = data[: len(data) // 2]
        files[f"flipped.{suffix}"] = flip(data, 100)
        files[f"longer.{suffix}"] = data + b"other"
    with pytest.raises(SystemExit, match=f"failed to index {len(files)} of {len(files) + 1}"):
        unpack(files | {"good.parquet": parquet})
    progress = capsys.readouterr().err
    assert [name for name in files if f"{name}: failed" not in progress] == []
    assert len(list((origin / f"{key}-index/offsets").iterdir())) == 3  # with the stamp


@pytest.mark.parametrize(
    ("columns", "reason"),
    [
        ({"id": [2], "x": ["c"], "y": [b"1"]}, r"'y' is binary in 'c\.parquet', but int64 in 'a\."),
        ({"id": [2], "x": ["c"], "y": [[1]]}, r"'y' is list.* in 'c\.parquet', but int64 in 'a\."),
        ({"id": [2], "x": ["c"], "z": [1]}, r"'z' is in 'c\.parquet' but not in 'a\.parquet'"),
    ],
)
def test_a_conflict_is_named_before_unpacking(url, index, unpack, origin, key, columns, reason):
    files = {
        "a.parquet": parquet_of({"id": [0], "x": ["a"], "y": [1]}),
        "b.parquet": parquet_of({"y": [1], "x": ["b"], "id": [1]}),
        "c.parquet": parquet_of(columns),
    }
    with pytest.raises(SystemExit, match=reason):
        unpack(files)
    with pytest.raises(SystemExit, match="no file has the column 'other'"):
        unpack({}, "--columns", "id", "other")
    assert not (origin / f"{key}-index").exists()

    for name in files:
        unpack({}, f"--prefix={name}")
    with pytest.raises(kvd.FormatError, match=reason):
        ParquetDataset(url, index=index)
    unpack({}, "--columns", "id", "x")
    rows = read_all(ParquetDataset(url, ["x", "id"], index=index))
    assert [list(row.values()) for row in rows] == [["a", 0], ["b", 1], ["c", 2]]


def struct_of(**fields):
    return pa.array([fields], pa.struct({name: pa.scalar(v).type for name, v in fields.items()}))


DRIFTS = {
    "offsets": (pa.array(["a"]), pa.array(["b"], pa.large_string())),
    "view": (pa.array(["a"], pa.string_view()), pa.array(["b"])),
    "dictionary": (pa.array(["a"]), pa.array(["b"]).dictionary_encode()),
    "binary": (pa.array(["a"]), pa.array([b"b"])),
    "fixed binary": (pa.array([b"a"]), pa.array([b"bb"], pa.binary(2))),
    "text": (pa.array(["a"]), pa.array([7])),
    "null": (pa.array(["a"]), pa.nulls(1)),
    "typed null": (pa.array([1]), pa.nulls(1, pa.string())),
    "width": (pa.array([1 << 40]), pa.array([2], pa.int8())),
    "unsigned": (pa.array([[2**63]], pa.list_(pa.uint64())), pa.array([[2]])),
    "whole floats": (pa.array([{"a": [1]}]), pa.array([{"a": [2.0]}])),
    "sign": (pa.array([-1]), pa.array([2], pa.uint32())),
    "precision": (pa.array([0.1]), pa.array([0.1], pa.float32())),
    "integer": (pa.array([0.5]), pa.array([2])),
    "large integer": (pa.array([2**60 + 1]), pa.array([2.0])),
    "digits": (pa.array([1]), pa.array(["2"])),
    "boolean": (pa.array([2]), pa.array([True])),
    "decimal": (pa.array([Decimal("10.25")]), pa.array([Decimal("1.5")])),
    "unit": (pa.array([1], pa.timestamp("us")), pa.array([1], pa.timestamp("ms"))),
    "zone": (pa.array([1], pa.timestamp("us", "UTC")), pa.array([1], pa.timestamp("us", "+01:00"))),
    "date": (pa.array([1], pa.timestamp("us")), pa.array([1], pa.date32())),
    "list": (pa.array([[1]]), pa.array([[2, None]], pa.large_list(pa.int32()))),
    "fixed list": (pa.array([[0.5]]), pa.array([[1, 2]], pa.list_(pa.int8(), 2))),
    "empty list": (pa.array([[1]]), pa.array([[]])),
    "list of text": (pa.array([["a"]]), pa.array([[1]])),
    "order": (struct_of(a=1, b="x"), struct_of(b="y", a=2)),
    "field": (struct_of(a=0.5, b="x"), struct_of(a=2)),
    "map": (
        pa.array([[("a", 0.5)]], pa.map_(pa.string(), pa.float64())),
        pa.array([[("b", 1)]], pa.map_(pa.large_string(), pa.int8())),
    ),
}


def test_drifting_columns_have_the_values_of_pyarrow(url, index, unpack, origin, key):
    first, second = ({name: pair[n] for name, pair in DRIFTS.items()} for n in (0, 1))
    unpack({"a.parquet": parquet_of(first | {"missing": [1]}), "b.parquet": parquet_of(second)})
    expected = pq.read_table(origin / key).to_pylist()
    unpack({"0.parquet": parquet_of({"list": pa.array([], pa.string()), "other": pa.nulls(0)})})
    rows = read_all(pickle.loads(pickle.dumps(ParquetDataset(url, index=index))))
    for row, want in zip(rows, expected, strict=True):
        assert list(map(repr, row.items())) == list(map(repr, want.items()))


def test_a_narrow_first_file_loses_nothing(url, index, unpack, capsys):
    first = {"x": pa.array([1], pa.int8()), "text": pa.nulls(1)}
    second = {"x": [300], "text": ["a"], "new": [1]}
    unpack({"a.parquet": parquet_of(first), "b.parquet": parquet_of(second)})
    assert read_all(ParquetDataset(url, index=index)) == [
        {"x": 1, "text": None, "new": None},
        {"x": 300, "text": "a", "new": 1},
    ]
    assert "'new' is None in files that lack it, such as 'a.parquet'" in capsys.readouterr().err


@pytest.mark.parametrize("values", [(1, 0.5), ([1], [0.5]), ([{"a": 1}], [{"a": "a"}])])
def test_a_value_that_does_not_fit_is_a_conflict(url, index, unpack, origin, key, values):
    first, second = values
    files = {
        "0.parquet": parquet_of({"x": [first]}),
        "1.parquet": parquet_of({"x": [None, None, second]}, row_group_size=1),
    }
    reason = r"'x' is .* in '1\.parquet', but .* in '0\.parquet'"
    with pytest.raises(SystemExit, match=reason):
        unpack(files)
    assert not (origin / f"{key}-index").exists()

    for name in files:
        unpack({}, f"--prefix={name}")
    with pytest.raises(kvd.FormatError, match=reason):
        ParquetDataset(url, index=index)[3]


CONTAINERS = {
    "scalar": lambda leaf: leaf,
    "list": lambda leaf: pa.ListArray.from_arrays([0, len(leaf)], leaf),
    "fixed list": lambda leaf: pa.FixedSizeListArray.from_arrays(leaf, 1),
    "struct": lambda leaf: pa.StructArray.from_arrays([leaf], ["a"]),
    "keys": lambda leaf: pa.MapArray.from_arrays([0, 1], leaf, pa.array([1])),
    "items": lambda leaf: pa.MapArray.from_arrays([0, 1], pa.array(["a"]), leaf),
    "nested": lambda leaf: CONTAINERS["list"](CONTAINERS["struct"](CONTAINERS["list"](leaf))),
}


@pytest.mark.parametrize("container", CONTAINERS)
def test_any_two_files_are_read_or_refused_before_unpacking(tmp_path, container):
    scalars = [-1, 2**60 + 1, 0.5, 2.0, "a", "3", b"\xff", True, Decimal("0.5")]
    leaves = [pa.array([value]) for value in scalars]
    leaves += [
        pa.array([2**64 - 1], pa.uint64()),
        pa.array([1], pa.int8()),
        pa.array(["4"]).dictionary_encode(),
        pa.array([10**11], pa.timestamp("s")),
        pa.array([10**9], pa.timestamp("ns")),
    ]
    paths = [tmp_path / f"{number}.parquet" for number in range(len(leaves))]
    for leaf, path in zip(leaves, paths, strict=True):
        pq.write_table(pa.table({"x": CONTAINERS[container](leaf)}), path)

    for pair in itertools.permutations(paths, 2):
        readers = {path.name: _parquet.Reader(io.BytesIO(path.read_bytes()), None) for path in pair}
        schemas = {name: reader.schema for name, reader in readers.items()}
        try:
            expected = pq.read_table(list(map(str, pair))).to_pylist()
        except (pa.ArrowException, OverflowError):
            expected = None
        try:
            merged = Schema(schemas, "", None)
            for name, reader in readers.items():
                if _parquet.columns_to_check(reader.schema, merged):
                    reader.check_values(name, merged)
        except kvd.FormatError as error:
            assert all(repr(word) in str(error) for word in ("x", *readers))
            continue
        decode = _parquet.Decoder(schemas, "", None, arrays=False)
        rows = [decode(name, row) for name, reader in readers.items() for row in reader]
        # After a file of Booleans, pyarrow turns any number into one, but kvd keeps it.
        if expected and not pa.types.is_boolean(leaves[paths.index(pair[0])].type):
            assert rows == expected, pair


@pytest.mark.parametrize("has_index", [(True, True), (True, False), (False, True)])
def test_the_index_of_pandas(url, index, unpack, origin, key, has_index):
    frame = pa.table({"x": range(4)}).to_pandas()
    frames = [frame.iloc[[0, 1, 3]] if is_filtered else frame for is_filtered in has_index]
    unpack({f"{number}.parquet": each.to_parquet() for number, each in enumerate(frames)})
    rows = read_all(ParquetDataset(url, index=index))
    assert rows == pq.read_table(origin / key).to_pylist()
    assert ("__index_level_0__" in rows[-1]) == has_index[0]


def test_types_without_a_cast_conflict_before_unpacking(unpack):
    half = pa.array([1.0]).cast(pa.float16())
    with pytest.raises(SystemExit, match=r"'x' is bool in 'b\.parquet', but halffloat"):
        unpack({"a.parquet": parquet_of({"x": half}), "b.parquet": parquet_of({"x": [True]})})


def test_integers_beside_decimals_stay_numbers(url, index, unpack):
    half = Decimal("0.5")
    first, second = {"x": [3], "list": [[3]]}, {"x": [half], "list": [[half]]}
    unpack({"a.parquet": parquet_of(first), "b.parquet": parquet_of(second)})
    rows = read_all(ParquetDataset(url, index=index))
    assert rows == [{"x": 3, "list": [3]}, {"x": half, "list": [half]}]


def test_partitions_and_odd_names(url, index, unpack, origin, key):
    data = parquet_of({"a.b": [1], "a": [{"b": 2, "c": 3}], "": [4], "\N{SNOWMAN} x": [5]})
    names = [
        "t/lang=en/day=007/000000_0",
        "t/lang=a%2Fb%20c/day=-1/[x] 100%.PARQUET",
        "t/lang=__HIVE_DEFAULT_PARTITION__/day=2/x=1.parquet.gzip",
        "t/lang=7/part-0.snappy.parquet",
    ]
    unpack(dict.fromkeys(names, data) | {"t/_SUCCESS": b"{}", "t/_committed_1": b"{}"})
    expected = pq.read_table(origin / key / "t").to_pylist()
    assert read_all(ParquetDataset(url, index=index)) == expected
    english = pq.read_table(origin / key / "t/lang=en").to_pylist()
    assert read_all(ParquetDataset(url, keys="t/lang=en/", index=index)) == english
    for columns in ["lang"], ["a.b"], ["a.b", "day", "a"]:
        unpack({}, "--columns", *columns)
        rows = read_all(ParquetDataset(url, columns, index=index, pattern="t/*"))
        assert rows == [{name: row[name] for name in columns} for row in expected]

    unpack({"t/NOTES": b"text"})
    with pytest.raises(kvd.InvalidError, match="'t/NOTES' is not a Parquet file"):
        ParquetDataset(url, index=index)
    with pytest.raises(kvd.InvalidError, match="000000_0' is a Parquet file"):
        JsonLinesDataset(url, index=index, pattern="*_0")


def test_lists_of_numbers_as_arrays(url, index, unpack):
    rng = np.random.default_rng(SEED)
    columns = {}
    for dtype in map(np.dtype, "bBhHiIqQ"):
        limits = np.iinfo(dtype)
        bounds = [(limits.min, limits.max), (0, 127), (max(limits.min, -100), limits.max // 2 + 1)]
        lists = [np.array([*ends, rng.integers(100)], dtype) for ends in bounds]
        columns[dtype.name] = [*lists, np.array([], dtype)]
    for dtype in map(np.dtype, "efd"):
        columns[dtype.name] = [rng.random(size).astype(dtype) for size in range(4)]
    nested = {
        "audio": [{"samples": [0.5]}] * 4,
        "boxes": [[[1, 2], None]] * 4,
        "words": [["a"]] * 4,
    }
    unpack({"a.parquet": parquet_of(columns | nested)})
    rows = read_all(ParquetDataset(url, keys="a", index=index, arrays=True))
    for name, arrays in columns.items():
        for row, array in zip(rows, arrays, strict=True):
            np.testing.assert_array_equal(row[name], array, strict=True)
            assert row[name].flags.writeable
    assert rows[0]["audio"]["samples"].dtype == np.float64
    assert (rows[0]["boxes"][0].shape, rows[0]["boxes"][1], rows[0]["words"]) == ((2,), None, ["a"])

    unpack({"b.parquet": parquet_of({"x": [[1, None]]})}, "--prefix=b")
    with pytest.raises(kvd.BadSampleError, match="column 'x': a list has a null"):
        ParquetDataset(url, keys="b", index=index, arrays=True)[0]


def test_a_job_resumes_on_a_copy_of_the_files(url, index, unpack, origin, key):
    unpack({"a.parquet": parquet_of({"id": range(9)})})
    loader = DataLoader(ParquetDataset(url, None, id_of, index=index), shuffle=True)
    seen = flatten(itertools.islice(loader, 4))
    shutil.copytree(origin / key, origin / f"{key}-moved")  # which keeps the files' versions
    kvd.index.main([f"{url}-moved", index, "--unpack"])
    resumed = DataLoader(ParquetDataset(f"{url}-moved", None, id_of, index=index), shuffle=True)
    resumed.load_state_dict(loader.state_dict())
    assert sorted(seen + flatten(resumed)) == list(range(9))


def test_only_a_complete_copy_of_the_version_and_columns_is_used(url, index, write, origin, key):
    def run_the_advice(columns):
        with pytest.raises(kvd.NotFoundError) as raised:
            ParquetDataset(url, columns, index=index)
        kvd.index.main(shlex.split(str(raised.value).partition("run python -m kvd.index")[2]))
        return read_all(ParquetDataset(url, columns, index=index))

    write({"a.parquet": parquet_of({"id": [0], "a b": [1]})})
    assert run_the_advice(["a b"]) == [{"a b": 1}]
    digest = ParquetDataset(url, ["a b"], index=index).digest
    (copy,) = (origin / f"{key}-index/offsets").glob("*.rows")
    copy.write_bytes(flip(copy.read_bytes(), -5))
    with pytest.raises(kvd.FormatError, match=r"the copy of 'a\.parquet'"):
        ParquetDataset(url, ["a b"], index=index)[0]
    copy.write_bytes(copy.read_bytes()[:-1])
    assert run_the_advice(["a b"]) == [{"a b": 1}]
    assert ParquetDataset(url, ["a b"], index=index).digest == digest

    assert run_the_advice(["id"]) == [{"id": 0}]
    assert ParquetDataset(url, ["id"], index=index).digest != digest
    assert run_the_advice(None) == [{"id": 0, "a b": 1}]
    write({"a.parquet": parquet_of({"id": [2]})})
    assert run_the_advice(None) == [{"id": 2}]


def test_unpacking_continues_after_a_kill(url, index, write, unpack, capsys):
    slow = gzip.compress(b"0\n" * 10**6) * 1000
    write({"a.jsonl.gz": gzip.compress(b"1\n"), "b.jsonl.gz": slow})
    command = sys.executable, "-m", "kvd.index", url, index, "--unpack"
    with running(*command, stderr=subprocess.PIPE) as process:
        assert process.stderr.readline().startswith("selected 2 files")
        assert process.stderr.readline() == "[1/2] a.jsonl.gz: 1 samples\n"
        process.kill()
        process.communicate(timeout=60)  # the pipe stays open for as long as a worker lives
    with pytest.raises(kvd.NotFoundError):
        JsonLinesDataset(url, "b", index=index)
    unpack({"b.jsonl.gz": gzip.compress(b"2\n")})
    assert "1 indexed, 1 already indexed" in capsys.readouterr().out
    assert read_all(JsonLinesDataset(url, index=index)) == [1, 2]


@pytest.mark.parametrize("window", [None, 1000])
def test_unequal_files_resume_on_other_ranks(url, index, unpack, window, caplog):
    bounds = itertools.pairwise([0, 1, 1, 30, 120])
    tables = [{"id": pa.array(range(*ends), pa.int64())} for ends in bounds]
    files = {f"p/{i}.parquet": parquet_of(each, row_group_size=16) for i, each in enumerate(tables)}
    files["j/0.jsonl.zst"] = zstandard.compress(lines_of(range(120, 180)))
    unpack(files, "--part=1/2")
    unpack({}, "--part=2/2")

    def train(state, steps):
        parts = [
            ParquetDataset(url, keys="p/", transform=id_of, index=index),
            JsonLinesDataset(url, "j/", id_of, index=index),
        ]
        options = {"shuffle": True, "seed": SEED, "window": window, "group": dist.group.WORLD}
        loader = DataLoader(Mixture(parts, [2, 1]), 12 // dist.get_world_size(), **options)
        if state:
            loader.load_state_dict(state)
        batches = [batch.tolist() for batch in itertools.islice(loader, steps)]
        assert "failed to prefetch" not in caplog.text
        return batches, loader.state_dict()

    def run(ranks, state=None, steps=None):
        shares, states = zip(*run_ranks(ranks, train, state, steps), strict=True)
        return global_batches(shares), states[0]

    whole, _ = run(1)
    assert sorted(flatten(whole)) == list(range(180))
    before, state = run(2, steps=4)
    unpack({"p/00.parquet": parquet_of({"id": [1000]})})
    after, _ = run(3, state)
    assert before + after == whole, f"KVD_SEED={SEED}"


def test_the_revision_is_that_of_the_files(url, index, unpack, tmp_path):
    unpack({"a.parquet": parquet_of({"id": [0]})})
    ParquetDataset(url, index=index).save_revision(tmp_path / "data.rev")
    unpack({"a.parquet": parquet_of({"id": [1, 2]})})
    dataset = ParquetDataset(url, transform=id_of, index=index, revision=tmp_path / "data.rev")
    assert flatten(DataLoader(dataset, num_workers=1, local=True)) == [0]


def test_cached_datasets_open_at_a_tag_while_the_bucket_is_down(
    s3, s3_url, write, origin, key, monkeypatch
):
    monkeypatch.setattr("kvd._datasets.samples._LIST_TIMEOUT_NS", 10**9 // 2)
    write({"tar/a.tar": numbered_tar(range(3)), "data/a.parquet": parquet_of({"id": range(3)})})
    kvd.index.main([s3_url, f"file://{origin}/{key}-built", "--unpack"])
    shutil.copytree(origin / f"{key}-built", origin / f"{key}-index")  # the bucket is read-only
    with kvd.Client(s3_url) as client:
        client.tag("v1")

    def read():
        options = {"index": f"{s3_url}-index", "revision": "v1", "timeout": 20}
        tars = TarDataset(s3_url, "tar/", **options)
        return read_all(tars + ParquetDataset(s3_url, keys="data/", **options))

    samples = read()
    assert len(samples) == 6
    s3.set_faults(Failure="unavailable")
    assert read() == samples
