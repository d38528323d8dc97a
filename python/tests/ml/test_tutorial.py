"""Runs the README and the tutorial. That needs root, for FUSE and for namespaces."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import shared_home
import tutorial
from cluster import BIN

# In namespaces of its own, the tutorial has its ports to itself and leaves nothing behind.
ISOLATE = "unshare", "--net", "--pid", "--mount-proc", "--kill-child"
WITH_LOOPBACK = "sh", "-c", 'ip link set lo up && "$@"', "sh"


def run_isolated(script, *flags):
    path = os.pathsep.join(map(str, [BIN, Path(sys.executable).parent, os.environ["PATH"]]))
    command = *ISOLATE, *WITH_LOOPBACK, sys.executable, script.__file__, *flags
    subprocess.run(command, env={**os.environ, "PATH": path}, check=True)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("flags", [[], ["--s3", BIN / "s3test"]], ids=["directory", "bucket"])
def test_tutorial(flags):
    run_isolated(tutorial, *flags)


@pytest.mark.timeout(900)
def test_two_users_on_two_hosts():
    run_isolated(shared_home, "--s3", BIN / "s3test")


@pytest.mark.parametrize(
    ("output", "want"),
    [
        ("warning\nepoch 4: 2000 images, loss 0.5\n", True),
        ("epoch 4: 2500 images, loss 0.123\n", False),
        ("epoch 1: 2000 images, loss 0.123\n", False),
    ],
)
def test_only_what_varies_may_differ(output, want):
    assert tutorial.matches("epoch 4: 2000 images, loss 0.123\n", output) == want
