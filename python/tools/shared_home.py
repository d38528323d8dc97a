"""Follows the README and the tutorial on machines like a university's.

Two unprivileged users, ada and bob, each log in to two hosts. The hosts share a /home with a small
quota, and have their own names, networks, mounts and temporary directories. On the first host,
bob also runs `kvd dev`, which only the session that exports its address must use. The sessions
take turns at each step, so that all their mounts and caches exist at once.

Run this as root, in network, mount and PID namespaces of its own, with the programs on PATH.
"""

import argparse
import contextlib
import io
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from PIL import Image

from tutorial import BLOCK, ROOT, Bucket, Terminal, blocks, forget_settings, steps, tutorial_steps

USERS = {"ada": 2001, "bob": 2002}
QUOTA = "32m"
GATEWAY = "10.0.0.1"
DATASET = f"s3://{Bucket.NAME}/imagenet"
IMAGES = 40
# This follows the README's Python block, which prints nothing. Its last batch has all the images.
PRINT_BATCH = "print(len(labels), 'images')\n"


def sh(script, prefix=()):
    subprocess.run([*prefix, "sh", "-ec", script], check=True)


def replace_directories(options, programs, prefix=()):
    """Mount a tmpfs on each directory in `options`, and keep the directories in `programs`.

    That also lets every user run programs that are installed in root's home.
    """
    lines = ["mount -t tmpfs tmpfs /mnt"]
    lines += [f"mount --rbind -m {path} /mnt/{i}" for i, path in enumerate(programs)]
    lines += [f"mount -t tmpfs -o {option} tmpfs {path}" for path, option in options.items()]
    lines += [f"mount --rbind -m /mnt/{i} {path}" for i, path in enumerate(programs)]
    sh("\n".join(lines), prefix)


def prepare_site(programs):
    """Set up what the hosts have in common: users, their homes, FUSE and a network."""
    replace_directories({"/root": "mode=755", "/home": f"mode=755,size={QUOTA}"}, programs)
    accounts = "".join(f"{n}:x:{uid}:{uid}::/home/{n}:/bin/bash\n" for n, uid in USERS.items())
    # A mount on the file alone would vanish if the machine replaced it, as useradd does.
    sh("cp -a /etc /mnt/etc && mount --bind /mnt/etc /etc")
    with open("/etc/passwd", "a") as passwd:
        passwd.write(accounts)
    for name, uid in USERS.items():
        sh(f"install -d -m 700 -o {uid} -g {uid} /home/{name}")
    sh(f"""
        mknod -m 666 /mnt/fuse c 10 229
        mount --bind /mnt/fuse /dev/fuse
        ip link add site type bridge
        ip address add {GATEWAY}/24 dev site
        ip link set site up
    """)


class Host:
    """A set of namespaces, which a sleeping process keeps alive."""

    def __init__(self, stack, number, programs):
        self._name = f"host{number}"
        self.address = self.address_of(number)
        command = "unshare", "--uts", "--net", "--mount", "--ipc", "sh", "-c", "echo; exec cat"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        keeper = stack.enter_context(subprocess.Popen(command, **pipes))
        keeper.stdout.readline()
        self._network = os.readlink(f"/proc/{keeper.pid}/ns/net")
        self._keeper = keeper
        self.enter = "nsenter", f"--target={keeper.pid}", "--uts", "--net", "--mount", "--ipc"
        sh(f"""
            ip link add {self._name} type veth peer name eth0 netns {keeper.pid}
            ip link set {self._name} master site up
        """)
        hosts = f"127.0.0.1 localhost\\n{self.address} {self._name}\\n"
        scratch = dict.fromkeys(["/tmp", "/var/tmp", "/dev/shm"], "mode=1777")
        replace_directories(scratch, programs, self.enter)
        script = f"""
            hostname {self._name}
            printf '{hosts}' >/mnt/hosts
            mount --bind /mnt/hosts /etc/hosts
            ip address add {self.address}/24 dev eth0
            ip link set eth0 up
            ip link set lo up
        """
        sh(script, self.enter)

    @staticmethod
    def address_of(number):
        return f"10.0.0.{10 + number}"

    def kill(self):
        """Kill all programs on the host, as if it had lost power."""
        for process in Path("/proc").glob("[0-9]*"):
            pid = int(process.name)
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if pid != self._keeper.pid and os.readlink(process / "ns/net") == self._network:
                    os.kill(pid, signal.SIGKILL)

    def login(self, user, *variables):
        uid = USERS[user]
        become = "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"
        environment = "env", f"HOME=/home/{user}", f"USER={user}", f"LOGNAME={user}"
        return Terminal(f"{user}@{self._name}", (*self.enter, *become, *environment, *variables))


