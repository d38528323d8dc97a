"""Finds or starts the agent, the Go process that talks to the cluster."""

import hashlib
import os
import socket
import struct
import subprocess
import tempfile
from contextlib import nullcontext
from pathlib import Path

from ._errors import AgentError

_EXECUTABLE = Path(__file__).with_name("kvd-agent")
_SERVER = Path(__file__).with_name("kvd")
# The variables with which a node finds buckets, credentials and its directory.
_NODE_VARIABLES = ("AWS_", "AZURE_", "GOOGLE_", "HF_", "HUGGING_FACE_", "STORAGE_", "HOME", "XDG_")
_CREDENTIALS = struct.Struct("iII")  # struct ucred


def node_environment() -> str:
    """Return a digest of the variables that an embedded node would start with."""
    variables = sorted(item for item in os.environ.items() if item[0].startswith(_NODE_VARIABLES))
    return hashlib.sha256(repr(variables).encode()).hexdigest()


def connect(sock: socket.socket, environment: str | None) -> None:
    """Connect `sock` to an agent, starting it if necessary.

    Each process group has its own. One that runs embedded nodes instead serves all of the user's
    processes that have the same credentials, so that ranks share its cache. A client selects that
    by the `node_environment` of its creation, and so keeps its node if the variables change.
    """
    directory = Path(tempfile.gettempdir(), f"kvd-agent-{os.geteuid()}")
    groups: list[object]
    if environment is None:
        command = [str(_EXECUTABLE)]
        groups = [os.getpgrp()]
        log = None
    else:
        command = [str(_SERVER), "agent"]
        groups = [environment, node_environment()]
        # The agent may outlive this job, and whoever reads the job's output would wait for it.
        log = directory / "embedded.log"
    try:
        _connect(sock, directory, [_socket_name(command[0], g) for g in groups], command, log)
    except OSError as error:
        raise AgentError(f"failed to connect to the agent in {directory}: {error}") from error
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(peer)
    if uid != os.geteuid():
        raise AgentError(f"the agent in {directory} runs as another user ({uid})")


def _connect(
    sock: socket.socket, directory: Path, names: list[str], command: list[str], log: Path | None
) -> None:
    """Connect to the first of the named agents that is running, or else start the last."""
    directory.mkdir(mode=0o700, exist_ok=True)
    fd = os.open(directory, os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise PermissionError("other users can access the directory; remove it or set TMPDIR")
        # Socket addresses are limited to 107 bytes.
        addresses = [f"/proc/self/fd/{fd}/{name}" for name in names]
        if all(sock.connect_ex(address) != 0 for address in addresses):
            _start([*command, "start", str(directory / names[-1])], log)
            sock.connect(addresses[-1])
    finally:
        os.close(fd)


def _start(command: list[str], log: Path | None) -> None:
    # Capture the output in a file. With a pipe, a child forked by another thread could inherit the
    # write end, and reading would never reach EOF.
    with tempfile.TemporaryFile() as output, log.open("ab") if log else nullcontext() as errors:
        status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors)
        if status:
            output.seek(0)
            raise OSError(
                f"kvd-agent exited with status {status}: {output.read().decode().strip()}"
            )


def _socket_name(program: str, group: object) -> str:
    """Return the agent's socket name, which is equal for processes that can share an agent.

    The name depends on the group, which data loader workers always inherit. It depends on the
    host and the Linux namespaces in case the temporary directory is shared, and the executable
    because different builds may use different protocols.
    """
    executable = os.stat(program)
    namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("pid", "net", "mnt")]
    identity = (group, socket.gethostname(), namespaces, executable.st_ino, executable.st_mtime_ns)
    return f"{hashlib.sha256(repr(identity).encode()).hexdigest()[:24]}.sock"
