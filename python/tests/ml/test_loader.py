"""The loader and mixtures in one process."""

import json
import os
import random
import re
import signal
import subprocess
import sys
from collections import Counter
from itertools import islice

import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, random_split

import kvd
from kvd._agent.connection import Connection, Op
from kvd.torch import DataLoader, Dataset, GroupedDataset, ImageFolder, Mixture, TokenDataset
from ranks import SEED, flatten, run_ranks

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def number(key, _):
    return int(key[-3:])


@pytest.fixture
def dataset(client, key, data):
    return Dataset(client, key, number)


def shuffled(dataset=range(101), **options):
    return DataLoader(dataset, 10, shuffle=True, **options)


def epochs(loader, count):
    return [flatten(loader) for _ in range(count)]


def test_importing_changes_nothing_in_pytorch():
    script = """if True:
        from multiprocessing.reduction import ForkingPickler
        from torch.utils.data import _utils, dataloader

        classes = [value for value in vars(dataloader).values() if isinstance(value, type)]
        tables = [vars(dataloader), *map(vars, classes)]
        tables += _utils.collate.default_collate_fn_map, ForkingPickler._extra_reducers
        before = list(map(dict, tables))
        import kvd.torch

        # kvd may say how its own class is sent to a worker.
        del ForkingPickler._extra_reducers[kvd._agent.connection.Pool]
        assert list(map(dict, tables)) == before
    """
    subprocess.run([sys.executable, "-c", script], check=True)


def test_each_pass_is_a_new_epoch():
    loader = shuffled()
    first = flatten(islice(loader, len(loader)))  # as frameworks do, without asking for more
    second = flatten(loader)
    assert sorted(first) == sorted(second) == list(range(101))
    assert first != second
    assert loader.epoch == 2
    loader.set_epoch(1)
    assert flatten(loader) == second
    assert flatten(shuffled([])) == []


def test_the_order_never_changes():
    """A checkpoint holds only a position, so it must mean the same in every version of kvd."""
    mixture = Mixture([range(5), range(10, 90)], [3, 1], samples=8)
    assert epochs(shuffled(mixture, seed=1), 2) == [
        [63, 2, 1, 0, 4, 3, 3, 33],
        [22, 1, 0, 4, 49, 2, 0, 1],
    ]


@pytest.mark.parametrize("steps", [0, 4, 10, 11])
@pytest.mark.parametrize("workers", [0, 2])
def test_resume_survives_a_peek(dataset, steps, workers):
    old = shuffled(dataset, num_workers=workers)
    seen = flatten(islice(old, steps))
    new = shuffled(dataset, num_workers=workers, persistent_workers=workers > 0)
    next(iter(new))
    new.load_state_dict(json.loads(json.dumps(old.state_dict())))
    assert new.state_dict() == old.state_dict()
    next(iter(new))
    if steps == 10:
        with pytest.raises(kvd.InvalidError, match="only looked at"):
            next(iter(new))
        new.set_epoch(new.epoch)
    assert seen + flatten(epochs(new, 2 - new.epoch)) == flatten(epochs(shuffled(), 2))


def test_a_loop_that_saves_its_own_epoch():
    old, new = shuffled(), shuffled()
    epochs(old, 2)
    new.load_state_dict(old.state_dict())
    with pytest.raises(kvd.InvalidError, match="resumed in epoch 1"):
        new.set_epoch(0)
    new.set_epoch(1)
    assert epochs(new, 2) == [[], flatten(old)]


@pytest.mark.parametrize("steps", [2, 4, 10])
def test_an_abandoned_pass_uses_up_its_epoch(steps):
    loader = shuffled()
    for epoch, order in enumerate(epochs(shuffled(), 5)):
        assert loader.epoch == epoch
        assert next(iter(loader)).tolist() == order[:10]
        seen = []
        for batch in islice(loader, steps):
            assert loader.epoch == epoch
            seen += batch.tolist()
        resumed = shuffled()
        resumed.load_state_dict(loader.state_dict())
        assert seen + flatten(resumed) == order
    loader.set_epoch(epoch)
    assert flatten(loader) == order


