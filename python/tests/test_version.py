"""The version that a wheel gets from the build."""

import runpy
import sys
from pathlib import Path
from unittest import mock

from packaging.version import Version


def test_versions_keep_their_order():
    hooks = {"hatchling.builders.hooks.plugin.interface": mock.Mock(BuildHookInterface=object)}
    with mock.patch.dict(sys.modules, hooks):  # only a build has hatchling
        build = runpy.run_path(str(Path(__file__).parents[1] / "hatch_build.py"))
    expected = {
        "v0.0.0-20270105160400-3f2c92fbbd5d": "0.0.0.dev20270105160400+g3f2c92fbbd5d",
        "dev": "0+dev",
        "0.0.0-g3f2c92fb": "0.0.0+g3f2c92fb",
        "v0.1.0-rc.1": "0.1.0rc1",
        "v0.1.0-rc.1.0.20270106000000-abcdef": "0.1.0rc1.post0.dev20270106000000+gabcdef",
        "v0.1.0": "0.1.0",
        "v0.1.0+dirty": "0.1.0+dirty",
        "v0.1.1-0.20270107000000-0123456789ab+dirty": "0.1.1.dev20270107000000+g0123456789ab.dirty",
    }
    versions = [Version(build["python_version"](version)) for version in expected]
    assert list(map(str, versions)) == list(expected.values())
    assert versions == sorted(versions)
