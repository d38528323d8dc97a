"""Datasets of groups."""

import random

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import Subset

import kvd
from kvd.torch import DataLoader, Dataset, GroupedDataset, Mixture, TokenDataset
from ranks import SEED, run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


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


def test_members_can_be_parts_of_samples():
    groups = [[(0, 0, 2), (1, 0, 1)], [(1, 1, 3)]]
    assert list(DataLoader(GroupedDataset(["ab", "cde"], groups, "".join), None)) == ["abc", "de"]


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
