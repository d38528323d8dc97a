"""A save that fails, or whose file is never closed, leaves the old file in place."""

import contextlib
import gc
import io
import pickle
import queue
import subprocess
import sys

import fsspec
import pytest

import kvd

OLD = b"good checkpoint"


@pytest.fixture
def fs():
    return fsspec.filesystem("kvd")


@pytest.fixture
def path(fs, key):
    fs.pipe(f"default/{key}", OLD)
    return f"default/{key}"


@pytest.fixture(params=[10, 3 << 20], ids=["small", "streamed"])
def data(request):
    return bytes(request.param)


def run(script, path):
    prelude = f"import fsspec\nfs = fsspec.filesystem('kvd')\npath = {path!r}\n"
    return subprocess.run([sys.executable, "-c", prelude + script], capture_output=True, text=True)


@pytest.mark.parametrize("error", [ZeroDivisionError(), KeyboardInterrupt(), SystemExit(1)])
@pytest.mark.parametrize("mode", ["wb", "wt"])
@pytest.mark.parametrize("codec", [None, "gzip"])
def test_exception_in_fsspec_open(fs, path, error, mode, codec, caplog):
    opened = fsspec.open(f"kvd://{path}", mode, compression=codec)
    with pytest.raises(type(error)) as raised, opened as file:
        file.write(b"fragment" if mode == "wb" else "fragment")
        raise error
    assert raised.value is error and error.__context__ is None
    if isinstance(error, SystemExit):
        with pytest.raises(kvd.InvalidError, match="SystemExit"):
            fs.flush(path)
    assert fs.cat(path) == OLD
    assert f"closed during {type(error).__name__}" in caplog.text


@pytest.mark.parametrize("cache", ["simplecache", "filecache"])
@pytest.mark.parametrize("opener", ["fsspec.open", "fs.open"])
def test_exception_behind_a_cache(fs, path, cache, opener, tmp_path):
    options = {cache: {"cache_storage": str(tmp_path)}}
    url = f"{cache}::kvd://{path}"
    cached, _ = fsspec.url_to_fs(url, **options)

    def open_file():
        if opener == "fs.open":
            return cached.open(path, "wb")
        return fsspec.open(url, "wb", **options)

    with pytest.raises(ZeroDivisionError), open_file() as file:
        file.write(b"fragment")
        raise ZeroDivisionError
    assert fs.cat(path) == OLD
    assert cached.cat(path) == OLD

    try:
        raise KeyError
    except KeyError:
        with open_file() as file:
            file.write(b"emergency")
    assert fs.cat(path) == b"emergency"


def test_exception_in_open_files_behind_a_cache(fs, path):
    opened = fsspec.open_files([f"simplecache::kvd://{path}"], "wb")
    with pytest.raises(ZeroDivisionError), opened as (file,):
        file.write(b"fragment")
        raise ZeroDivisionError
    assert fs.cat(path) == OLD


def test_close_in_finally(fs, path, client, key, data):
    compressed = fs.open(path, "wb", compression="gzip")
    for file in (
        fs.open(path, "wb"),
        fs.open(f"{path}.new", "wb"),
        compressed,
        client.open(key, "wb"),
    ):
        with pytest.raises(ZeroDivisionError), contextlib.closing(file):
            file.write(data)
            raise ZeroDivisionError
        file.close()
    assert fs.cat(path) == OLD
    assert not fs.exists(f"{path}.new")


def test_emergency_save(fs, path):
    try:
        pickle.dump(lambda: None, fs.open(path, "wb"))  # which is discarded at once
    except Exception:
        try:
            raise KeyError
        except KeyError:
            later = fs.open(f"{path}.later", "wb")
        later.close()
        with fsspec.open(f"kvd://{path}", "wb") as file:
            with contextlib.suppress(KeyError):
                {}.pop("handled inside the block")
            file.write(b"emergency")
    assert fs.cat(path) == b"emergency"
    assert fs.exists(f"{path}.later")


def test_appends_are_kept(fs, path):
    with pytest.raises(ZeroDivisionError), fsspec.open(f"kvd://{path}", "at") as file:
        file.write(", last words")
        raise ZeroDivisionError
    fs.open(path, "ab").write(b", unclosed")
    assert fs.cat(path) == OLD + b", last words, unclosed"


