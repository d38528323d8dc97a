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
_CREDENTIALS = struct.Struct("iII")  # struct ucred


def connect(sock: socket.socket) -> None:
    """Connect `sock` to the agent of this process group, starting it if necessary."""
    directory = Path(tempfile.gettempdir(), f"kvd-agent-{os.geteuid()}")
    try:
        _connect(sock, directory, _socket_name())
    except OSError as error:
        raise AgentError(f"failed to connect to the agent in {directory}: {error}") from error
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(peer)
    if uid != os.geteuid():
        raise AgentError(f"the agent in {directory} runs as another user ({uid})")


def _connect(sock: socket.socket, directory: Path, name: str) -> None:
    directory.mkdir(mode=0o700, exist_ok=True)
    fd = os.open(directory, os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise PermissionError("other users can access the directory; remove it or set TMPDIR")
        address = f"/proc/self/fd/{fd}/{name}"  # socket addresses are limited to 107 bytes
        if sock.connect_ex(address) != 0:
            _start(directory / name)
            sock.connect(address)
    finally:
        os.close(fd)


def _start(path: Path) -> None:
    # Capture the output in a file. With a pipe, a child forked by another thread could inherit the
    # write end, and reading would never reach EOF.
    with tempfile.TemporaryFile() as output:
        command = [str(_EXECUTABLE), "start", str(path)]
        if status := subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output):
            output.seek(0)
            raise OSError(
                f"kvd-agent exited with status {status}: {output.read().decode().strip()}"
            )


def _socket_name() -> str:
    """Return the agent's socket name, which is equal for processes that can share an agent.

    The name includes the process group, which data loader workers always inherit. It includes the
    host and the Linux namespaces in case the temporary directory is shared, and the executable
    because different builds may use different protocols.
    """
    executable = _EXECUTABLE.stat()
    namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("pid", "net", "mnt")]
    identity = (socket.gethostname(), namespaces, executable.st_ino, executable.st_mtime_ns)
    return f"{os.getpgrp()}-{hashlib.sha256(repr(identity).encode()).hexdigest()[:16]}.sock"
