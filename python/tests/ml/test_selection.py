"""Given only a URL, a dataset has the rows that other readers find, or says what to choose."""

import ast
import contextlib
import datetime
import fnmatch
import gzip
import itertools
import json
import random
import re
import shlex
import string
import uuid

import datasets
import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from datasets.data_files import SPLIT_KEYWORDS, DataFilesDict, get_data_patterns

import kvd
import kvd.index
from archives import numbered_tar
from kvd._datasets.selection import splits as _splits
from kvd._datasets.selection.selection import describe_splits
from kvd.torch import (
    Dataset,
    ImageFolder,
    JsonLinesDataset,
    ParquetDataset,
    TarDataset,
    TokenDataset,
)
from ranks import SEED


@pytest.fixture
def root(origin, key):
    return origin / key


def unpack(directory, *flags):
    kvd.index.main([f"file://{directory}", f"file://{directory}-index", "--unpack", *flags])


def open_rows(directory, **options):
    return ParquetDataset(f"file://{directory}", index=f"file://{directory}-index", **options)


def advised_choices(error):
    """Return the number of files and the dataset's arguments that an error gives for each label."""
    lines = re.findall(r"^  (.+?): ([0-9]+) files?.*?, (pattern=.*)$", str(error), re.MULTILINE)
    return {label: (int(count), eval(f"dict({arguments})")) for label, count, arguments in lines}


def advised_splits(error):
    """Return the dataset's arguments for each choice of an error, except that for all files."""
    choices = advised_choices(error)
    return [arguments for label, (_, arguments) in choices.items() if label != "all files"]


def advised_patterns(error):
    return [arguments["pattern"] for arguments in advised_splits(error)]


def pattern_at_end(error):
    return ast.literal_eval(str(error).rpartition("pattern=")[2])


def splits_of_the_hub(directory):
    """Return the paths that `datasets` assigns to each split."""
    splits = DataFilesDict.from_patterns(get_data_patterns(str(directory)), str(directory))
    return {split: sorted(paths) for split, paths in splits.items()}


# Each column's type, and a function that makes up a value.
COLUMNS = {
    "text": (pa.string(), lambda rng: rng.choice(["", "a", "\N{SNOWMAN}"])),
    "label": (pa.int64(), lambda rng: rng.randrange(-9, 9)),
    "score.mean": (pa.float64(), lambda rng: rng.randrange(9) / 4),
    "is good": (pa.bool_(), lambda rng: rng.random() < 0.5),
    "time": (pa.timestamp("us"), lambda rng: datetime.datetime(2020, 1, rng.randint(1, 9))),
    "tokens": (pa.list_(pa.int32()), lambda rng: rng.sample(range(70_000), rng.randrange(4))),
    "words": (pa.list_(pa.string()), lambda rng: ["a"] * rng.randrange(3)),
    "image": (
        pa.struct({"bytes": pa.binary(), "path": pa.string()}),
        lambda rng: {"bytes": rng.randbytes(3), "path": rng.choice([None, "a.jpg"])},
    ),
}


def write_with_duckdb(table, path):
    with duckdb.connect(config={"threads": 1}) as connection:
        connection.from_arrow(table).write_parquet(str(path))


# Some get Python's values, and so infer types that differ from one file to the next.
WRITERS = [
    pq.write_table,
    lambda table, path: pq.write_table(pa.Table.from_pylist(table.to_pylist()), path),
    lambda table, path: pq.write_table(table, path, use_deprecated_int96_timestamps=True),
    lambda table, path: pd.DataFrame(table.to_pydict()).to_parquet(path),
    lambda table, path: pl.from_arrow(table).write_parquet(path),
    lambda table, path: datasets.Dataset(table).to_parquet(path, batch_size=2),
    write_with_duckdb,
]

HUB_LAYOUTS = [
    "data/{split}-{shard:05}-of-00003.parquet",
    "data/{split}_sft-{shard:05}-of-00003-a1b2.parquet",
    "plain_text/{split}-{shard:05}-of-00003.parquet",
    "{split}/{shard:04}.parquet",
    "data/{split}2017/part.{shard}.parquet",
    "{shard}_my_{split}_file.parquet",
]


