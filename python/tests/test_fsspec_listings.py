"""fsspec's options for caching listings."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest

from cluster import eventually


def answers(fs, root):
    queries = fs.ls, fs.find, fs.isdir, fs.exists, fs.size, lambda path: fs.glob(f"{path}/*")
    found = {}
    for path in root, f"{root}/dir", f"{root}/dir/a", f"{root}/dir/b", f"{root}/other":
        for i, query in enumerate(queries):
            with contextlib.suppress(FileNotFoundError):
                found[path, i] = query(path)
    return found


def test_repeated_queries_send_no_requests(s3, s3_url, write):
    write({"dir/a": b"1"})
    fs = fsspec.filesystem("kvd", use_listings_cache=True, skip_instance_cache=True)
    first = answers(fs, s3_url)
    requests = s3.requests()
    assert answers(fs, s3_url) == first
    assert s3.requests() == requests


@pytest.mark.parametrize(
    "change",
    [
        lambda fs, root: fs.pipe(f"{root}/dir/b", b"new"),
        lambda fs, root: fs.pipe(f"{root}/dir/a", b"longer"),
        lambda fs, root: fs.copy(f"{root}/dir/a", f"{root}/other/a"),
        lambda fs, root: fs.mv(f"{root}/dir", f"{root}/other", recursive=True),
        lambda fs, root: fs.rm(f"{root}/dir", recursive=True),
        lambda fs, root: fs.rm_file(f"{root}/dir/a"),
        lambda fs, root: fs.mkdir(f"{root}/other"),
    ],
)
def test_changes_of_other_threads_are_seen(client, key, change):
    client.put(f"{key}/dir/a", b"1")
    root = f"default/{key}"
    fs = fsspec.filesystem("kvd", use_listings_cache=True)
    before = answers(fs, root)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: change(fsspec.filesystem("kvd"), root)).result()
    assert before != answers(fs, root) == answers(fsspec.filesystem("kvd"), root)


def test_changes_of_other_programs(client, key):
    root = f"default/{key}"
    fresh = fsspec.filesystem("kvd")
    cached = fsspec.filesystem("kvd", use_listings_cache=True)
    expiring = fsspec.filesystem("kvd", listings_expiry_time=0.2)
    client.put(f"{key}/a", b"")
    for fs in fresh, cached, expiring:
        assert len(fs.find(root)) == 1
    client.put(f"{key}/b", b"")
    assert len(fresh.find(root)) == 2
    eventually(lambda: len(expiring.find(root)) == 2)
    assert len(cached.find(root)) == 1
    cached.invalidate_cache()
    assert len(cached.find(root)) == 2

    client.put(f"{key}/marker", b"")
    cached.rm(root, recursive=True)
    assert not fresh.exists(root)


def test_options_from_environment_variables(client, key):
    def from_variables(**variables):
        options = {}
        fsspec.config.set_conf_env(options, {f"FSSPEC_KVD_{k}": v for k, v in variables.items()})
        return fsspec.filesystem("kvd", **options["kvd"])

    root = f"default/{key}"
    fresh = from_variables(USE_LISTINGS_CACHE="false", MAX_PATHS="")
    cached = from_variables(LISTINGS_EXPIRY_TIME="3600", MAX_PATHS="10")
    client.put(f"{key}/a", b"")
    assert len(fresh.find(root)) == len(cached.find(root)) == 1
    client.put(f"{key}/b", b"")
    assert len(fresh.find(root)) == 2
    assert len(cached.find(root)) == 1
    with pytest.raises(ValueError, match="use_listings_cache='sometimes'"):
        from_variables(USE_LISTINGS_CACHE="sometimes")
