import copy
import io
import itertools
import os
import pickle
import signal
import time

import pytest
import torch
import torchvision
from PIL import Image, UnidentifiedImageError
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler, Subset, random_split
from torchdata.stateful_dataloader import StatefulDataLoader

import kvd
import kvd.torch
from kvd._connection import Connection, Op
from kvd.torch import Sampler

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def index_of(key, value):
    assert value == key.encode() * 30
    return int(key[-3:])


def flatten(batches):
    return [int(index) for batch in batches for index in batch]


@pytest.fixture
def dataset(client, key, data):
    return kvd.torch.Dataset(client, key, index_of)


def test_dataset(client, key, data):
    client.put(f"{key}/empty-directory/", b"")
    dataset = kvd.torch.Dataset(client, key)
    assert list(dataset) == list(data.values())
    assert dataset[-1] == kvd.torch.Dataset(client, [max(data)])[0] == data[max(data)]
    with pytest.raises(kvd.NotFoundError):
        kvd.torch.Dataset(client, "misspelled/")


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_start_methods(dataset, method):
    options = {"num_workers": 1, "multiprocessing_context": method, "persistent_workers": True}
    loader, reference = (
        DataLoader(dataset, 8, sampler=Sampler(dataset), **options),
        Sampler(dataset),
    )
    for _ in range(2):
        assert flatten(loader) == list(reference)


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_copy_while_reading_ahead(dataset, clone):
    loader = DataLoader(dataset, 8, sampler=Sampler(dataset))
    loader.sampler.set_epoch(0)
    list(itertools.islice(loader, 5))
    assert flatten(clone(loader)) == list(loader.sampler)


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
@pytest.mark.parametrize("size", [0, 2, 101])
def test_order_matches_distributed_sampler(size, shuffle, drop_last):
    for rank in range(3):
        arguments = range(size), 3, rank, shuffle, 7, drop_last
        ours, theirs = Sampler(*arguments), DistributedSampler(*arguments)
        ours.set_epoch(2)
        theirs.set_epoch(2)
        assert (len(ours), list(ours)) == (len(theirs), list(theirs))


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize("workers", [0, 2])
def test_resume_survives_a_peek_and_ends_with_its_epoch(dataset, kind, workers):
    old, new = (kind(dataset, 10, sampler=Sampler(dataset), num_workers=workers) for _ in range(2))
    seen = flatten(itertools.islice(old, 4))
    if kind is DataLoader:
        new.sampler.resume(old.sampler.state_after(40))
    else:
        new.load_state_dict(old.state_dict())
    next(iter(new))
    reference = Sampler(dataset)
    for epoch in range(3):
        new.sampler.set_epoch(epoch)
        reference.set_epoch(epoch)
        assert seen + flatten(new) == list(reference)
        seen = []


def test_resumed_pass_is_not_repeated_without_set_epoch():
    sampler = Sampler(range(101))
    list(sampler)
    sampler.resume(sampler.state_after(32))
    assert len(list(sampler)) == 69
    with pytest.raises(kvd.InvalidError, match="call set_epoch"):
        list(sampler)


@pytest.mark.parametrize("steps", [None, 7])
def test_repeated_order_warns(steps):
    loader = DataLoader(range(101), 8, sampler=Sampler(range(101)))
    with pytest.warns(UserWarning, match="call set_epoch"):
        for _ in range(3):
            list(itertools.islice(loader, steps))


def test_selecting_one_epoch_again_warns():
    sampler = Sampler(range(101))
    list(sampler)
    sampler.set_epoch(0)
    with pytest.warns(UserWarning, match="with a new number"):
        list(sampler)


@pytest.mark.filterwarnings("error")
def test_intended_orders_do_not_warn():
    unshuffled = Sampler(range(101), shuffle=False)
    assert list(unshuffled) == list(unshuffled)

    sampler = Sampler(range(101))
    next(iter(sampler))  # a look at the first sample
    list(sampler)
    for epoch in 1, 2:
        sampler.set_epoch(epoch)
        list(sampler)
    sampler.resume(sampler.state_after(32))
    list(sampler)


