"""What the loader skips, and what it must never skip."""

import contextlib
import errno
import gzip
import io
import random
from itertools import islice

import pytest
import torch
import torch.distributed as dist
from PIL import Image
from torch.utils.data import Subset

import kvd
import kvd.index
from kvd._loader.failures import OutOfStepError
from kvd.torch import DataLoader, Dataset, GroupedDataset, ImageFolder, JsonLinesDataset, Mixture
from ranks import SEED, flatten, gather, run_ranks, unpadded

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

SAMPLES = 101


class Numbers:
    """A dataset that is not kvd's."""

    def __init__(self, bad):
        self._bad = bad

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        if index in self._bad:
            raise ValueError("damaged")
        return index


@pytest.fixture
def numbers(client, key, data):
    return lambda bad: Dataset(client, key, lambda key, _: Numbers(bad)[int(key[-3:])])


def without(bad, size=SAMPLES):
    return [i for i in range(size) if i not in bad]


@pytest.mark.parametrize("workers", [0, 2])
def test_a_damaged_image(origin, key, write, workers, caplog):
    file = io.BytesIO()
    Image.effect_noise((32, 32), 50).save(file, "png")
    image = file.getvalue()
    files = {f"a/{i}.png": image for i in range(10)}
    write(files | {"a/3.png": image[: len(image) // 2], "a/7.png": b"text"})
    images = ImageFolder(f"file://{origin}/{key}", transform=lambda image: image.width)

    for limit, name in (0, "a/3"), (1, "a/7"):
        with pytest.raises(kvd.BadSampleError, match=rf"{name}\.png.*max_bad_samples"):
            list(DataLoader(images, 4, max_bad_samples=limit, num_workers=workers))
    caplog.clear()
    loader = DataLoader(images, 4, max_bad_samples=2, num_workers=workers)
    for _ in range(2):
        assert flatten(loader.padding for _ in loader) == [i in (3, 7) for i in range(10)]
        assert loader.skipped == 2
    assert caplog.text.count("a/3.png") == caplog.text.count("a/7.png") == 2


@pytest.mark.parametrize(("name", "encode"), [("a.jsonl", bytes), ("a.jsonl.gz", gzip.compress)])
def test_a_line_that_is_not_json(origin, key, write, capsys, name, encode):
    url, index = f"file://{origin}/{key}/data", f"file://{origin}/{key}/index"
    command = [url, index, "--jobs=1", "--unpack"]
    lines = b'0\n\n{"cut\n1\n\xff\n2\n'
    write({f"data/{name}": encode(lines)})
    with pytest.raises(SystemExit):
        kvd.index.main(command)
    assert "line 3 is not valid JSON; to skip such lines, pass --allow" in capsys.readouterr().err
    kvd.index.main([*command, "--allow-bad-lines"])

    dataset = JsonLinesDataset(url, index=index)
    with pytest.raises(kvd.BadSampleError, match=rf"{name}.*not valid JSON.*max_bad_samples"):
        list(DataLoader(dataset))
    loader = DataLoader(dataset, max_bad_samples=2)
    assert (flatten(unpadded(loader)), loader.skipped) == ([0, 1, 2], 2)

    write({f"data/{name}": encode(lines + b'{"cut')})
    with pytest.raises(SystemExit):
        kvd.index.main([*command, "--allow-bad-lines"])
    assert "line 7 is truncated" in capsys.readouterr().err


def test_ranks_stay_in_step_and_resume_with_the_same_batches(numbers):
    def check(rng, alone):
        bad = set(rng.sample(range(SAMPLES), rng.choice([1, 10, 60])))
        part = rng.sample(range(SAMPLES), 12 * 7)
        dataset = Subset(rng.choice([numbers, Numbers])(bad), part)
        options = {"shuffle": rng.random() < 0.7, "max_bad_samples": SAMPLES}
        whole = DataLoader(dataset, 12, group=alone, **options)
        batches = iter(whole)
        before = [(next(batches).tolist(), whole.padding.tolist()) for _ in range(2)]
        state, skipped = whole.state_dict(), whole.skipped
        after = [(batch.tolist(), whole.padding.tolist()) for batch in batches]

        good = set(part) - bad
        pairs = [pair for step in before + after for pair in zip(*step, strict=True)]
        assert {sample for sample, _ in pairs} == good, "a replacement comes from the same split"
        assert sorted(sample for sample, is_padding in pairs if not is_padding) == sorted(good)
        assert whole.skipped == len(part) - len(good)

        workers = rng.choice([0, 0, 2])
        resumed = DataLoader(dataset, 4, group=dist.group.WORLD, num_workers=workers, **options)
        resumed.load_state_dict(state)
        assert [flatten(gather(batch)) for batch in resumed] == [batch for batch, _ in after]
        assert skipped + sum(gather(resumed.skipped)) == whole.skipped

    def run():
        alone, _ = dist.new_subgroups(1)
        for case in range(8):
            check(random.Random(f"{SEED}/{case}"), alone)
        loader = DataLoader(Numbers({0}), 4, group=dist.group.WORLD, max_bad_samples=1)
        assert sorted(flatten(gather(flatten(unpadded(loader))))) == without({0})
        assert sum(gather(loader.skipped)) == 1, "padding repeats the bad sample"

    run_ranks(3, run)


def test_a_group_keeps_its_good_members(numbers):
    groups = [[0, 1, 2], [3, 4], [5, 6], [7]]
    bad = {1, 3, 4}
    inner = GroupedDataset(numbers(bad), groups, lambda members: Numbers({7})[sum(members)])
    loader = DataLoader(Mixture([range(1), inner]), 5, max_bad_samples=4)
    assert list(unpadded(loader)) == [[0, 2, 11]]
    assert loader.skipped == 4


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_loop_that_catches_the_error_gets_on(numbers, workers, restarts):
    bad = {5, 6, 50, 100}
    loader = DataLoader(numbers(bad), 10, num_workers=workers)
    batches, seen, errors = iter(loader), [], 0
    for _ in range(40):
        try:
            seen += next(batches)[~loader.padding].tolist()
        except kvd.BadSampleError:
            errors += 1
            if restarts:
                batches, seen = iter(loader), []
        except StopIteration:
            break
    assert (seen, errors, loader.skipped, loader.epoch) == (without(bad), 3, 4, 1)


@pytest.mark.parametrize("workers", [0, 2])
def test_a_batch_that_cannot_be_repaired_is_an_error_once(workers):
    def collate(samples):
        return [1 // (sample - 15) for sample in samples]

    options = {"num_workers": workers, "max_bad_samples": 10**6}
    batches = iter(DataLoader(range(30), 10, collate_fn=collate, **options))
    next(batches)
    with pytest.raises(ZeroDivisionError):
        next(batches)
    assert len(list(batches)) == 1

    batches = iter(DataLoader(Numbers(range(SAMPLES)), 60, **options))
    for _ in range(2):
        with pytest.raises(kvd.BadSampleError, match="bad too"):
            next(batches)
    assert list(batches) == []


@pytest.mark.parametrize("bad", [6, 11])
def test_one_of_several_ranks_cannot_go_on_without_a_batch(bad):
    def collate(samples):
        return [1 // (sample - bad) for sample in samples]

    def run():
        loader = DataLoader(range(12), 2, group=dist.group.WORLD, collate_fn=collate)
        if dist.get_rank() == 0:
            assert len(list(loader)) == 3
            return
        batches = iter(loader)
        with pytest.raises(ZeroDivisionError):
            list(batches)
        loader.set_epoch(1)
        for iterator in batches, iter(loader):
            with pytest.raises(OutOfStepError), contextlib.suppress(Exception):
                next(iterator)

    run_ranks(2, run)


class ClientError(Exception):
    __module__ = "botocore.exceptions"


@pytest.mark.parametrize(
    "error",
    [
        kvd.UnavailableError("the cluster is down"),
        kvd.ChangedError("the object was replaced"),
        kvd.CorruptError("a node's copy is damaged"),
        OSError(errno.EIO, "a read through the mount"),
        PermissionError("as s3fs raises it"),
        ClientError("SlowDown"),
        MemoryError(),
        getattr(torch, "AcceleratorError", torch.OutOfMemoryError)("CUDA error"),
    ],
    ids=repr,
)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_failure_of_the_system_in_user_code_is_not_skipped(client, key, data, error, is_wrapped):
    def load(number):
        if number == 1 and is_failing:
            try:
                raise error
            except Exception:
                if is_wrapped:
                    raise ValueError("failed to read a label") from None
                raise
        return number

    class Foreign(list):
        def __getitem__(self, index):
            return load(index)

    for dataset, collate in [
        (Dataset(client, key, lambda key, _: load(int(key[-3:]))), list),
        (Foreign(range(3)), list),
        (GroupedDataset(range(3), [[0], [1], [2]], lambda members: load(*members)), list),
        (range(3), lambda samples: list(map(load, samples))),
    ]:
        is_failing = True
        loader = DataLoader(dataset, 2, collate_fn=collate, max_bad_samples=9)
        batches = iter(loader)
        with pytest.raises(ValueError if is_wrapped else type(error)):
            next(batches)
        is_failing = False
        assert (next(batches), loader.skipped) == ([0, 1], 0)


def test_a_missing_object_is_not_skipped(client, data, numbers):
    loader = DataLoader(numbers({12}), 10, max_bad_samples=9)
    client.delete(list(data)[15])
    batches = iter(loader)
    seen = flatten(islice(batches, 1))
    for _ in range(2):
        with pytest.raises(kvd.NotFoundError):
            next(batches)
    client.put_many(data)
    assert len(seen + flatten(batches)) == SAMPLES
    assert loader.skipped == 1


def test_an_error_that_the_caller_is_handling_does_not_matter(numbers):
    loader = DataLoader(numbers({3}), 10, max_bad_samples=1)
    try:
        raise FileNotFoundError("there is no checkpoint")
    except FileNotFoundError:
        assert flatten(unpadded(loader)) == without({3})


def test_a_gpu_that_cannot_start_is_not_skipped(monkeypatch):
    monkeypatch.setattr("torch.cuda._is_in_bad_fork", lambda: True)
    dataset = GroupedDataset(range(2), [[0], [1]], lambda group: group[0] or torch.ones(1).cuda())
    with pytest.raises(RuntimeError):
        list(DataLoader(dataset, max_bad_samples=9))


@pytest.mark.parametrize(
    "message",
    [
        "CUDA error: an illegal memory access was encountered",  # before PyTorch 2.8
        "CUDA error: CUBLAS_STATUS_EXECUTION_FAILED when calling `cublasSgemm( handle, ...)`",
        "CUDA driver error: out of memory",
        "cuDNN error: CUDNN_STATUS_INTERNAL_ERROR",
        "cuFFT error: CUFFT_INTERNAL_ERROR",
        "cusolver error: CUSOLVER_STATUS_INTERNAL_ERROR, when calling `cusolverDnCreate(handle)`",
        "GET was unable to find an engine to execute this computation",
        "HIP error: invalid device function",
    ],
)
def test_a_gpu_that_has_failed_is_not_skipped(message):
    def fail():
        raise RuntimeError(message)

    dataset = GroupedDataset(range(2), [[0], [1]], lambda group: group[0] or fail())
    with pytest.raises(RuntimeError):
        list(DataLoader(dataset, max_bad_samples=9))


def test_a_healthy_gpu_does_not_change_which_errors_repeat(monkeypatch):
    monkeypatch.setattr("torch.cuda.is_initialized", lambda: True)
    batches = iter(DataLoader([torch.zeros(size) for size in (1, 2, 3, 3)], 2))
    with pytest.raises(RuntimeError, match="equal size"):
        next(batches)
    assert next(batches).shape == (2, 3)

    dataset = GroupedDataset(range(2), [[0], [1]], lambda group: torch.ones(2).view(1 + group[0]))
    loader = DataLoader(dataset, max_bad_samples=1)
    assert (len(list(loader)), loader.skipped) == (2, 1)
