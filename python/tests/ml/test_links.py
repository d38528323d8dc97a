"""Every dataset refuses the symbolic links that a mount has stored."""

import io
import subprocess

import pytest

import kvd
import kvd.index
from archives import numbered_tar
from cluster import BIN
from kvd.torch import Dataset, ImageFolder, JsonLinesDataset, TarDataset, TokenDataset


def images(url, root="", **options):
    return ImageFolder(url, root, transform=int, loader=io.BytesIO.read, **options)


@pytest.mark.parametrize(("link", "target"), [("train/a/1.png", "0.png"), ("train/b", "../other")])
def test_a_link_that_is_made_on_a_mount(key, tmp_path, caplog, link, target):
    url = f"s3://writable/{key}"
    subprocess.run([BIN / "kvd", "mount", url, tmp_path, "--writable", "--background"], check=True)
    try:
        for directory in "train/a", "train/c", "other":
            (tmp_path / directory).mkdir(parents=True)
            (tmp_path / directory / "0.png").write_bytes(b"7")
        (tmp_path / link).symlink_to(target)
    finally:
        subprocess.run([BIN / "kvd", "unmount", tmp_path], check=True)

    for make in images, Dataset:
        with pytest.raises(kvd.InvalidError, match=rf"'{link}\.rclonelink'.*skip_invalid"):
            make(url, "train/")
    assert list(Dataset(url, "train/", skip_invalid=True)) == [b"7", b"7"]
    assert images(url, "train", all_files=True, skip_invalid=True).targets == [0, 1]
    assert caplog.text.count(f"{link}.rclonelink") == 2


@pytest.mark.parametrize("pattern", [None, "*", "0.*"])
def test_datasets_of_large_files(origin, key, write, pattern):
    url, index = f"file://{origin}/{key}", f"file://{origin}/{key}-index"
    for suffix, data in {"bin": b"\7", "jsonl": b"7\n", "tar": numbered_tar([7])}.items():
        write({f"{suffix}/0.{suffix}": data, f"{suffix}/1.{suffix}.rclonelink": b"../elsewhere"})
    for directory in "jsonl", "tar":
        kvd.index.main([f"{url}/{directory}", index, "--jobs=1"])

    for make, prefix, options in [
        (TokenDataset, "bin/", {"length": 1, "dtype": "uint8"}),
        (JsonLinesDataset, "jsonl/", {"index": index}),
        (TarDataset, "tar/", {"index": index}),
    ]:
        with pytest.raises(kvd.InvalidError, match=r"symbolic link.*/1\.[a-z]+\.rclonelink"):
            make(url, prefix, pattern=pattern, **options)
        assert len(make(url, prefix, pattern=pattern, skip_invalid=True, **options)) == 1


def test_a_namespace_without_an_origin_and_a_list_of_keys(client, key):
    client.put_many({f"{key}/0": b"7", f"{key}/1.rclonelink": b"0"})
    with pytest.raises(kvd.InvalidError, match=r"1\.rclonelink"):
        Dataset(client, f"{key}/")
    with pytest.raises(kvd.InvalidError, match=r"1\.rclonelink.*out of the keys"):
        Dataset(client, client.list(f"{key}/"), skip_invalid=True)


def test_links_with_hidden_names_are_ignored(origin, key, write):
    links = ".venv/bin/python", "README.md", "a/.latest", "lost+found"
    write({"a/0.png": b"7"} | {f"{name}.rclonelink": b"target" for name in links})
    assert list(Dataset(f"file://{origin}/{key}")) == [b"7"]
    assert list(images(f"file://{origin}/{key}")) == [(7, 0)]
