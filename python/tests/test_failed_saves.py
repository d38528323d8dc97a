"""A save that fails, or whose file is never closed, leaves the old file in place."""

import contextlib
import gc
import io
import os
import pickle
import queue
import subprocess
import sys
import weakref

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


def assert_lost(fs, path, cause):
    """Check that only a flush reports the loss of a file, and that the old file is in place."""
    assert fs.cat(path) == OLD
    with pytest.raises(kvd.InvalidError, match=f"{path.removeprefix('default/')}.*{cause}"):
        fs.flush(path)
    fs.flush(path)


@pytest.fixture(autouse=True)
def no_other_losses(client):
    yield
    gc.collect()
    client.flush()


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
    assert fs.cat(path) == OLD
    assert f"closed during {type(error).__name__}" in caplog.text
    if isinstance(error, SystemExit):
        assert_lost(fs, path, "SystemExit")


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

    with pytest.raises(SystemExit), open_file() as file:
        file.write(b"fragment")
        sys.exit(0)
    assert_lost(fs, path, "SystemExit")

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


@pytest.fixture
def cached(fs, tmp_path):
    return fsspec.filesystem("simplecache", fs=fs, cache_storage=str(tmp_path))


def test_open_files_behind_a_cache_stores_no_fragment(fs, path, monkeypatch):
    sizes = []
    commit = kvd.Writer._commit
    monkeypatch.setattr(kvd.Writer, "_commit", lambda f: (sizes.append(f.tell()), commit(f)))
    with fsspec.open_files([f"simplecache::kvd://{path}"], "wb") as (file,):
        file.write(b"new")
    assert (sizes, fs.cat(path)) == ([3], b"new")


def test_transaction_behind_a_cache(fs, cached, path):
    with pytest.raises(ZeroDivisionError), cached.transaction:
        cached.pipe(path, b"new")
        raise ZeroDivisionError
    assert cached.cat(path) == OLD
    fs.flush(path)

    with pytest.raises(SystemExit), cached.transaction:
        cached.pipe(path, b"new")
        sys.exit(0)
    assert_lost(fs, path, "SystemExit")

    with cached.transaction:
        cached.pipe(path, b"new")
        assert fs.cat(path) == OLD
    assert fs.cat(path) == b"new"


def test_abandoned_file_behind_a_cache_spares_the_next(fs, cached, path):
    file = cached.open(path, "wb")
    file.write(b"long fragment")
    file = cached.open(path, "wb")
    file.write(b"new")
    file.close()
    assert fs.cat(path) == cached.cat(path) == b"new"


def test_overlapping_files_behind_a_cache(fs, cached, path):
    whole = cached.open(path, "wb")
    whole.write(b"whole")
    with pytest.raises(ZeroDivisionError), cached.open(path, "wb") as fragment:
        fragment.write(b"fragment")
        fragment.flush()
        whole.close()
        raise ZeroDivisionError
    assert fs.cat(path) == b"whole"


def test_append_behind_a_cache_keeps_the_earlier_bytes(fs, path):
    def opened():
        return fsspec.open_files([f"simplecache::kvd://{path}"], "ab")

    with pytest.raises(ZeroDivisionError), opened() as (file,):
        file.write(b"fragment")
        raise ZeroDivisionError
    assert fs.cat(path) == OLD
    with opened() as (file,):
        file.write(b"new")
    assert fs.cat(path) == OLD + b"new"


def test_pickled_file_behind_a_cache(fs, cached, path):
    file = cached.open(path, "wb")
    file.write(b"first, ")
    file = pickle.loads(pickle.dumps(file))
    file.write(b"second")
    file.close()
    assert fs.cat(path) == b"first, second"


def test_cache_of_another_file_system(key, tmp_path):
    memory = fsspec.filesystem("memory")
    cached = fsspec.filesystem("simplecache", fs=memory, cache_storage=str(tmp_path))
    with cached.transaction:
        cached.pipe(f"/{key}/a", b"a")
    with fsspec.open_files([f"simplecache::memory://{key}/b"], "wb") as (file,):
        file.write(b"b")
    assert memory.cat([f"/{key}/a", f"/{key}/b"]) == {f"/{key}/a": b"a", f"/{key}/b": b"b"}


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
    "simplecache": lambda fs, path: fsspec.open(f"simplecache::kvd://{path}", "wb").open(),
    "filecache": lambda fs, path: fsspec.open(f"filecache::kvd://{path}", "w").open(),
    "blockcache": lambda fs, path: fsspec.open(f"blockcache::kvd://{path}", "wb").open(),
    "cache of a directory": lambda fs, path: fsspec.filesystem(
        "simplecache", fs=fsspec.filesystem("dir", path="default", fs=fs)
    ).open(path.removeprefix("default/"), "wb"),
}


