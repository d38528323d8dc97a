"""The version that a wheel gets from the build."""

import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from packaging.specifiers import Specifier
from packaging.version import Version


@pytest.fixture
def package_version(tmp_path, monkeypatch):
    """Return the build's function for a source tree of version 1.2.3 in tmp_path."""
    monkeypatch.delenv("RELEASE_VERSION", raising=False)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    (tmp_path / "go.mod").touch()
    (tmp_path / "internal/base/buildinfo").mkdir(parents=True)
    (tmp_path / "internal/base/buildinfo/VERSION").write_text("1.2.3\n")
    (tmp_path / "python").mkdir()
    script = shutil.copy(Path(__file__).parents[1] / "hatch_build.py", tmp_path / "python")
    hooks = {"hatchling.builders.hooks.plugin.interface": mock.Mock(BuildHookInterface=object)}
    with mock.patch.dict(sys.modules, hooks):  # only a build has hatchling
        return runpy.run_path(script)["package_version"]


def test_commits_share_the_number_but_not_the_version(package_version, tmp_path):
    def git(*args):
        user = "-c", "user.name=test", "-c", "user.email=test@example.com"
        return subprocess.check_output(["git", *user, *args], cwd=tmp_path, text=True).strip()

    git("init", "--quiet")
    git("add", "--all")
    git("commit", "--message=first")
    versions = [package_version()]
    assert versions == [f"1.2.3+g{git('rev-parse', 'HEAD')[:12]}"]

    git("tag", "--annotate", "--message=an earlier version", "v1.0.0")
    assert package_version() == versions[0]
    (tmp_path / "go.mod").write_text("changed")
    versions.append(package_version())
    git("commit", "--all", "--message=second")
    versions.append(package_version())
    assert len(set(map(Version, versions))) == 3
    assert all(version in Specifier("==1.2.3") for version in versions)


def test_source_without_history_has_the_number(package_version, monkeypatch):
    assert package_version() == "1.2.3"
    monkeypatch.setattr("subprocess.run", mock.Mock(side_effect=FileNotFoundError("git")))
    assert package_version() == "1.2.3"


def test_release_names_the_version(package_version, monkeypatch):
    monkeypatch.setenv("RELEASE_VERSION", "1.2.3+gabc")
    assert package_version() == "1.2.3+gabc"