class Files:
    """Writes files with the same columns, and remembers their rows."""

    def __init__(self, rng, directory):
        self.rng = rng
        self.directory = directory
        self.columns = rng.sample(sorted(COLUMNS), rng.randint(1, len(COLUMNS)))
        self.rows = {}  # by path

    def write(self, name, partitions=None):
        rng = self.rng
        count = rng.choice([0, 1, 5, 5]) if self.rows else 5
        columns = {"id": pa.array([rng.getrandbits(30) for _ in range(count)], pa.int64())}
        for column in rng.sample(self.columns, len(self.columns)):
            kind, make = COLUMNS[column]
            nulls = rng.choice([0, 0, 0.3, 1])
            values = [None if rng.random() < nulls else make(rng) for _ in range(count)]
            columns[column] = pa.array(values, kind)
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        table = pa.table(columns)
        rng.choice(WRITERS)(table, path)
        self.rows[str(path)] = [row | (partitions or {}) for row in table.to_pylist()]

    def check(self, dataset, paths):
        """Compare a dataset with what was written, and with pyarrow if that can read the files."""
        rows = list(dataset)
        assert rows == [row for path in paths for row in self.rows[path]]
        with contextlib.suppress(pa.ArrowException):
            # It takes the columns of the first file, so that must have rows.
            reference = pq.read_table([path for path in paths if self.rows[path]] or paths)
            assert [{name: row[name] for name in reference.column_names} for row in rows] == (
                reference.to_pylist()
            )


@pytest.mark.parametrize("case", range(12))
def test_layouts_of_the_hub(root, case):
    rng = random.Random(f"{SEED}/{case}")
    files = Files(rng, root)
    keywords = [rng.choice(words) for words in SPLIT_KEYWORDS.values()]
    for split in rng.sample(keywords, rng.randint(1, 3)):
        for shard in range(3):
            files.write(HUB_LAYOUTS[case % len(HUB_LAYOUTS)].format(split=split, shard=shard))
    (root / "README.md").write_text("# A dataset")
    (root / ".gitattributes").write_text("*.parquet filter=lfs")
    unpack(root, "--jobs=1")

    splits = sorted(splits_of_the_hub(root).values())
    if len(splits) == 1:
        files.check(open_rows(root), splits[0])
        return
    with pytest.raises(kvd.InvalidError, match="mix splits") as raised:
        open_rows(root)
    choices = [open_rows(root, pattern=each) for each in advised_patterns(raised.value)]
    assert len(choices) == len(splits)
    choices.sort(key=lambda dataset: min(dataset._source._file_keys.values()))
    for dataset, paths in zip(choices, splits, strict=True):
        files.check(dataset, paths)


@pytest.mark.parametrize("case", range(12))
def test_layouts_of_spark(root, case):
    rng = random.Random(f"{SEED}/{case}")
    files = Files(rng, root)
    name = rng.choice(["part-{:05}-{}-c000.snappy.parquet", "{:06}_{}"])
    choices = {"lang": ["en", "de", "pt-BR"], "year": [2023, 2024]}
    columns = rng.sample(sorted(choices), case % 3)
    for shard in range(5):
        partitions = {column: rng.choice(choices[column]) for column in columns}
        directory = "".join(f"{column}={value}/" for column, value in partitions.items())
        files.write(directory + name.format(shard, uuid.UUID(int=rng.getrandbits(128))), partitions)
    (root / "_SUCCESS").touch()
    (root / "._SUCCESS.crc").write_text("crc")
    unpack(root, "--jobs=1")
    files.check(open_rows(root), sorted(files.rows))


@pytest.mark.parametrize(
    "write",
    [
        lambda table, path: pq.write_to_dataset(table, path, ["lang", "year"]),
        lambda table, path: table.to_pandas().to_parquet(path, partition_cols=["lang", "year"]),
        lambda table, path: pl.from_arrow(table).write_parquet(path, partition_by=["lang", "year"]),
        lambda table, path: duckdb.from_arrow(table).write_parquet(
            str(path), partition_by=["lang", "year"]
        ),
    ],
    ids=["pyarrow", "pandas", "Polars", "DuckDB"],
)
def test_partitions_of_each_writer(root, write):
    table = pa.table({"id": range(4), "lang": ["en", "a/b c", "en", "é=1"], "year": [1, 2, 3, 3]})
    write(table, root)
    unpack(root, "--jobs=1")
    assert sorted(open_rows(root), key=lambda row: row["id"]) == table.to_pylist()


