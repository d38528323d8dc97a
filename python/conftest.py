"""What all suites share: an isolated environment, test shards, and skips that count as failures."""

import atexit
import os
import shutil
import tempfile
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

VARIABLES = Path(__file__).parent.parent / "test/framework/testenv/variables.txt"
FAIL_ON_SKIP = bool(os.environ.get("KVD_FAIL_ON_SKIP"))  # fixtures remove the variable later


def isolate_environment():
    """Hide the caller's cluster, credentials and home, as package testenv does for Go."""
    lines = VARIABLES.read_text().splitlines()
    patterns = [word for line in lines for word in line.partition("#")[0].split()]
    for name in list(os.environ):
        matches = [each for each in patterns if fnmatchcase(name, each.removeprefix("!"))]
        if matches and not matches[-1].startswith("!"):
            del os.environ[name]
    home = tempfile.mkdtemp(prefix="kvd-test-home-")
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    os.environ.update(HOME=home, AWS_EC2_METADATA_DISABLED="true", TESTENV_ISOLATED="1")


# Libraries read the environment when they are imported, which is before any fixture runs.
if "TESTENV_ISOLATED" not in os.environ:
    isolate_environment()


def pytest_configure(config):
    """Give each of xdist's workers its own agent, since tests kill that of their process group."""
    if hasattr(config, "workerinput"):
        os.setpgrp()


def pytest_unconfigure():
    """Exit without asking the clusters, which have stopped, about the uploads of fsspec."""
    os.environ["KVD_WAIT_FOR_UPLOADS"] = "0"


def pytest_addoption(parser):
    parser.addoption("--shard", default="1of1", metavar="KofN", help="run one of N test shards")


def pytest_collection_modifyitems(config, items):
    """Divide the tests by the length of their names, as the Makefile does for Go."""
    shard, count = map(int, config.getoption("shard").split("of"))
    others = [item for item in items if len(item.name) % count != shard % count]
    config.hook.pytest_deselected(items=others)
    items[:] = [item for item in items if item not in others]


def fail_if_skipped(report):
    is_expected_failure = hasattr(report, "wasxfail")  # pytest reports these as skipped too
    if FAIL_ON_SKIP and report.skipped and not is_expected_failure:
        _, _, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{reason}\nThe full tier may skip only tests that are marked `hardware`."


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    report = yield
    if not item.get_closest_marker("hardware"):
        fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    """Catch a module that skips itself, as with pytest.importorskip."""
    report = yield
    fail_if_skipped(report)
    return report
