"""The loader in jobs of several ranks, with data, tensor and pipeline parallelism."""

import itertools
import json
import os
import random
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import BatchSampler, DistributedSampler, Subset, random_split

import kvd
from kvd._loader.epochs import PEERS, EpochCheck
from kvd.torch import DataLoader, Dataset, Mixture, TokenDataset
from ranks import SEED, flatten, gather, global_batches, run_ranks, unpadded

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

# Each layout lists its data-parallel groups. A rank in none is a pipeline stage that loads nothing.
LAYOUTS = [[[0, 1, 2, 3]], [[0, 2], [1, 3]], [[0, 1], [2, 3]], [[1, 2, 3]], [[0], [3]], [[2]]]
STEP_SIZE, CONTEXT, VOCABULARY = 12, 8, 256


def first_token(tokens):
    return int(tokens[0])


def token_file(numbers):
    """Return sequences that count up from each of the numbers."""
    return np.add.outer(numbers, np.arange(CONTEXT)).astype(np.uint8).tobytes()


class Corpus:
    """Two URLs with token files, and one with an object for each sample."""

    def __init__(self, url, write):
        self.url, self._write = url, write
        write({f"web/{i}.bin": token_file(range(i, 130, 7)) for i in range(7)})
        write({f"code/{i}.bin": token_file(range(200 + i, 223, 3)) for i in range(3)})
        write({f"objects/{i}": b"%d" % i for i in range(300, 317)})

    def tokens(self, name, transform=first_token, **options):
        url = f"{self.url}/{name}"
        return TokenDataset(url, transform=transform, length=CONTEXT, dtype="uint8", **options)

    def objects(self):
        return Dataset(f"{self.url}/objects", transform=lambda _, value: int(value))

    def grow(self):
        """Add a sample that moves all others of its dataset."""
        self._write({f"web/-{os.urandom(8).hex()}.bin": token_file([199])})


@pytest.fixture
def corpus(origin, key, write):
    return Corpus(f"file://{origin}/{key}", write)


def join(layout):
    """Return the loader's arguments for a layout, or None if this rank loads nothing."""
    peers = dist.new_group(sorted(flatten(layout)))
    groups = [dist.new_group(ranks) for ranks in layout]
    for ranks, group in zip(layout, groups, strict=True):
        if dist.get_rank() in ranks:
            return {"group": group, "peers": peers}
    return None


def draw_dataset(corpus, seed):
    rng = random.Random(seed)
    web, code, objects = corpus.tokens("web"), corpus.tokens("code"), corpus.objects()
    code = rng.choice([code, Subset(code, range(3, 20)), code + code])
    weights = [rng.choice([1, 3, 0.1 + rng.random()]) for _ in range(3)]
    flat = Mixture([web, code, objects], weights, samples=rng.randint(20, 150))
    inner = Mixture([code, web], weights[1:], samples=rng.randint(20, 150))
    nested = Mixture([objects, inner], weights[:2], samples=rng.randint(20, 150))
    return rng.choice([web, Mixture([code, web]), flat, flat, nested])


def check_resumptions(corpus, seed, layouts, alone):
    rng = random.Random(seed)
    shuffle, window = rng.choice([(False, None), (True, None), (True, 400)])
    order = {"shuffle": shuffle, "window": window, "seed": rng.randrange(99), "collate_fn": list}
    whole = DataLoader(draw_dataset(corpus, seed), 50, **order, **alone)
    state = whole.state_dict()
    for left in [flatten(whole) for _ in range(2)]:
        while left:
            layout, groups = rng.choice(layouts)
            ranks, batch_size, steps = len(layout[0]), rng.randint(1, 9), rng.randint(1, 20)
            options = {"num_workers": rng.choice([0, 0, 0, 1, 2]), **order}
            batches = None
            if groups:
                dataset = draw_dataset(corpus, seed)
                loader = DataLoader(
                    dataset, batch_size, allow_batch_change=True, **groups, **options
                )
                loader.load_state_dict(state)
                batches = list(itertools.islice(unpadded(loader), steps))
                state = loader.state_dict()
            shares, states = zip(*gather((batches, state)), strict=True)

            size = ranks * batch_size
            used, left = left[: steps * size], left[steps * size :]
            want = [sorted(used[i : i + size]) for i in range(0, len(used), size)]
            first = [shares[rank] for rank in layout[0]]
            assert global_batches(first) == want, seed
            assert all([shares[rank] for rank in group] == first for group in layout), seed
            state = states[layout[0][0]]
            assert all(states[rank] == state for rank in flatten(layout)), seed
        if dist.get_rank() == 0:
            corpus.grow()
        dist.barrier()


