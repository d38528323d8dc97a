"""Sets the wheel's version, and compiles the Go agent into it."""

import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


def package_version():
    """Return the version of `make release`, in which what git adds to a tag is a local version."""
    release = os.environ.get("RELEASE_VERSION", "0.0.0")
    return re.sub(r"-(?=\d+-g|g|dirty)", "+", release, count=1)


class AgentHook(BuildHookInterface):
    def initialize(self, version, build_data):
        repository = Path(self.root).parent
        go = os.environ.get("GO", "go")
        if sys.platform != "linux":
            sys.exit("the kvd package requires Linux")
        if not (repository / "go.mod").exists():
            sys.exit("kvd must be built in a clone of its repository: pip wheel ./python")
        if not shutil.which(go):
            sys.exit("building kvd requires Go (https://go.dev/dl); installing a wheel does not")

        agent = "src/kvd/kvd-agent"
        flags = ["-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", Path(self.root, agent)]
        subprocess.run([repository / "rdma/verbs/ibv/probe.sh"], check=True)
        subprocess.run([go, "build", *flags, "./cmd/kvd-agent"], cwd=repository, check=True)
        build_data["artifacts"].append(agent)
        build_data.update(pure_python=False, tag=f"py3-none-linux_{platform.machine()}")
