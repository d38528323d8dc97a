"""Follows docs/guides/tutorial.md in an empty directory, with the programs on PATH.

It saves each block that is marked `<!-- file: NAME -->`, and runs the commands of each `console`
block. The lines that the tutorial shows must appear in a command's output, in order, except for
what differs between runs. The tutorial uses fixed ports, so run this in a network namespace.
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
from urllib.request import Request, urlopen

TUTORIAL = Path(__file__).resolve().parents[2] / "docs/guides/tutorial.md"
BLOCK = re.compile(r"^(?:<!-- ([^\n]*) -->\n)?```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
SET_BUCKET = "export BUCKET=file://$PWD/bucket\n"
# Omissions, revision IDs, losses, sizes and the reader's home directory.
VARIES = re.compile(r"\s*\.\.\.|\b[0-9a-f]{16}\b|(?<=loss )[\d.]+|\d+(?= KiB)|/home/ada")
TIMEOUT_SECONDS = 180


def steps(block):
    """Yield each command of a console block with the output that it shows."""
    for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        command, _, shown = step.partition("\n")
        yield command, shown


def matches(shown, output):
    literals = (r"\s+".join(map(re.escape, part.split())) for part in VARIES.split(shown))
    return re.search(r".*?".join(literals), output, re.DOTALL) is not None


def start(command, log):
    print(f"$ {command}", flush=True)
    return subprocess.Popen(["bash", "-c", command], stdout=log, stderr=subprocess.STDOUT)


def run(command, shown):
    with tempfile.NamedTemporaryFile() as log:
        status = start(command, log).wait(TIMEOUT_SECONDS)
        output = Path(log.name).read_text()
    print(output, end="", flush=True)
    if status != 0 or not matches(shown, output):
        sys.exit(f"the command exited with status {status}; the tutorial shows:\n{shown}")


@contextlib.contextmanager
def in_background(command, shown):
    """Run a command for the duration of the block, which begins once it has printed `shown`."""
    with tempfile.NamedTemporaryFile() as log:
        process = start(f"exec {command}", log)
        try:
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while not matches(shown, output := Path(log.name).read_text()):
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"{output}\nthe tutorial shows:\n{shown}")
                time.sleep(0.05)
            print(output, end="", flush=True)
            yield
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(TIMEOUT_SECONDS)
        if process.returncode != 0:
            sys.exit(f"{command} did not stop cleanly:\n{Path(log.name).read_text()}")


class Bucket:
    """An S3 bucket that takes the place of the tutorial's directory."""

    URL = "s3://bucket"

    def __init__(self, stack, program):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        server = stack.enter_context(subprocess.Popen([program, "-writable"], **pipes))
        self._endpoint = server.stdout.readline().strip()
        self._copied = set()
        os.environ.update(
            AWS_ENDPOINT_URL=self._endpoint,
            AWS_REGION="us-east-2",
            AWS_ACCESS_KEY_ID="tutorial",
            AWS_SECRET_ACCESS_KEY="tutorial",
        )

    def sync(self):
        """Upload new images and download the checkpoints, as a user would with `aws s3 sync`."""
        for path in set(Path("bucket/shapes").rglob("*.png")) - self._copied:
            self._request("PUT", path, path.read_bytes())
            self._copied.add(path)
        listing = self._request("GET", "bucket?list-type=2&prefix=runs/").decode()
        for key in re.findall(r"<Key>(.*?)</Key>", listing):
            path = Path("bucket", key)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(self._request("GET", path))

    def _request(self, method, path, body=None):
        with urlopen(Request(f"{self._endpoint}/{path}", body, method=method)) as response:
            return response.read()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--s3", metavar="PROGRAM", help="use a bucket served by this s3test")
    parser.add_argument("--no-fuse", action="store_true", help="skip the steps that need FUSE")
    args = parser.parse_args()
    blocks = BLOCK.findall(TUTORIAL.read_text())
    # Otherwise a change of the tutorial's form could leave nothing to run, or no use for --s3.
    if not any(SET_BUCKET in block for _, _, block in blocks):
        sys.exit(f"{TUTORIAL} has no block with the line {SET_BUCKET}")
    for name in list(os.environ):
        if name.startswith(("KVD_", "AWS_", "XDG_")) or name.upper().endswith("_PROXY"):
            del os.environ[name]

    with tempfile.TemporaryDirectory(prefix="kvd-") as home, contextlib.ExitStack() as stack:
        os.environ["HOME"] = home
        os.chdir(home)
        bucket = Bucket(stack, args.s3) if args.s3 else None
        os.environ["BUCKET"] = bucket.URL if bucket else f"file://{home}/bucket"
        for marker, language, block in blocks:
            if marker.startswith("file: "):
                Path(marker.removeprefix("file: ")).write_text(block)
            if language != "console" or (args.no_fuse and marker == "test: needs FUSE"):
                continue
            for command, shown in steps(block):
                if bucket:
                    bucket.sync()
                if marker == "test: background":
                    stack.enter_context(in_background(command, shown))
                else:
                    run(command, shown)


if __name__ == "__main__":
    main()
