"""Datasets in one process, while their origin changes or fails."""

import io
import itertools
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.utils.data import Subset
from torchdata.stateful_dataloader import StatefulDataLoader

import kvd
import kvd.torch
from cluster import eventually
from kvd.torch import DataLoader, Dataset, ImageFolder, Mixture
from ranks import flatten

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")

OLD = list(range(100, 201))


def number(_, value):
    return int(value)


@pytest.fixture
def prefix(cache, key, write):
    write({f"b/{i}.png": b"%d" % i for i in OLD})
    cache.warm(key + "/")
    return key + "/"


@pytest.fixture
def grow(prefix, write):
    """A function that adds objects, which move all others to new positions."""

    def grow():
        write({f"a/{i}.png": b"%d" % i for i in range(12)})

    return grow


def test_dataset_keeps_its_revision_and_no_keys(cache, prefix, grow):
    dataset = Dataset(cache, prefix, number)
    tag = "run-" + prefix[:-1]
    cache.tag(tag, dataset.revision)
    grow()
    for old in dataset, Dataset(cache, prefix, number, revision=tag):
        assert (old.revision, list(old), old[-1]) == (dataset.revision, OLD, 200)
    assert len(Dataset(cache.at(tag), prefix)) == len(Dataset(cache, prefix)) - 12
    assert len(pickle.dumps(dataset)) < len(OLD) * len(prefix)
    with pytest.raises(kvd.UnknownRevisionError):
        Dataset(cache, prefix, revision="misspelled")
    with pytest.raises(kvd.NotFoundError):
        Dataset(cache, "misspelled/")


def test_chosen_keys_keep_their_revision(cache, prefix, write):
    dataset = Dataset(cache, [f"{prefix}b/101.png", f"{prefix}b/100.png"], number)
    state = DataLoader(dataset).state_dict()
    write({"b/100.png": b"7"})
    assert list(dataset) == [101, 100]
    dataset = Dataset(cache, [f"{prefix}b/101.png", f"{prefix}b/100.png"], number)
    assert list(dataset) == [101, 7]
    DataLoader(dataset).load_state_dict(state)
    assert list(dataset) == [101, 100]


@pytest.mark.parametrize("chosen", [None, ["b/101.png", "b/100.png"]])
def test_saved_revision_has_the_same_samples(cache, prefix, grow, tmp_path, chosen):
    keys = [prefix + name for name in chosen] if chosen else prefix
    dataset = Dataset(cache, keys, number)
    assert dataset.save_revision(tmp_path / "data.rev") == dataset.revision
    grow()
    again = pickle.loads(pickle.dumps(Dataset(cache, keys, number, revision=tmp_path / "data.rev")))
    assert (again.digest, list(again)) == (dataset.digest, list(dataset))


def test_a_job_shows_the_id_of_the_saved_revision(origin, key, prefix, write, tmp_path):
    url, file = f"file://{origin}/{key}", tmp_path / "data.rev"
    with kvd.Client(url) as client:
        saved = client.save_revision(file)
        client.tag("v1", saved)
    for name in file, saved, "v1":
        dataset = Dataset(url, "b/", revision=name)
        assert dataset.revision == dataset.save_revision(file) == saved
    state = DataLoader(dataset).state_dict()
    write({"b/new.png": b"1"})
    with pytest.raises(kvd.InvalidError, match=f"revision='{saved}' or.* the file"):
        DataLoader(Subset(Dataset(url, "b/"), range(len(OLD)))).load_state_dict(state)
    loader = DataLoader(Dataset(url, "b/"))
    loader.load_state_dict(state)
    assert loader.dataset.revision == saved


def test_listed_keys_keep_their_revision(cache, prefix, grow):
    view = cache.at(prefix=prefix)
    old, revision = list(view.list(prefix)), view.revision
    grow()  # after one rank has listed the keys, but before it creates its dataset
    dataset = Dataset(cache, old, number)
    assert (dataset.revision, list(dataset)) == (revision, OLD)


def test_listed_keys_must_match_the_revision(cache, prefix, grow):
    old = cache.at(prefix=prefix)
    state = DataLoader(Dataset(cache, old.list(prefix))).state_dict()
    grow()
    new = cache.at(prefix=prefix)
    with pytest.raises(kvd.InvalidError, match=f"revision='{old.revision}'"):
        DataLoader(Dataset(cache, new.list(prefix))).load_state_dict(state)
    with pytest.raises(kvd.InvalidError, match=f"client.at.'{old.revision}'"):
        Dataset(cache, new.list(prefix), revision=old.revision)
    DataLoader(Dataset(old, old.list(prefix))).load_state_dict(state)
    assert list(Dataset(old, new.list(prefix + "b/"), number)) == OLD  # which has not changed