@pytest.mark.timeout(600)
def test_any_layouts_continue_the_order_of_one_process(corpus, monkeypatch):
    monkeypatch.setattr("kvd._loader.reader._SEGMENT", 16)
    monkeypatch.setattr("kvd._loader.reader._MIN_SEGMENT_STEPS", 2)
    monkeypatch.setattr("kvd._datasets.samples._MIN_SPAN", 40)

    def run():
        layouts = [(layout, join(layout)) for layout in LAYOUTS]
        alone = join([[0], [1], [2], [3]])
        for case in range(12):
            check_resumptions(corpus, f"{SEED}/{case}", layouts, alone)

    run_ranks(4, run)


def check_mixture_changes(corpus, seed):
    rng = random.Random(seed)
    numbers = [range(130), range(200, 223), range(300, 317), range(400, 440)]
    nested = Mixture([range(400, 420), range(420, 440)], [1, 1])
    options = {"shuffle": True, "window": rng.choice([None, 400]), "allow_batch_change": True}
    state, count, seen = None, rng.randint(1, 2), []
    for _ in range(6):
        datasets = [corpus.tokens("web"), corpus.tokens("code"), corpus.objects(), nested][:count]
        weights = [rng.choice([1, 3, 0.1 + rng.random()]) for _ in datasets]
        mixture = Mixture(datasets, weights, samples=rng.choice([None, rng.randint(1, 99)]))
        loader = DataLoader(mixture, rng.randint(1, 9), allow_mixture_change=True, **options)
        if state:
            loader.load_state_dict(state)
        batches = itertools.chain.from_iterable(itertools.repeat(loader))
        samples = flatten(itertools.islice(batches, rng.randint(0, 30)))
        for part, weight in zip(numbers, weights, strict=False):
            share = len(samples) * weight / sum(weights)
            assert abs(sum(sample in part for sample in samples) - share) <= 4, seed
        seen += samples
        state = json.loads(json.dumps(loader.state_dict()))

        unchanged = DataLoader(mixture, loader.batch_size, **options)
        unchanged.load_state_dict(state)
        assert next(iter(unchanged)).tolist() == next(batches).tolist(), seed
        count += rng.randint(0, 1)

    for part in numbers:
        samples = [sample for sample in seen if sample in part]
        for start in range(0, len(samples), len(part)):
            cycle = samples[start : start + len(part)]
            assert len(set(cycle)) == len(cycle), seed


def test_each_dataset_continues_through_changes_of_its_mixture(corpus, monkeypatch):
    monkeypatch.setattr("kvd._datasets.samples._MIN_SPAN", 40)
    for case in range(8):
        check_mixture_changes(corpus, f"{SEED}/{case}")


def test_a_distributed_checkpoint_resumes_with_more_datasets(corpus, tmp_path):
    options = {"shuffle": True, "allow_mixture_change": True}

    def start():
        mixture = Mixture([corpus.tokens("web")], [1])
        loader = DataLoader(mixture, 6, group=dist.group.WORLD, **options)
        seen = flatten(itertools.islice(loader, 5))
        dcp.save({"loader": loader}, checkpoint_id=tmp_path)
        return seen

    def resume():
        added = Mixture([range(400, 435), range(435, 470)], [1, 1])
        mixture = Mixture([corpus.tokens("web"), added], [1, 1])
        loader = DataLoader(mixture, 4, group=dist.group.WORLD, **options)
        dcp.load({"loader": loader}, checkpoint_id=tmp_path)
        return flatten(unpadded(loader))

    seen = flatten(run_ranks(2, start))
    corpus.grow()
    seen += flatten(run_ranks(3, resume))
    assert sorted(seen) == [*range(130), *range(400, 470)]