def test_extra_pass_on_one_rank():
    first, second = (Sampler(range(101), 2, rank) for rank in range(2))
    list(first)
    for _ in range(2):
        assert {*first, *second} == set(range(101))


@pytest.mark.parametrize("samples", [0, 101])  # a signal handler may still have the old count
def test_state_between_epochs(samples):
    sampler = Sampler(range(101))
    sampler.set_epoch(2)
    list(sampler)
    sampler.set_epoch(3)
    state = sampler.state_after(samples)
    assert (state["epoch"], state["position"]) == (3, 0)


def test_resume_repeatedly_with_other_ranks(dataset):
    seen, state = [], Sampler(dataset).state_after(0)
    for ranks, samples in (1, 11), (4, 6), (3, 22):
        for rank in range(ranks):
            sampler = Sampler(dataset, ranks, rank)
            sampler.resume(state)
            seen += itertools.islice(sampler, samples)
        state = sampler.state_after(samples)
    assert sorted(seen) == list(range(101))
    sampler.resume(state)
    assert (sampler.epoch, len(list(sampler))) == (1, len(sampler))


def test_resume_between_epochs():
    old = Sampler(range(10))
    old.set_epoch(0)
    list(old)
    after_last_step = old.state_after(10)
    old.set_epoch(1)
    before_first_step = old.state_after(0)
    want = list(old)

    new = Sampler(range(10))
    new.resume(before_first_step)
    assert list(new) == want

    new.resume(after_last_step)
    new.set_epoch(0)  # by a loop that has saved its own epoch
    assert list(new) == []
    new.set_epoch(1)
    assert list(new) == want


def test_resume_refuses_another_order(client, data, dataset):
    state = Sampler(dataset).state_after(0)
    for other in Sampler(dataset, seed=1), Sampler(kvd.torch.Dataset(client, reversed(data))):
        with pytest.raises(kvd.InvalidError, match="cannot resume"):
            other.resume(state)


def test_resume_looks_through_wrappers(client, data, dataset):
    def split(dataset, seed):
        return random_split(dataset, [80, 21], torch.Generator().manual_seed(seed))[0]

    changed = kvd.torch.Dataset(client, reversed(data))
    state = Sampler(split(dataset, 0) + dataset).state_after(0)
    Sampler(split(dataset, 0) + dataset).resume(state)
    for other in (
        split(dataset, 1) + dataset,
        split(changed, 0) + dataset,
        split(dataset, 0) + changed,
        dataset + split(dataset, 0),
    ):
        with pytest.raises(kvd.InvalidError, match="keys changed"):
            Sampler(other).resume(state)


def test_stateful_loader_refuses_an_earlier_epoch(dataset):
    old, new = (StatefulDataLoader(dataset, 10, sampler=Sampler(dataset)) for _ in range(2))
    old.sampler.set_epoch(2)
    next(iter(old))
    new.load_state_dict(old.state_dict())
    new.sampler.set_epoch(0)
    with pytest.raises(kvd.InvalidError, match="from epoch 2"):
        iter(new)


def test_accelerate_never_shards_twice(dataset):
    from accelerate.data_loader import prepare_data_loader, skip_first_batches

    loader = DataLoader(dataset, 10, sampler=Sampler(dataset, 2, 0))
    assert len(flatten(skip_first_batches(loader, 1))) == 41
    with pytest.raises(kvd.InvalidError, match="shard again"):
        list(prepare_data_loader(loader, num_processes=2, process_index=0))


@pytest.fixture
def requested(monkeypatch):
    """The keys that this process has asked the agent for."""
    keys, send = [], Connection.send

    def record(connection, op, fields=(), *args, **options):
        keys.extend(fields if op == Op.GET_LISTED else ())
        send(connection, op, fields, *args, **options)

    monkeypatch.setattr(Connection, "send", record)
    return keys


@pytest.mark.parametrize("stride", [1, 3])
def test_read_ahead(dataset, requested, stride):
    order = list(Sampler(dataset))
    batches = [order[i : i + 2] for i in range(0, len(order), 2 * stride)]  # one worker's
    for i, batch in enumerate(batches):
        assert dataset.__getitems__(batch) == batch
        if i == 2:
            assert len(requested) >= min(64, len(flatten(batches)))
    assert len(requested) == len(flatten(batches))


