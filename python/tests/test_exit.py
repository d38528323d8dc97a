"""A writer that ends waits for its own uploads, and its exit status says whether they succeeded."""

import contextlib
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request

import pytest

import kvd
from cluster import running

PRELUDE = """
import atexit, gc, multiprocessing, signal, sys
import fsspec, kvd
url = sys.argv[1]
run = kvd.Client(url, writable=True)
fs = fsspec.filesystem("kvd", writable=url)
def break_bucket():
    print("opened", flush=True)
    input()
def save(*_):
    run.put("model", b"weights")
def save_and_continue(*_):
    save()
    print("continued", flush=True)
def crash():
    save()
    raise ZeroDivisionError
def in_child(target, method):
    child = multiprocessing.get_context(method).Process(target=target)
    child.start()
    child.join()
    sys.exit(child.exitcode)
def give_up():
    save()
    sys.exit(3)
def close_stderr():
    sys.stderr = open("/dev/null", "w")
    sys.stderr.close()
def exit_in_close():
    save()
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    run.close()
if __name__ == "__main__":
    fs.exists(url + "/model")
    break_bucket()
"""

WAITS = {
    "exit": "save()",
    "close": "save(); run.close(); import os; os._exit(0)",
    "sys.exit": "save(); sys.exit(0)",
    "closed log": "close_stderr(); save()",
    "sys.exit in close": "exit_in_close()",
    "fsspec": "fs.pipe(url + '/model', b'weights')",
    "collected client": "save(); del run, fs; gc.collect()",
    "handled exception": "import contextlib\n    with contextlib.suppress(Exception), run: crash()",
    "earlier atexit handler": "atexit.register(save)",
    "forked child": "in_child(save, 'fork')",
    "spawned child": "in_child(save, 'spawn')",
    "child of a fork server": "in_child(save, 'forkserver')",
    "worker of a pool": "with multiprocessing.Pool(1) as pool: pool.map(save, [0])",
}
DOES_NOT_WAIT = {
    "crash": ("crash()", 1),
    "crash in a with block": ("with run: crash()", 1),
    "crashed forked child": ("in_child(crash, 'fork')", 1),
    "crashed spawned child": ("in_child(crash, 'spawn')", 1),
    "crashed child of a fork server": ("in_child(crash, 'forkserver')", 1),
    "child that exits with an error": ("in_child(give_up, 'fork')", 3),
    "garbage collection": ("save(); del run; gc.collect(); import os; os._exit(0)", 0),
    "child of a writer": (
        "import os; save()\n    if os.fork(): os._exit(os.waitstatus_to_exitcode(os.wait()[1]))",
        0,
    ),
    "nothing written": ("run.close()", 0),
    "opted out": ("import os; os.environ['KVD_WAIT_FOR_UPLOADS'] = '0'; save(); run.close()", 0),
}


@pytest.fixture
def job(writable_s3, key, tmp_path):
    """Runs a statement in a program that has opened its directory before the bucket's faults."""

    @contextlib.contextmanager
    def start(statement, **faults):
        script = tmp_path / "job.py"
        script.write_text(f"{PRELUDE}    {statement}\n")
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        with running(sys.executable, script, f"s3://writable/{key}", **pipes) as process:
            assert process.stdout.readline() == "opened\n", process.stderr.read()
            writable_s3.set_faults(**faults)
            print(file=process.stdin, flush=True)
            yield process

    yield start
    writable_s3.set_faults()


@pytest.fixture
def in_bucket(writable_s3, key):
    def read(name):
        url = f"{writable_s3.endpoint}/writable/{key}/{name}"
        with contextlib.suppress(urllib.error.HTTPError), urllib.request.urlopen(url) as response:
            return response.read()

    return read


def await_progress(process):
    lines = []
    for line in process.stderr:
        if "waiting for the uploads to s3://writable/" in line:
            return
        lines.append(line)
    pytest.fail(f"the job ended without showing progress: {''.join(lines)}")


@pytest.mark.parametrize("name", WAITS)
def test_writer_waits(job, writable_s3, in_bucket, name):
    with job(WAITS[name], Failure="unavailable") as process:
        await_progress(process)
        writable_s3.set_faults()
        assert process.wait() == 0, process.stderr.read()
    assert in_bucket("model") == b"weights"


@pytest.mark.parametrize(
    ("handler", "status"),
    [
        ("logging.StreamHandler(fs.open(url + '/log', 'a'))", 0),
        ("logging.StreamHandler(file := fs.open(url + '/log', 'w'))", 0),
        ("logging.StreamHandler(fsspec.open(f'kvd://{url}/log', 'a', writable=url).open())", 0),
        ("logging.StreamHandler(fs.open(url + '/log', 'a'))", 3),
    ],
    ids=["append", "new global", "fsspec.open", "failed job"],
)
def test_log_that_is_left_open_is_stored(job, in_bucket, handler, status):
    setup = f"import logging; log = logging.getLogger('job.train'); log.addHandler({handler})"
    with job(f"{setup}; log.error('step 1'); sys.exit({status})") as process:
        assert process.wait() == status, process.stderr.read()
    assert in_bucket("log") == b"step 1\n"