def write_without_closing(file, data):
    file.write(data.decode() if isinstance(file, io.TextIOBase) else data)


@pytest.mark.parametrize("opener", OPENERS)
def test_unclosed_file_replaces_nothing(fs, path, data, opener):
    write_without_closing(OPENERS[opener](fs, path), data)
    assert_lost(fs, path, "never closed")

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
    assert_lost(fs, path, "never closed")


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


@pytest.mark.parametrize("error", [IndexError, EOFError, queue.Empty, KeyboardInterrupt])
def test_close_in_a_handler(fs, path, error, caplog):
    close_while_handling(fs.open(path, "wb"), error)
    assert f"closed during {error.__name__}" in caplog.text
    fs.pipe(f"{path}.next", b"the next checkpoint")
    fs.flush(f"{path}.next")
    assert_lost(fs, path, "close it after the except or finally block")


SETTLEMENTS = {
    "abort": lambda file, client, key: file.abort(),
    "open": lambda file, client, key: client.open(key, "wb").close(),
    "put": lambda file, client, key: client.put(key, b"new"),
    "put_many": lambda file, client, key: client.put_many({key: b"new"}),
    "rename": lambda file, client, key: (client.put("t" + key, b""), client.rename("t" + key, key)),
}


@pytest.mark.parametrize("codec", [None, "gzip"])
@pytest.mark.parametrize("settlement", SETTLEMENTS)
def test_settled_loss(fs, path, client, key, codec, settlement):
    file = fs.open(path, "wb", compression=codec)
    close_while_handling(file, IndexError)
    SETTLEMENTS[settlement](file, client, key)
    fs.flush(path)


def test_append_settles_nothing(fs, path):
    close_while_handling(fs.open(path, "wb"), IndexError)
    fs.open(path, "ab").close()
    assert_lost(fs, path, "IndexError")


def test_loss_is_settled_through_another_url(writable_s3, key):
    with kvd.Client(f"s3://writable/{key}", writable=True) as run:
        close_while_handling(run.open("step/model", "wb"), IndexError)
        with kvd.Client(f"s3://writable/{key}/step", writable=True) as step:
            step.put("model", b"new")
        run.flush()


@pytest.mark.parametrize("is_collected_first", [False, True])
def test_corrected_cell_of_a_notebook(fs, path, is_collected_first):
    kept = [fs.open(path, "wb")]
    if is_collected_first:
        kept.clear()
    assert fs.cat(path) == OLD
    fs.pipe(path, b"corrected")
    kept.clear()
    fs.flush(path)
    assert fs.cat(path) == b"corrected"


def test_older_file_does_not_excuse_an_unclosed_one(fs, path):
    older, newer = fs.open(path, "wb"), fs.open(path, "wb")
    older.write(OLD)
    older.close()
    del newer
    assert_lost(fs, path, "never closed")


def test_placeholder_does_not_excuse_an_unclosed_file(fs, path):
    file = fs.open(path, "wb")
    fs.pipe(path, OLD)
    file.write(b"new")
    del file
    assert_lost(fs, path, "never closed")


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_loss_fails_a_child_that_imports_kvd_itself(fs, path, method, tmp_path):
    (tmp_path / "job.py").write_text(f"""
import multiprocessing, sys
def save():
    import fsspec
    fsspec.filesystem("kvd").open({path!r}, "wb").write(b"new")
if __name__ == "__main__":
    child = multiprocessing.get_context({method!r}).Process(target=save)
    child.start()
    child.join()
    sys.exit(child.exitcode)
""")
    result = subprocess.run([sys.executable, tmp_path / "job.py"], capture_output=True, text=True)
    assert result.returncode == 1 and "never closed" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


def test_unclosed_file_fails_the_next_checkpoint(fs, path):
    fs.open(path, "wb").write(b"new")
    with pytest.raises(kvd.InvalidError, match="never closed"):
        fs.open(f"{path}.next", "wb")


class ClosesInDel:
    def __init__(self, file):
        self.file = file

    def __del__(self):
        self.file.close()


class ClosesInCallback:
    def __init__(self, file):
        self.close = weakref.finalize(self, file.close)


class ClosesAsStream(io.RawIOBase):
    def __init__(self, file):
        self.file = file

    def close(self):
        self.file.close()
        super().close()


