import contextlib
import json
import os
import random

import pytest
import torch.distributed as dist
from torch.utils.data import ConcatDataset, DataLoader, Subset
from torchdata.stateful_dataloader import StatefulDataLoader

import kvd
import kvd.torch
import local_job
from kvd._job import Roster
from kvd._locality import Owner
from kvd.torch import Sampler
from local_job import owners_on
from test_frameworks import run_job

SAMPLES = 203
SEED = int(os.environ.get("KVD_SEED", "1"))


@pytest.fixture
def dataset(cache, key, write):
    write({f"{i:03}": random.Random(i).randbytes(16) for i in range(SAMPLES)})
    return kvd.torch.Dataset(cache, key + "/", lambda key, _: int(key[-3:]))


@contextlib.contextmanager
def job(monkeypatch, hosts):
    """A process group in which samplers stand for ranks on the given hosts."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(Roster, "_owners", owners_on(hosts.__getitem__))
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


def steps_of(samplers, batch_size):
    shares = [list(sampler) for sampler in samplers]
    return [
        sorted(index for share in shares for index in share[start : start + batch_size])
        for start in range(0, len(shares[0]), batch_size)
    ]


def real_owners(dataset):
    found = local_job._real_owners(Roster(dataset._source.client, 0, 1))
    return [Owner(owner["id"], owner["weight"]) for owner in found]


def owners_of(dataset):
    return dataset._owners_of(real_owners(dataset)).tolist()


def test_steps_are_those_of_the_plain_sampler_across_resumes(dataset, monkeypatch):
    for case in range(20):
        rng = random.Random(f"{SEED}/{case}")
        subset = Subset(dataset, rng.sample(range(SAMPLES), rng.randint(1, SAMPLES)))
        data = rng.choice([dataset, subset, ConcatDataset([subset, dataset])])
        options = {"seed": case, "shuffle": rng.random() < 0.8, "drop_last": rng.random() < 0.5}
        state = Sampler(data, **options).state_after(0)
        for _ in range(3):  # each job continues the previous one, on other hosts
            hosts = rng.choices(range(4), k=rng.randint(1, 5))  # the last host has no node
            batch, ranks = rng.randint(1, 9), len(hosts)
            with job(monkeypatch, hosts):
                plain = [Sampler(data, ranks, r, **options) for r in range(ranks)]
                local = [
                    Sampler(data, ranks, r, **options, local=True, batch_size=batch)
                    for r in range(ranks)
                ]
                for sampler in plain + local:
                    sampler.resume(state)
                steps = steps_of(local, batch)
                assert steps == steps_of(plain, batch), f"KVD_SEED={SEED}, case {case}"
                samples = rng.randint(0, len(steps)) * batch
                state = rng.choice(local).state_after(samples)
                assert state == plain[0].state_after(samples)


def test_an_epoch_keeps_its_map_when_nodes_change(dataset, monkeypatch):
    with job(monkeypatch, [0, 1]):
        samplers = [Sampler(dataset, 2, rank, local=True, batch_size=8) for rank in range(2)]
        first = list(samplers[0])
        before = Roster._owners
        monkeypatch.setattr(Roster, "_owners", lambda roster: before(roster)[1:])
        assert set(first) | set(samplers[1]) == set(range(SAMPLES))
        with pytest.warns(UserWarning, match="repeating the order"):
            assert list(samplers[0]) == first

        for sampler in samplers:
            sampler.set_epoch(1)
        assert len(Roster(dataset._source.client, 0, 2).decide(1).owners) == 2
        assert set(samplers[0]) | set(samplers[1]) == set(range(SAMPLES))


def test_an_unfinished_step_is_repeated(dataset, monkeypatch):
    def loader():
        sampler = Sampler(dataset, 2, 0, local=True, batch_size=8)
        return StatefulDataLoader(dataset, 4, sampler=sampler, collate_fn=list)

    with job(monkeypatch, [0, 1]):
        Sampler(dataset, 2, 1, local=True, batch_size=8)
        whole = list(loader())
        first, second = loader(), loader()
        batches = iter(first)
        for _ in range(3):
            next(batches)
        second.load_state_dict(first.state_dict())
        assert list(second) == whole[2:]


def test_all_kinds_of_dataset_find_the_same_owners(cache, key, write, monkeypatch):
    monkeypatch.setattr("kvd._sources._OWNERS_PER_REQUEST", 7)
    names = [f"{c}/{i}.{kind}" for c in ("a", "a-b") for i in range(9) for kind in ("jpg", "txt")]
    write(dict.fromkeys(names, b"x"))
    listed = kvd.torch.Dataset(cache, key + "/")
    keys = sorted(f"{key}/{name}" for name in names)
    expected = dict(zip(keys, owners_of(listed), strict=True))
    assert set(expected.values()) == {0, 1, 2}
    assert owners_of(kvd.torch.Dataset(cache, keys[::-1])) == [expected[k] for k in keys[::-1]]
    images = kvd.torch.ImageFolder(cache, key)
    assert owners_of(images) == [expected[k] for k, _ in images.samples]


def test_refusals(dataset, client, key, data, monkeypatch):
    import accelerate
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper

    for other in range(10), kvd.torch.Dataset(client, key):
        with pytest.raises(kvd.InvalidError, match="cannot tell where"):
            Sampler(other, local=True, batch_size=8)
    with pytest.raises(kvd.InvalidError, match="batch_size"):
        Sampler(dataset, local=True)
    with pytest.raises(kvd.InvalidError, match="init_process_group"):
        list(Sampler(dataset, 2, 0, local=True, batch_size=8))

    sampler = Sampler(dataset, local=True, batch_size=8)
    for loader in DataLoader, StatefulDataLoader:
        with pytest.raises(kvd.InvalidError, match="the loader has 16"):
            list(loader(dataset, 16, sampler=sampler))
    with pytest.raises(kvd.InvalidError, match="again"):
        list(DistributedSamplerWrapper(sampler, num_replicas=2, rank=0))
    with pytest.raises(kvd.InvalidError, match="again"):
        list(accelerate.Accelerator(cpu=True).prepare(DataLoader(dataset, 8, sampler=sampler)))


@pytest.mark.timeout(300)
def test_losses_are_the_same(dataset, key, tmp_path):
    run_job("torchrun", tmp_path, local_job.__file__, key + "/", tmp_path)
    assert (tmp_path / "1.json").exists(), (tmp_path / "log").read_text()
    owners = owners_of(dataset)
    for rank in range(2):
        results = json.loads((tmp_path / f"{rank}.json").read_text())
        plain, local = results["plain"], results["local"]
        assert local["losses"] == pytest.approx(plain["losses"], rel=1e-4)
        assert len(local["losses"]) == 26
        plain_hits, local_hits = (
            [owners[i] for i in r["seen"]].count(rank) for r in (plain, local)
        )
        assert local_hits > 1.3 * plain_hits