@pytest.mark.parametrize("kind", [DataLoader, torch.utils.data.DataLoader])
def test_short_epochs_reach_all_samples(kind):
    torch.manual_seed(0)
    loader = kind(range(48), 4, shuffle=True)
    assert {i for _ in range(30) for i in flatten(islice(loader, 4))} == set(range(48))


def test_a_resumed_epoch_can_be_abandoned_or_continued():
    loader = shuffled()
    first, second = epochs(shuffled(), 2)
    for start in 0, 30:
        loader.load_state_dict(loader.state_dict())
        assert flatten(islice(loader, 3)) == first[start : start + 30]
    assert flatten(loader) == second


def test_repeated_looks_are_an_error(caplog):
    loader = shuffled()
    for _ in range(3):
        next(iter(loader))
    for _ in range(2):
        with pytest.raises(kvd.InvalidError, match=r"set_epoch\(0\)"):
            next(iter(loader))
    for epoch, order in enumerate(epochs(shuffled(), 5)):
        loader.set_epoch(epoch)
        assert next(iter(loader)).tolist() == order[:10]
    assert not caplog.text
    loader.state_dict()
    assert "only a look" in caplog.text


def test_a_new_pass_supersedes_an_iterator():
    loader = shuffled()
    batches = iter(loader)
    flatten(islice(batches, 3))
    assert flatten(loader) == epochs(shuffled(), 2)[1]
    with pytest.raises(kvd.InvalidError, match="cannot continue"):
        next(batches)


def test_a_loader_that_does_not_shuffle_starts_again():
    validation = DataLoader(range(101), 10)
    for steps in 1, 1, 1, 1, 3:
        flatten(islice(validation, steps))
    assert flatten(validation) == list(range(101))


@pytest.mark.parametrize(("workers", "persistent"), [(0, False), (2, False), (2, True)])
def test_ctrl_c(client, key, data, workers, persistent):
    def run():
        os.setsid()  # the terminal's signal reaches the workers too
        signal.signal(signal.SIGINT, signal.default_int_handler)
        dataset = Dataset(client, key, number)
        loader = shuffled(dataset, num_workers=workers, persistent_workers=persistent)
        with pytest.raises(KeyboardInterrupt):
            for step, _ in enumerate(loader):
                if step == 3:
                    os.killpg(0, signal.SIGINT)
        return epochs(loader, 2)

    assert run_ranks(1, run) == [epochs(shuffled(), 3)[1:]]


@pytest.mark.parametrize("workers", [0, 2])
def test_a_failed_batch_is_not_skipped(client, data, dataset, workers):
    client.delete(list(data)[60])
    batches = iter(DataLoader(dataset, 10, num_workers=workers))
    assert flatten(islice(batches, 6)) == list(range(60))
    with pytest.raises(kvd.NotFoundError):
        next(batches)
    client.put_many(data)
    assert flatten(batches) == list(range(60, 101))


def test_resume_refuses_other_batches(client, data, dataset):
    def mix(first=dataset, second=dataset, seed=0, weights=(3, 1)):
        part, _ = random_split(first, [80, 21], torch.Generator().manual_seed(seed))
        return Mixture([part + second, range(9)], weights, samples=190)

    changed = Dataset(client, reversed(data))
    state = shuffled(mix()).state_dict()
    shuffled(mix()).load_state_dict(state)
    others = mix(first=changed), mix(second=changed), mix(seed=1), mix(weights=(2, 1)), dataset
    loaders = shuffled(mix(), seed=1), DataLoader(mix(), 10), DataLoader(mix(), 9, shuffle=True)
    for loader in *map(shuffled, others), *loaders:
        with pytest.raises(kvd.InvalidError, match="cannot resume"):
            loader.load_state_dict(state)


