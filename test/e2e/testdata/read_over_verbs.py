"""The Python half of TestRDMAPython, which fails if this script fails or times out."""

import os
import re
import time
from pathlib import Path

import kvd

client = kvd.Client(transport="verbs", require_rdma=True, timeout=60)
data = {f"python/{i}": os.urandom(1 + 7000 * i) for i in range(5)}
client.put_many(data)


def read_over_verbs():
    for _ in range(50):  # an election makes gets fall back to gRPC
        before = client.stats().gets.get("verbs", 0)
        assert list(map(bytes, client.get_views(data))) == list(data.values())
        if client.stats().gets.get("verbs", 0) - before == len(data):
            return
        time.sleep(0.2)
    raise AssertionError(f"gets do not use verbs: {client.stats()}")


def pinned_kib():
    status = Path(f"/proc/{client.stats().agent_pid}/status").read_text()
    return int(re.search(r"VmPin:\s+(\d+)", status)[1])


read_over_verbs()

if os.fork() == 0:
    pinned = pinned_kib()
    read_over_verbs()
    assert pinned_kib() >= pinned + 1024, "the worker's buffer is not registered"
else:
    assert os.wait()[1] == 0
    print(client.stats())