OPENERS = {
    "binary": lambda fs, path: fs.open(path, "wb"),
    "text": lambda fs, path: fs.open(path, "w"),
    "compressed text": lambda fs, path: fs.open(path, "w", compression="gzip"),
    "fsspec.open": lambda fs, path: fsspec.open(f"kvd://{path}", "w").open(),
    "BufferedWriter": lambda fs, path: io.BufferedWriter(fs.open(path, "wb")),
}


def write_without_closing(file, data):
    file.write(data.decode() if isinstance(file, io.TextIOBase) else data)


@pytest.mark.parametrize("opener", OPENERS)
def test_unclosed_file_replaces_nothing(fs, path, data, opener):
    write_without_closing(OPENERS[opener](fs, path), data)
    with pytest.raises(kvd.InvalidError, match=f"{path.removeprefix('default/')}.*never closed"):
        fs.ls(path)
    assert fs.cat(path) == OLD

    write_without_closing(OPENERS[opener](fs, f"{path}.new"), data)
    with fs.open(f"{path}.new", compression="gzip" if "compressed" in opener else None) as file:
        assert file.read() == data


def test_save_that_raises(fs, path, data):
    def save(file):
        file.write(data)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        save(fs.open(path, "wb"))
    gc.collect()
    with pytest.raises(kvd.InvalidError, match="never closed"):
        fs.cat(path)
    assert fs.cat(path) == OLD


@pytest.mark.parametrize(
    "script",
    [
        "fs.open(path, 'wb').write(b'new')",
        "file = fs.open(path, 'wb'); file.write(b'new')",
        "file = fsspec.open('kvd://' + path, 'w').open(); file.write('new')",
    ],
)
def test_unclosed_file_fails_the_process(fs, path, script):
    result = run(script, path)
    assert result.returncode == 1 and "never closed" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


@pytest.mark.parametrize(
    ("script", "status"),
    [
        ("client.open(key, 'wb').write(b'new')", 1),
        ("file = client.open(key, 'ab'); file.write(b'new')", 1),
        ("file = io.TextIOWrapper(client.open(key, 'xb')); file.write('new')", 1),
        ("with client: file = client.open(key, 'wb'); file.write(b'new')", 1),
        ("file = client.open(key, 'wb'); file.write(b'new'); file.abort()", 0),
        (
            "file = client.open(key, 'wb')\nif os.fork(): file.abort(); sys.exit(os.wait()[1] > 0)",
            0,
        ),
    ],
    ids=["collected", "open at exit", "wrapped", "closed client", "aborted", "inherited"],
)
def test_unclosed_writer_fails_the_process(client, key, script, status):
    result = run(f"import io, os, sys, kvd\nclient, key = kvd.Client(), path\n{script}", key)
    assert result.returncode == status, result.stderr
    assert ("never closed" in result.stderr) == bool(status)
    assert client.get(key, None) is None


def test_unclosed_writer_fails_the_next_flush(writable_s3, key):
    with kvd.Client(f"s3://writable/{key}", writable=True) as client:
        client.open("model", "wb").write(b"weights")
        with pytest.raises(kvd.InvalidError, match=r"'model'.*never closed"):
            client.flush()
        client.flush()


def test_crash_in_a_save(fs, path):
    result = run("def save(f): f.write(b'fragment'); 1 / 0\nsave(fs.open(path, 'wb'))", path)
    assert result.returncode == 1 and "ZeroDivisionError" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


def close_while_handling(file, error):
    try:
        file.write(b"new")
        raise error
    except error:
        file.close()


def test_close_at_the_end_of_an_iterator(fs, path):
    with pytest.raises(StopIteration), io.BufferedWriter(fs.open(path, "wb")) as file:
        file.write(b"fragment")
        next(iter([]))
    assert fs.cat(path) == OLD
    close_while_handling(fs.open(path, "wb"), StopIteration)
    assert fs.cat(path) == b"new"


@pytest.mark.parametrize("error", [EOFError, queue.Empty])
def test_close_at_what_may_be_the_end_of_the_input(fs, path, error):
    close_while_handling(fs.open(path, "wb"), error)
    with pytest.raises(kvd.InvalidError, match="close it after the except or finally block"):
        fs.cat(path)
    assert fs.cat(path) == OLD


def test_unclosed_text_is_whole_at_exit(fs, path):
    result = run(
        "file = fsspec.open('kvd://' + path, 'w').open(); file.write('new')", f"{path}.new"
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert fs.cat(f"{path}.new") == b"new"
