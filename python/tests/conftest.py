import uuid

import pytest

import kvd
from cluster import dev_cluster


@pytest.fixture(scope="session")
def origin(tmp_path_factory):
    return tmp_path_factory.mktemp("origin")


@pytest.fixture(scope="session", autouse=True)
def cluster(origin):
    origins = f"--store=files=file://{origin}", f"--store=broken=file://{origin}/removed"
    (origin / "removed").mkdir()
    with dev_cluster("--shards=4", *origins) as cluster:
        for name, source in ("cache", "files"), ("broken", "broken"):
            cluster.kvctl("namespace", "create", name, "--origin", source)
        (origin / "removed").rmdir()
        yield cluster


@pytest.fixture
def cache():
    with kvd.Client("cache") as client:
        yield client


@pytest.fixture
def client():
    with kvd.Client() as client:
        yield client


@pytest.fixture
def key():
    """A key, or prefix, that no other test uses."""
    return uuid.uuid4().hex


@pytest.fixture
def data(client, key):
    """Stored values of equal size, each derived from its key."""
    keys = [f"{key}/{i:03}" for i in range(101)]
    data = {key: key.encode() * 30 for key in keys}
    client.put_many(data)
    return data