def fill(bucket):
    for number in range(IMAGES):
        image = io.BytesIO()
        Image.new("L", (8, 8), number).save(image, "png")
        label = ["cat", "dog"][number % 2]
        bucket.put(f"imagenet/train/{label}/{number}.png", image.getvalue())


def follow_readme(terminals):
    for marker, language, block in BLOCK.findall((ROOT / "README.md").read_text()):
        if marker != "test: run":
            continue
        if language == "python":
            commands = [("python -", f"{IMAGES} images", block + PRINT_BATCH)]
        else:
            commands = [(command, "", "") for command in block.splitlines()]
        for command, shown, stdin in commands:
            for terminal in terminals:
                terminal.run(command, shown, stdin)


def follow_s3_guide(stack, terminal):
    _, _, opening = blocks("s3.md")[0]
    for command, shown in steps(opening):
        if command.endswith(" &"):
            stack.enter_context(terminal.in_background(command.removesuffix(" &"), shown))
        else:
            terminal.run(command, shown)


def check_one_cache(terminal, *, is_cluster):
    """Check that kvctl and the README's mount and job all use one cache of the dataset."""
    terminal.run(f"kvctl warm {DATASET}")
    terminal.run(f"kvctl tag {DATASET} v1")
    terminal.run(f"kvctl revisions {DATASET}", "v1")
    overview = terminal.run("kvctl namespace list" if is_cluster else "kvd status")
    # A note below the table may repeat a URL, followed by a colon.
    urls = {word.rstrip(":") for word in overview.split() if word.startswith("s3://")}
    if urls != {f"s3://{Bucket.NAME}/"}:
        sys.exit("expected one cache, of the whole bucket")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--s3", metavar="PROGRAM", required=True, help="the path of s3test")
    args = parser.parse_args()
    forget_settings()
    os.environ.pop("TMPDIR", None)
    aws = Path(shutil.which("aws") or sys.exit("the S3 guide needs the AWS CLI"))
    installed = ROOT, Path(sys.prefix), Path(sys.base_prefix), aws.parents[1]
    programs = sorted({path.resolve() for path in installed})
    prepare_site(programs)
    with contextlib.ExitStack() as stack:
        bucket = Bucket.serve(stack, args.s3, GATEWAY)
        fill(bucket)
        first, second = (Host(stack, number, programs) for number in (1, 2))
        dev = "kvd dev --nodes 1 --memory 512MiB --dir /var/tmp/dev"
        stack.enter_context(first.login("bob").in_background(dev, "The cluster is up"))

        with_cluster = first.login("bob", "KVD_ENDPOINTS=127.0.0.1:7400")
        terminals = [first.login("ada"), second.login("ada"), second.login("bob"), with_cluster]
        follow_readme(terminals)
        with_cluster.run(f"kvctl flush s3://{Bucket.NAME}/runs")
        for terminal in terminals:
            check_one_cache(terminal, is_cluster=terminal is with_cluster)
        if bucket.get("runs/classes.txt") != b"cat\ndog\n":
            sys.exit("the bucket lacks the file that the README writes")
        follow_s3_guide(stack, with_cluster)

        terminals = [first.login("ada"), second.login("bob")]
        for step in tutorial_steps():
            for terminal in terminals:
                terminal.run(*step)
        for terminal in terminals:
            terminal.run("kvd clean")


if __name__ == "__main__":
    main()