def test_refusals(monkeypatch):
    for options in {"sampler": [0]}, {"in_order": False}, {"window": 1 << 30}, {"drop_last": True}:
        with pytest.raises(kvd.InvalidError):
            shuffled(range(5), **options)
    with pytest.raises(kvd.InvalidError, match="seed="):
        shuffled(generator=torch.Generator())
    for weights in [1], [1, 0], [1, float("nan")]:
        with pytest.raises(kvd.InvalidError, match="weights"):
            Mixture([range(5), range(5)], weights)
    with pytest.raises(IndexError):
        shuffled(Mixture([Subset(range(5), [5]), range(5)]))

    class Negated(Mixture):
        def __getitem__(self, index):
            return -super().__getitem__(index)

    weighted = Mixture([range(5), range(50)], [1, 1])
    negated = Negated(weighted.datasets, weighted.weights)
    for whole in weighted, negated, Mixture([weighted]), GroupedDataset(weighted, [[0], [1]]):
        with pytest.raises(kvd.InvalidError, match="split each of its datasets"):
            shuffled(random_split(whole, [0.5, 0.5])[0])
        with pytest.raises(kvd.InvalidError, match="split each of its datasets"):
            next(iter(torch.utils.data.DataLoader(random_split(whole, [0.5, 0.5])[0])))

    early = shuffled()
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    for call in shuffled, early.__iter__:
        with pytest.raises(kvd.InvalidError, match="group="):
            call()


def test_a_loader_from_before_the_ranks_has_not_compared_them(origin, key, write, monkeypatch):
    write({"a": b"", "b": b""})
    dataset = Dataset(f"file://{origin}/{key}")
    DataLoader(dataset)
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(kvd.InvalidError, match="revision="):
        list(torch.utils.data.DataLoader(dataset))


def test_a_mixture_keeps_shares_and_repeats_nothing_early():
    for case in range(30):
        rng, note = random.Random(f"{SEED}/{case}"), f"KVD_SEED={SEED}, case {case}"
        parts = [range(i * 1000, i * 1000 + rng.randint(1, 200)) for i in range(rng.randint(1, 8))]
        weights = [rng.choice([1, 3, 0.01 + rng.random()]) for _ in parts]
        mixture = Mixture(parts, weights, samples=rng.randint(1, 200))
        plain, again = epochs(DataLoader(mixture, 7), 2)
        assert plain == again, note
        distinct = next((i for i, sample in enumerate(plain) if sample in plain[:i]), len(plain))
        assert mixture[distinct - 1] == plain[distinct - 1], note
        if distinct == len(plain):
            assert flatten(torch.utils.data.DataLoader(mixture, 50)) == plain, note
            assert mixture[-1] == plain[-1], note
        else:
            with pytest.raises(kvd.InvalidError, match="repeats samples"):
                mixture[distinct]
        assert flatten(DataLoader(Mixture(parts), 99)) == flatten(parts), note
        for order in plain, flatten(epochs(shuffled(mixture, seed=case), 3)):
            for part, weight in zip(parts, weights, strict=True):
                places = [place for place, sample in enumerate(order) if sample in part]
                for count, place in enumerate([*places, len(order)]):
                    assert abs(count - place * weight / sum(weights)) <= 3, note
                for start in range(0, len(places), len(part)):
                    cycle = [order[place] for place in places[start : start + len(part)]]
                    assert len(set(cycle)) == len(cycle), note


def test_a_mixture_changes_only_on_request():
    a, b, c = range(5), range(10, 17), range(20, 29)
    inner = Mixture([b, c], [1, 1])
    state = shuffled(Mixture([a, inner], [1, 1])).state_dict()
    for allowed in (
        Mixture([a, inner], [2, 1]),
        Mixture([a, inner], [1, 1], samples=99),
        Mixture([a, inner, c], [1, 1, 1]),
    ):
        shuffled(allowed, allow_mixture_change=True).load_state_dict(state)
        with pytest.raises(kvd.InvalidError, match="allow_mixture_change"):
            shuffled(allowed).load_state_dict(state)
    for parts in [a], [inner, a], [c, a, inner], [range(6), inner], [a, Mixture([b, c], [2, 1])]:
        loader = shuffled(Mixture(parts, [1] * len(parts)), allow_mixture_change=True)
        with pytest.raises(kvd.InvalidError, match="must keep the datasets"):
            loader.load_state_dict(state)
    for dataset, shuffle in (a, True), (Mixture([a, b]), True), (inner, False):
        with pytest.raises(kvd.InvalidError, match="allow_mixture_change needs"):
            DataLoader(dataset, shuffle=shuffle, allow_mixture_change=True)


