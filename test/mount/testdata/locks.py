"""Use the locks of unmodified libraries on several hosts.

Usage: locks.py PROGRAM MOUNT..., where the mounts show the same directory.
Prints the program's result.
"""

import errno
import fcntl
import multiprocessing
import os
import sqlite3
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path

ROUNDS = 10


def on_each(mounts, function):
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(len(mounts), timeout=120)

    def run(mount):
        barrier.wait()
        function(mount)

    hosts = [context.Process(target=run, args=(mount,)) for mount in mounts]
    for host in hosts:
        host.start()
    for host in hosts:
        host.join()
    assert [host.exitcode for host in hosts] == [0] * len(hosts)


def counter(*mounts, kind="FileLock"):
    """Each host adds 1 to a counter ten times, under a lock file."""
    import filelock

    def add(mount):
        path = mount / "counter"
        for _ in range(ROUNDS):
            with getattr(filelock, kind)(mount / "counter.lock"):
                path.write_text(str(int(path.read_text()) + 1 if path.exists() else 1))

    on_each(mounts, add)
    return (mounts[0] / "counter").read_text()


def soft_counter(*mounts):
    """Like counter, but the lock is the existence of the file."""
    return counter(*mounts, kind="SoftFileLock")


def database(*mounts):
    """Each host adds 1 to a row of SQLite ten times, with the default timeout."""

    def add(mount):
        with closing(sqlite3.connect(mount / "db", isolation_level=None)) as db:
            for _ in range(ROUNDS):
                db.execute("UPDATE counter SET n = n + 1")

    with closing(sqlite3.connect(mounts[0] / "db")) as db:
        db.executescript("CREATE TABLE counter(n); INSERT INTO counter VALUES (0)")
        on_each(mounts, add)
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return db.execute("SELECT n FROM counter").fetchone()[0]


def transactions(mount):
    """One host runs 50 transactions in each of SQLite's two main journal modes."""
    rows = 0
    for mode in "DELETE", "WAL":
        with closing(sqlite3.connect(mount / mode, isolation_level=None)) as db:
            db.executescript(f"PRAGMA journal_mode={mode}; CREATE TABLE t(n)")
            for i in range(50):
                db.execute("INSERT INTO t VALUES (?)", (i,))
        with closing(sqlite3.connect(mount / mode)) as db:
            rows += db.execute("SELECT count(*) FROM t").fetchone()[0]
    return rows


def hdf5(*mounts):
    """All hosts read a file as soon as one has written it. HDF5 does not wait for its locks."""
    import h5py

    with h5py.File(mounts[0] / "data.h5", "w") as file:
        file["x"] = [1, 2, 3]
    files = [h5py.File(mount / "data.h5") for mount in reversed(mounts)]
    return sum(file["x"][:].sum() for file in files)


def refused(mount):
    """filelock raises at once if the file system has no locks, although it has no timeout."""
    import filelock

    try:
        with filelock.FileLock(mount / "lock"):
            return "locked"
    except OSError as error:
        return errno.errorcode[error.errno]


def timings(mount):
    """Return lines with the name of an operation and its median time in milliseconds."""
    import filelock

    rounds = 11
    files = [open(mount / str(i), "w") for i in range(rounds)]  # noqa: SIM115
    for file in files:
        os.fsync(file)
    db = sqlite3.connect(mount / "db", isolation_level=None)
    db.execute("CREATE TABLE t(n)")

    def lock(i):
        fcntl.flock(files[i], fcntl.LOCK_EX)
        fcntl.flock(files[i], fcntl.LOCK_UN)

    def write_under_filelock(i):
        with filelock.FileLock(mount / "data.lock"):
            (mount / "data").write_text(str(i))

    operations = {
        "first-lock": lock,
        "next-lock": lambda _: lock(0),
        "filelock": write_under_filelock,
        "insert": lambda i: db.execute("INSERT INTO t VALUES (?)", (i,)),
        "select": lambda _: db.execute("SELECT count(*) FROM t").fetchall(),
    }
    lines = []
    for name, operation in operations.items():
        times = []
        for i in range(rounds):
            began = time.perf_counter()
            operation(i)
            times.append(time.perf_counter() - began)
        lines.append(f"{name} {statistics.median(times) * 1000}\n")
    return "".join(lines)


if __name__ == "__main__":
    print(globals()[sys.argv[1]](*map(Path, sys.argv[2:])), end="")