def test_names_have_the_splits_of_the_hub(tmp_path):
    rng = random.Random(SEED)
    keywords = [word for words in SPLIT_KEYWORDS.values() for word in words]
    layouts = ["{}.csv", "{}/0.csv", "a/{}/b/0.csv", "data/{}-00000-of-00001.csv"]
    for case in range(100):
        layout = rng.choice(layouts)
        before = rng.choice(["", "", "my_", "7", "a.", "x"])
        after = rng.choice(["", "", "_b", "1", "s"] + ["-b", " b"] * ("data" not in layout))
        words = rng.sample([*keywords, "other"], rng.randint(1, 3))
        names = [layout.format(before + word + after) for word in words]
        directory = tmp_path / str(case)
        for name in names:
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).touch()
        expected = [
            [path.removeprefix(f"{directory}/") for path in paths]
            for paths in splits_of_the_hub(directory).values()
        ]
        if omitted := set(names).difference(*expected):
            expected.append(sorted(omitted))
        groups = _splits.group_files("s3://bucket/", names)
        assert sorted(map(sorted, groups)) == sorted(expected), f"KVD_SEED={SEED}"


@pytest.mark.parametrize(
    ("names", "is_mixed"),
    [
        (["books-0.x", "stack-train-0.x"], True),
        (["chat-train.x", "mmlu_2024.x"], True),
        (["data/train/0.x", "benchmarks/0.x"], True),
        (["training_data/chat-train.x", "training_data/mmlu.x"], True),
        (["train/0.x", "train/mmlu_test.x"], True),
        (["set=main/a", "set=test/a"], True),
        (["chat-train.x", "code/train/0.x"], False),
        (["books-0.x", "stack-test-0.x"], True),
        (["books-0.x", "stack/train/0.x", "stack/train/test.x"], True),
        (["holdout-0.x", "wiki_train-0.x"], True),
        (["all.x", "sft_train.x"], True),
        (["stack-hard-0.x", "stack-train-0.x"], True),
        (["data/hard.x", "data/train.x"], True),
        (["Train/a", "Test/a"], True),
        (["trainset.x", "testset.x"], True),
        (["trainData.x", "testData.x"], True),
        (["trainingset/a", "validationset/a"], True),
        (["trainingData.x", "holdoutData.x"], True),
        (["TrainDataset.x", "TestDataset.x"], True),
        (["split=train/a", "split=test/a"], True),
        (["set=train/a", "set=test/a"], True),
        (["training/corpus.x", "training/test.x"], True),
        (["a/train/0", "a/train/test/0"], True),
        (["all/dev-00000-of-00001.x", "all/validation-00000-of-00001.x"], True),
        (["en/a-00000-of-00001.x", "en/b-00000-of-00001.x"], False),
        (["env=dev/a", "env=prod/a"], True),
        (["train_v2/train.x", "train_v2/test.x"], True),
        (["train_v1/train.x", "train_v2/test.x"], True),
        (["train/a", "train/dev_tools"], True),
        (["split=train/a", "split=train/b"], False),
        (["training-data/corpus.x", "training-data/test.x"], True),
        (["train_data/0.x", "train_data/val/0.x"], True),
    ],
)
def test_names_that_the_hub_does_not_tell_apart(names, is_mixed):
    assert (len(_splits.group_files("s3://bucket/", names)) > 1) == is_mixed


def test_each_named_split_is_a_choice_of_its_own():
    splits = "train", "validation_matched", "validation_mismatched"
    names = [f"mnli/{split}-00000-of-00001.parquet" for split in splits]
    choices = describe_splits("s3://bucket/", names, names, [])
    assert advised_patterns(choices) == [f"mnli/{split}-*.parquet" for split in splits]