@pytest.mark.parametrize(
    "statement",
    [
        WAITS["exit"],
        WAITS["close"],
        WAITS["forked child"],
        "file = fs.open(url + '/model', 'wb'); file.write(b'weights')",
    ],
    ids=["exit", "close", "forked child", "unclosed file"],
)
def test_failed_upload_fails_the_process(job, statement, tmp_path):
    local_file = f"log = open({str(tmp_path / 'log')!r}, 'w'); log.write('kept'); "
    with job(local_file + statement, ReadOnly=True) as process:
        errors = process.stderr.read()
        assert process.wait() == 1, errors
    # The main process does not know whether its program has looked at the child's status.
    assert errors.count("the cluster keeps uploading") == 1 + ("in_child" in statement), errors
    assert (tmp_path / "log").read_text() == "kept"


@pytest.mark.parametrize(
    ("statement", "status"),
    [
        ("save(); sys.exit(3)", 3),
        ("save(); raise SystemExit(0)", 1),
        ("close_stderr(); save()", 1),
        ("sys.stderr = open('/dev/full', 'w'); save(); sys.exit(3)", 3),
    ],
    ids=["failure", "success", "closed log", "full log"],
)
def test_status_after_a_failed_upload(job, statement, status):
    with job(statement, ReadOnly=True) as process:
        errors = process.stderr.read()
        assert process.wait() == status, errors


def test_task_fails_if_the_main_process_lacks_kvd(writable_s3, key):
    script = f"""
import concurrent.futures, multiprocessing, sys
def save():
    import kvd
    file = kvd.Client("s3://writable/{key}", writable=True).open("model", "wb")
    print("opened", flush=True)
    commands.readline()
    file.close()
commands = open("/dev/stdin")
with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as executor:
    print(type(executor.submit(save).exception()).__name__)
"""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with running(sys.executable, "-c", script, **pipes) as process:
        assert process.stdout.readline() == "opened\n"
        writable_s3.set_faults(ReadOnly=True)
        try:
            assert process.communicate("\n")[0] == "OriginDeniedError\n"
        finally:
            writable_s3.set_faults()


@pytest.mark.parametrize("name", DOES_NOT_WAIT)
def test_does_not_wait(job, key, name):
    statement, status = DOES_NOT_WAIT[name]
    with job(statement, Failure="unavailable") as process:
        errors = process.stderr.read()
        assert process.wait() == status, errors
    assert "waiting for the uploads" not in errors


@pytest.mark.parametrize("name", ["exit", "close"])
def test_interrupt_ends_the_wait(job, writable_s3, in_bucket, key, name):
    with job(WAITS[name], Failure="unavailable") as process:
        await_progress(process)
        process.send_signal(signal.SIGINT)
        assert process.wait(timeout=30) in (-signal.SIGINT, 128 + signal.SIGINT)
        assert "the cluster keeps uploading" in process.stderr.read()
    writable_s3.set_faults()
    kvd.Client(f"s3://writable/{key}").flush()
    assert in_bucket("model") == b"weights"


def test_client_waits_only_for_its_own_writes(writable_s3, in_bucket, key):
    first, idle, last = (kvd.Client(f"s3://writable/{key}", writable=True) for _ in range(3))
    first.put("first", b"1")
    first.flush("first")
    writable_s3.set_faults(ReadOnly=True)
    try:
        last.put("last", b"2")
        first.close()
        idle.close()
        with pytest.raises(kvd.OriginDeniedError):
            last.close()
        last.close()
    finally:
        writable_s3.set_faults()


def test_close_waits_for_renames_and_deletes(in_bucket, key):
    with kvd.Client(f"s3://writable/{key}", writable=True) as run:
        run.put_many({"tmp": b"new", "old": b"old"})
        run.flush()
        run.rename("tmp", "model")
    assert (in_bucket("tmp"), in_bucket("model")) == (None, b"new")
    with kvd.Client(f"s3://writable/{key}", writable=True) as run:
        run.delete("old")
    assert in_bucket("old") is None


def test_mistyped_setting_is_refused_at_once(monkeypatch):
    monkeypatch.setitem(os.environ, "KVD_WAIT_FOR_UPLOADS", "later")
    with pytest.raises(kvd.InvalidError, match="KVD_WAIT_FOR_UPLOADS"):
        kvd.Client()
