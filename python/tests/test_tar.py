"""The shortcut for plain members must give the result of the full parser, even after damage."""

import io
import itertools
import os
import random
import subprocess
import tarfile

import pytest

from archives import tar_of
from kvd._datasets.formats import tar

SEED = int(os.environ.get("KVD_SEED", "1"))
FORMATS = tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT
# The fields that a reader uses, in an extended header, its data, and the header that follows.
FIELDS = [
    block + at for block in (0, 512, 1024) for at in (*range(12), 99, *range(124, 136), 156, 345)
]


def first_sample(names, format, mtime):
    infos = list(map(tarfile.TarInfo, [*names, "next.bin"]))
    for info in infos:
        info.mtime = mtime
    archive = tar_of(zip(infos, itertools.cycle([b"1", bytes(512), b""])), format)
    _, end, *_ = tar.scan(io.BytesIO(archive), len(archive))
    return archive[:end]


def outcome(parse, data):
    try:
        return list(parse(memoryview(data), "url", False).items())
    except ValueError as error:
        return str(error)


@pytest.mark.parametrize("format", FORMATS)
def test_usual_samples_take_the_shortcut(monkeypatch, format):
    monkeypatch.delattr(tar, "_interpret")
    data = first_sample(["./a.b/17.CLS", "./a.b/17.seg.png"], format, mtime=1798546913.5)
    expected = {"__key__": "./a.b/17", "__url__": "url", "cls": b"1", "seg.png": bytes(512)}
    assert tar.decode(memoryview(data), "url", False) == expected


def test_the_shortcut_changes_no_result():
    rng = random.Random(SEED)
    for _ in range(200):
        base = rng.choice(["s", "a.b/s", "/s", "a.\nb/s", "__s", "\udcff", "n" * 97, "n" * 98])
        names = [base + extension for extension in rng.sample([".a", ".B", ".c", "."], 3)]
        if "\n" in base:
            names.append("s.a")  # the others belong to no sample
        good = first_sample(names, rng.choice(FORMATS), rng.choice([0, 1.5]))
        cases = [good, good * 2, good + bytes(1024), good[512:], good[:-512], good[:-1]]
        for at in rng.choices(FIELDS, k=60):
            cases.append(good[:at] + bytes([rng.choice(b"\0\n ./_0179abxL\x80")]) + good[at + 1 :])
        for data in cases:
            assert outcome(tar.decode, data) == outcome(tar._interpret, data), f"KVD_SEED={SEED}"


def samples_of(archive):
    offsets = [*tar.scan(io.BytesIO(archive), len(archive)), len(archive)]
    ranges = itertools.pairwise(offsets)
    return [tar.decode(memoryview(archive[start:end]), "url", False) for start, end in ranges]


def link_to_label(kind):
    link = tarfile.TarInfo("b.cls")
    link.type = kind
    link.linkname = "a.cls"
    return [("a.jpg", b"A"), ("a.cls", b"1"), ("b.jpg", b"B"), (link, None)]


@pytest.mark.parametrize(
    "members",
    [
        [("a.jpg", b"A"), ("b.jpg", b"B"), ("a.cls", b"1"), ("b.cls", b"1")],
        link_to_label(tarfile.LNKTYPE),
        link_to_label(tarfile.SYMTYPE),
    ],
    ids=["unsorted", "hard link", "symbolic link"],
)
def test_partial_samples_are_refused_with_a_remedy_that_works(tmp_path, members):
    archive = tar_of(members)
    with pytest.raises(ValueError, match="repack it with") as raised:
        samples_of(archive)
    subprocess.run(["tar", "--extract"], input=archive, cwd=tmp_path, check=True)
    remedy = str(raised.value).partition("repack it with")[2].split()
    samples = samples_of(subprocess.check_output([*remedy, "."], cwd=tmp_path))
    assert [(sample["jpg"], sample["cls"]) for sample in samples] == [(b"A", b"1"), (b"B", b"1")]


def test_whole_samples_may_share_a_name():
    names = "a.jpg", "a.cls", "b.jpg", "a.cls", "a.jpg"
    samples = samples_of(tar_of((name, b"") for name in names))
    assert [sample["__key__"] for sample in samples] == ["a", "b", "a"]


@pytest.mark.parametrize("directory", ["", "./", "cats/"])
def test_the_metadata_of_macos_is_skipped(directory):
    names = ".DS_Store", "._a.cls", "a.cls", "._a.jpg", "a.jpg", "._b.cls", "b.cls", "._c"
    samples = samples_of(tar_of((directory + name, b"") for name in names))
    assert samples == [
        {"__key__": f"{directory}a", "__url__": "url", "cls": b"", "jpg": b""},
        {"__key__": f"{directory}b", "__url__": "url", "cls": b""},
    ]