def test_the_last_step():
    def run():
        for size, drop_last in itertools.product([1, 12, 13, 17, 23], [False, True]):
            if drop_last and size < 12:
                continue
            options = {"group": dist.group.WORLD}
            ours = DataLoader(range(size), 4, drop_last=drop_last, ignore_padding=True, **options)
            shares = []
            for rank in range(3):
                sampler = DistributedSampler(range(size), 3, rank, False, drop_last=drop_last)
                shares.append(BatchSampler(sampler, 4, drop_last))
            assert global_batches(gather(list(ours))) == global_batches(shares)
            assert (len(ours), ours.epoch) == (len(shares[0]), 1)
            assert list(map(len, ours)) == list(map(len, shares[0]))
            evaluation = DataLoader(range(size), 4, **options)
            assert sorted(flatten(gather(flatten(unpadded(evaluation))))) == list(range(size))

    run_ranks(3, run)


def shuffled(steps=5, group=None):
    group = group or dist.group.WORLD
    return DataLoader(range(steps * group.size()), shuffle=True, group=group)


def take(loader, steps=None):
    return flatten(itertools.islice(loader, steps))


def train(loader, steps=None, group=None):
    """Like `take`, with a collective in each step."""
    seen = []
    for batch in itertools.islice(loader, steps):
        dist.all_reduce(torch.zeros(1), group=group)
        seen += batch.tolist()
    return seen


def check_whole_epoch(loader):
    assert sorted(flatten(gather(train(loader)))) == list(loader.dataset)


def test_ranks_in_different_epochs_all_get_an_error():
    mistakes = take, lambda loader: take(loader, 2), lambda loader: loader.set_epoch(1)

    def run():
        groups = dist.group.WORLD, dist.new_group()
        for mistake, group, steps in itertools.product(mistakes, groups, [2, None]):
            loader = shuffled(group=group)
            if dist.get_rank() == 0:
                mistake(loader)
            for _ in range(2):
                with pytest.raises(kvd.InvalidError, match=r"epochs 0 and 1.*set_epoch"):
                    train(loader, steps, group)
                    train(loader, steps, group)
            dist.barrier()
            loader.set_epoch(3)
            check_whole_epoch(loader)

    run_ranks(3, run)


@pytest.mark.parametrize("steps", [3, 40])
def test_a_rank_that_leaves_its_loop_alone_is_an_error(steps):
    def run():
        loader = shuffled(100)
        if dist.get_rank() == 0:
            train(loader, steps)
        with pytest.raises(kvd.InvalidError, match="epochs 0 and 1"):
            train(loader)

    run_ranks(2, run)


def test_epochs_of_one_batch_are_compared():
    def run():
        loader = shuffled(1)
        loader.set_epoch(dist.get_rank())
        with pytest.raises(kvd.InvalidError, match="epochs 0 and 1"):
            train(loader)

    run_ranks(2, run)


def test_epochs_are_compared_in_a_loop_without_collectives():
    def run():
        turns = dist.new_group()
        for mistake in take, lambda loader: take(loader, 2), lambda loader: loader.set_epoch(1):
            loader = shuffled()
            if dist.get_rank() == 0:
                mistake(loader)
            dist.barrier()
            if dist.get_rank() == 0:
                take(loader)
            dist.barrier(turns)
            if dist.get_rank() == 1:
                with pytest.raises(kvd.InvalidError, match="epochs 0 and 1"):
                    take(loader)

    run_ranks(2, run)


def test_epochs_are_compared_if_collectives_do_not_wait():
    class Group:
        collectives = 0

        def name(self):
            return "nccl"

        def _get_sequence_number_for_group(self):
            return self.collectives

    store = dist.HashStore()

    def run_rank(epoch):
        group = Group()
        check = EpochCheck({PEERS: group}, store)
        check.begin(epoch)
        for batches in range(1, 5):
            check.claim(batches, is_last=False)
            group.collectives += 1
            check.verify()

    run_rank(0)
    with pytest.raises(kvd.InvalidError, match="epochs 0 and 1"):
        run_rank(1)


