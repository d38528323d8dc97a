"""Reads random samples of a file, and prints their hash. Usage: samples.py FILE HOW SIZE COUNT"""

import hashlib
import mmap
import random
import sys

path, how = sys.argv[1:3]
size, count = map(int, sys.argv[3:])
file = open(path, "rb", buffering=-1 if how == "buffered" else 0)  # noqa: SIM115
memory = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
if how == "advised":
    memory.madvise(mmap.MADV_RANDOM)
reader = memory if how in ("mapped", "advised") else file

digest = hashlib.sha256()
for sample in random.Random(1).sample(range(len(memory) // size), count):
    reader.seek(sample * size)
    digest.update(reader.read(size))
print(digest.hexdigest())