def test_a_finished_epoch_can_be_extended():
    def loader(samples):
        mixture = Mixture([range(50), range(50, 90)], [3, 1], samples=samples)
        return shuffled(mixture, allow_mixture_change=True)

    short, long = loader(33), loader(70)
    seen = flatten(short)
    long.load_state_dict(short.state_dict())
    assert long.epoch == 0
    with pytest.raises(kvd.InvalidError, match="skip 37 samples"):
        long.set_epoch(1)
    long.set_epoch(0)
    assert seen + flatten(long) == flatten(loader(70))
    long.set_epoch(1)


def test_no_rank_gets_only_one_dataset_of_a_huge_mixture():
    loader = shuffled(Mixture([range(10**9), range(10**9, 2 * 10**9)], [3, 1], samples=10**12))
    loader.load_state_dict(loader.state_dict() | {"epoch": 9, "position": 10**12 - 4000})
    order = flatten(loader)
    by_rank = Counter(place % 4 for place, sample in enumerate(order) if sample >= 10**9)
    assert (len(set(order)), by_rank.total()) == (4000, 1000)
    assert max(by_rank.values()) < 300


@pytest.fixture
def requests(monkeypatch):
    """The number of keys in each read that this process has sent to the agent."""
    sizes, send = [], Connection.send

    def record(connection, op, fields=(), *args, **options):
        if op == Op.GET_LISTED:
            sizes.append(len(fields))
        send(connection, op, fields, *args, **options)

    monkeypatch.setattr(Connection, "send", record)
    return sizes


@pytest.mark.parametrize(
    "combine",
    [
        ConcatDataset,
        lambda parts: Mixture(parts, [3, 1]),
        lambda parts: Subset(Mixture(parts), range(599, -1, -1)),
    ],
)
def test_batches_and_read_ahead_reach_the_sources(client, data, requests, combine):
    keys = list(data)
    dataset = combine([Dataset(client, part * 6, number) for part in (keys[:50], keys[50:100])])
    batches = iter(DataLoader(dataset, 64, shuffle=True))
    seen = flatten(islice(batches, 2))
    assert sum(requests) > 4 * 64
    seen += flatten(batches)
    assert sum(requests) == 600
    assert len(requests) <= 12
    assert seen == flatten(shuffled(combine([[*range(50)] * 6, [*range(50, 100)] * 6])))


def test_the_members_of_groups_are_read_in_batches_and_ahead(client, data, requests):
    samples = Dataset(client, list(data)[:100] * 6, number)
    groups = [range(first, 600, 100) for first in range(100)]
    batches = iter(DataLoader(GroupedDataset(samples, groups, sum), 10))
    seen = flatten(islice(batches, 2))
    assert sum(requests) > 2 * 60
    assert seen + flatten(batches) == list(range(0, 600, 6))
    assert sum(requests) == 600
    assert len(requests) <= 10


def test_splits_have_their_own_transforms_and_batched_reads(dataset, requests):
    train, validation = random_split(dataset, [80, 21])
    negated = Subset(dataset.with_transform(lambda *sample: -number(*sample)), train.indices)
    assert flatten(DataLoader(negated, 40)) == [-index for index in train.indices]
    assert flatten(DataLoader(validation, 40)) == validation.indices
    assert requests == [40, 40, 21]


def test_every_kind_of_dataset_takes_another_transform(origin, key, write):
    write({"images/a/0.png": b"ab", "tokens/0.bin": b"abc"})
    url = f"file://{origin}/{key}"
    images = ImageFolder(url, "images", bytes.upper, loader=lambda file: file.read())
    assert (images.with_transform(len)[0], images[0]) == ((2, 0), (b"AB", 0))
    tokens = TokenDataset(url, "tokens/", max, length=3, dtype="uint8")
    assert (tokens.with_transform(len)[0], tokens[0]) == (3, ord("c"))


def test_workers_read_ahead_only_for_their_own_batches(dataset, requests):
    options = {"num_workers": 2, "multiprocessing_context": "fork"}
    loader = DataLoader(dataset, 2, collate_fn=lambda _: sum(requests), **options)
    assert list(loader)[2:-1] == [51, 50] * 24


def test_read_ahead_is_limited_in_bytes(dataset, data, requests, monkeypatch):
    monkeypatch.setattr("kvd._loader.reader._BYTES_AHEAD", 9 * len(data[min(data)]))
    for step, _ in enumerate(DataLoader(dataset, 2), 1):
        assert sum(requests) <= 2 * step + 2 + 9  # the request in use may hold two more samples
        assert sum(requests) > 2 * step or not 1 < step <= 50