def test_read_ahead_is_limited_in_bytes(dataset, data, requested, monkeypatch):
    monkeypatch.setattr("kvd._readahead._BYTES_AHEAD", 9 * len(data[min(data)]))
    order = list(Sampler(dataset))
    for i in range(0, 100, 2):
        assert dataset.__getitems__(order[i : i + 2]) == order[i : i + 2]
        assert len(requested) <= i + 4 + 9  # the request in use may hold two more samples
        assert len(requested) > i + 2 or not 4 <= i < 98


@pytest.mark.parametrize(("stall", "depth"), [(0, 8), (60, 2)])
def test_read_ahead_grows_while_it_waits(dataset, requested, monkeypatch, stall, depth):
    monkeypatch.setattr("kvd._readahead._SAMPLES_AHEAD", 4)
    monkeypatch.setattr("kvd._readahead._MAX_DEPTH", 8)
    monkeypatch.setattr("kvd._readahead._STALL_SECONDS", stall)
    order = list(Sampler(dataset))
    for i in range(0, 20, 2):
        assert dataset.__getitems__(order[i : i + 2]) == order[i : i + 2]
    assert len(requested) == 20 + 2 * depth


class Negated(kvd.torch.Dataset):
    def __getitem__(self, index):
        try:
            return -super().__getitem__(index)
        except kvd.NotFoundError:
            return 1


def test_subclass_reads_each_sample_once(client, key, data, requested):
    dataset = Negated(client, key, index_of)
    sampler = Sampler(dataset)
    assert flatten(DataLoader(dataset, 8, sampler=sampler)) == [-i for i in sampler]
    assert len(requested) == len(data)
    client.delete(list(data)[20])
    assert flatten(DataLoader(dataset, 8)) == [1 if i == 20 else -i for i in range(101)]


def test_workers_read_ahead_without_computing_the_order(dataset, requested):
    def start_worker(_):
        del torch.randperm

    loader = DataLoader(
        dataset,
        2,
        sampler=Sampler(dataset),
        collate_fn=lambda _: len(requested),
        num_workers=1,
        worker_init_fn=start_worker,
        multiprocessing_context="fork",
    )
    assert list(loader)[3] >= 64


def test_wrong_predictions_are_not_used(dataset):
    sampler = Sampler(dataset)
    first = list(sampler)
    sampler.set_epoch(1)
    second = list(sampler)
    for batch in [first[i : i + 4] for i in range(0, 20, 4)] + [second[20:24], first[24:27]]:
        assert dataset.__getitems__(batch) == batch
    for wrapper in Subset(dataset, range(100, -1, -1)), ConcatDataset([dataset, dataset]):
        want = [wrapper[i] for i in Sampler(wrapper)]
        assert flatten(DataLoader(wrapper, 4, sampler=Sampler(wrapper))) == want


def test_batch_after_a_failed_read_ahead_is_complete(client, data, dataset):
    order = list(Sampler(dataset, shuffle=False))
    client.delete(list(data)[60])
    results = []
    for i in range(0, 100, 10):
        try:
            results.append(dataset.__getitems__(order[i : i + 10]) == order[i : i + 10])
        except kvd.NotFoundError:
            results.append(None)
    assert False not in results
    assert (results[6], results[-1]) == (None, True)


@pytest.mark.parametrize("workers", [0, 2])
def test_agent_killed_in_mid_epoch(client, dataset, workers):
    batches = iter(DataLoader(dataset, 2, sampler=Sampler(dataset), num_workers=workers))
    first = list(itertools.islice(batches, 6))
    os.kill(client.stats().agent_pid, signal.SIGKILL)
    assert flatten([*first, *batches]) == list(Sampler(dataset))


def test_worker_errors_keep_their_type(client):
    with pytest.raises(kvd.NotFoundError):
        list(DataLoader(kvd.torch.Dataset(client, ["missing"]), num_workers=1))


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("transform", [lambda *_: next(iter(())), lambda *_: [][0]])
def test_transform_errors_name_the_key(client, key, data, transform, workers):
    with pytest.raises(kvd.TransformError, match=min(data)):
        list(DataLoader(kvd.torch.Dataset(client, key, transform), 8, num_workers=workers))


