"""A node that requires tokens, and kvd-s3. Clients get only the variables that it prints."""

import os
import signal
import subprocess
import uuid

import pytest
import trustme

from cluster import BIN, eventually, running, unused_host


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """The directory with the job's token and the gateway's certificate, and the node's address."""
    directory, ca = tmp_path_factory.mktemp("cluster"), trustme.CA()
    ca.cert_pem.write_to_path(directory / "ca.pem")
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(directory / "s3.pem")
    (directory / "key").touch(0o600)
    (directory / "key").write_text(os.urandom(32).hex())
    endpoint = f"{unused_host()}:27400"

    def kvctl(*args):
        command = [BIN / "kvctl", f"--endpoints={endpoint}", *args]
        return subprocess.check_output(command, cwd=directory, text=True)

    kvctl("token", "generate", "--file=root")
    flags = f"--data-dir=data --listen={endpoint} --shards=2 --auth=tokens --memory=1GiB"
    with running(
        BIN / "kvd", "start", *flags.split(), "--auth-root-token-file=root", cwd=directory
    ):
        root = "--token-file=root"
        eventually(lambda: kvctl(root, "namespace", "ls"), ignore=subprocess.CalledProcessError)
        kvctl(root, "namespace", "create", "data")
        (directory / "job").touch(0o600)
        (directory / "job").write_text(
            kvctl(root, "token", "create", "job", "--grant=data:read,write")
        )
        yield directory, endpoint


# Clients encode uploads differently with TLS. A shared gateway has much longer access keys.
@pytest.fixture(scope="session", params=["sidecar-http", "shared-https"], autouse=True)
def gateway(request, cluster):
    directory, endpoint = cluster
    flags = ["--listen=127.0.0.1:0", f"--endpoints={endpoint}", "--token-file=job"]
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "shared-https":
            flags += ["--tls-cert=s3.pem", "--tls-key=s3.pem", "--gateway-key-file=key"]
            for name in "AWS_CA_BUNDLE", "SSL_CERT_FILE", "REQUESTS_CA_BUNDLE":
                patch.setenv(name, str(directory / "ca.pem"))
        options = {"cwd": directory, "stdout": subprocess.PIPE, "stop": signal.SIGTERM}
        with running(BIN / "kvd-s3", *flags, **options) as process:
            command, *variables = process.stdout.readline().split()
            assert command == "export"
            for variable in variables:
                patch.setenv(*variable.split("=", 1))
            yield os.environ["AWS_ENDPOINT_URL"]
        assert process.returncode == 0


@pytest.fixture
def prefix():
    """A prefix in the bucket "data" that no other test uses."""
    return uuid.uuid4().hex