@pytest.mark.parametrize(
    "layout", ["{}.parquet", "mnli/{}.jsonl.gz", "{}/0.parquet", "data/{}-0.snappy.parquet"]
)
@pytest.mark.parametrize("delimiter", "_-.")
def test_each_qualified_split_is_a_choice_of_its_own(layout, delimiter):
    splits = "train", "validation", "validation_matched", "validation_mismatched"
    names = [layout.format(split.replace("_", delimiter)) for split in splits]
    choices = describe_splits("s3://bucket/", names, names, [])
    selected = [fnmatch.filter(names, pattern) for pattern in advised_patterns(choices)]
    assert sorted(selected) == [[name] for name in sorted(names)]


def write_lines(write, names):
    """Write files of JSON Lines, whose one row has the file's name."""
    for name in names:
        line = json.dumps({"name": name}).encode() + b"\n"
        write({name: gzip.compress(line) if name.endswith(".gz") else line})


def follow_advice(root, directory="", **options):
    """Return the names in each dataset to which the errors lead."""
    try:
        rows = JsonLinesDataset(
            f"file://{root}/{directory}", index=f"file://{root}-index", **options
        )
    except kvd.NotFoundError as error:
        kvd.index.main(shlex.split(str(error).partition("run python -m kvd.index")[2]))
        return follow_advice(root, directory, **options)
    except kvd.InvalidError as error:
        choices = [options | arguments for arguments in advised_splits(error)]
        if not choices:  # the files have another suffix
            choices = [options | {"pattern": pattern_at_end(error)}]
        return [names for each in choices for names in follow_advice(root, directory, **each)]
    return [sorted(row["name"] for row in rows)]


@pytest.mark.parametrize(
    "splits",
    [
        [["books-0000.json.gz"], ["stack-train-0000.json.gz"]],
        [["chat-train.jsonl"], ["mmlu_2024.jsonl"]],
        [["data/train/0.jsonl"], ["benchmarks/0.jsonl"]],
        [["a.jsonl.gz", "license_plates.json.gz"]],
        [["2023/train/0.jsonl", "2024/train/train-0.jsonl"], ["2023/test/0.jsonl"]],
        [["a.jsonl.gz", "b.json.gz"]],
        [["books-0.jsonl"], ["c4-train-0.jsonl", "stack-train-0.jsonl"], ["stack-test-0.jsonl"]],
        [["2023/train/0.jsonl", "2024/train/0.jsonl"], ["2023/test/0.jsonl"]],
        [["a[1].jsonl", "wiki.jsonl"], ["test.jsonl"]],
        [["train.jsonl"], ["dev.jsonl", "val.jsonl"]],
    ],
)
def test_advice_leads_to_whole_splits(root, write, splits):
    write_lines(write, [name for names in splits for name in names])
    assert sorted(follow_advice(root)) == sorted(splits)


# Parts of awkward names, each with the label that it contributes.
DIRECTORIES = {
    "": "",
    "data/": "",
    "benchmarks/": "",
    "a[1]/": "",
    "it's */": "",
    "contest/": "",
    "train/": "train",
    "Train2017/": "train",
    "split=test/": "test",
    "val/": "validation",
    "training_data/": "train_data",
}
STEMS = {
    "0": "",
    "mmlu_2024": "",
    "trainer": "",
    "x?": "",
    "\N{LATIN CAPITAL LETTER I WITH DOT ABOVE}": "",
    "train": "train",
    "chat-train-1": "train",
    "train-00000-of-00002": "train",
    "train_small": "train_small",
    "mmlu_test": "test",
    "dev 7": "validation",
    "held-out": "holdout",
}


def awkward_layout(rng):
    """Return the names of some files, and the label of each."""
    labels = {}
    for _ in range(rng.randint(2, 7)):
        outer, inner = rng.choices(sorted(DIRECTORIES), k=2)
        stem = rng.choice(sorted(STEMS))
        parts = filter(None, [DIRECTORIES[outer], DIRECTORIES[inner], STEMS[stem]])
        label = "/".join(part for part, _ in itertools.groupby(parts))
        labels[outer + inner + stem + rng.choice([".bin", ".bin", ".ds"])] = label or "no split"
    return labels


