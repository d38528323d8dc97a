"""Imitates a training job with the dataset and the checkpoints in the two given directories.

Each step reads and checks the whole dataset, and saves a checkpoint unless /tmp/pause exists. Any
error is fatal. After SIGTERM, or once /tmp/stop exists, it saves the checkpoint "last" and exits.
"""

import itertools
import os
import signal
import socket
import sys
import time
from pathlib import Path

SAMPLES = 32
SAMPLE_BYTES = 64 << 10
CHECKPOINT_BYTES = 1280 << 10  # large enough to be stored in pieces


def contents(name, size):
    return (name.encode() * size)[:size]


def check(name, fd):
    assert os.pread(fd, 2 * SAMPLE_BYTES, 0) == contents(name, SAMPLE_BYTES), name
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # makes the next read reach the mount


def save(name):
    key = f"{socket.gethostname()}/{name}"
    path = Path(sys.argv[2], key)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(contents(key, CHECKPOINT_BYTES))
    print("saved", key, flush=True)


stop = Path("/tmp/stop")
signal.signal(signal.SIGTERM, lambda *_: stop.touch())
# The working directory and an open file must survive whatever happens to the mount.
os.chdir(sys.argv[1])
kept = os.open("00", os.O_RDONLY)
for step in itertools.count():
    names = sorted(os.listdir())
    assert names == [f"{i:02}" for i in range(SAMPLES)], names
    check("00", kept)
    for name in names:
        with open(name, "rb") as sample:
            check(name, sample.fileno())
    if stop.exists():
        break
    if Path("/tmp/pause").exists():
        print("paused", flush=True)
    else:
        save(step)
    time.sleep(2)
save("last")
