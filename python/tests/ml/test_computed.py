"""The store guide's cache of computed values, on two hosts, with TLS and tokens."""

import contextlib
import os
import random
import re
import subprocess
from pathlib import Path

import pytest
import trustme

import kvd
from cluster import BIN, eventually, fake_fabric, running, unused_host

GUIDE = Path(__file__).resolve().parents[3] / "docs/using/store.md"
SECTION = GUIDE.read_text().partition("### Caching computed values")[2]
SIZES = {"empty": 0, "in its record": 100, "one chunk": 128 << 10, "many chunks": (9 << 20) + 1}


def guide_block(language):
    return re.search(f"```{language}\n(.*?)```", SECTION, re.S)[1]


@pytest.fixture(scope="module")
def fabric():
    with fake_fabric() as fabric:
        yield fabric


@pytest.fixture(scope="module")
def job(fabric, tmp_path_factory):
    """A job's client options for a server and a cache node, which have the guide's namespace."""
    directory, ca = tmp_path_factory.mktemp("computed"), trustme.CA()
    addresses = {"server": unused_host(), "cache": unused_host()}
    server = f"{addresses['server']}:27400"
    ca.cert_pem.write_to_path(directory / "ca.pem")
    certificate = ca.issue_cert(*addresses.values())
    certificate.private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")
    (directory / "node.pem").chmod(0o600)
    subprocess.run([BIN / "kvctl", "token", "generate", "--file=root"], cwd=directory, check=True)

    def kvctl(*args):
        flags = f"--endpoints={server}", "--ca=ca.pem", "--token-file=root"
        return subprocess.check_output([BIN / "kvctl", *flags, *args], cwd=directory)

    options = {"endpoints": server, "ca": directory / "ca.pem"}

    def connect(address):
        operator = {"endpoints": f"{address}:27400", "token_file": directory / "root"}
        return eventually(lambda: kvd.Client(**options | operator), ignore=kvd.Error)

    with contextlib.ExitStack() as nodes:
        for role, address in addresses.items():
            flags = f"""--role={role} --data-dir={role} --listen={address}:27400 --join={server}
                --transports=verbs,tcp --require-rdma --auth=tokens --auth-root-token-file=root
                --tls-cert=node.pem --tls-key=node.pem --tls-peer-ca=ca.pem""".split()
            if role == "server":
                flags += "--bootstrap-expect=1", "--replication=1", "--shards=1"
            env = os.environ | fabric.add_host().environment
            nodes.enter_context(running(BIN / "kvd", "start", *flags, cwd=directory, env=env))
            connect(address).close()
        kvctl(*guide_block("sh").removeprefix("kvctl").split())
        kvctl("token", "create", "job", "--grant=latents:read,write", "--file=job")
        yield options | {"token_file": directory / "job"}


@pytest.mark.parametrize("transport", ["tcp", "verbs"])
def test_two_hosts_compute_each_value_once(fabric, job, transport):
    recipe = {}
    exec(guide_block("python"), recipe)
    values = {f"{transport}/{name}": random.randbytes(size) for name, size in SIZES.items()}
    keys = list(values)
    computed = []

    def compute(key):
        computed.append(key)
        return values[key]

    # The second host finds some values, and computes the others. One of its keys occurs twice.
    for batch in keys[::3], [*keys, keys[1]]:
        with fabric.add_host().enter(), kvd.Client("latents", transport=transport, **job) as client:
            for _epoch in range(2):
                assert recipe["cached"](client, batch, compute) == [values[key] for key in batch]
            assert recipe["cached"](client, [], compute) == []
            assert client.stats().bytes[transport] >= SIZES["many chunks"]
    assert sorted(computed) == sorted(keys)
