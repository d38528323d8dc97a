"""Reads the working directory in every way, and compares it with the directory in argv[1].

Prints a line after each round, and ends when its input is closed.
"""

import mmap
import os
import random
import select
import sys


def expected(name):
    with open(os.path.join(sys.argv[1], name), "rb") as f:
        return f.read()


def check(fd, want, offset, size):
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(fd, size, offset) == want[offset : offset + size]


names = sorted(os.listdir(sys.argv[1]))
large = expected("large")
mapped = expected("mapped")
held = os.open("large", os.O_RDONLY)
inode = os.fstat(held).st_ino
mapped_fd = os.open("mapped", os.O_RDONLY)
mapping = mmap.mmap(mapped_fd, 0, prot=mmap.PROT_READ)
cwd = os.getcwd()
rng = random.Random(1)

while not select.select([sys.stdin], [], [], 0)[0]:
    offset = rng.randrange(len(large))
    check(held, large, offset, 200_000)

    mapping.madvise(mmap.MADV_DONTNEED)
    os.posix_fadvise(mapped_fd, 0, 0, os.POSIX_FADV_DONTNEED)
    offset = rng.randrange(len(mapped))
    assert mapping[offset : offset + 100_000] == mapped[offset : offset + 100_000]

    for name in rng.sample(names, 3):
        fd = os.open(name, os.O_RDONLY)
        check(fd, expected(name), 0, 10_000)
        os.close(fd)
    assert sorted(os.listdir(".")) == names
    assert os.stat("large").st_ino == inode
    assert os.getcwd() == cwd
    print("round", flush=True)
