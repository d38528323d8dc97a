"""The stores that bench.py compares. Creating one starts its server and loads the data."""

import functools
import json
import mmap
import os
import socket
import subprocess
from importlib import resources

import lmdb
import redis
import s3fs

import kvd
import kvd.torch
from cluster import BIN, dev_cluster, eventually, free_port, running, unused_host

SHARDS = 8  # the default of a real cluster; kvd dev uses fewer


class Environment:
    def __init__(self, stack, directory, small, large):
        self.stack, self.directory = stack, directory
        self.large, self.data = large, small | large
        self.size = sum(map(len, self.data.values()))
        self.versions = {}

    def serve(self, program, arguments):
        options = {"cwd": self.directory, "stdout": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
        self.stack.enter_context(running(program, *arguments.split(), **options))

    @functools.cached_property
    def files(self):
        directory = self.directory / "files"
        directory.mkdir()
        for key, value in self.data.items():
            (directory / key).write_bytes(value)
        return str(directory)

    @functools.cached_property
    def cluster(self):
        flags = f"--node-arg=--shards={SHARDS}", f"--store=file://{self.files}"
        return self.stack.enter_context(dev_cluster(*flags))

    @functools.cached_property
    def replicated(self):
        self.cluster.kvctl("namespace", "create", "replicated")
        kvd.Client("replicated").put_many(self.data)
        return "replicated"

    @functools.cached_property
    def cache(self):
        self.cluster.kvctl("namespace", "create", "cache", f"--origin=file://{self.files}")
        return "cache"

    def start_s3(self):
        host, credentials = unused_host(), {"accessKey": "bench", "secretKey": "bench"}
        user = {"name": "bench", "credentials": [credentials], "actions": ["Admin"]}
        (self.directory / "s3.json").write_text(json.dumps({"identities": [user]}))
        self.serve(
            conda_program("weed", "seaweedfs"),
            f"server -s3 -dir=. -ip={host} -ip.bind={host} -volume.max=32 -s3.config=s3.json "
            "-master.peers=none -master.telemetry=false",
        )
        self.s3_host = host


def await_port(host, port):
    eventually(lambda: socket.create_connection((host, port)), ignore=OSError).close()


def conda_program(program, package):
    script = BIN.parent / "internal/tools/conda-bin.sh"
    return subprocess.check_output([script, program, package], text=True).strip()


class Store:
    start_method = "fork"

    def get_many(self, keys):
        return list(map(self.get, keys))

    def get_views(self, keys):
        return self.get_many(keys)

    def get_samples(self, keys):
        return self.get_many(keys)

    def dataset(self, keys, transform, views):
        return Dataset(self, keys, transform)


class Dataset:
    def __init__(self, store, keys, transform):
        self.store, self.keys, self.transform = store, keys, transform

    def __len__(self):
        return len(self.keys)

    def __getitems__(self, indices):
        keys = [self.keys[i] for i in indices]
        return list(map(self.transform, keys, self.store.get_samples(keys)))


class Kvd(Store):
    def __init__(self, env, transport, cache=False):
        namespace = env.cache if cache else env.replicated
        self.client = client = kvd.Client(namespace, transport=transport)
        self.get, self.get_many, self.get_views = client.get, client.get_many, client.get_views

    def dataset(self, keys, transform, views):
        keys = set(keys)
        items = [item for item in self.client.list() if item.key in keys]
        return kvd.torch.Dataset(self.client, items, transform, views=views)


class Valkey(Store):
    def __init__(self, env):
        assert redis.utils.HIREDIS_AVAILABLE
        port = free_port()
        env.serve(
            conda_program("valkey-server", "valkey-server"), f"--bind 127.0.0.1 --port {port}"
        )
        client = redis.Redis("127.0.0.1", port)
        eventually(client.ping, ignore=redis.ConnectionError)
        client.config_set("save", "")
        env.versions["valkey"] = client.info()["valkey_version"]
        for key, value in env.data.items():
            client.set(key, value)
        self.get, self.get_many = client.get, client.mget


class Files(Store):
    def __init__(self, env):
        self.directory = env.files

    def get(self, key):
        with open(f"{self.directory}/{key}", "rb") as file:
            return file.read()

    def get_samples(self, keys):
        return map(self.get, keys)  # one at a time, as in a typical dataset


class Memory(Store):
    """The best case for shared memory reads: copies values from a mapping to a batch buffer.

    It makes the same copies as kvd, in one thread, but has no agent, index or checksums.
    """

    def __init__(self, env):
        memory, self.values = mmap.mmap(-1, env.size), {}
        for key, value in env.data.items():
            self.values[key] = memoryview(memory)[memory.tell() :][: len(value)]
            memory.write(value)
        self.buffer = memoryview(mmap.mmap(-1, env.size, mmap.MAP_PRIVATE))

    def get(self, key):
        return self.get_many([key])[0]

    def get_many(self, keys):
        return list(self.get_samples(keys))

    def get_samples(self, keys):
        return map(bytes, self.get_views(keys))

    def get_views(self, keys):
        views, end = [], 0
        for value in map(self.values.get, keys):
            view = self.buffer[end : (end := end + len(value))]
            view[:] = value
            views.append(view)
        return views


class Lmdb(Store):
    def __init__(self, env):
        database = lmdb.open(str(env.directory / "lmdb"), map_size=2 * env.size, lock=False)
        with database.begin(write=True) as transaction:
            for key, value in env.data.items():
                transaction.put(key.encode(), value)
        self.transaction = database.begin()

    def get(self, key):
        return self.transaction.get(key.encode())

    def get_samples(self, keys):
        return map(self.get, keys)


class S3(Store):
    """s3fs on SeaweedFS. It runs only a short epoch, because more would dominate the run time."""

    start_method = "forkserver"  # s3fs does not survive a fork
    samples = 256

    def __init__(self, env):
        self.keys = list(env.large)[: self.samples]
        await_port(env.s3_host, 8333)  # s3fs would retry with a long backoff
        url = f"http://{env.s3_host}:8333"
        self.fs = s3fs.S3FileSystem(key="bench", secret="bench", endpoint_url=url)
        eventually(lambda: self.fs.call_s3("create_bucket", Bucket="bench"), ignore=Exception)
        self.fs.pipe({f"bench/{key}": env.large[key] for key in self.keys}, batch_size=16)

    def get_many(self, keys):
        return self.fs.cat_ranges([f"bench/{key}" for key in keys], None, None)


class Mooncake(Store):
    """Mooncake Store over TCP. A separate process holds the data, so no read is a local copy."""

    start_method = "forkserver"

    def __init__(self, env):
        os.environ.update(GLOG_minloglevel="2", MC_LOG_LEVEL="ERROR")  # set before import
        self.master = f"127.0.0.1:{(port := free_port())}"
        programs = resources.files("mooncake")
        env.serve(
            programs / "mooncake_master",
            f"--rpc_address=127.0.0.1 --rpc_port={port} --metrics_port={free_port()}",
        )
        await_port("127.0.0.1", port)
        env.serve(
            programs / "mooncake_client",
            f"--host=127.0.0.1 --port={free_port()} --master_server_address={self.master} "
            f"--metadata_server=P2PHANDSHAKE --protocol=tcp --global_segment_size={2 * env.size}",
        )
        env.stack.callback(self.client.close)
        for item in env.data.items():
            eventually(lambda item=item: self.client.put(*item) == 0)

    def __getstate__(self):
        return {"master": self.master}

    @functools.cached_property
    def client(self):
        from mooncake.store import MooncakeDistributedStore

        client = MooncakeDistributedStore()
        if status := client.setup("127.0.0.1", "P2PHANDSHAKE", 0, 64 << 20, "tcp", "", self.master):
            raise RuntimeError(f"failed to connect to Mooncake: status {status}")
        return client

    def get(self, key):
        return self.client.get(key)

    def get_many(self, keys):
        return self.client.get_batch(keys)

    def get_views(self, keys):
        return self.client.batch_get_buffer(keys)


ALL = {
    "kvd-shm": functools.partial(Kvd, transport="shm"),
    "kvd-tcp": functools.partial(Kvd, transport="tcp"),
    "cache-shm": functools.partial(Kvd, transport="shm", cache=True),
    "cache-tcp": functools.partial(Kvd, transport="tcp", cache=True),
    "valkey": Valkey,
    "files": Files,
    "memcpy": Memory,
    "lmdb": Lmdb,
    "s3fs": S3,
    "mooncake": Mooncake,
}
