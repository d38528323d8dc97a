"""Sets the wheel's version, and compiles the Go programs into it."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PROGRAMS = ["kvd-agent", "kvd"]  # the second serves URLs if there is no cluster
# These are the Makefile's flags, so that neither compiles again what the other has.
GOFLAGS = "-trimpath -tags=pebblegozstd"


def package_version():
    """Return the version of `make release`, in which what git adds to a tag is a local version."""
    release = os.environ.get("RELEASE_VERSION", "0.0.0")
    return re.sub(r"-(?=\d+-g|g|dirty)", "+", release, count=1)


def platform_tag(programs, goarch):
    """Return the wheel tag for programs that need no library but glibc (PEP 600)."""
    needed = re.findall(rb"\0GLIBC_2\.(\d+)", b"".join(p.read_bytes() for p in programs))
    oldest_for_all_machines = 17
    minor = max([oldest_for_all_machines, *map(int, needed)])
    machine = {"amd64": "x86_64", "arm64": "aarch64"}.get(goarch, goarch)
    return f"manylinux_2_{minor}_{machine}"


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

        own_flags = subprocess.check_output([go, "env", "GOFLAGS"], text=True).strip()
        env = {**os.environ, "GOFLAGS": f"{own_flags} {GOFLAGS}"}

        def run(*command):
            return subprocess.check_output(command, cwd=repository, env=env)

        # A wheel may be for another architecture, so its programs stay out of the source tree.
        self.scratch = tempfile.TemporaryDirectory()
        editable = version == "editable"
        out = Path(self.root, "src/kvd") if editable else Path(self.scratch.name)
        notices = Path(self.scratch.name, "NOTICES")
        packages = [f"./cmd/{program}" for program in PROGRAMS]
        ldflags = f"-ldflags=-s -w -X main.version={os.environ.get('RELEASE_VERSION', 'dev')}"
        run(go, "build", "-buildvcs=false", ldflags, "-o", out, *packages)
        notices.write_bytes(run("internal/tools/notices.sh", *packages))
        goarch = run(go, "env", "GOARCH").decode().strip()

        if not editable:
            build_data["force_include"].update({str(out / p): f"kvd/{p}" for p in PROGRAMS})
        build_data["extra_metadata"][str(notices)] = "NOTICES"
        build_data["extra_metadata"][str(repository / "LICENSE")] = "LICENSE"
        tag = platform_tag([out / program for program in PROGRAMS], goarch)
        build_data.update(pure_python=False, tag=f"py3-none-{tag}")

    def finalize(self, version, build_data, artifact_path):
        self.scratch.cleanup()
