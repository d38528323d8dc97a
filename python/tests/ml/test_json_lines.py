"""JSON Lines files as people save them give all their rows, or an error that names the cause."""

import gzip
import io
import json
import random

import pytest

import kvd.index
from kvd._datasets.formats.formats import parse_json, scan_lines

ROWS = [{"text": "tea"}, {"text": "café"}, {"text": "thé"}]
TEXT = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


def rows_of(data, allow_bad=False):
    starts = list(scan_lines(io.BytesIO(data), len(data), allow_bad))
    return [parse_json(data[a:b]) for a, b in zip(starts, [*starts[1:], len(data)], strict=True)]


@pytest.mark.parametrize("allow_bad", [False, True])
@pytest.mark.parametrize("encoding", ["cp1252", "mac_roman", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", [TEXT, TEXT.replace("\n", "\r\n"), '"é"'])
def test_another_encoding_is_named(text, encoding, allow_bad):
    with pytest.raises(ValueError, match="the file is not UTF-8") as raised:
        rows_of(text.encode(encoding), allow_bad)
    assert "--allow-bad-lines" not in str(raised.value)


def test_line_endings_and_byte_order_marks():
    rng = random.Random(1)
    for _ in range(200):
        rows = rng.choices(ROWS, k=rng.randint(2, 6))
        ends = rng.choices(["\n", "\r\n", " \t\n", "\n\n", "\r\n\N{BYTE ORDER MARK}"], k=len(rows))
        lines = [json.dumps(row, ensure_ascii=False) for row in rows]
        text = "".join(map(str.__add__, lines, ends))
        text = rng.choice([text, text.rstrip()])
        assert rows_of(text.encode(rng.choice(["utf-8", "utf-8-sig"]))) == rows
    with pytest.raises(ValueError, match="carriage returns"):
        rows_of(TEXT.replace("\n", "\r").encode(), allow_bad=True)


def test_a_line_that_is_cut_within_a_character_can_be_skipped():
    data = b'{"text": "tea"}\n{"text": "caf\xc3\n{"text": "tea"}\n'
    assert len(list(scan_lines(io.BytesIO(data), len(data), allow_bad=True))) == 3


def test_a_long_line_is_refused_before_its_end(monkeypatch):
    monkeypatch.setattr("kvd._datasets.formats.formats.MAX_LINE_SIZE", 1 << 20)
    file = io.BytesIO(b"1\n" + b"2" * (8 << 20))
    with pytest.raises(ValueError, match="line 2 exceeds the limit of 1 MiB"):
        list(scan_lines(file, 0, allow_bad=True))
    assert file.tell() < 2 << 20


def test_the_indexer_names_the_encoding(origin, key, write, capsys):
    write({"a.jsonl": TEXT.encode("cp1252"), "b.jsonl.gz": gzip.compress(TEXT.encode("utf-16"))})
    url = f"file://{origin}/{key}"
    with pytest.raises(SystemExit, match="failed to index 2 of 2 files"):
        kvd.index.main([url, f"{url}-index", "--unpack", "--jobs=1"])
    assert capsys.readouterr().err.count("the file is not UTF-8") == 2
