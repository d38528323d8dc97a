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
from torch.utils.data import DataLoader

import kvd
import kvd.torch
from ranks import flatten

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


def index_of(key, value):
    assert value == key.encode() * 30
    return int(key[-3:])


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
    loader = kvd.torch.DataLoader(dataset, 8, shuffle=True, **options)
    reference = kvd.torch.DataLoader(range(101), 8, shuffle=True)
    for _ in range(2):
        assert flatten(loader) == flatten(reference)


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_copy_while_reading_ahead(dataset, clone):
    loader = kvd.torch.DataLoader(dataset, 8)
    list(itertools.islice(loader, 5))
    assert flatten(clone(loader)) == list(range(101))


def test_dataset_reads_the_listed_versions(cache, origin, key, monkeypatch):
    monkeypatch.setattr("kvd._agent.batch.MAX_BUFFER", 1 << 20)
    files, old = [origin / f"{key}-{i}" for i in range(2)], os.urandom(3 << 20)
    for file in files:
        file.write_bytes(old)
    dataset = kvd.torch.Dataset(cache, key)
    assert dataset[0] == old
    for file in files:
        file.write_bytes(b"new")
    assert dataset[0] == old
    with pytest.raises(kvd.ChangedError, match="create the dataset again"):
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


@pytest.mark.parametrize("workers", [0, 2])
def test_agent_killed_in_mid_epoch(client, dataset, workers, monkeypatch):
    monkeypatch.setattr("kvd._loader.readahead._MIN_REQUEST", 2)
    batches = iter(kvd.torch.DataLoader(dataset, 2, num_workers=workers))
    first = list(itertools.islice(batches, 6))
    os.kill(client.stats().agent_pid, signal.SIGKILL)
    assert flatten([*first, *batches]) == list(range(101))


def test_worker_errors_keep_their_type(client):
    with pytest.raises(kvd.NotFoundError):
        list(DataLoader(kvd.torch.Dataset(client, ["missing"]), num_workers=1))


@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("transform", [lambda *_: next(iter(())), lambda *_: [][0]])
def test_transform_errors_name_the_key(client, key, data, transform, workers):
    with pytest.raises(kvd.BadSampleError, match=min(data)):
        list(DataLoader(kvd.torch.Dataset(client, key, transform), 8, num_workers=workers))


@pytest.mark.parametrize("workers", [0, 2])
def test_stats(key, data, monkeypatch, workers):
    monkeypatch.setenv("KVD_JOB", key)
    monkeypatch.setattr("kvd._datasets.dataset.placement", lambda: (3, 4))
    with kvd.Client() as client:
        client.get(min(data))  # leaves a used buffer behind
        dataset = kvd.torch.Dataset(client, key, lambda *_: time.sleep(0.005) or 0)
        list(kvd.torch.DataLoader(dataset, 8, num_workers=workers))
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


def test_image_folder_of_all_files(cache, origin, images):
    theirs = torchvision.datasets.ImageFolder(images, is_valid_file=lambda name: "/." not in name)
    ours = kvd.torch.ImageFolder(cache, images.name, loader=io.BytesIO.read, all_files=True)
    assert (ours.classes, ours.targets) == (theirs.classes, theirs.targets)
    assert {(str(origin / key), target) for key, target in ours.samples} == set(theirs.samples)
    assert list(ours) == [((origin / key).read_bytes(), target) for key, target in ours.samples]


@pytest.mark.parametrize("options", [{}, {"all_files": True}])
def test_an_empty_directory_is_a_class(cache, images, options):
    (images / "a-a").mkdir()
    with pytest.raises(FileNotFoundError, match="classes a-a"):
        torchvision.datasets.ImageFolder(images)
    with pytest.raises(FileNotFoundError, match="classes a-a"):
        kvd.torch.ImageFolder(cache, images.name, **options)
    ours = kvd.torch.ImageFolder(cache, images.name, allow_empty=True, **options)
    theirs = torchvision.datasets.ImageFolder(images, allow_empty=True)
    assert (ours.classes, ours.targets[-1]) == (theirs.classes, theirs.targets[-1])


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
    with pytest.raises(kvd.BadSampleError, match=r"a/broken\.png") as error:
        dataset[0]
    assert isinstance(error.value.__cause__, UnidentifiedImageError)
