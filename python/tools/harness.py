"""What the benchmarks share. Their results have the format of Report in bench/internal/harness."""

import json
import mmap
import os
import platform
import re
import statistics
import subprocess
import time
from pathlib import Path

# A bucket like LikeS3 in bench/internal/harness.
LIKE_S3 = {"Latency": 30_000_000, "BytesPerSecond": 90_000_000}


def alternate(measurements, rounds):
    """Return each measurement's results, without those of a first round that warms up."""
    results = {name: [] for name in measurements}
    order = list(measurements)
    for _ in range(1 + rounds):
        for name in order:
            results[name].append(measurements[name]())
        order.reverse()
    return {name: values[1:] for name, values in results.items()}


def prepare_memory(size):
    """Use and free as much memory as a load of `size` bytes needs.

    A virtual machine may return free memory to its host. The next use then costs more than the
    load, and that would hit whichever system happens to get those pages.
    """
    with mmap.mmap(-1, 2 * size, mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory[:: mmap.PAGESIZE] = bytes(len(range(0, len(memory), mmap.PAGESIZE)))


def result(task, system, unit, *rounds):
    return {"task": task, "system": system, "unit": unit, "rounds": rounds}


def source_commit():
    """Return the commit of the working tree, like sourceCommit in bench/internal/harness."""

    def git(*args):
        root = Path(__file__).parents[2]
        return subprocess.check_output(["git", *args], cwd=root, text=True).strip()

    try:
        changes = git("status", "--porcelain", "--untracked-files=no", ":!docs", ":!README.md")
        return git("rev-parse", "--short=12", "HEAD") + ("+dirty" if changes else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def describe_run():
    """Return the fields of a report that say when, on what code and where it was measured."""
    cpu = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "commit": source_commit(),
        "machine": {
            "cpu": cpu[1] if cpu else "unknown",
            "cores": len(os.sched_getaffinity(0)),
            "os": platform.freedesktop_os_release()["PRETTY_NAME"],
        },
    }


def write_report(report, path):
    """Print the medians, and store the whole report if there is a path."""
    for r in report["results"]:
        print(f"{r['task']:52} {r['system']:20} {statistics.median(r['rounds']):10.2f} {r['unit']}")
    if path:
        path.write_text(json.dumps(report, indent=2) + "\n")
