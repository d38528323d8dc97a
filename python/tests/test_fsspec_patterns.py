"""In fsspec's calls, a name means the file of that name."""

import pytest
from fsspec.implementations.dirfs import DirFileSystem

from cluster import write_files
from kvd.fsspec import KvdFileSystem

# Each name, read as a pattern, matches its decoy.
DECOYS = {"seed[1]": "seed1", "layers=[64,64]": "layers=6", "[!a]": "b", "x[0-9]y": "x5y"}
WILDCARDS = {"what?": "whats", "a*": "ab", "seed[1]?": "seed1x"}
names = pytest.mark.parametrize(("name", "decoy"), DECOYS.items())


@pytest.fixture(params=["namespace", "bucket"])
def fs(request, key):
    """A directory of its own in the file system."""
    if request.param == "namespace":
        return DirFileSystem(f"default/{key}", KvdFileSystem())
    url = f"s3://writable/{key}"
    return DirFileSystem(url, KvdFileSystem(writable=url))


def contents(fs):
    return {name: fs.cat_file(name) for name in fs.find("")}


@names
def test_a_repeated_rm_deletes_nothing_else(fs, name, decoy):
    for directory in name, decoy:
        fs.pipe_file(f"{directory}/m", directory.encode())
    assert fs.cat(f"{name}/m") == name.encode()
    assert fs.cat(name, recursive=True) == {f"{name}/m": name.encode()}
    fs.rm(name, recursive=True)
    with pytest.raises(FileNotFoundError):
        fs.rm(name, recursive=True)
    fs.rm(f"{name}/m")
    assert contents(fs) == {f"{decoy}/m": decoy.encode()}


@names
def test_a_file_is_renamed_as_a_checkpoint_does_it(fs, name, decoy):
    for directory in name, decoy:
        fs.pipe_file(f"{directory}/.metadata.tmp", directory.encode())
    fs.mv(f"{name}/.metadata.tmp", f"{name}/.metadata")
    assert contents(fs) == {
        f"{name}/.metadata": name.encode(),
        f"{decoy}/.metadata.tmp": decoy.encode(),
    }


@pytest.mark.parametrize("call", ["copy", "mv"])
def test_a_directory_keeps_its_name_inside_another(fs, call):
    for name in "seed[1]/m", "seed[1]/sub[2]/n", "seed1/m":
        fs.pipe_file(name, name.encode())
    getattr(fs.fs, call)(f"{fs.path}/seed[1]", f"{fs.path}/to[3]/", recursive=True)
    assert fs.find("to[3]") == ["to[3]/seed[1]/m", "to[3]/seed[1]/sub[2]/n"]
    assert fs.cat("to[3]/seed[1]/m") == b"seed[1]/m"
    assert (fs.exists("seed[1]"), fs.exists("seed1/m")) == (call == "copy", True)


def test_local_names_are_literal_too(fs, tmp_path):
    write_files(tmp_path, {"seed[1]/m": b"right", "seed[1]/n": b"", "seed1/m": b"wrong"})
    fs.fs.put(f"{tmp_path}/seed[1]", f"{fs.path}/", recursive=True)
    assert contents(fs) == {"seed[1]/m": b"right", "seed[1]/n": b""}
    fs.fs.get(f"{fs.path}/seed[1]", f"{tmp_path}/back/", recursive=True)
    assert (tmp_path / "back/seed[1]/m").read_bytes() == b"right"


@pytest.mark.parametrize(("name", "decoy"), (DECOYS | WILDCARDS).items())
def test_listed_names_work_in_all_calls(fs, name, decoy):
    inner, root = fs.fs, fs.path
    for directory in name, decoy:
        fs.pipe_file(f"{directory}/m", directory.encode())
    path = f"{root}/{name}/m"
    listings = inner.find(root), inner.glob(f"{root}/*/m"), inner.ls(f"{root}/{name}")
    for listing in *listings, [inner.info(path)["name"]]:
        listed = listing[listing.index(path)]
        assert inner.cat(listed) == name.encode()
        assert inner.cat([listed]) == {path: name.encode()}
    inner.copy(listed, f"{root}/copy")
    inner.mv(listed, f"{root}/moved")
    fs.pipe_file(f"{name}/m", b"")
    inner.rm([each for each in inner.ls(root) if each == f"{root}/{name}"], recursive=True)
    assert contents(fs) == {
        "copy": name.encode(),
        "moved": name.encode(),
        f"{decoy}/m": decoy.encode(),
    }


def test_a_pattern_does_not_expand_its_matches_again(fs):
    for name in "seed[1]/m", "seed1/m":
        fs.pipe_file(name, b"")
    fs.rm("seed?1?", recursive=True)
    assert fs.find("") == ["seed1/m"]


def test_brackets_select_in_glob_and_beside_a_wildcard(fs):
    for name in "a1.pt", "a2.pt", "a3.pt", "a4.pt":
        fs.pipe_file(name, b"")
    fs.rm(fs.glob("a[12].pt"))
    fs.rm("a[3]*")
    assert fs.find("") == ["a4.pt"]
