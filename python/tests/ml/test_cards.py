"""However a dataset's card was saved, the result is the same as with `datasets`, or an error."""

import random

import datasets
import pytest

import kvd
from kvd._datasets.selection import cards
from kvd._datasets.selection.card_search import nearest_card
from kvd.torch import Dataset, ImageFolder, TokenDataset
from ranks import SEED
from test_selection import follow_advice, write_lines

YAML = """\
pretty_name: Café
configs:
- config_name: default
  data_files:
  - split: train
    path: data/*
- config_name: sample
  data_files:
  - split: train
    path: sample/*
"""
CARD = f"---\n{YAML}---\n# A dataset\n"
MERGED = """\
shared: &shared {data_files: sample/*, data_dir: null}
configs: [{config_name: default, data_files: data/*}, {config_name: sample, <<: *shared}]
"""
NAMES = "data/0.jsonl", "data/1.jsonl", "sample/0.jsonl"
TOKENS = {"length": 1, "dtype": "uint8"}


@pytest.fixture
def root(origin, key):
    return origin / key


@pytest.mark.parametrize(
    "files",
    [
        pytest.param({"README.md": f"---\n{CARD}"}, id="two markers"),
        pytest.param({"README.md": CARD.replace("\n", "\r\n")}, id="CRLF"),
        pytest.param({"README.md": f"\n\n---\n{YAML}--- "}, id="white space"),
        pytest.param({"README.md": f"---\n{MERGED}---\n"}, id="merged keys"),
        pytest.param({".huggingface.yaml": YAML}, id="standalone"),
        pytest.param(
            {"README.md": CARD.replace("data/*", "'**'"), ".huggingface.yaml": YAML},
            id="standalone overrides",
        ),
        pytest.param({"README.md": CARD, ".huggingface.yaml": "license: mit"}, id="both"),
    ],
)
def test_configurations_are_those_of_datasets(root, write, files):
    write({name: text.encode() for name, text in files.items()})
    write_lines(write, NAMES)
    expected = [
        sorted(
            row["name"] for row in datasets.load_dataset(str(root), name, streaming=True)["train"]
        )
        for name in datasets.get_dataset_config_names(str(root))
    ]
    assert follow_advice(root) == expected == [list(NAMES[:2]), list(NAMES[2:])]
    with pytest.raises(kvd.InvalidError, match="several configurations"):
        Dataset(f"file://{root}")