@pytest.mark.parametrize("writable", [False, True])
def test_keys_of_a_live_listing_get_a_revision(origin, key, write, writable):
    write({"a": b"1"})
    with kvd.Client(f"file://{origin}/{key}", writable=writable) as client:
        if writable:
            client.put("b", b"2")
        listed = list(client.list())
        dataset = Dataset(client, listed)
        write({"a": b"22"})
        with pytest.raises(kvd.ChangedError):
            dataset[0]
        with pytest.raises(kvd.InvalidError, match="lacks the version of 'a'"):
            Dataset(client, listed)


def test_each_dataset_takes_one_listing(s3_url, s3, write):
    write({"train/a/1.png": b"1", "train/a/2.png": b"2", "tokens/a.bin": b"12"})
    with kvd.Client(s3_url) as client:
        for make in (
            lambda: Dataset(client, "train"),
            lambda: Dataset(client, ["train/a/1.png", "train/a/2.png"]),
            lambda: ImageFolder(client, "train", loader=io.BytesIO.read, all_files=True),
            lambda: kvd.torch.TokenDataset(client, "tokens/", length=1, dtype="uint8"),
        ):
            list(make())
            before = s3.requests()
            assert len(list(DataLoader(make()))) == 2
            assert s3.requests() - before == 1


def test_revision_must_list_the_whole_prefix(cache, key, write):
    write({"a/1.png": b"1", "b/2.png": b"2", "c/3.png": b"3"})
    cache.at(prefix=f"{key}/a/")
    revision = cache.at(prefix=f"{key}/b/").revision
    for kind in Dataset, ImageFolder:
        with pytest.raises(kvd.NotListedError, match="list all of"):
            kind(cache, key + "/", revision=revision)
    keys = [f"{key}/a/1.png", f"{key}/b/2.png"]
    with pytest.raises(kvd.NotListedError):
        Dataset(cache, keys, number, revision=revision)
    assert list(Dataset(cache, keys[1:], number, revision=revision)) == [2]


def test_keys_under_several_prefixes_keep_their_revision(cache, key, write):
    write({"a/1": b"1", "b/1": b"2"})
    cache.warm(f"{key}/a/")
    cache.warm(f"{key}/b/")
    keys = [f"{key}/a/1", f"{key}/b/1"]
    dataset = Dataset(cache, keys, number)
    write({"b/1": b"33"})
    assert list(dataset) == [1, 2]


def test_overwritten_origin_is_never_mixed_in(cache, key, write):
    write({f"{i:02}": b"1" for i in range(20)})
    old = Dataset(cache, key + "/", number)
    assert list(Subset(old, range(10))) == [1] * 10
    write({f"{i:02}": b"22" for i in range(20)})
    assert list(Dataset(cache, key + "/", number)) == [22] * 20
    with pytest.raises(kvd.ChangedError, match=f"{key}/10"):
        list(old)


@pytest.mark.parametrize("workers", [0, 1])
def test_another_loader_needs_a_revision_with_several_ranks(cache, prefix, monkeypatch, workers):
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    dataset = Dataset(cache, prefix, number)
    assert dataset[0] == OLD[0]
    with pytest.raises(kvd.InvalidError, match=f"revision='{dataset.revision}'"):
        list(StatefulDataLoader(dataset + dataset, 50, num_workers=workers))
    dataset = Dataset(cache, prefix, number, revision=dataset.revision)
    assert flatten(StatefulDataLoader(dataset, 50, num_workers=workers)) == OLD


@pytest.mark.parametrize("workers", [0, 2])
def test_resume_returns_to_its_revision(cache, prefix, grow, workers):
    def make_loader(state):
        dataset = Mixture([Dataset(cache, prefix, number)])
        options = {"num_workers": workers, "persistent_workers": workers > 0}
        loader = DataLoader(dataset, 10, shuffle=True, **options)
        next(iter(loader))  # starts workers on the newest revision
        if state:
            loader.load_state_dict(state)
        return loader

    seen, state = [], None
    for _ in range(2):  # the second state is saved by a loader that has changed its revision
        loader = make_loader(state)
        seen += flatten(itertools.islice(loader, 1))
        state = loader.state_dict()
        grow()
    loader = make_loader(state)
    assert sorted(seen + flatten(loader)) == sorted(flatten(loader)) == OLD


def test_loader_notices_that_another_has_changed_its_dataset(cache, prefix, grow):
    state = DataLoader(Dataset(cache, prefix)).state_dict()
    grow()
    other = DataLoader(Dataset(cache, prefix))
    DataLoader(other.dataset).load_state_dict(state)
    with pytest.raises(kvd.InvalidError, match="has changed"):
        list(other)


def test_image_folder_returns_to_its_classes(cache, prefix, grow):
    state = DataLoader(ImageFolder(cache, prefix)).state_dict()
    grow()
    dataset = ImageFolder(cache, prefix, int, loader=io.BytesIO.read, is_valid_file=lambda _: True)
    assert (dataset.classes, dataset.targets[-1]) == (["a", "b"], 1)
    DataLoader(dataset).load_state_dict(state)
    assert (dataset.classes, dataset.targets[-1]) == (["b"], 0)
    assert list(pickle.loads(pickle.dumps(dataset))) == [(i, 0) for i in OLD]


