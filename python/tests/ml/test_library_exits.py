"""The tests of test_exit.py, test_endings.py and test_failed_saves.py that need other libraries."""

import io
import itertools
import subprocess
import sys

import pytest
import test_exit
import test_failed_saves
from ending_job import LIBRARY_PROCESSES
from test_endings import check
from test_failed_saves import OLD, run

job = test_exit.job
in_bucket = test_exit.in_bucket
fs = test_failed_saves.fs
path = test_failed_saves.path


@pytest.mark.parametrize(
    ("process", "cell"),
    list(
        itertools.product(
            LIBRARY_PROCESSES,
            [
                ("Client.open", "end_block", "slow"),
                ("fsspec.open", "end_block", "denying"),
                ("fs.open", "leave_open", "working"),
            ],
        )
    ),
    ids=str,
)
def test_ending(writable_s3, key, process, cell):
    opener, ending, bucket = cell
    check(writable_s3, key, opener, ending, process, bucket)


@pytest.mark.parametrize(
    ("outer", "inner"),
    [("in_pool", "in_executor"), ("in_executor", "in_pool"), ("in_process", "in_pool")],
)
def test_loss_below_workers_of_two_packages(fs, path, outer, inner):
    script = f"""
import concurrent.futures, multiprocessing, sys, fsspec, multiprocess
context = multiprocessing.get_context("fork")
multiprocess.set_start_method("fork")
def in_executor(task):
    with concurrent.futures.ProcessPoolExecutor(1, context) as workers:
        workers.submit(task).result()
def in_pool(task):
    with multiprocess.Pool(1) as pool:
        pool.apply(task)
def in_process(task):
    child = context.Process(target=task)
    child.start()
    child.join()
    sys.exit(child.exitcode)
def save():
    fsspec.filesystem("kvd").open({path!r}, "wb").write(b"fragment")
def start_saver():
    {inner}(save)
{outer}(start_saver)
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 1 and "the process fails: discarded" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


@pytest.mark.parametrize("imports", ["joblib", "joblib, kvd"])
def test_open_file_of_a_worker_that_joblib_kills(fs, path, imports):
    script = f"""
import builtins, contextlib, fsspec, {imports}
def save():
    builtins.kept = fsspec.filesystem("kvd").open({path!r}, "wb")
joblib.Parallel(2)([joblib.delayed(save)()])
with contextlib.suppress(ValueError):
    joblib.Parallel(2)([joblib.delayed(int)("a task's error makes joblib kill its workers")])
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 1 and "never closed" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


def test_loss_in_a_batch_that_nobody_reads(fs, path):
    script = f"""
import multiprocessing, fsspec
from torch.utils.data import DataLoader
read, written = (multiprocessing.get_context("fork").Event() for _ in range(2))
def load(indexes):
    fs = fsspec.filesystem("kvd")
    if indexes == [1]:
        read.wait()
        fs.open({path!r}, "wb").write(b"fragment")
        written.set()
batches = iter(DataLoader([0, 1], num_workers=1, collate_fn=load, multiprocessing_context="fork"))
next(batches)
read.set()
written.wait()
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.returncode == 1 and "the process fails: discarded" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


LOAD = "list(DataLoader([0], num_workers=1, collate_fn=save, multiprocessing_context={!r}))"
KEEPS_RUNNING = {
    "forked loader": LOAD.format("fork") + "; print('continued', flush=True)",
    "spawned loader": LOAD.format("spawn") + "; print('continued', flush=True)",
    "rank": "spawn(save_and_continue)",
    "daemonic rank": "spawn(save_and_continue, daemon=True)",
}


@pytest.mark.parametrize("name", KEEPS_RUNNING)
def test_training_continues_during_the_upload(job, writable_s3, in_bucket, name):
    imports = "from torch.utils.data import DataLoader; from torch.multiprocessing import spawn; "
    with job(imports + KEEPS_RUNNING[name], Failure="unavailable") as process:
        assert process.stdout.readline() == "continued\n", process.stderr.read()
        test_exit.await_progress(process)
        writable_s3.set_faults()
        assert process.wait() == 0, process.stderr.read()
    assert in_bucket("model") == b"weights"


@pytest.mark.parametrize(
    "statement",
    [
        "writer = pq.ParquetWriter(path, table.schema, filesystem=fs); writer.write_table(table)",
        "stream = PyFileSystem(FSSpecHandler(fs)).open_output_stream(path, 'gzip')",
    ],
    ids=["finalizer", "destructor"],
)
def test_wrapper_that_is_collected_after_a_handled_error(fs, path, statement):
    script = f"""
import pyarrow as pa, pyarrow.parquet as pq
from pyarrow.fs import FSSpecHandler, PyFileSystem
def save():
    table = pa.table(dict(x=[1]))
    {statement}
    raise IndexError
try:
    save()
except IndexError:
    pass
"""
    result = run(script, path)
    assert result.returncode == 1 and "never closed" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


def test_file_that_a_persistent_worker_leaves_open(fs, path):
    script = """
from torch.utils.data import DataLoader
kept = []
def save(_):
    kept.append(fs.open(path, "wb"))
options = dict(num_workers=1, persistent_workers=True, multiprocessing_context="fork")
loader = DataLoader([0], collate_fn=save, **options)
list(loader)
"""
    result = run(script, path)
    assert result.returncode == 1 and "never closed" in result.stderr, result.stderr
    assert fs.cat(path) == OLD


READS = {
    "pyarrow": "import pyarrow.parquet as pq; pq.read_table(path, filesystem=fs)",
    "unfinished scan": "import pyarrow.dataset as d; d.dataset([path] * 30, filesystem=fs).head(1)",
    "polars": "import polars; polars.read_parquet(fs.open(path))",
    "duckdb": "import duckdb; duckdb.register_filesystem(fs); "
    "duckdb.read_parquet('kvd://' + path).fetchall()",
    "h5py": "import h5py; file = h5py.File(fs.open(path + '.h5')); file['x'][:]",
}


@pytest.mark.parametrize("library", READS)
def test_read_in_the_last_line(fs, path, library):
    import h5py
    import pyarrow.parquet

    table = pyarrow.table({"x": range(100_000)})
    pyarrow.parquet.write_table(table, path, filesystem=fs, row_group_size=10_000)
    with h5py.File(data := io.BytesIO(), "w") as file:
        file["x"] = range(1000)
    fs.pipe(f"{path}.h5", data.getvalue())
    for _ in range(4):  # most runs would abort if the exit ignored Arrow's threads
        result = run(READS[library], path)
        assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("error", ["ZeroDivisionError", "KeyboardInterrupt"])
def test_crash_with_a_wrapper_that_closes_in_its_finalizer(fs, path, error):
    script = f"""
import pyarrow as pa, pyarrow.parquet as pq
table = pa.table({{"x": [1]}})
writer = pq.ParquetWriter(path, table.schema, filesystem=fs)
writer.write_table(table)
raise {error}
"""
    result = run(script, path)
    assert result.returncode != 0 and error in result.stderr, result.stderr
    assert fs.cat(path) == OLD
