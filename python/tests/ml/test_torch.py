import copy
import itertools
import os
import pickle
import signal

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import kvd
import kvd.torch

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def index_of(key, value):
    assert value == key.encode() * 30
    return int(key[-3:])


def flatten(batches):
    return [int(index) for batch in batches for index in batch]


@pytest.fixture
def stream(client, key, data):
    return lambda **options: kvd.torch.IterableDataset(client, key, index_of, **options)


def test_dataset(client, key, data):
    dataset = kvd.torch.Dataset(client, key)
    assert list(dataset) == list(data.values())
    assert dataset[-1] == kvd.torch.Dataset(client, [max(data)])[0] == data[max(data)]
    with pytest.raises(kvd.NotFoundError):
        kvd.torch.Dataset(client, "misspelled/")


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_start_methods(stream, method):
    dataset = stream()
    loader = kvd.torch.DataLoader(
        dataset, 8, num_workers=1, multiprocessing_context=method, persistent_workers=True
    )
    for epoch in range(2):
        dataset.set_epoch(epoch)
        assert flatten(loader) == list(dataset)


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_copy_with_persistent_workers(stream, clone):
    original = stream()
    dataset = clone(original)
    loader = kvd.torch.DataLoader(dataset, 8, num_workers=1, persistent_workers=True)
    for epoch in range(2):
        dataset.set_epoch(epoch)
        assert flatten(loader) == list(dataset)
    assert original.epoch == 0


def test_dataset_reads_the_listed_versions(cache, origin, key, monkeypatch):
    monkeypatch.setattr("kvd._batch.MAX_BUFFER", 1 << 20)
    files, old = [origin / f"{key}-{i}" for i in range(2)], os.urandom(3 << 20)
    for file in files:
        file.write_bytes(old)
    dataset = kvd.torch.Dataset(cache, key)
    assert dataset[0] == old
    for file in files:
        file.write_bytes(b"new")
    assert dataset[0] == old
    with pytest.raises(kvd.ChangedError, match="kvctl -n cache refresh"):
        dataset[1]


@pytest.mark.parametrize("collate", [None, list])
def test_workers_return_views_as_bytes(client, key, data, collate):
    dataset = kvd.torch.Dataset(client, key, views=True)
    loader = DataLoader(dataset, 8, num_workers=1, collate_fn=collate)
    assert list(itertools.chain.from_iterable(loader)) == list(data.values())


def test_tensors_keep_their_views_alive(client, key, data):
    dataset = kvd.torch.Dataset(
        client, key, lambda _, view: torch.frombuffer(view, dtype=torch.uint8), views=True
    )
    assert [tensor.numpy().tobytes() for tensor in list(dataset)] == list(data.values())


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("shuffle", [False, True])
def test_order_matches_distributed_sampler(stream, data, shuffle, drop_last):
    for rank in range(3):
        options = {"rank": rank, "seed": 7, "shuffle": shuffle, "drop_last": drop_last}
        dataset, sampler = stream(world_size=3, **options), DistributedSampler(data, 3, **options)
        dataset.set_epoch(2)
        sampler.set_epoch(2)
        assert len(dataset) == len(sampler)
        assert flatten(kvd.torch.DataLoader(dataset, 4, num_workers=rank)) == list(sampler)


@pytest.mark.parametrize(("before", "after"), [(0, 2), (2, 3), (3, 0)])
@pytest.mark.parametrize("steps", [5, 13])
def test_resume(stream, before, after, steps):
    old, new = (kvd.torch.DataLoader(stream(), 8, num_workers=n) for n in (before, after))
    old.dataset.set_epoch(3)
    seen = flatten(itertools.islice(old, steps))
    new.load_state_dict(old.state_dict())
    new.dataset.set_epoch(3)
    assert seen + flatten(new) == list(old.dataset) == list(new.dataset)


def test_resume_with_more_ranks(stream, data):
    old = stream()
    seen = list(itertools.islice(old, 11))
    for rank in range(3):
        new = stream(rank=rank, world_size=3)
        new.load_state_dict(old.state_dict())
        seen += new
    assert sorted(seen) == list(range(len(data)))
    with pytest.raises(kvd.InvalidError):
        stream(seed=1).load_state_dict(old.state_dict())


def test_plain_loader_cannot_save_a_position(stream, data):
    dataset = stream()
    assert sorted(flatten(DataLoader(dataset, 8, num_workers=2))) == list(range(len(data)))
    with pytest.raises(kvd.InvalidError):
        dataset.state_dict()


def test_agent_killed_in_mid_epoch(client, key, data):
    batches = iter(DataLoader(kvd.torch.Dataset(client, key, index_of), 4, num_workers=2))
    first = next(batches)
    os.kill(client.stats().agent_pid, signal.SIGKILL)
    assert flatten([first, *batches]) == list(range(len(data)))


def test_worker_errors_keep_their_type(client):
    with pytest.raises(kvd.NotFoundError):
        list(DataLoader(kvd.torch.Dataset(client, ["missing"]), num_workers=1))


@pytest.mark.parametrize("kind", [kvd.torch.Dataset, kvd.torch.IterableDataset])
def test_stop_iteration_in_transform_is_an_error(client, key, data, kind):
    dataset = kind(client, key, lambda *_: next(iter(())))
    with pytest.raises(RuntimeError, match=key):
        list(DataLoader(dataset, 8, collate_fn=list))
