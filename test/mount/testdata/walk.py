"""Counts the files in argv[1] with os.walk, which ignores errors.

Pauses halfway through the directory "wide" until it gets a line of input. A timer interrupts all waits.
"""

import os
import signal
import sys

signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
scandir = os.scandir


class PausingScandir:
    def __init__(self, path):
        self.entries = scandir(path)
        self.pause_in = 100 if path.endswith("wide") else -1

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.entries.close()

    def __iter__(self):
        return self

    def __next__(self):
        self.pause_in -= 1
        if self.pause_in == 0:
            print("paused", flush=True)
            sys.stdin.readline()
        return next(self.entries)


os.scandir = PausingScandir
os.chdir(sys.argv[1])
paths = [os.path.join(top, name) for top, _, names in os.walk(".") for name in names]
signal.setitimer(signal.ITIMER_REAL, 0)
print(len(paths), len(set(paths)), flush=True)
