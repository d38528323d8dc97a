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
REPOSITORY = Path(__file__).resolve().parent.parent
BUILDINFO = "internal/base/buildinfo"
GO = os.environ.get("GO", "go")


def check_tools() -> None:
    if sys.platform != "linux":
        sys.exit("the kvd package requires Linux")
    if not (REPOSITORY / "go.mod").exists():
        sys.exit("kvd must be built in a clone of its repository: pip wheel ./python")
    if not shutil.which(GO):
        sys.exit("building kvd requires Go (https://go.dev/dl); installing a wheel does not")


def source_commit() -> str:
    """Return the commit as the Makefile names it, or "" if git cannot tell."""
    command = ["git", "describe", "--always", "--abbrev=12", "--dirty=.dirty", "--exclude=*"]
    try:
        found = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    except FileNotFoundError:
        return ""
    return found.stdout.strip()


def package_version() -> str:
    """Return the version of `make release`, or else the version's number and the commit.

    Without the commit, pip would take another commit of that number for the installed one.
    """
    if release := os.environ.get("RELEASE_VERSION"):
        return release
    check_tools()
    number = (REPOSITORY / BUILDINFO / "VERSION").read_text().strip()
    commit = source_commit()
    return f"{number}+g{commit}" if commit else number


def platform_tag(programs, goarch):
    """Return the wheel tag for programs that need no library but glibc (PEP 600)."""
    needed = re.findall(rb"\0GLIBC_2\.(\d+)", b"".join(p.read_bytes() for p in programs))
    oldest_for_all_machines = 17
    minor = max([oldest_for_all_machines, *map(int, needed)])
    machine = {"amd64": "x86_64", "arm64": "aarch64"}.get(goarch, goarch)
    return f"manylinux_2_{minor}_{machine}"


class AgentHook(BuildHookInterface):
    def initialize(self, version, build_data):
        check_tools()
        own_flags = subprocess.check_output([GO, "env", "GOFLAGS"], text=True).strip()
        env = {**os.environ, "GOFLAGS": f"{own_flags} {GOFLAGS}"}

        def run(*command):
            return subprocess.check_output(command, cwd=REPOSITORY, env=env)

        # A wheel may be for another architecture, so its programs stay out of the source tree.
        self.scratch = tempfile.TemporaryDirectory()
        editable = version == "editable"
        out = Path(self.root, "src/kvd") if editable else Path(self.scratch.name)
        notices = Path(self.scratch.name, "NOTICES")
        packages = [f"./cmd/{program}" for program in PROGRAMS]
        ldflags = f"-ldflags=-s -w -X github.com/kvd-io/kvd/{BUILDINFO}.commit={source_commit()}"
        run(GO, "build", "-buildvcs=false", ldflags, "-o", out, *packages)
        notices.write_bytes(run("internal/tools/notices.sh", *packages))
        goarch = run(GO, "env", "GOARCH").decode().strip()

        if not editable:
            build_data["force_include"].update({str(out / p): f"kvd/{p}" for p in PROGRAMS})
        build_data["extra_metadata"][str(notices)] = "NOTICES"
        build_data["extra_metadata"][str(REPOSITORY / "LICENSE")] = "LICENSE"
        tag = platform_tag([out / program for program in PROGRAMS], goarch)
        build_data.update(pure_python=False, tag=f"py3-none-{tag}")

    def finalize(self, version, build_data, artifact_path):
        self.scratch.cleanup()
