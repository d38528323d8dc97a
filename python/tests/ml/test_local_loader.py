"""The loader's option local, which gives samples to the hosts that cache them."""

import itertools
import random

import pytest
import torch.distributed as dist
from torch.utils.data import Subset

import kvd
import kvd.torch
from kvd._datasets.locality import Owner
from kvd._loader.cache import list_owners
from kvd._loader.layout import Layout
from kvd.torch import DataLoader, Mixture
from ranks import SEED, flatten, gather, global_batches, run_ranks, unpadded

SAMPLES = 203


@pytest.fixture
def dataset(cache, key, write):
    write({f"{i:03}": random.Random(i).randbytes(16) for i in range(SAMPLES)})
    return kvd.torch.Dataset(cache, key + "/", lambda key, _: int(key[-3:]))


def move_to_host(monkeypatch, host, first_node=0):
    """Pretend that each node has a host of its own, and that this rank is on one of those."""

    def owners(layout):
        nodes = [{**node, "local": i == host} for i, node in enumerate(list_owners(layout))]
        return nodes[first_node:]

    monkeypatch.setattr("kvd._loader.cache.list_owners", owners)


def real_owners(dataset):
    return [Owner(node["id"], node["weight"]) for node in list_owners(Layout(dataset))]


def owners_of(dataset):
    return dataset._source.owners_of(real_owners(dataset)).tolist()


def test_steps_are_the_same_across_resumes(dataset, monkeypatch):
    def check(rng):
        subset = Subset(dataset, rng.sample(range(SAMPLES), rng.randint(27, SAMPLES)))
        mixture = Mixture([subset, dataset], [3, 1], samples=len(subset) + len(dataset))
        data = rng.choice([dataset, subset, subset + dataset, mixture])
        options = {name: rng.random() < 0.5 for name in ("shuffle", "drop_last")}
        options |= {"group": dist.group.WORLD, "collate_fn": list}
        options |= {"allow_batch_change": True}
        state = DataLoader(data, **options).state_dict()
        for _ in range(3):  # each job continues the previous one, on other hosts
            # The last host has no node, and the ranks may see different nodes.
            places = [(rng.randrange(4), rng.randrange(2)) for _ in range(3)]
            move_to_host(monkeypatch, *places[dist.get_rank()])
            batch_size, steps, results = rng.randint(1, 9), rng.randint(0, 20), []
            for local in False, True:
                loader = DataLoader(data, batch_size, local=local, **options)
                loader.load_state_dict(state)
                shares = gather(list(itertools.islice(unpadded(loader), steps)))
                results.append((global_batches(shares), loader.state_dict()))
            assert results[0] == results[1]
            state = loader.state_dict()

    run_ranks(3, lambda: [check(random.Random(f"{SEED}/{case}")) for case in range(12)])


def test_padding_is_known_wherever_samples_go(dataset, monkeypatch):
    def run():
        move_to_host(monkeypatch, dist.get_rank())
        for size in range(1, 26):
            subset = Subset(dataset, range(size))
            loader = DataLoader(subset, 4, group=dist.group.WORLD, local=True)
            assert sorted(flatten(gather(flatten(unpadded(loader))))) == list(range(size))
            if size >= 3:
                loader = DataLoader(subset, 4, group=dist.group.WORLD, local=True, padding=False)
                assert sorted(flatten(gather(flatten(loader)))) == list(range(size))

    run_ranks(3, run)


def test_all_kinds_of_dataset_find_the_same_owners(cache, key, write, monkeypatch):
    monkeypatch.setattr("kvd._datasets.sources._OWNERS_PER_REQUEST", 7)
    names = [f"{c}/{i}.{kind}" for c in ("a", "a-b") for i in range(9) for kind in ("jpg", "txt")]
    write(dict.fromkeys(names, b"x"))
    listed = kvd.torch.Dataset(cache, key + "/")
    keys = sorted(f"{key}/{name}" for name in names)
    expected = dict(zip(keys, owners_of(listed), strict=True))
    assert set(expected.values()) == {0, 1, 2}
    assert owners_of(kvd.torch.Dataset(cache, keys[::-1])) == [expected[k] for k in keys[::-1]]
    images = kvd.torch.ImageFolder(cache, key)
    assert owners_of(images) == [expected[k] for k, _ in images.samples]


def test_refusals(client, key, data):
    for other in range(10), kvd.torch.Dataset(client, key):
        with pytest.raises(kvd.InvalidError, match="cannot tell where"):
            DataLoader(other, local=True)


def test_ranks_get_the_samples_of_their_hosts(dataset, monkeypatch):
    owners = owners_of(dataset)

    def count_hits(local):
        rank = dist.get_rank()
        move_to_host(monkeypatch, rank)
        loader = DataLoader(dataset, 8, True, group=dist.group.WORLD, local=local, num_workers=1)
        if rank == 0:
            next(iter(loader))  # must not wait for the other ranks
        dist.barrier()
        return [owners[i] for i in flatten(loader)].count(rank)

    assert sum(run_ranks(2, count_hits, True)) > 1.3 * sum(run_ranks(2, count_hits, False))