def test_ranks_that_agree_get_no_error():
    def run():
        rank, turns = dist.get_rank(), dist.new_group()
        for counts in (3, 3, 3), (2, 4, 5), (1, 0, 0):  # where Ctrl-C reaches each rank
            loader = shuffled()
            take(loader, counts[rank])
            check_whole_epoch(loader)

        for steps, epoch in (1, 7), (3, 0), (5, 0):
            loader = shuffled()
            take(loader, steps if rank == 0 else 0)
            loader.set_epoch(epoch)
            for turn in range(3):  # each rank is several epochs ahead of the next
                for steps in (3, 5, 2) if turn == rank else ():
                    take(loader, steps)
                dist.barrier(turns)
            check_whole_epoch(loader)

        loader = shuffled(2)
        batches = itertools.chain.from_iterable(itertools.repeat(loader))
        with ThreadPoolExecutor(1) as prefetcher:
            for step in range(12):
                if step >= rank:
                    prefetcher.submit(next, batches).result()
                dist.barrier()

        loader = shuffled(4)
        for _ in range(8):
            for step, _ in enumerate(loader):
                if step % 2:
                    dist.monitored_barrier()  # which counts twice as much on the first rank

    run_ranks(3, run)


def test_a_difference_is_an_error_on_every_rank(corpus):
    old = corpus.tokens("web")
    corpus.grow()
    new = corpus.tokens("web", revision=corpus.tokens("web").revision)

    def run():
        is_odd = dist.get_rank() == 1
        usual = {"dataset": old, "shuffle": True, "group": join([[0], [1]])["group"]}
        with pytest.raises(kvd.RevisionMismatchError, match=new.revision):
            DataLoader(**usual | {"dataset": new if is_odd else old})
        changes = {"seed": 1, "batch_size": 2, "window": 99, "drop_last": True, "sampler": [0]}
        for name, value in [*changes.items(), ("dataset", Subset(old, range(129, -1, -1)))]:
            with pytest.raises(kvd.InvalidError, match=name):
                DataLoader(**usual | ({name: value} if is_odd else {}))
        loader = DataLoader(**usual)
        for name in "position", "epoch", "seed":
            with pytest.raises(kvd.InvalidError, match=name):
                loader.load_state_dict(loader.state_dict() | {name: int(is_odd)})
        with pytest.raises(kvd.InvalidError, match="tensor or pipeline"):
            DataLoader(**usual, local=True)

    run_ranks(2, run)


class Wrapper:
    def __init__(self, dataset):
        self._dataset = dataset

    def __len__(self):
        return len(self._dataset)

    def __getitem__(self, index):
        return self._dataset[index]


def test_splits_that_differ_among_ranks_are_an_error(corpus):
    dataset = corpus.tokens("web", revision=corpus.tokens("web").revision)

    def run():
        options = {"group": dist.group.WORLD}
        split, _ = random_split(dataset, [100, 30], torch.Generator().manual_seed(dist.get_rank()))
        with pytest.raises(kvd.InvalidError, match="disagree about dataset"):
            DataLoader(Subset(dataset.with_transform(len), split.indices), **options)
        for workers in 0, 1:
            with pytest.raises(kvd.InvalidError, match=r"Wrapper.*with_transform"):
                next(iter(DataLoader(Wrapper(split), num_workers=workers, **options)))
        identified = Wrapper(dataset)
        identified.digest = dataset.digest
        return flatten(DataLoader(identified, 50, **options))

    assert sorted(flatten(run_ranks(2, run))) == list(range(130))


def test_ranks_of_a_cluster_move_to_one_revision(corpus):
    old = corpus.tokens("web")
    corpus.grow()
    new = corpus.tokens("web")

    def run():
        dataset = [old, new][dist.get_rank()]
        for unmovable in Subset(dataset, range(9)), [old, corpus.objects()][dist.get_rank()]:
            with pytest.raises(kvd.RevisionMismatchError):
                DataLoader(unmovable, group=dist.group.WORLD)
        loader = DataLoader(Mixture([dataset]), 4, group=dist.group.WORLD)
        assert dataset.revision == old.revision
        return flatten(unpadded(loader))

    assert sorted(flatten(run_ranks(2, run))) == sorted(flatten(DataLoader(old, 4)))


def test_ranks_without_a_cluster_must_list_one_revision(no_cluster, corpus):
    old = corpus.tokens("web")
    corpus.grow()
    new = corpus.tokens("web")

    def run():
        with pytest.raises(kvd.RevisionMismatchError, match=new.revision):
            DataLoader([old, new][dist.get_rank()], group=dist.group.WORLD)

    run_ranks(2, run)