@pytest.mark.parametrize("case", range(25))
def test_each_choice_opens_exactly_the_files_of_its_label(root, write, case):
    rng = random.Random(f"{SEED}/{case}")
    labels = awkward_layout(rng) | {"extra/holdout/0.bin": "holdout", "extra/0.bin": "no split"}
    names = sorted(labels)
    write({f"set/{name}": bytes([number]) for number, name in enumerate(names)})
    # A pattern that is too wide would select these.
    write({f"set/{name}.md": b"?" for name in names})
    write({"set/extra/.0.bin": b"?", "set/extra/README.md": b"?", "set2/0.bin": b"?"})
    url, prefix = rng.choice([(f"file://{root}", "set/"), (f"file://{root}/set", "")])

    def read(**arguments):
        tokens = TokenDataset(url, prefix, length=1, dtype="uint8", **arguments)
        return sorted(names[token] for token in tokens)

    with pytest.raises(kvd.InvalidError, match="mix splits") as raised:
        read(pattern=rng.choice([None, ["*.bin", "*.ds"]]))
    expected = {
        label: [name for name in names if labels[name] == label] for label in labels.values()
    }
    expected["all files"] = names
    choices = advised_choices(raised.value)
    assert choices.keys() == expected.keys(), f"KVD_SEED={SEED}"
    for label, (count, arguments) in choices.items():
        assert read(**arguments) == expected[label], f"KVD_SEED={SEED}"
        assert count == len(expected[label])


def test_files_of_different_labels_are_never_joined():
    rng = random.Random(SEED)
    for _ in range(2000):
        labels = awkward_layout(rng)
        for group in _splits.group_files("s3://test/train/", list(labels)):
            unqualified = {re.sub("_[a-z]+", "", labels[name]) for name in group}
            assert len({frozenset(label.split("/")) for label in unqualified}) == 1, group


def test_all_files_are_offered_however_many_choices_there_are():
    names = [f"data/{letter}-00000-of-00001.parquet" for letter in string.ascii_lowercase]
    choices = advised_choices(describe_splits("s3://bucket/", names, names, []))
    assert choices["all files"] == (26, {"pattern": "*.parquet", "mix_splits": True})


def test_patterns_of_the_indexer_leave_out_metadata(root, capsys):
    for split in "train", "test":
        (root / split).mkdir(parents=True)
        pq.write_table(pa.table({"split": [split]}), root / split / "000000_0")
        (root / split / "schema.json").write_text("{}")
    unpack(root, "--jobs=1")
    choices = advised_choices(capsys.readouterr().err)
    rows = {
        label: [row["split"] for row in open_rows(root, **arguments)]
        for label, (_, arguments) in choices.items()
    }
    assert rows == {"test": ["test"], "train": ["train"], "all files": ["test", "train"]}


FINEWEB = (
    """
- {config_name: default, data_files: [{split: train, path: data/*/*}]}
- {config_name: sample-10BT, data_files: [{split: train, path: sample/10BT/*}]}
- {config_name: sample-100BT, data_files: [{split: train, path: sample/100BT/*}]}
- {config_name: CC-1, data_files: [{split: train, path: data/CC-1/*}]}
""",
    ["data/CC-1/0", "data/CC-2/0", "sample/10BT/0", "sample/100BT/0"],
)
WIKIPEDIA = (
    """
- {config_name: 1101.en, data_files: [{split: train, path: 1101.en/train-*}]}
- {config_name: 1101.de, data_files: [{split: train, path: 1101.de/train-*}]}
""",
    ["1101.en/train-0", "1101.en/train-1", "1101.de/train-0"],
)
OTHER_FORMS = (
    """
- {config_name: directory, data_dir: a}
- {config_name: list, data_files: ["b/**/[01].jsonl", c.jsonl]}
""",
    ["a/train", "a/test", "b/0", "b/x/1", "b/2", "c"],
)
DECLARED_SPLITS = (
    """
- config_name: default
  data_files: [{split: train, path: [a.jsonl, dev-tools.jsonl]}, {split: held, path: b.jsonl}]
""",
    ["a", "b", "dev-tools"],
)


def write_with_card(write, configs, stems):
    write({"README.md": f"---\nconfigs:{configs}---\n# A dataset\n".encode()})
    write_lines(write, [f"{stem}.jsonl" for stem in stems])


