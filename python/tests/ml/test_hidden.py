"""Every dataset leaves out the files that systems and tools put beside its samples."""

import contextlib
import io
import itertools
import pickle

import pytest
from torch.utils.data import Subset
from torchdata.stateful_dataloader import StatefulDataLoader

import kvd
import kvd.index
from archives import numbered_tar
from kvd.torch import DataLoader, Dataset, ImageFolder, JsonLinesDataset, TarDataset, TokenDataset
from ranks import flatten

LITTER = (
    ".DS_Store",
    ".git/HEAD",
    ".ipynb_checkpoints/0{}",
    "README.md",
    "_SUCCESS",
    "__MACOSX/a/._0{}",
    "a/._0{}",
    "a/.ipynb_checkpoints/0-checkpoint{}",
    "a/Thumbs.db",
    "b/desktop.ini",
    "a_$folder$",
    "a/sub_$folder$",
    "a/1{}._COPYING_",
    "a/1{}_.gstmp",
    "a/0{}:Zone.Identifier",
    "a/@eaDir/0/thumbnail{}",
    "#recycle/a/0{}",
    "$RECYCLE.BIN/0{}",
    "lost+found/0{}",
    "~snapshot/hourly/a/0{}",
)


@pytest.fixture
def url(origin, key):
    return f"file://{origin}/{key}"


def number(_, value):
    return int(value)


def images(url, **options):
    return ImageFolder(url, transform=int, loader=io.BytesIO.read, **options)


def test_every_dataset_leaves_out_the_same_files(url, write):
    contents = {".png": b"7", ".bin": b"\7", ".jsonl": b"7\n", ".tar": numbered_tar([7])}
    for suffix, data in contents.items():
        names = (name.format(suffix) for name in ("a/0{}", "b/0{}", *LITTER))
        write({f"{suffix[1:]}/{name}": data for name in names})
    index = f"{url}-index"
    for directory in "jsonl", "tar":
        kvd.index.main([f"{url}/{directory}", index, "--jobs=1"])

    for dataset in Dataset(f"{url}/png", "", number), Dataset(url, "png", number):
        assert list(dataset) == list(pickle.loads(pickle.dumps(dataset))) == [7, 7]
    for options in {}, {"all_files": True}, {"is_valid_file": lambda _: True}:
        folder = images(f"{url}/png", **options)
        assert (folder.classes, list(folder)) == (["a", "b"], [(7, 0), (7, 1)])
    for pattern in None, "*":
        assert len(TokenDataset(url, "bin/", length=1, dtype="uint8", pattern=pattern)) == 2
        assert len(JsonLinesDataset(url, "jsonl/", index=index, pattern=pattern)) == 2
        assert len(TarDataset(url, "tar/", index=index, pattern=pattern)) == 2


def test_hidden_keys_of_a_namespace_without_an_origin(client, key):
    client.put_many({f"{key}/{name.format('.png')}": b"7" for name in ("a/0{}", "b/0{}", *LITTER)})
    assert list(Dataset(client, f"{key}/", number)) == [7, 7]
    assert images(client, root=key, all_files=True).targets == [0, 1]


def test_the_names_of_a_repository_are_samples_further_down(url, write):
    nested = "set/1/config.json", "set/2/README.md", "set/3/dataset_info.json"
    write(dict.fromkeys([*nested, "set/config.json", "set/README.md"], b"1"))
    for prefix in "set", "set/":
        assert list(Dataset(url, prefix, lambda key, _: key)) == list(nested)
    write({"set/3/0.bin": b"1"})
    assert len(TokenDataset(url, "set/", length=1, dtype="uint8", pattern="*")) == 1


def test_hidden_files_are_read_if_they_are_named(url, write):
    write({".cache/0": b"1", "README.md": b"2"})
    assert (
        list(Dataset(url, ".cache/", number)) == list(Dataset(f"{url}/.cache", "", number)) == [1]
    )
    with pytest.raises(kvd.NotFoundError, match=r"are hidden.*list of keys"):
        Dataset(url)
    assert list(Dataset(url, [".cache/0", "README.md"], number)) == [1, 2]


@pytest.fixture
def nothing_hidden(monkeypatch):
    """A context in which datasets have the samples and digests of states with hidden files."""

    @contextlib.contextmanager
    def nothing_hidden():
        with monkeypatch.context() as patch:
            for module in "_images", "_sources":
                patch.setattr(f"kvd.{module}.is_hidden", lambda *_: False)
            yield

    return nothing_hidden


@pytest.mark.parametrize("is_fixed", [False, True])
@pytest.mark.parametrize("make", [lambda url, **more: Dataset(url, "", number, **more), images])
def test_a_state_with_hidden_samples_resumes_exactly(url, write, nothing_hidden, make, is_fixed):
    write({f"a/{dot}{i}.png": b"%d" % (i + 10 * len(dot)) for i in range(9) for dot in ("", ".")})
    with nothing_hidden():
        old = DataLoader(make(url), 2, shuffle=True, collate_fn=list)
    batches = iter(old)
    list(itertools.islice(batches, 3))
    state = old.state_dict()
    write({"a/00.png": b"99"})

    new = make(url, revision=old.dataset.revision if is_fixed else None)
    assert len(new) == 10 - is_fixed
    loader = DataLoader(new, 2, shuffle=True, collate_fn=list)
    loader.load_state_dict(state)
    assert [*loader, *loader] == [*batches, *old]


def test_a_state_whose_indices_would_shift_is_refused(url, write, nothing_hidden):
    write(dict.fromkeys((".DS_Store", "a", "b", "c"), b"1"))
    with nothing_hidden():
        old = Dataset(url, "", number)
    state = DataLoader(Subset(old, [1, 2])).state_dict()
    with pytest.raises(kvd.InvalidError, match="took hidden files"):
        DataLoader(Subset(Dataset(url), [1, 2])).load_state_dict(state)

    other = StatefulDataLoader(Dataset(url, "", number))
    other.load_state_dict(StatefulDataLoader(old).state_dict())
    with pytest.raises(kvd.InvalidError, match="took hidden files"):
        flatten(other)


@pytest.mark.parametrize("name", ["notes.txt", "0.png"])
def test_a_state_whose_labels_would_shift_is_refused(url, write, nothing_hidden, name):
    write({f".ipynb_checkpoints/{name}": b"0", "a/0.png": b"1"})
    with nothing_hidden():
        state = DataLoader(images(url, allow_empty=True)).state_dict()
    with pytest.raises(kvd.InvalidError, match="took hidden files"):
        DataLoader(images(url, allow_empty=True)).load_state_dict(state)
