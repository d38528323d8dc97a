"""Finds or starts the agent, the Go process that talks to the cluster."""

import hashlib
import os
import socket
import struct
import subprocess
import tempfile
from pathlib import Path

from ._errors import AgentError

_EXECUTABLE = Path(__file__).with_name("kvd-agent")
_SERVER = Path(__file__).with_name("kvd")
# The variables with which a node finds buckets, credentials and its directory.
_NODE_VARIABLES = ("AWS_", "AZURE_", "GOOGLE_", "HF_", "HUGGING_FACE_", "STORAGE_", "HOME", "XDG_")
_CREDENTIALS = struct.Struct("iII")  # struct ucred


def connect(sock: socket.socket, embedded: bool) -> None:
    """Connect `sock` to an agent, starting it if necessary.

    Each process group has its own. One that runs embedded nodes instead serves all of the user's
    processes that have the same credentials, so that ranks share its cache.
    """
    command = [str(_SERVER), "agent"] if embedded else [str(_EXECUTABLE)]
    group = _credentials() if embedded else os.getpgrp()
    directory = Path(tempfile.gettempdir(), f"kvd-agent-{os.geteuid()}")
    try:
        _connect(sock, directory, _socket_name(command[0], group), command)
    except OSError as error:
        raise AgentError(f"failed to connect to the agent in {directory}: {error}") from error
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(peer)
    if uid != os.geteuid():
        raise AgentError(f"the agent in {directory} runs as another user ({uid})")


def _connect(sock: socket.socket, directory: Path, name: str, command: list[str]) -> None:
    directory.mkdir(mode=0o700, exist_ok=True)
    fd = os.open(directory, os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise PermissionError("other users can access the directory; remove it or set TMPDIR")
        address = f"/proc/self/fd/{fd}/{name}"  # socket addresses are limited to 107 bytes
        if sock.connect_ex(address) != 0:
            _start([*command, "start", str(directory / name)])
            sock.connect(address)
    finally:
        os.close(fd)


def _start(command: list[str]) -> None:
    # Capture the output in a file. With a pipe, a child forked by another thread could inherit the
    # write end, and reading would never reach EOF.
    with tempfile.TemporaryFile() as output:
        if status := subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output):
            output.seek(0)
            raise OSError(
                f"kvd-agent exited with status {status}: {output.read().decode().strip()}"
            )


def _credentials() -> list[tuple[str, str]]:
    return sorted(item for item in os.environ.items() if item[0].startswith(_NODE_VARIABLES))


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