@pytest.mark.parametrize("layout", [FINEWEB, WIKIPEDIA, OTHER_FORMS, DECLARED_SPLITS])
def test_advice_leads_to_the_configurations_of_the_hub(root, write, layout):
    write_with_card(write, *layout)
    expected = [
        sorted(row["name"] for row in split)
        for name in datasets.get_dataset_config_names(str(root))
        for split in datasets.load_dataset(str(root), name, streaming=True).values()
    ]
    assert sorted(follow_advice(root)) == sorted(expected)


def test_a_card_applies_however_the_files_are_opened(root, write):
    write_with_card(write, *FINEWEB)
    samples = [["sample/10BT/0.jsonl"], ["sample/100BT/0.jsonl"]]
    assert follow_advice(root, "sample") == samples
    assert follow_advice(root, keys="sample/") == samples
    assert follow_advice(root, pattern="sample/*") == samples
    assert follow_advice(root, "data") == [["data/CC-1/0.jsonl", "data/CC-2/0.jsonl"]]
    with pytest.raises(SystemExit, match="sample-10BT"):
        unpack(root)
    for make in Dataset, ImageFolder:
        with pytest.raises(kvd.InvalidError, match="sample-10BT"):
            make(f"file://{root}")
        with pytest.raises(kvd.InvalidError, match="sample-10BT"):
            make(f"file://{root}", "sample")
    assert len(Dataset(f"file://{root}", "data/")) == 2
    assert len(Dataset(f"file://{root}/sample/10BT")) == 1


@pytest.mark.parametrize("layout", ["{}.jsonl", "{}/0.jsonl", "data/{}/0.jsonl"])
def test_a_card_that_only_names_its_configurations(root, write, layout):
    write({"README.md": b"---\nconfigs: [en, de]\n---\n"})
    write_lines(write, [layout.format("en"), layout.format("de")])
    assert follow_advice(root) == [[layout.format("en")], [layout.format("de")]]


@pytest.mark.parametrize("other", ["en.noclean.jsonl", "en.noclean/en/0.jsonl"])
def test_a_named_configuration_has_no_files_of_another(root, write, other):
    write({"README.md": b"---\nconfigs: [en, en.noclean]\n---\n"})
    write_lines(write, ["en.jsonl", other])
    assert follow_advice(root) == [["en.jsonl"], [other]]


def test_a_split_may_have_several_entries_in_a_card(root, write):
    entries = ", ".join(
        f"{{split: {split}, path: {stem}.jsonl}}" for split, stem in ["xa", "xb", "yc"]
    )
    write_with_card(write, f" [{{config_name: default, data_files: [{entries}]}}]\n", "abc")
    assert follow_advice(root) == [["a.jsonl", "b.jsonl"], ["c.jsonl"]]


def test_the_card_of_a_revision_is_awaited(root, write, monkeypatch):
    monkeypatch.setattr("kvd._datasets.selection.card_search._CARD_TIMEOUT_NS", 1)
    write_with_card(write, *WIKIPEDIA)
    with kvd.Client(f"file://{root}") as client:
        client.tag("v1")
        with pytest.raises(kvd.InvalidError, match="configurations"):
            Dataset(client, revision="v1")


def test_a_revision_outlives_its_card(root, write):
    write({"README.md": b"old", "0.bin": b"1", "1.bin": b"2"})
    options = {"length": 1, "dtype": "uint8"}
    with kvd.Client(f"file://{root}") as client:
        old = client.at()
        write({"README.md": b"edited"})
        assert len(TokenDataset(old, **options)) == 2
        write({"README.md": b"---\nconfigs: [\n---\n"})
        with pytest.raises(kvd.InvalidError, match="correct its YAML"):
            TokenDataset(client, **options)


