import functools
import shutil
import uuid

import pytest

import kvd
from cluster import dev_cluster, eventually, s3_server, write_files
from kvd.fsspec import KvdFileSystem


@pytest.fixture(scope="session")
def origin(tmp_path_factory):
    return tmp_path_factory.mktemp("origin")


@pytest.fixture(scope="session")
def store(tmp_path_factory):
    """A directory in which tests can create namespaces, since unlike `origin` it has no name."""
    return tmp_path_factory.mktemp("store")


@pytest.fixture(scope="session")
def s3_origin(origin):
    """Serves the files of `origin` to the namespace "s3"."""
    with s3_server("-dir", origin) as server:
        yield server


@pytest.fixture(scope="session")
def writable_s3():
    """The empty bucket s3://writable."""
    with s3_server("-writable", bucket="writable") as server:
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
    return functools.partial(write_files, origin / key)


@pytest.fixture(scope="session", autouse=True)
def cluster(origin, store, s3_origin, writable_s3):
    (store / "removed").mkdir()
    files, other = f"file://{origin}", f"file://{store}"
    stores = (f"--store={url}" for url in (files, other, s3_origin.url, writable_s3.url))
    # A cluster that admits other users follows no links that leave an origin.
    with dev_cluster("--insecure", *stores) as cluster:
        for name, url in ("cache", files), ("broken", f"{other}/removed"), ("s3", "s3://bucket"):
            cluster.kvctl("namespace", "create", name, "--origin", url)
        (store / "removed").rmdir()
        yield cluster


@pytest.fixture
def no_cluster(monkeypatch, tmp_path):
    monkeypatch.delenv("KVD_ENDPOINTS")
    monkeypatch.setenv("KVD_CACHE_DIR", str(tmp_path / "scratch"))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    # fsspec reuses a file system, whose clients keep the settings with which they were opened.
    KvdFileSystem.clear_instance_cache()
    yield
    KvdFileSystem.clear_instance_cache()
    shutil.rmtree(tmp_path / "scratch", ignore_errors=True)  # which ends the cache's process


@pytest.fixture(params=["cluster", "no_cluster"])
def s3_url(request, s3, key):
    """The URL in `s3` of the directory that `write` fills, with a cluster and then without one."""
    request.getfixturevalue(request.param)
    if request.param == "no_cluster":
        monkeypatch = request.getfixturevalue("monkeypatch")
        monkeypatch.setenv("AWS_ENDPOINT_URL", s3.endpoint)
        for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
            monkeypatch.setenv(name, "test")
    return f"s3://bucket/{key}"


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