class Labeled(Dataset):
    def __getitem__(self, index):
        return super().__getitem__(index), index


@pytest.mark.parametrize(
    "make",
    [
        lambda *args, **options: Subset(Dataset(*args, **options), range(50)),
        lambda *args, **options: Dataset(*args, **options) + Dataset(*args, **options),
        lambda client, prefix, **options: Dataset(client.at(prefix=prefix), prefix, **options),
        Labeled,
    ],
)
def test_resume_names_the_revision_that_it_cannot_return_to(cache, prefix, grow, make):
    state = DataLoader(make(cache, prefix)).state_dict()
    revision = cache.at(prefix=prefix).revision
    grow()
    with pytest.raises(kvd.InvalidError, match=f"create the dataset.*{revision}"):
        DataLoader(make(cache, prefix)).load_state_dict(state)
    DataLoader(make(cache, prefix, revision=revision)).load_state_dict(state)


@pytest.mark.parametrize("workers", [0, 1])
def test_stateful_loader_with_another_sampler(cache, prefix, grow, workers):
    old = StatefulDataLoader(Dataset(cache, prefix, number), 10, num_workers=workers)
    next(iter(old))
    grow()
    new = StatefulDataLoader(Dataset(cache, prefix, number), 10, num_workers=workers)
    new.load_state_dict(old.state_dict())
    with pytest.raises(kvd.InvalidError, match=f"revision='{old.dataset.revision}'"):
        next(iter(new))


def test_loader_never_outgrows_the_length_that_it_reported(cache, prefix, write):
    old = Dataset(cache, prefix)
    state = DataLoader(old).state_dict()
    write({"b/100.png": None})
    new = Dataset(cache, prefix)
    loader = DataLoader(new)
    assert len(loader) == 100
    with pytest.raises(kvd.InvalidError, match=f"revision='{old.revision}'"):
        loader.load_state_dict(state)


@pytest.mark.parametrize("failure", ["unavailable", "reset", "stall", "expired"])
def test_epoch_waits_out_an_outage(s3, key, write, caplog, monkeypatch, failure):
    monkeypatch.setattr("kvd._loader.readahead._MAX_DEPTH", 1)
    numbers = list(range(200))  # more than are read ahead when the outage begins
    write({str(i): b"%d" % i for i in numbers})
    dataset = Dataset(kvd.Client("s3", timeout=1), key + "/", number)
    batches = iter(DataLoader(dataset, 4, shuffle=True))
    seen = flatten(itertools.islice(batches, 4))
    s3.set_faults(Failure=failure)

    def recover():
        eventually(lambda: "waiting up to" in caplog.text, timeout=20)
        s3.set_faults()

    with ThreadPoolExecutor() as threads:
        recovery = threads.submit(recover)
        assert sorted(seen + flatten(batches)) == numbers
        recovery.result()
    assert "s3://bucket/" in caplog.text
    assert "available again" in caplog.text


def test_default_wait_for_the_bucket_has_no_limit(s3, key, write, monkeypatch):
    # Each node tries for three seconds, and only the last may know that the bucket has worked.
    monkeypatch.setattr("kvd._client.client.DEFAULT_TIMEOUT", 12)
    monkeypatch.setattr("kvd._client.outage._DEFAULT_TIMEOUT", 1)
    write({"a": b"1"})
    dataset = Dataset("s3", key + "/", number)
    s3.set_faults(Failure="unavailable")
    threading.Timer(14, s3.set_faults).start()
    assert flatten(DataLoader(dataset, 1)) == [1]


def test_wait_is_limited(s3, key, write):
    write({"a": b"a"})
    dataset = Dataset(kvd.Client("s3"), key + "/", timeout=1)
    s3.set_faults(Failure="stall")
    with pytest.raises(kvd.UnavailableError):
        dataset[0]


def test_denied_origin_fails_at_once(s3, key, write):
    write({"a": b"a"})
    dataset = Dataset(kvd.Client("s3"), key + "/")
    s3.set_faults(DenyPrefix=f"{key}/a")
    with pytest.raises(kvd.OriginDeniedError):
        dataset[0]


def test_skipped_names_are_refused(cache, origin, key, write, caplog):
    write({"train/cat/1.png": b"1", "train/dog/1.png": b"2", "val/cat/1.png": b"3"})
    (origin / key / "train/bird").symlink_to(origin.parent)
    revision = cache.at(prefix=key + "/").revision
    assert len(Dataset(cache, key + "/val/")) == 1
    for make in Dataset, ImageFolder:
        with pytest.raises(kvd.InvalidError, match=r"train/bird.*symbolic link.*skip_invalid"):
            make(cache, key + "/train/")
        assert len(make(cache, key + "/train/", skip_invalid=True)) == 2
    assert "train/bird" in caplog.text

    (origin / key / "train/bird").unlink()
    assert len(Dataset(cache, key + "/train/")) == 2
    with pytest.raises(kvd.InvalidError, match="train/bird"):
        Dataset(cache, key + "/train/", revision=revision)
