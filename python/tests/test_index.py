import array
import gzip
import subprocess
import sys
import tarfile

import pytest

import kvd
from archives import numbered_tar, tar_of

GOOD = numbered_tar(range(3))  # each member has one block of header and one of data


@pytest.fixture
def index(origin, key):
    """A function that indexes the directory `key` of the origin, and returns the process."""
    (origin / f"{key}-index").mkdir()

    def index(*flags):
        urls = f"file://{origin}/{key}", f"file://{origin}/{key}-index"
        command = sys.executable, "-m", "kvd.index", *urls, "--jobs=2", *flags
        return subprocess.run(command, capture_output=True, text=True)

    return index


def test_hosts_share_the_work_and_repeat_none(origin, key, write, index):
    write({"a.tar": GOOD, "b/c.jsonl": b'1\n\n"two"\r\n3', "d.jsonl": b"", "README.md": b"x"})
    part = index("--part=2/2")
    assert part.stderr.splitlines() == [
        f"selected 3 files, 10.01 KiB under file://{origin}/{key}/",
        "  ./: 2 files, 10 KiB",
        "  b/: 1 file, 11 B",
        "[1/1] b/c.jsonl: 3 samples",
    ]
    rest = index()
    assert rest.stdout == "6 samples; files: 2 indexed, 1 already indexed\n"
    assert "c.jsonl" not in rest.stderr

    files = (origin / f"{key}-index/offsets").iterdir()  # they are in the origin, not only cached
    offsets = sorted(array.array("q", file.read_bytes()).tolist() for file in files)
    assert offsets[:3] == [[], [], []]  # the files' stamps
    assert offsets[3:] == [[0], [0, 2, 10, 11, 0], [0, 2048, 4096, len(GOOD), 0]]


def test_bad_files_are_named_and_the_others_indexed(write, index):
    sparse = tarfile.TarInfo("a.bin")
    sparse.pax_headers = {"GNU.sparse.major": "1"}
    long_name = tar_of([("n" * 200 + ".bin", b"")])
    cases = {
        "header.tar": (GOOD[:2050] + b"x" + GOOD[2051:], "header at byte 2048 is damaged"),
        "pax.tar": (long_name[:512] + b"9" + long_name[513:], "header at byte 512 is damaged"),
        "zeroed.tar": (GOOD[:2048] + bytes(512) + GOOD[2560:], "ends at byte 2048, but data"),
        "joined.tar": (GOOD + GOOD, "concatenated"),
        "preallocated.tar": (GOOD[:2600] + bytes(5 << 20), "not copied completely"),
        "named.tar.gz": (GOOD, "compressed"),
        "in-member.tar": (GOOD[:2600], "truncated"),
        "at-member.tar": (GOOD[:2048], "truncated"),
        "empty.tar": (b"", "truncated"),
        "gzip.tar": (gzip.compress(GOOD), "compressed"),
        "twice.tar": (tar_of([("a.jpg", b""), ("a.JPG", b"")]), "two members"),
        "bad.tar": (tar_of([("a.jpg", b""), ("a.__bad__", b"1")]), "marked as bad"),
        "sparse.tar": (tar_of([(sparse, b"")]), "sparse"),
        "cut.jsonl": (b'{"a": 1}\n{"a"', "line 2 is truncated"),
        "text.jsonl": (b"{}\n\xff\n{}\n", "line 2 is not valid JSON"),
        "deep.jsonl": (b"[" * 200_000 + b"\n", "line 1 is not valid JSON"),
        "array.jsonl": (b'[{"a": 1}, {"a": 2}]\n', "one JSON array"),
        "items.jsonl": (b'[\n{"a": 1},\n{"a": 2}\n]\n', "is JSON, not JSON Lines"),
        "gzip.jsonl": (gzip.compress(b"{}\n"), "compressed"),
    }
    write({"good.tar": GOOD} | {name: data for name, (data, _) in cases.items()})
    result = index()
    _, *progress, summary = result.stderr.splitlines()
    outcomes = dict(line.partition(" ")[2].split(": ", 1) for line in progress)
    assert outcomes.pop("good.tar") == "3 samples"
    for name, (_, reason) in cases.items():
        assert reason in outcomes[name]
    assert f"failed to index {len(cases)} of {len(cases) + 1} files" in summary
    assert (result.returncode, result.stdout) == (1, "")


def test_each_run_sees_what_the_bucket_has(write, index):
    write({"a.tar": GOOD, "b.tar": GOOD})
    assert index().returncode == 0
    write({"a.tar": numbered_tar(range(30)), "c.tar": GOOD})
    assert index().stdout == "36 samples; files: 2 indexed, 1 already indexed\n"


def test_a_file_that_was_replaced_after_the_listing_fails(origin, key, write, index):
    write({"a.tar": GOOD})
    with kvd.Client(f"file://{origin}/{key}") as client:
        revision = client.at().revision
    write({"a.tar": numbered_tar(range(30))})
    result = index(f"--revision={revision}")
    assert result.returncode == 1
    assert "a.tar: failed" in result.stderr
