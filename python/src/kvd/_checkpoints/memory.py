"""How much more memory this process can use before the kernel kills one to make room."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")
# For each kind of line in /proc/self/cgroup: the directory of the hierarchy, the files with the
# limit and the usage, and the prefix of the statistics that include the groups below.
_VERSIONS = {
    "": ("", "memory.max", "memory.current", ""),
    "memory": ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}


def available() -> int:
    """Return the bytes that are free or only cache files, in the host and in our control groups."""
    host = _read_numbers(Path("/proc/meminfo"))["MemAvailable:"] << 10
    return min([host, *_left_in_groups()])


def _left_in_groups() -> Iterator[int]:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers not in _VERSIONS:
            continue
        hierarchy, limit_file, usage_file, prefix = _VERSIONS[controllers]
        own = Path(path.lstrip("/"))
        for group in own, *own.parents:
            directory = _CGROUPS / hierarchy / group
            # A container sees only its own groups, and a group without a limit has "max".
            with contextlib.suppress(OSError, ValueError, KeyError):
                limit = int((directory / limit_file).read_text())
                usage = int((directory / usage_file).read_text())
                statistics = _read_numbers(directory / "memory.stat")
                cache = statistics[f"{prefix}inactive_file"] + statistics[f"{prefix}active_file"]
                yield limit - usage + cache


def _read_numbers(path: Path) -> dict[str, int]:
    lines = map(str.split, path.read_text().splitlines())
    return {name: int(number) for name, number, *_ in lines}