def test_a_cached_revision_needs_no_card_while_the_bucket_is_down(s3, s3_url, write, monkeypatch):
    monkeypatch.setattr("kvd._datasets.selection.card_search._CARD_TIMEOUT_NS", 10**9 // 2)
    write({"a/0.bin": b"1", "a/1.bin": b"2"})
    with kvd.Client(f"{s3_url}/a") as client:
        client.tag("v1")
        client.at("v1").get_many(["0.bin", "1.bin"])
        s3.set_faults(Failure="stall")
        assert list(TokenDataset(client, length=1, dtype="uint8", revision="v1")) == [49, 50]


def test_every_class_refuses_to_mix_splits_unless_the_files_are_named(root, write):
    contents = {"tar": numbered_tar([0]), "json": b"1\n", "bin": b"1"}
    for suffix, data in contents.items():
        write({f"{suffix}/{split}/a/0.{suffix}": data for split in ("train", "val")})
    url, index = f"file://{root}", f"file://{root}-index"
    kvd.index.main([url, index, "--pattern=[tj]*"])
    for suffix, make in [
        ("tar", lambda keys, **options: TarDataset(url, keys, index=index, **options)),
        ("json", lambda keys, **options: JsonLinesDataset(url, keys, index=index, **options)),
        ("bin", lambda keys, **more: TokenDataset(url, keys, length=1, dtype="uint8", **more)),
    ]:
        with pytest.raises(kvd.InvalidError, match="mix splits") as raised:
            make(f"{suffix}/", pattern=f"*.{suffix}")
        patterns = advised_patterns(raised.value)
        assert [len(make(f"{suffix}/", pattern=each)) for each in patterns] == [1, 1]
        assert len(make([f"{suffix}/{split}/a/0.{suffix}" for split in ("train", "val")])) == 2
    for make in Dataset, ImageFolder:
        with pytest.raises(kvd.InvalidError, match="choose one of 'bin/train/', 'bin/val/'"):
            make(url, "bin/")
        with pytest.raises(kvd.InvalidError, match="mix splits, such as"):
            make(url)
    assert len(Dataset(url, "bin/", mix_splits=True)) == 2
    assert len(ImageFolder(url, "bin", all_files=True, mix_splits=True)) == 2
    assert len(Dataset(url, ["bin/train/a/0.bin", "bin/val/a/0.bin"])) == 2
    assert len(ImageFolder(url, "bin", is_valid_file=lambda _: True)) == 2


@pytest.mark.parametrize(
    ("names", "is_mixed"),
    [
        (["seg_train/a/0.png", "seg_test/a/0.png", "seg_pred/0.png"], True),
        (["a/train/0.png", "a/test/0.png"], True),
        (["a/train/0.png", "b/test/0.png"], True),
        ([f"a/{split}_{number}.png" for split in ("test", "train") for number in range(150)], True),
        (["bullet_train/0.png", "test_tube/0.png", "train/0.png", "cat/0.png"], False),
        (["a/0.png", "a/train.txt", "a/test.txt", "train.png", "test.png"], False),
    ],
)
def test_classes_are_not_taken_for_splits(root, write, names, is_mixed):
    write(dict.fromkeys(names, b"1"))
    refusal = pytest.raises(kvd.InvalidError, match="mix splits")
    with refusal if is_mixed else contextlib.nullcontext():
        ImageFolder(f"file://{root}")


@pytest.mark.parametrize(
    ("names", "is_mixed"),
    [
        (["data/train/0", "benchmarks/0"], True),
        (["a/train/0", "b/test/0"], True),
        (["images/0", "holdout/0"], True),
        (["train1", "val1", "valley"], True),
        (["de/train/0", "en/train/0", "README.md"], False),
        (["train/cat/0", "train/train/0"], False),
        (["test_tube/0", "cat/0"], False),
    ],
)
def test_a_split_is_not_joined_with_other_samples(root, write, names, is_mixed):
    write(dict.fromkeys(names, b"1"))
    refusal = pytest.raises(kvd.InvalidError, match=r"mix splits, such as .*mix_splits=True")
    with refusal if is_mixed else contextlib.nullcontext():
        Dataset(f"file://{root}")
    assert len(Dataset(f"file://{root}", mix_splits=True)) == len(set(names) - {"README.md"})


@pytest.mark.parametrize(
    ("metadata", "reason"),
    [
        ("_delta_log/00000000000000000010.checkpoint.parquet", "is a Delta Lake table"),
        (f"metadata/00001-{uuid.UUID(int=1)}.metadata.json", "is an Iceberg table"),
        ("metadata/v1.metadata.json", "is an Iceberg table"),
        (".hoodie/hoodie.properties", "is a Hudi table"),
        ("_temporary/0/part-0.parquet", "_temporary/ belongs to a Spark"),
    ],
)
def test_tables_are_refused_by_name(root, write, metadata, reason):
    (root / "t/data/day=1").mkdir(parents=True)
    pq.write_table(pa.table({"id": [0]}), root / "t/data/day=1/part-0.parquet")
    pq.write_table(pa.table({"id": [1]}), root / "t/part-1.parquet")
    unpack(root, "--jobs=1")
    write({f"t/{metadata}": b"{}"})
    for pattern in None, "t/data/*":
        with pytest.raises(SystemExit, match=reason):
            unpack(root, *[f"--pattern={pattern}"] * bool(pattern))
        with pytest.raises(kvd.InvalidError, match=reason):
            open_rows(root, pattern=pattern)
    with pytest.raises(kvd.InvalidError, match=reason):
        Dataset(f"file://{root}")
    for index in f"file://{root}-index", f"file://{root}-missing":
        with pytest.raises(kvd.InvalidError, match=reason):
            ParquetDataset(f"file://{root}/t", keys="part-", index=index)
    if "table" in reason:
        for directory, prefix in (root, "t/data/"), (root / "t/data/day=1", ""):
            with pytest.raises(SystemExit, match=f"/t/ {reason}"):
                unpack(directory, f"--prefix={prefix}")
            with pytest.raises(kvd.InvalidError, match=f"/t/ {reason}"):
                ParquetDataset(f"file://{directory}", keys=prefix, index=f"file://{root}-index")
        with kvd.Client(f"file://{root}/t") as client:
            revision = client.at("", prefix="part-").revision
        with pytest.raises(kvd.InvalidError, match=reason):
            ParquetDataset(
                f"file://{root}/t", keys="part-", index=f"file://{root}-index", revision=revision
            )


@pytest.mark.parametrize("output", ["t/", "t/year=1/"])
def test_an_unfinished_job_above_a_partition_is_refused(root, write, output):
    partition = "t/year=1/day=2/"
    write({f"{partition}part-0.jsonl": b"1\n"})
    url, index = f"file://{root}", f"file://{root}-index"
    kvd.index.main([url, index])
    revision = JsonLinesDataset(url, partition, index=index).revision
    write({f"{output}_temporary/0/part-1.jsonl": b"2\n"})
    reason = f"/{output}_temporary/ belongs to a Spark"
    for directory, prefix in (url, partition), (f"{url}/{partition}", ""), (url, partition + "p"):
        with pytest.raises(SystemExit, match=reason):
            kvd.index.main([directory, index, f"--prefix={prefix}"])
        with pytest.raises(kvd.InvalidError, match=reason):
            JsonLinesDataset(directory, prefix, index=index)
    assert list(JsonLinesDataset(url, partition, index=index, revision=revision)) == [1]


def test_the_summary_comes_first_and_shows_each_directory(root, capsys):
    for name, rows in ("data/a/0", 2), ("data/b/0", 1000), ("sample/10BT/0", 1):
        (root / name).parent.mkdir(parents=True)
        pq.write_table(pa.table({"id": range(rows)}), root / f"{name}.parquet")
    (root / "extra.csv").write_text("1")
    unpack(root, "--jobs=1")
    lines = [
        re.sub(r"[0-9.]+ (Ki)?B\b", "SIZE", line) for line in capsys.readouterr().err.split("\n")
    ]
    assert lines[:4] == [
        f"selected 3 files, 1,003 rows, SIZE under file://{root}/",
        "  data/: 2 files, 1,002 rows, SIZE",
        "  sample/: 1 file, 1 row, SIZE",
        "left out 1 file, such as 'extra.csv'",
    ]


def test_advice_selects_only_files_with_samples(root, write):
    write({"a.json": b"1\n2\n", "dataset_info.json": b"{}"})
    url, index = f"file://{root}", f"file://{root}-index"
    with pytest.raises(kvd.InvalidError) as raised:
        JsonLinesDataset(url, index=index)
    pattern = pattern_at_end(raised.value)
    kvd.index.main([url, index, f"--pattern={pattern}"])
    assert list(JsonLinesDataset(url, index=index, pattern=pattern)) == [1, 2]
