import uuid

import pytest

import kvd
from cluster import dev_cluster, eventually, s3_server


@pytest.fixture(scope="session")
def origin(tmp_path_factory):
    return tmp_path_factory.mktemp("origin")


@pytest.fixture(scope="session")
def s3_origin(origin):
    """Serves the files of `origin` to the namespace "s3"."""
    with s3_server("-dir", origin) as server:
        yield server


@pytest.fixture(scope="session")
def writable_s3():
    """The store "writable", an empty bucket."""
    with s3_server("-writable") as server:
        yield server


@pytest.fixture
def s3(s3_origin):
    yield s3_origin
    s3_origin.set_faults()
    with kvd.Client("s3") as client:  # the nodes take a moment to trust the origin again
        eventually(lambda: client.get(uuid.uuid4().hex, True), kvd.Error)


@pytest.fixture
def write(origin, key):
    """A function that stores files under the directory `key` of the origin. None deletes one."""

    def write(files):
        for name, value in files.items():
            path = origin / key / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if value is None:
                path.unlink()
            else:
                path.write_bytes(value)

    return write


@pytest.fixture(scope="session", autouse=True)
def cluster(origin, s3_origin, writable_s3):
    origins = f"--store=files=file://{origin}", f"--store=broken=file://{origin}/removed"
    (origin / "removed").mkdir()
    buckets = f"--store=s3={s3_origin.url}", f"--store=writable={writable_s3.url}"
    with dev_cluster(*origins, *buckets) as cluster:
        for name, source in ("cache", "files"), ("broken", "broken"), ("s3", "s3"):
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
