"""Follows the tutorial and the guides that build on it, with the programs on PATH.

It saves each block that is marked `<!-- file: NAME -->`, and runs the commands of each `console`
block. The lines that a guide shows must appear in a command's output, in order, except for
what differs between runs.
"""

import argparse
import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
GUIDES = ROOT / "docs/using"
PAGES = "tutorial.md", "datasets.md", "checkpoints.md", "mount.md"
BLOCK = re.compile(r"^(?:<!-- ([^\n]*) -->\n)?```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SET_BUCKET = "export BUCKET=file://$PWD/bucket"
# Omissions, revision IDs, losses, sizes, and what is left for a flush to upload.
VARIES = re.compile(r"\s*\.\.\.|\b[0-9a-f]{16}\b|(?<=loss )[\d.]+|\d+(?= KiB)|flushed .*")
TIMEOUT_SECONDS = 180
NEEDS_CLUSTER = "test: needs a cluster"
NEEDS_FUSE = "test: needs FUSE"


def steps(block):
    """Yield each command of a console block with the output that it shows."""
    for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        command, _, shown = step.partition("\n")
        yield command, shown


def matches(shown, output):
    literals = (r"\s+".join(map(re.escape, part.split())) for part in VARIES.split(shown))
    return re.search(r".*?".join(literals), output, re.DOTALL) is not None


class Terminal:
    """A reader's shell, which keeps the effects of `cd` and `export` between commands.

    Args:
        prompt: Tells the terminals apart in the log.
        login: A command that runs its arguments as the reader, on the reader's host.
    """

    def __init__(self, prompt="", login=()):
        self._prompt = prompt
        self._login = login
        self._preamble = ["cd"]

    def start(self, command, log=None, stdin=subprocess.DEVNULL):
        """Start a command that writes to the file `log`, or else to this program's output."""
        print(f"{self._prompt}$ {command}", flush=True)
        script = "\n".join(["set -e", *self._preamble, command])
        arguments = [*self._login, "bash", "-c", script]
        return subprocess.Popen(arguments, stdin=stdin, stdout=log, stderr=subprocess.STDOUT)

    def run(self, command, shown="", stdin=""):
        """Run a command that must succeed and print `shown`, and return its output."""
        with tempfile.NamedTemporaryFile() as log:
            process = self.start(command, log, subprocess.PIPE)
            process.communicate(stdin.encode(), TIMEOUT_SECONDS)
            output = Path(log.name).read_text()
        print(output, end="", flush=True)
        if process.returncode != 0 or not matches(shown, output):
            sys.exit(f"the command exited with status {process.returncode}; expected:\n{shown}")
        if command.startswith(("cd ", "export ")):
            self._preamble.append(command)
        return output

    @contextlib.contextmanager
    def in_background(self, command, shown):
        """Run a command during the block, which begins once it has printed `shown`."""
        with tempfile.NamedTemporaryFile() as log:
            process = self.start(f"exec {command}", log)
            try:
                deadline = time.monotonic() + TIMEOUT_SECONDS
                while not matches(shown, output := Path(log.name).read_text()):
                    if process.poll() is not None or time.monotonic() > deadline:
                        sys.exit(f"{output}\nexpected:\n{shown}")
                    time.sleep(0.05)
                print(output, end="", flush=True)
                yield
            finally:
                process.send_signal(signal.SIGINT)
                process.wait(TIMEOUT_SECONDS)
            if process.returncode != 0:
                sys.exit(f"{command} did not stop cleanly:\n{Path(log.name).read_text()}")


class Bucket:
    """An empty bucket of the S3 service that the AWS variables name."""

    NAME = "my-bucket"

    def __init__(self, name):
        import boto3  # a run without a bucket needs only what the README installs
        from botocore.config import Config

        self.name = name
        self._s3 = boto3.client("s3", config=Config(request_checksum_calculation="when_required"))
        self._copied = set()

    @classmethod
    def serve(cls, stack, program, host="127.0.0.1"):
        """Start s3test, and make it the service of the programs that are started later."""
        command = [program, "-writable", "-bucket", cls.NAME, "-listen", f"{host}:0"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        server = stack.enter_context(subprocess.Popen(command, **pipes))
        os.environ.update(
            AWS_ENDPOINT_URL=server.stdout.readline().strip(),
            AWS_REGION="us-east-2",
            AWS_ACCESS_KEY_ID="tutorial",
            AWS_SECRET_ACCESS_KEY="tutorial",
        )
        return cls(cls.NAME)

    def sync(self, directory):
        """Upload new data and download the checkpoints, as a user would with `aws s3 sync`."""
        patterns = "hello.txt", "shapes/**/*.png", "packed/*.tar"
        data = {path for pattern in patterns for path in directory.glob(pattern)}
        for path in data - self._copied:
            self.put(str(path.relative_to(directory)), path.read_bytes())
            self._copied.add(path)
        listing = self._s3.list_objects_v2(Bucket=self.name, Prefix="runs/")
        for item in listing.get("Contents", []):
            path = directory / item["Key"]
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(self.get(item["Key"]))

    def put(self, key, data):
        self._s3.put_object(Bucket=self.name, Key=key, Body=data)

    def get(self, key):
        return self._s3.get_object(Bucket=self.name, Key=key)["Body"].read()


def blocks(*pages):
    """Return the marker, language and text of each code block of some guides."""
    return [block for page in pages for block in BLOCK.findall((GUIDES / page).read_text())]


def tutorial_steps(fuse=True):
    """Return the arguments of Terminal.run for each step that needs no cluster."""
    omitted = {NEEDS_CLUSTER} if fuse else {NEEDS_CLUSTER, NEEDS_FUSE}
    found = []
    for marker, language, block in blocks(*PAGES):
        if marker.startswith("file: "):
            found.append((f"cat >{marker.removeprefix('file: ')}", "", block))
        elif language == "console" and marker not in omitted:
            found += [(command, shown, "") for command, shown in steps(block)]
    # Otherwise a change of the tutorial's form could leave nothing to run, or no use for --s3.
    if not any(command == SET_BUCKET for command, _, _ in found):
        sys.exit(f"the tutorial lacks the command {SET_BUCKET}")
    return found


def continue_on_cluster(terminal):
    """Start a cluster, and run the steps that need one."""
    session = "".join(block for marker, _, block in blocks(*PAGES) if marker == NEEDS_CLUSTER)
    if not session:
        sys.exit(f"no block has the marker {NEEDS_CLUSTER!r}")
    export = "export KVD_ENDPOINTS=127.0.0.1:7400"
    with terminal.in_background("kvd dev --nodes 1 --memory 512MiB", export):
        terminal.run(export)
        for command, shown in steps(session):
            terminal.run(command, shown)


def forget_settings():
    """Remove the variables that a new user would not have."""
    for name in list(os.environ):
        if name.startswith(("KVD_", "AWS_", "XDG_")) or name.upper().endswith("_PROXY"):
            del os.environ[name]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--s3", metavar="PROGRAM", help="use a bucket served by this s3test")
    parser.add_argument("--bucket", help="use this empty bucket, and keep the AWS variables")
    parser.add_argument("--no-fuse", action="store_true", help="skip the steps that need FUSE")
    args = parser.parse_args()
    aws_settings = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
    forget_settings()
    with contextlib.ExitStack() as stack:
        # The cache's process may still be writing there.
        scratch = tempfile.TemporaryDirectory(prefix="kvd-", ignore_cleanup_errors=True)
        home = stack.enter_context(scratch)
        os.environ.update(HOME=home, KVD_CACHE_DIR=home)
        bucket = None
        if args.bucket:
            os.environ.update(aws_settings)
            bucket = Bucket(args.bucket)
        elif args.s3:
            bucket = Bucket.serve(stack, args.s3)
        terminal = Terminal()
        for command, shown, stdin in tutorial_steps(fuse=not args.no_fuse):
            if bucket:
                bucket.sync(Path(home, "kvd-tutorial/bucket"))
                command = command.replace(SET_BUCKET, f"export BUCKET=s3://{bucket.name}")
            terminal.run(command, shown, stdin)
        continue_on_cluster(terminal)


if __name__ == "__main__":
    main()
