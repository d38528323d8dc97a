"""Datasets of groups, and the guide's examples of them."""

import io
import json
import random
import wave
from itertools import islice

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import Subset

import kvd
import kvd.index
from archives import tar_of
from guide import run_example
from kvd.torch import DataLoader, Dataset, GroupedDataset, Mixture, TokenDataset
from ranks import SEED, flatten, run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


@pytest.fixture
def corpus(origin, key, write):
    """Return a function that stores and indexes files, and returns the guide's variables."""

    def store(files):
        write({f"data/{name}": data for name, data in files.items()})
        url, index_url = f"file://{origin}/{key}/data", f"file://{origin}/{key}/index"
        kvd.index.main([url, index_url, "--jobs=1"])
        return {"url": url, "index_url": index_url, "revision": Dataset(url).revision}

    return store


def test_speech(corpus):
    def encode(number, length):
        data = io.BytesIO()
        with wave.open(data, "wb") as file:
            file.setparams((1, 2, 16000, length, "NONE", ""))
            file.writeframes(number.to_bytes(2, "little") * length)
        return data.getvalue()

    def decode(sample):
        with wave.open(io.BytesIO(sample["wav"])) as file:
            frames = bytearray(file.readframes(file.getnframes()))
        return torch.frombuffer(frames, dtype=torch.int16)

    rng = random.Random(SEED)
    lengths = {number: rng.randint(10, 1000) for number in range(1, 1001)}
    members = [(f"{number}.wav", encode(number, length)) for number, length in lengths.items()]
    variables = corpus({"0.tar": tar_of(members)})

    def run(state, steps):
        example = run_example("speech", decode=decode, **variables)
        loader = example["loader"]
        if state:
            options = {"group": dist.group.WORLD, "allow_batch_change": True}
            loader = DataLoader(example["batches"], None, shuffle=True, **options)
            loader.load_state_dict(state)
        batches = [batch.numpy() for batch in islice(loader, steps) if not loader.padding]
        return batches, loader.state_dict()

    before = run_ranks(2, run, None, 5)
    after = run_ranks(3, run, before[0][1], None)
    batches = [batch for share, _ in before + after for batch in share]
    clips = [(clip[0], int((clip > 0).sum())) for batch in batches for clip in batch]
    assert sorted(clips) == list(lengths.items())
    assert sum(lengths.values()) > 0.95 * sum(batch.size for batch in batches)


def test_packing(corpus):
    class Tokenizer:
        eos_token_id = 0

        def encode(self, text):
            return list(text.encode())

    rng = random.Random(SEED)
    texts = ["".join(rng.choices("abcdef", k=rng.choice([0, 3, 15, 16, 70]))) for _ in range(60)]
    lines = "".join(json.dumps({"text": text}) + "\n" for text in texts)
    variables = corpus({"0.jsonl": lines.encode()})

    def run():
        example = run_example("packing", tokenizer=Tokenizer(), context=16, **variables)
        loader = example["loader"]
        rows = [row for batch in loader for row in batch["labels"][~loader.padding].tolist()]
        return rows, [sample["labels"].tolist() for sample in example["packed"]]

    (first, in_order), (second, _) = run_ranks(2, run)
    assert sorted(first + second) == sorted(in_order)
    tokens = list("".join(text + "\0" for text in texts).encode())
    assert flatten(in_order) == tokens + [-100] * (-len(tokens) % 16)


def draw_dataset(rng, leaves, depth):
    """Return a random nesting of groups, subsets and concatenations, and the items it must have."""
    if not depth:
        return rng.choice(leaves), list(range(101))
    dataset, items = draw_dataset(rng, leaves, depth - 1)

    def indices(most):
        return rng.choices(range(len(items)), k=rng.randint(1, most))

    match rng.choice(["groups", "groups", "subset", "concatenation"]):
        case "groups":
            groups = [indices(5) for _ in range(rng.randint(1, 40))]
            return GroupedDataset(dataset, groups), [[items[i] for i in each] for each in groups]
        case "subset":
            chosen = indices(40)
            return Subset(dataset, chosen), [items[i] for i in chosen]
    other, other_items = draw_dataset(rng, leaves, depth - 1)
    return Mixture([dataset, other]), items + other_items


def test_groups_nest_in_any_way(client, key, data, monkeypatch):
    monkeypatch.setattr("kvd._loader.reader._SEGMENT", 16)
    monkeypatch.setattr("kvd._loader.reader._MIN_SEGMENT_STEPS", 2)
    leaves = range(101), Dataset(client, key, lambda key, _: int(key[-3:]))
    for case in range(30):
        rng, note = random.Random(f"{SEED}/{case}"), f"KVD_SEED={SEED}, case {case}"
        dataset, items = draw_dataset(rng, leaves, depth=3)
        options = {"batch_size": rng.randint(1, 9), "collate_fn": list}
        for kind in DataLoader, torch.utils.data.DataLoader:
            assert [item for batch in kind(dataset, **options) for item in batch] == items, note
        shuffled = DataLoader(dataset, shuffle=True, num_workers=2 * (case < 3), **options)
        assert list(shuffled) == list(DataLoader(items, shuffle=True, **options)), note


def test_resuming_needs_the_same_groups_of_the_same_samples(origin, key, write):
    def loader(groups, **options):
        tokens = TokenDataset(f"file://{origin}/{key}", length=4, dtype="uint8", **options)
        return DataLoader(GroupedDataset(tokens, groups))

    write({"a.bin": bytes(12)})
    groups = [[(0, 0, 4), (1, 0, 2)], [(1, 2, 4)]]
    state = loader(groups).state_dict()
    for other in [[(0, 0, 4)], [(1, 0, 2), (1, 2, 4)]], [[(0, 0, 4), (1, 0, 3)], [(1, 3, 4)]]:
        with pytest.raises(kvd.InvalidError, match="cannot resume"):
            loader(other).load_state_dict(state)
    write({"0.bin": bytes(4)})
    revision = state["revisions"][0]
    with pytest.raises(kvd.InvalidError, match=f"revision='{revision}'"):
        loader(groups).load_state_dict(state)
    loader(groups, revision=revision).load_state_dict(state)


def test_ranks_need_the_same_groups():
    def run():
        with pytest.raises(kvd.InvalidError, match="disagree"):
            DataLoader(GroupedDataset(range(2), [[dist.get_rank()]]), group=dist.group.WORLD)

    run_ranks(2, run)


def test_refusals(origin, key, write):
    for groups in [[]], [0, 1], [[0.5]], [[(0, 1)]], [[0], [(0, 0, 1)]]:
        with pytest.raises(kvd.InvalidError, match="group"):
            GroupedDataset(range(5), groups)
    for index in -1, 5:
        with pytest.raises(IndexError):
            GroupedDataset(range(5), [[index]])
    assert list(DataLoader(GroupedDataset(range(5), []))) == []
    for sample in "ab", {"text": "abc"}:
        with pytest.raises(kvd.InvalidError, match="cannot take"):
            list(DataLoader(GroupedDataset([sample], [[(0, 1, 3)]]), max_bad_samples=1))

    write({"a.bin": bytes(12)})
    tokens = TokenDataset(f"file://{origin}/{key}", length=4, dtype="uint8")
    grouped = GroupedDataset(tokens, [[0, 1]])
    for dataset in grouped, Mixture([grouped, tokens], [1, 1]):
        for name, value in ("window", 1 << 30), ("local", True):
            with pytest.raises(kvd.InvalidError, match=name):
                DataLoader(dataset, shuffle=True, **{name: value})