@pytest.mark.parametrize("wrapper", [ClosesInDel, ClosesInCallback, ClosesAsStream])
def test_close_from_a_finalizer_is_no_close(fs, path, wrapper):
    file = fs.open(path, "wb")
    file.write(b"fragment")
    wrapper(file)
    del file
    assert_lost(fs, path, "never closed")

    file = fs.open(path, "wb")
    file.write(b"whole")
    kept = wrapper(file)
    getattr(kept, "close", file.close)()
    assert fs.cat(path) == b"whole"


@pytest.mark.parametrize("codec", [None, "gzip"])
@pytest.mark.parametrize("wrapper", [ClosesInDel, io.TextIOWrapper])
def test_block_outlasts_a_wrapper(fs, path, codec, wrapper):
    with fs.open(path, "wb", compression=codec) as file:
        file.write(b"first, ")
        wrapper(file)
        file.write(b"second")
    with fs.open(path, compression=codec) as file:
        assert file.read() == b"first, second"


@pytest.mark.parametrize("opener", OPENERS)
def test_unclosed_file_in_a_cycle_is_whole(fs, path, opener):
    cycle = [OPENERS[opener](fs, f"{path}.new")]
    cycle.append(cycle)
    write_without_closing(cycle[0], b"buffered")
    del cycle
    gc.collect()
    with fs.open(f"{path}.new", compression="gzip" if "compressed" in opener else None) as file:
        assert file.read() == b"buffered"


def test_save_within_a_finalizer(fs, path):
    class Saver:
        def __del__(self):
            fs.pipe(path, b"saved")

    Saver()
    assert fs.cat(path) == b"saved"


def test_transaction_that_never_commits(fs, path):
    with pytest.raises(SystemExit), fs.transaction:
        fs.pipe(path, b"new")
        sys.exit(0)
    assert_lost(fs, path, "SystemExit")
    fs.open(path, "wb", autocommit=False).close()
    fs.transaction.files.clear()
    assert_lost(fs, path, "never committed")


@pytest.mark.parametrize(
    "holder",
    [
        "threading.Thread(target=lambda file: time.sleep(600), args=[file], daemon=True).start()",
        "if os.fork(): file.abort(); sys.exit(os.wait()[1] > 0)\n"
        "file = fs.open(path, 'wb'); os._exit(0)",
    ],
    ids=["daemonic thread", "fork"],
)
def test_new_file_whose_finalizer_never_runs(fs, path, holder):
    script = f"import os, sys, threading, time\nfile = fs.open(path, 'wb')\n{holder}"
    result = run(script, f"{path}.new")
    assert result.returncode == 1 and "never closed" in result.stderr, result.stderr
    assert not fs.exists(f"{path}.new")


@pytest.mark.parametrize(
    "workers",
    ["context.Pool(1)", "concurrent.futures.ProcessPoolExecutor(1, context)"],
    ids=["pool", "executor"],
)
@pytest.mark.parametrize(
    "ending", ["pass", "try: [][0]\n    except IndexError: file.close()"], ids=["none", "handler"]
)
def test_loss_fails_a_main_process_that_lacks_kvd(fs, path, workers, ending):
    script = f"""
import concurrent.futures, multiprocessing, fsspec
def save(path):
    file = fsspec.filesystem("kvd").open(path, "wb")
    {ending}
    print("continued", flush=True)
context = multiprocessing.get_context("fork")
with {workers} as workers:
    list(workers.map(save, [{path!r}]))
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (1, "continued\n"), result.stderr
    assert "the process fails: discarded" in result.stderr
    assert fs.cat(path) == OLD


@pytest.mark.parametrize(
    ("statement", "status"), [("client.put(key, b'whole')", 0), ("client.flush(); os._exit(0)", 1)]
)
@pytest.mark.parametrize("task", ["save", "in_worker, save"])
def test_main_process_imports_kvd_after_a_loss(key, task, statement, status):
    script = f"""
import concurrent.futures, multiprocessing, os
key = {key!r}
def save():
    import kvd
    file = kvd.Client().open(key, "wb")
    try: [][0]
    except IndexError: file.close()
def in_worker(*task):
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as workers:
        workers.submit(*task).result()
in_worker({task})
import kvd
client = kvd.Client()
{statement}
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == status, result.stderr
    assert not status or "InvalidError: discarded" in result.stderr