@pytest.mark.parametrize(("stall", "depth"), [(0, 8), (600, 1)])
def test_read_ahead_grows_while_it_waits(dataset, requests, monkeypatch, stall, depth):
    monkeypatch.setattr("kvd._loader.readahead._MIN_REQUEST", 2)
    monkeypatch.setattr("kvd._loader.readahead._MAX_DEPTH", 8)
    monkeypatch.setattr("kvd._loader.readahead._STALL_SECONDS", stall)
    assert flatten(islice(DataLoader(dataset, 2), 10)) == list(range(20))
    assert sum(requests) == 20 + 2 * depth


def test_read_ahead_needs_one_buffer_for_each_request(dataset, monkeypatch):
    monkeypatch.setattr("kvd._loader.readahead._MIN_REQUEST", 4)
    slots, buffer = set(), Connection.buffer

    def record(connection, size):
        slot, memory = buffer(connection, size)
        slots.add(slot)
        return slot, memory

    monkeypatch.setattr(Connection, "buffer", record)
    assert flatten(DataLoader(dataset, 3)) == list(range(len(dataset)))
    assert slots == {0}


def test_read_ahead_shrinks_once_it_stops_waiting(dataset, requests, monkeypatch):
    monkeypatch.setattr("kvd._loader.readahead._MIN_REQUEST", 2)
    monkeypatch.setattr("kvd._loader.readahead._MAX_DEPTH", 8)
    monkeypatch.setattr("kvd._loader.readahead._SHRINK_AFTER", 3)
    monkeypatch.setattr("kvd._loader.readahead._STALL_SECONDS", 0)
    batches = iter(DataLoader(dataset, 2))
    assert flatten(islice(batches, 10)) == list(range(20))

    used, send = set(), Connection.send

    def record(connection, *args, **options):
        used.add(connection)
        send(connection, *args, **options)

    monkeypatch.setattr(Connection, "send", record)
    assert flatten(islice(batches, 10)) == list(range(20, 40))
    assert sum(not connection.closed for connection in used) == 9
    monkeypatch.setattr("kvd._loader.readahead._STALL_SECONDS", 600)
    assert flatten(islice(batches, 25)) == list(range(40, 90))
    assert sum(requests) == 90 + 2
    assert sum(not connection.closed for connection in used) == 2


class Negated(Dataset):
    def __getitem__(self, index):
        try:
            return -super().__getitem__(index)
        except kvd.NotFoundError:
            return 1


class Reversed(Dataset):
    def __getitem__(self, index):
        return super().__getitem__(100 - index)


@pytest.mark.parametrize("kind", [DataLoader, torch.utils.data.DataLoader])
def test_subclasses(client, key, data, requests, kind):
    dataset = Negated(client, key, number)
    assert flatten(kind(dataset, 8)) == [-i for i in range(101)]
    assert sum(requests) == 101
    assert flatten(kind(Reversed(client, key, number), 10)) == list(range(100, -1, -1))
    client.delete(list(data)[20])
    assert flatten(kind(dataset, 8)) == [1 if i == 20 else -i for i in range(101)]


def test_a_mixture_that_would_never_read_some_samples_is_refused():
    parts = [range(100), range(100, 110)]
    mixture = Mixture(parts, [1, 1])
    for dataset, shuffle in [
        (mixture, False),
        (Mixture([mixture], [1], samples=999), False),
        (mixture + range(5), True),
        (Mixture([mixture]), True),
    ]:
        with pytest.raises(kvd.InvalidError, match="never read 45 of its 110 samples") as raised:
            DataLoader(dataset, shuffle=shuffle)
    enough, same = map(int, re.findall("samples=([0-9]+)", str(raised.value)))
    for samples, distinct in (enough, 110), (enough - 1, 109), (same, 65):
        assert len(set(flatten(DataLoader(Mixture(parts, [1, 1], samples=samples))))) == distinct
    assert len(flatten(DataLoader(Mixture([range(6), range(6)], [1, 1])))) == 12
    assert len(flatten(DataLoader(Mixture([mixture], [1]), shuffle=True))) == 110