@pytest.mark.parametrize("workers", [0, 2])
def test_stats(key, data, monkeypatch, workers):
    monkeypatch.setenv("KVD_JOB", key)
    monkeypatch.setenv("RANK", "3")
    monkeypatch.setenv("WORLD_SIZE", "4")
    with kvd.Client() as client:
        client.get(min(data))  # leaves a used buffer behind
        dataset = kvd.torch.Dataset(client, key, lambda *_: time.sleep(0.005) or 0)
        list(DataLoader(dataset, 8, num_workers=workers))
        (stats,) = (loader for loader in client.stats().loaders if loader.job == key)
    assert (stats.rank, stats.samples) == (3, len(data))
    assert stats.wait_seconds > 0
    assert stats.elapsed_seconds > stats.transform_seconds >= 0.005 * len(data)
    assert stats.loop_elapsed_seconds > stats.loop_wait_seconds > 0


@pytest.fixture
def images(origin, key):
    """A directory in the cache's origin whose names sort differently as keys."""
    names = ["a/1.png", "a/Z.PNG", "a/b/0.png", "a/b-c/0.bmp", "a/b/c/0.png", "a/b.png", "a/c.png"]
    for shade, name in enumerate([*names, "a-b/0.png", "B/0.jpeg", "é/0.png", "stray.png"]):
        (origin / key / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), shade).save(origin / key / name)
    for name in ".DS_Store", "a/.DS_Store", "a/notes.txt":
        (origin / key / name).write_text("not an image")
    return origin / key


@pytest.mark.parametrize("options", [{}, {"is_valid_file": lambda name: "/0." in name}])
def test_image_folder_matches_torchvision(cache, origin, images, options):
    options = {"transform": Image.Image.tobytes, "target_transform": str, **options}
    ours = kvd.torch.ImageFolder(cache, images.name, **options)
    theirs = torchvision.datasets.ImageFolder(images, **options)
    for name in "classes", "class_to_idx", "targets":
        assert getattr(ours, name) == getattr(theirs, name)
    assert ours.extensions == torchvision.datasets.folder.IMG_EXTENSIONS
    assert [(str(origin / key), target) for key, target in ours.imgs] == theirs.samples
    assert next(iter(DataLoader(ours, 99, collate_fn=list))) == list(theirs)


def test_image_folder_of_all_files(cache, origin, images, monkeypatch):
    theirs = torchvision.datasets.ImageFolder(images, is_valid_file=lambda _: True)
    with monkeypatch.context() as patch:
        patch.delattr("kvd._images._scan")
        ours = kvd.torch.ImageFolder(cache, images.name, loader=io.BytesIO.read, all_files=True)
    assert (ours.classes, ours.targets) == (theirs.classes, theirs.targets)
    assert {(str(origin / key), target) for key, target in ours.samples} == set(theirs.samples)
    assert list(ours) == [((origin / key).read_bytes(), target) for key, target in ours.samples]


def test_image_folder_samples_are_read_only(cache, origin, images):
    dataset = kvd.torch.ImageFolder(cache, images.relative_to(origin))
    with pytest.raises(TypeError):
        del dataset.samples[0]
    with pytest.raises(TypeError):
        dataset.imgs[0] = dataset.imgs[1]
    with pytest.raises(AttributeError):
        dataset.samples = dataset.samples[1:]


def test_image_folder_errors(client, key):
    with pytest.raises(FileNotFoundError, match="no class"):
        kvd.torch.ImageFolder(client, key)
    client.put_many({f"{key}/a/broken.png": b"?", f"{key}/b/notes.txt": b"?"})
    with pytest.raises(FileNotFoundError, match="classes b "):
        kvd.torch.ImageFolder(client, key)
    dataset = kvd.torch.ImageFolder(client, f"{key}/", allow_empty=True)
    assert dataset.classes == ["a", "b"]
    with pytest.raises(kvd.TransformError, match=r"a/broken\.png") as error:
        dataset[0]
    assert isinstance(error.value.__cause__, UnidentifiedImageError)