WORKERS_THAT_IMPORT_KVD = """
import concurrent.futures, multiprocessing, multiprocessing.util, os, sys
context = multiprocessing.get_context("fork")
kept = []
def begin(*_):
    import kvd
    kept.append(kvd.Client().open(sys.argv[1], "wb"))
    kept[-1].write(b"new")
    os.write(1, b"%s " % kvd._agent.saves._ledger._shared_path().encode())
    return ["twice"] * 2
def end():
    kept.pop().close()
def executor(**options):
    return concurrent.futures.ProcessPoolExecutor(1, context, **options)
def end_at_exit():
    multiprocessing.util.Finalize(None, end, exitpriority=0)
def nested():
    import kvd
    executor().submit(begin).result()
def below(depth, *tasks):
    with executor() as e:
        for task in [(below, depth - 1, *tasks)] if depth else [(task,) for task in tasks]:
            e.submit(*task).result()
def in_pool():
    with context.Pool(2, maxtasksperchild=1) as pool:
        pool.map(begin, range(5), 1)
"""
FILES_OF_WORKERS = {
    "later task": (
        "e = executor(); assert e.submit(begin).result()[1] == 'twice'; e.submit(end)",
        0,
    ),
    "exit of the worker": ("executor(initializer=end_at_exit).submit(begin).result()", 0),
    "other pool": (
        "with context.Pool(1) as pool: pool.apply(begin)\n"
        "e = executor(); e.submit(begin); e.submit(end)",
        0,
    ),
    "result is ignored": ("executor().submit(begin)", 1),
    "short-lived workers": ("context.Pool(2, maxtasksperchild=1).map(begin, range(3), 1)", 1),
    "worker of a worker": ("executor().submit(nested).result()", 1),
    "two ancestors lack kvd": ("below(1, begin)", 1),
    "three ancestors lack kvd": ("below(2, begin)", 1),
    "later task of a nested worker": ("below(1, begin, end)", 0),
    "pool of a worker": ("below(0, in_pool)", 1),
}


@pytest.mark.parametrize("name", FILES_OF_WORKERS)
def test_file_outlasts_a_task_and_the_main_process_lacks_kvd(client, key, name):
    statement, status = FILES_OF_WORKERS[name]
    command = sys.executable, "-c", WORKERS_THAT_IMPORT_KVD + statement, key
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == status, result.stderr
    assert not status or "never closed" in result.stderr
    assert client.get(key, None) == (None if status else b"new")
    (ledger,) = set(result.stdout.split())
    assert not os.path.exists(ledger)


def test_worker_that_only_reads_leaves_kvd_out_of_the_main_process(key):
    script = f"""
import atexit, sys
atexit.register(lambda: print("kvd" in sys.modules))
import multiprocessing
def read():
    import kvd
    return kvd.Client().get({key!r}, None)
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply(read)
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (result.returncode, result.stdout, result.stderr) == (0, "False\n", "")


def test_request_of_a_worker_imports_nothing_in_its_parent():
    script = """
import multiprocessing, sys
def use_kvd():
    import kvd
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply(int)
    before = set(sys.modules)
    pool.apply(use_kvd)
    assert sys._kvd_requests
    assert set(sys.modules) == before, set(sys.modules) - before
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_worker_imports_nothing_to_pass_a_request_on():
    script = """
import concurrent.futures, multiprocessing, sys
context = multiprocessing.get_context("fork")
def use_kvd():
    import kvd
def in_pool(task):
    with context.Pool(1) as pool:
        pool.apply(task)
def modules():
    return set(sys.modules)
with concurrent.futures.ProcessPoolExecutor(1, context) as worker:
    worker.submit(in_pool, int).result()
    before = worker.submit(modules).result()
    worker.submit(in_pool, use_kvd).result()
    assert sys._kvd_requests
    assert worker.submit(modules).result() == before
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_request_arrives_while_the_parent_imports_multiprocess():
    script = """
import concurrent.futures, multiprocessing, sys, types
def use_kvd():
    import kvd
with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as workers:
    workers.submit(int).result()
    for name in "multiprocess", "multiprocess.process", "multiprocess.util":
        sys.modules[name] = types.ModuleType(name)
    workers.submit(use_kvd).result()
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_other_process_settles_a_loss(fs, path):
    script = """
import multiprocessing
def save(is_retry):
    file = fs.open(path, "wb")
    file.write(b"new")
    if is_retry:
        file.close()
for is_retry in False, True:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pool.map(save, [is_retry])
"""
    result = run(script, path)
    assert result.returncode == 0, result.stderr
    assert fs.cat(path) == b"new"


@pytest.mark.parametrize("cache", ["", "simplecache::"])
def test_unclosed_text_is_whole_at_exit(fs, path, cache):
    result = run(
        f"file = fsspec.open('{cache}kvd://' + path, 'w').open(); file.write('new')", f"{path}.new"
    )
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    assert fs.cat(f"{path}.new") == b"new"