def test_one_tag_with_two_meanings_on_hosts_without_a_cluster(corpus, tmp_path):
    def run():
        del os.environ["KVD_ENDPOINTS"]
        os.environ["KVD_CACHE_DIR"] = str(tmp_path / f"host{dist.get_rank()}")
        for turn in range(2):
            if turn == dist.get_rank():
                client = kvd.Client(f"{corpus.url}/web")
                corpus.grow()
                client.tag("v1")
            dist.barrier()
        dataset = corpus.tokens("web", revision="v1")
        with pytest.raises(kvd.RevisionMismatchError):
            DataLoader(dataset, group=dist.group.WORLD)
        with pytest.raises(kvd.InvalidError, match=dataset.revision):
            list(torch.utils.data.DataLoader(dataset, 50))
        list(torch.utils.data.DataLoader(corpus.tokens("web", revision=dataset.revision), 50))

    try:
        run_ranks(2, run)
    finally:
        shutil.rmtree(tmp_path, ignore_errors=True)  # which ends the caches' processes


class GPT(nn.Module):
    """One block, with heads of four dimensions."""

    def __init__(self, width=16):
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, width)
        self.places = nn.Parameter(torch.zeros(CONTEXT - 1, width))
        self.q, self.k, self.v, self.out = (nn.Linear(width, width) for _ in range(4))
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)
        self.head = nn.Linear(width, VOCABULARY)

    def forward(self, tokens):
        x = self.tokens(tokens[:, :-1]) + self.places
        heads = (f(x).unflatten(2, (-1, 4)).transpose(1, 2) for f in (self.q, self.k, self.v))
        attention = nn.functional.scaled_dot_product_attention(*heads, is_causal=True)
        x = x + self.out(attention.transpose(1, 2).flatten(2))
        x = x + self.down(nn.functional.gelu(self.up(x)))
        return nn.functional.cross_entropy(self.head(x).transpose(1, 2), tokens[:, 1:])


def train_gpt(corpus, directory, shape, kill_step):
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("dp", "tp"))
    group = mesh["dp"].get_group()
    torch.manual_seed(0)
    columns = dict.fromkeys(["q", "k", "v", "up"], ColwiseParallel())
    rows = dict.fromkeys(["out", "down"], RowwiseParallel())
    model = parallelize_module(GPT(), mesh["tp"], columns | rows)
    data = Mixture([corpus.tokens("web", None), corpus.tokens("code", None)], [3, 1], samples=120)
    loader = DataLoader(data, STEP_SIZE // shape[0], shuffle=True, group=group, num_workers=1)
    state, checkpoint = {"model": model, "loader": loader, "step": 0}, directory / "checkpoint"
    if checkpoint.exists():
        dcp.load(state, checkpoint_id=checkpoint)

    for _ in range(loader.epoch, 2):
        for tokens in loader:
            loss = model(tokens)
            model.zero_grad()
            loss.backward()
            with torch.no_grad():
                for weight in model.parameters():
                    is_sharded = hasattr(weight.grad, "to_local")
                    dist.all_reduce(
                        weight.grad.to_local() if is_sharded else weight.grad, group=group
                    )
                    weight -= weight.grad / shape[0]
            state["step"] += 1
            shares, losses = zip(*gather((tokens[:, 0].tolist(), loss.item())), strict=True)
            if dist.get_rank() == 0:
                record = state["step"], sorted(flatten(shares[:: shape[1]])), np.mean(losses)
                with (directory / "log").open("a") as log:
                    print(json.dumps(record), file=log)
            if state["step"] == 12:
                dcp.save(state, checkpoint_id=checkpoint)
            if state["step"] == kill_step:
                try:
                    dist.barrier()
                finally:
                    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.timeout(600)
def test_gpt_resumes_on_another_layout(corpus, tmp_path_factory):
    def train(directory, shape, kill_step=None):
        code = -signal.SIGKILL if kill_step else 0
        run_ranks(
            shape[0] * shape[1], train_gpt, corpus, directory, shape, kill_step, exit_code=code
        )
        return list(map(json.loads, (directory / "log").read_text().splitlines()))

    whole = train(tmp_path_factory.mktemp("whole"), (1, 1))
    assert all(sum(sample >= 200 for sample in samples) == 3 for _, samples, _ in whole)
    assert whole[-1][2] < whole[0][2]

    directory = tmp_path_factory.mktemp("killed")
    train(directory, (2, 2), kill_step=15)
    corpus.grow()
    want = [[*record, pytest.approx(loss, rel=1e-3)] for *record, loss in whole[:15] + whole[12:]]
    assert train(directory, (3, 1)) == want
