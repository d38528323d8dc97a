"""systemd-tmpfiles deletes the old files of a job that has run for many days."""

import os
import re
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import kvd
from cluster import BIN, eventually


def clean(directory):
    """Clean a directory as if all of its files were old."""
    rule = f"e {directory} - - - 0\n"
    subprocess.run(["systemd-tmpfiles", "--clean", "-"], input=rule, text=True, check=True)


def cache_pids():
    status = subprocess.check_output([BIN / "kvd", "status"], text=True)
    return [int(pid) for pid in re.findall(r"process (\d+), limited", status)]


def hold_a_lock(key):
    litter = Path(tempfile.gettempdir(), "litter")
    litter.touch()
    with kvd.Client() as client, client.lock(key) as lock:
        agent = client.stats().agent_pid
        clean(tempfile.gettempdir())
        assert not litter.exists()
        with client.open(f"{key}/file", "wb") as file, ThreadPoolExecutor() as threads:
            file.write(b"data")  # occupies the idle connection, so that the put needs a new one
            threads.submit(client.put, f"{key}/value", b"value").result()
        assert client.stats().agent_pid == agent
        assert not lock.lost


def test_job_keeps_its_lock(tmp_path, key):
    job = subprocess.run(
        [sys.executable, __file__, key],
        env={**os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert job.returncode == 0


def test_local_cache_keeps_running(no_cluster, origin, key, write):
    write({"file": b"data"})
    with kvd.Client(f"file://{origin}/{key}") as client:
        assert client.get("file") == b"data"
        (before,) = cache_pids()
        clean(os.environ["KVD_CACHE_DIR"])
        assert cache_pids() == [before]
        assert client.get("file") == b"data"


def test_stopped_local_cache_keeps_its_tags(no_cluster, origin, key, write):
    url = f"file://{origin}/{key}"
    write({"file": b"data"})
    subprocess.run([BIN / "kvctl", "tag", url, "v1"], check=True)
    for stop in signal.SIGKILL, signal.SIGTERM:
        (pid,) = cache_pids()
        os.kill(pid, stop)
        eventually(lambda: "not running" in subprocess.getoutput(f"{BIN}/kvd status"))
        clean(os.environ["KVD_CACHE_DIR"])
        get = [BIN / "kvctl", "get", f"{url}/file", "--revision", "v1"]
        assert subprocess.check_output(get) == b"data"


if __name__ == "__main__":
    hold_a_lock(sys.argv[1])
