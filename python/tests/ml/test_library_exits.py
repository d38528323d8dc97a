"""The tests of test_exit.py and test_failed_saves.py that need PyTorch or pyarrow."""

import pytest
import test_exit
import test_failed_saves
from test_failed_saves import OLD, run

job = test_exit.job
fs = test_failed_saves.fs
path = test_failed_saves.path


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_loader_worker_does_not_wait(job, method):
    statement = (
        "from torch.utils.data import DataLoader; "
        f"list(DataLoader([0], num_workers=1, collate_fn=save, multiprocessing_context={method!r}))"
    )
    with job(statement, Failure="unavailable") as process:
        errors = process.stderr.read()
        assert process.wait() == 0, errors
    assert "waiting for the uploads" not in errors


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
