"""Ray Data removes the scheme from each path, also from listed ones, before it calls PyArrow."""

import pickle
import re
from urllib.parse import urlsplit

import fsspec
import pyarrow as pa
import pyarrow.dataset
import pyarrow.fs
import pyarrow.parquet as pq
import pytest

import kvd

TABLE = pa.table({"n": [1, 2, 3]})


def without_scheme(path):
    parts = urlsplit(path)
    return parts.netloc + parts.path


def write_and_read(fs, path):
    """Pass PyArrow the paths that Ray Data's `write_parquet` and `read_parquet` pass it."""
    arrow = pyarrow.fs.PyFileSystem(pyarrow.fs.FSSpecHandler(fs))
    directory = without_scheme(path)
    arrow.create_dir(directory)
    with arrow.open_output_stream(f"{directory}/0.parquet") as file:
        pq.write_table(TABLE, file)
    listed = arrow.get_file_info(pyarrow.fs.FileSelector(directory, recursive=True))
    files = [without_scheme(info.path) for info in listed if info.is_file]
    in_worker = pickle.loads(pickle.dumps(arrow))
    return pyarrow.dataset.dataset(files, filesystem=in_worker).to_table(use_threads=False)


@pytest.mark.parametrize("setting", ["cluster", "no_cluster"])
def test_the_error_names_a_spelling_that_works(request, monkeypatch, writable_s3, key, setting):
    request.getfixturevalue(setting)
    monkeypatch.setenv("AWS_ENDPOINT_URL", writable_s3.endpoint)
    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(name, "test")
    monkeypatch.setitem(fsspec.config.conf, "kvd", {"writable": f"s3://writable/{key}"})

    with pytest.raises(kvd.InvalidError, match=f"'/writable/{key}/a/0.parquet' was a URL") as error:
        write_and_read(fsspec.filesystem("kvd"), f"kvd://s3://writable/{key}/a")
    (spelling,) = re.findall(r"fsspec\.filesystem\(.*?\)", str(error.value))
    fsspec.get_filesystem_class("dir").clear_instance_cache()  # it would keep earlier settings
    fs = eval(spelling.replace("BUCKET", "writable"))
    assert write_and_read(fs, f"{key}/b") == TABLE


def test_a_bucket_without_its_scheme_and_without_a_cluster(no_cluster):
    with pytest.raises(kvd.InvalidError, match=r"KVD_ENDPOINTS.*'bucket/a' was a URL"):
        fsspec.filesystem("kvd").exists("bucket/a")


def test_a_namespace_may_follow_a_slash(client, key):
    fs = fsspec.filesystem("kvd")
    assert not fs.exists(f"/default/{key}")
    client.put(key, b"")
    assert fs.exists(f"/default/{key}")
