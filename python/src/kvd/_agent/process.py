"""Finds or starts the agent, the Go process that talks to the cluster."""

import hashlib
import os
import socket
import struct
import subprocess
import tempfile
from pathlib import Path

from .._errors import AgentError

_EXECUTABLE = Path(__file__).parent.with_name("kvd-agent")
_CREDENTIALS = struct.Struct("iII")  # struct ucred
_STORE_VARIABLES = (  # see internal/base/storeenv
    "AWS_CONFIG_FILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AZURE_STORAGE_ACCOUNT",
    "AZURE_STORAGE_ACCOUNT_NAME",
    "AZURE_STORAGE_CONNECTION_STRING",
    "HF_ENDPOINT",
    "HOME",
    "KVD_JOB",  # selects no store, but must reach the agent in the same way
    "KVD_USE_CLUSTER_STORE",
    "STORAGE_EMULATOR_HOST",
)


def store_variables() -> str:
    """Encode the variables that say at which service this process expects a bucket."""
    variables = {name: os.getenv(name) for name in _STORE_VARIABLES}
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        if path := variables[name]:  # the agent has another working directory and environment
            variables[name] = os.path.abspath(os.path.expanduser(os.path.expandvars(path)))
    return "\0".join(f"{name}={value}" for name, value in variables.items() if value)


def local_environment() -> str:
    """Return a digest of the variables with which a new agent would reach a bucket.

    All of them count, because a `credential_process` can read any.
    """
    variables = sorted(os.environ.items())
    return hashlib.sha256(repr(variables).encode()).hexdigest()


def connect(sock: socket.socket, environment: str | None, start: bool = True) -> None:
    """Connect `sock` to the agent of this process group, starting it if necessary and allowed.

    An agent gives the local cache the credentials in its own environment. A client that may use
    that cache therefore selects its agent by the `local_environment` of its creation, and so keeps
    its credentials if the variables change.
    """
    directory = Path(tempfile.gettempdir(), f"kvd-agent-{os.geteuid()}")
    environments = [None] if environment is None else [environment, local_environment()]
    try:
        _connect(sock, directory, [_socket_name(each) for each in environments], start)
    except OSError as error:
        raise AgentError(f"failed to connect to the agent in {directory}: {error}") from error
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    _, uid, _ = _CREDENTIALS.unpack(peer)
    if uid != os.geteuid():
        raise AgentError(f"the agent in {directory} runs as another user ({uid})")


def _connect(sock: socket.socket, directory: Path, names: list[str], start: bool) -> None:
    """Connect to the first of the named agents that is running, or else start the last."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    fd = os.open(directory, os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        status = os.fstat(fd)
        if status.st_uid != os.geteuid() or status.st_mode & 0o077:
            raise PermissionError("other users can access the directory; remove it or set TMPDIR")
        # Socket addresses are limited to 107 bytes.
        addresses = [f"/proc/self/fd/{fd}/{name}" for name in names]
        if all(sock.connect_ex(address) != 0 for address in addresses):
            if start:
                _start(directory / names[-1])
            sock.connect(addresses[-1])
    finally:
        os.close(fd)


def _start(path: Path) -> None:
    # Capture the output in a file. With a pipe, a child forked by another thread could inherit the
    # write end, and reading would never reach EOF.
    with tempfile.TemporaryFile() as output:
        command = [str(_EXECUTABLE), "start", str(path)]
        status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output)
        if status:
            output.seek(0)
            raise OSError(
                f"kvd-agent exited with status {status}: {output.read().decode().strip()}"
            )


def _socket_name(environment: str | None) -> str:
    """Return the agent's socket name, which is equal for processes that can share an agent.

    The name depends on the process group, which data loader workers always inherit. It depends on
    the host and the Linux namespaces in case the temporary directory is shared, and the executable
    because different builds may use different protocols. It depends on the variables that choose
    RDMA devices, because an agent takes those from its own environment.
    """
    executable = os.stat(_EXECUTABLE)
    namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("pid", "net", "mnt")]
    rdma = sorted(item for item in os.environ.items() if item[0].startswith("KVD_RDMA_"))
    group = (os.getpgrp(), environment, rdma)
    identity = (group, socket.gethostname(), namespaces, executable.st_ino, executable.st_mtime_ns)
    return f"{hashlib.sha256(repr(identity).encode()).hexdigest()[:24]}.sock"