@pytest.mark.parametrize(
    ("card", "reason"),
    [
        (CARD.encode("utf-8-sig"), "not one of the configurations"),
        (CARD.replace("\n", "\r").encode(), "not one of the configurations"),
        (CARD.encode("utf-16"), "not UTF-8"),
        (CARD.encode("utf-16-le"), "not UTF-8"),
        (CARD.encode("cp1252"), "not UTF-8"),
        (f"---\n{YAML}".encode(), "no line with only --- ends"),
        (CARD.replace("    path: d", "\tpath: d").encode(), "line 7: .*cannot start any token"),
        (CARD.replace("data/*", "*.bin").encode(), "line 7: .*alias"),
        (CARD.replace("path:", "paths:").encode(), "data_files of 'default' needs a path"),
        (CARD.replace("- split: train\n   ", "-").encode(), "split of .* must be a string"),
        (CARD.replace("data/*", "data/[z-a]").encode(), "no valid pattern"),
        (CARD.replace("/*", "/").encode(), "match none of the selected files"),
        (b"---\n- configs\n---\n", "must consist of keys and values"),
        (b"---\nconfigs: " + b"[" * 5000 + b"\n---\n", "nested too deeply"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_errors_name_the_card_and_the_cause(root, write, card, reason):
    write({"README.md": card, "data/0.bin": b"1", "sample/0.bin": b"2"})
    with pytest.raises(kvd.InvalidError, match=reason) as raised:
        TokenDataset(f"file://{root}", **TOKENS)
    assert f"{root}/README.md" in str(raised.value)
    assert "Error(" not in str(raised.value)


def test_a_card_does_not_refuse_files_that_it_does_not_describe(root, write):
    write({"README.md": CARD.encode(), "tokens/a.bin": b"1", "tokens/b.bin": b"2"})
    write({"tokens/README.md": "# Café\n".encode("utf-16")})
    assert len(TokenDataset(f"file://{root}", **TOKENS)) == 2
    write({"README.md": b"---\n---\nThe configs of the tokenizer are elsewhere.\n"})
    assert len(TokenDataset(f"file://{root}", **TOKENS)) == 2


def test_limits(root, write):
    write({"a.bin": b"1", "b.bin": b"2"})
    with (root / "README.md").open("wb") as file:
        file.truncate(6 << 30)
    with pytest.raises(kvd.InvalidError, match="limit of 16 MiB"):
        TokenDataset(f"file://{root}", **TOKENS)
    doubling = "".join(f"a{i + 1}: &a{i + 1} {{<<: [*a{i}, *a{i}]}}\n" for i in range(60))
    write({"README.md": f"---\na0: &a0 {{x: y}}\n{doubling}{YAML}---\n".encode()})
    with pytest.raises(kvd.InvalidError, match="limit of 2,000,000 values"):
        TokenDataset(f"file://{root}", **TOKENS)


def test_a_damaged_card_raises_only_its_own_error():
    rng = random.Random(SEED)
    pieces = [*"-:[]{}&*!#'\"\n\t ~?|\0", "null", "---\n", "<<", "!!set ", "!!int ", "configs"]
    for _ in range(1000):
        text = rng.choice([CARD, f"---\n{MERGED}---\n"])
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(text))
            text = text[:at] + rng.choice(pieces) + text[at + rng.choice([0, 1, 8]) :]
        try:
            for subset in cards.parse("s3://b/", {"README.md": text.encode()}):
                subset.select("s3://b/", NAMES)
        except kvd.InvalidError as error:
            assert "s3://b/README.md" in str(error), f"KVD_SEED={SEED}"


def test_a_card_that_cannot_be_fetched_is_an_error(root, write, monkeypatch):
    get = kvd.Client.get

    def get_unless_archived(client, key, *args):
        if key.endswith("README.md"):
            raise kvd.OriginArchivedError("the object is archived")
        return get(client, key, *args)

    monkeypatch.setattr(kvd.Client, "get", get_unless_archived)
    write({"README.md": CARD.encode(), "data/0.bin": b"1", "data/1.bin": b"2"})
    with pytest.raises(kvd.OriginArchivedError, match=r"README\.md: the object is archived"):
        TokenDataset(f"file://{root}/data", **TOKENS)


@pytest.mark.parametrize("directory", ["hf://datasets/org/", "hf://datasets/", "hf://org/"])
def test_no_card_is_above_a_repository_of_the_hub(no_cluster, root, write, monkeypatch, directory):
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:9")
    write({"0.bin": b"1"})
    with kvd.Client(f"file://{root}") as client:
        assert nearest_card(client, directory, 2, is_needed=True) == []


def test_a_denied_card_is_an_error_under_the_url_of_the_dataset(s3, s3_url, key, write):
    write({"README.md": CARD.encode(), "data/0.bin": b"1", "data/1.bin": b"2"})
    s3.set_faults(DenyPrefix=f"{key}/README.md")
    with pytest.raises(kvd.OriginDeniedError, match=r"configurations in .*README\.md"):
        TokenDataset(s3_url, "data/", **TOKENS)
    assert len(TokenDataset(f"{s3_url}/data", **TOKENS)) == 2


def test_a_revision_waits_for_a_card_that_may_divide_its_files(s3, s3_url, write, monkeypatch):
    monkeypatch.setattr("kvd._datasets.selection.card_search._CARD_TIMEOUT_NS", 10**9 // 4)
    names = ["de/0.bin", "en/0.bin"]
    write({"README.md": b"---\nconfigs: [en, de]\n---\n"} | {f"a/{name}": b"1" for name in names})
    with kvd.Client(f"{s3_url}/a") as client:
        client.tag("v1")
        client.at("v1").get_many(names)
        s3.set_faults(Failure="stall")
        options = {"revision": "v1", "timeout": 1}
        for make in Dataset, lambda *args, **more: TokenDataset(*args, **more, **TOKENS):
            with pytest.raises(kvd.UnavailableError, match=r"mix configurations.*mix_splits=True"):
                make(client, **options)
            assert len(make(client, mix_splits=True, **options)) == 2
        assert len(ImageFolder(client, all_files=True, **options)) == 2
