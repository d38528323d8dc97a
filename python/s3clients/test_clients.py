"""Unmodified S3 clients against kvd-s3. Run them with `make test-s3-clients`."""

import os
import shutil
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import boto3
import pytest
import requests
from botocore.exceptions import ClientError


def run(*command, **options):
    return subprocess.check_output([str(arg) for arg in command], text=True, **options)


def run_python(directory, code, *args):
    """Run a library in its own process, because most read the environment only once."""
    script = directory / "job.py"
    script.write_text(textwrap.dedent(code))
    env = {**os.environ, "HOME": str(directory), "TMPDIR": str(directory)}
    run(sys.executable, script, *args, cwd=directory, env=env)


def contents(directory):
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in files}


@pytest.fixture
def s3():
    return boto3.Session().client("s3")


@pytest.fixture
def tree(tmp_path):
    """Files that take each path: empty, small, oddly named and multipart."""
    root = tmp_path / "tree"
    (root / "sub dir").mkdir(parents=True)
    for name, size in ("empty", 0), ("small", 1000), ("sub dir/é+%41&", 5), ("large", 20 << 20):
        (root / name).write_bytes(os.urandom(size))
    return root


def stored(s3, prefix):
    listing = s3.list_objects_v2(Bucket="data", Prefix=prefix + "/").get("Contents", [])
    bodies = {o["Key"]: s3.get_object(Bucket="data", Key=o["Key"])["Body"] for o in listing}
    return {key.removeprefix(prefix + "/"): body.read() for key, body in bodies.items()}


def test_boto3(s3, tree, prefix, tmp_path):
    for name in contents(tree):
        s3.upload_file(tree / name, "data", f"{prefix}/{name}")
    assert stored(s3, prefix) == contents(tree)
    s3.copy({"Bucket": "data", "Key": f"{prefix}/large"}, "data", f"{prefix}/copy")
    s3.download_file("data", f"{prefix}/copy", tmp_path / "copy")
    assert (tmp_path / "copy").read_bytes() == (tree / "large").read_bytes()

    with pytest.raises(ClientError, match="PreconditionFailed"):
        s3.put_object(Bucket="data", Key=f"{prefix}/small", Body=b"", IfNoneMatch="*")
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(Bucket="default", Key="key", Body=b"")
    assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["data"]

    target = {"Bucket": "data", "Key": f"{prefix}/presigned"}
    requests.put(s3.generate_presigned_url("put_object", target), b"value").raise_for_status()
    assert requests.get(s3.generate_presigned_url("get_object", target)).content == b"value"

    boto3.Session().resource("s3").Bucket("data").objects.filter(Prefix=prefix).delete()
    assert stored(s3, prefix) == {}


def test_aws_cli(s3, tree, prefix, tmp_path):
    url = f"s3://data/{prefix}"
    # S3 reports whole seconds, so a file seems newer than an upload from the same second.
    earlier = time.time() - 1
    for name in contents(tree):
        os.utime(tree / name, (earlier, earlier))
    run("aws", "s3", "sync", tree, f"{url}/a")
    assert run("aws", "s3", "sync", tree, f"{url}/a") == ""
    run("aws", "s3", "mv", "--recursive", f"{url}/a", f"{url}/b")
    run("aws", "s3", "sync", f"{url}/b", tmp_path / "copy")
    assert contents(tmp_path / "copy") == contents(tree)
    assert stored(s3, f"{prefix}/a") == {}


def test_s5cmd(s3, gateway, tree, prefix, tmp_path):
    s5cmd, url = ("s5cmd", "--endpoint-url", gateway), f"s3://data/{prefix}"
    run(*s5cmd, "cp", "--part-size=5", f"{tree}/", f"{url}/a/")
    run(*s5cmd, "cp", f"{url}/a/*", f"{url}/b/")
    run(*s5cmd, "cp", "--part-size=5", f"{url}/b/*", tmp_path / "copy")
    assert contents(tmp_path / "copy") == contents(tree)
    run(*s5cmd, "rm", f"{url}/*")
    assert stored(s3, prefix) == {}


def test_rclone(s3, gateway, tree, prefix, tmp_path):
    remote = f":s3,provider=Other,env_auth,endpoint='{gateway}':data/{prefix}"
    rclone = "rclone", "--s3-upload-cutoff=5M", "--s3-copy-cutoff=5M", "--retries=1"
    env = {name: value for name, value in os.environ.items() if name != "AWS_CA_BUNDLE"}
    run(*rclone, "sync", tree, f"{remote}/a", env=env)
    run(*rclone, "move", f"{remote}/a", f"{remote}/b", env=env)
    run(*rclone, "check", "--download", tree, f"{remote}/b", env=env)
    assert stored(s3, f"{prefix}/b") == contents(tree)
    run(*rclone, "purge", remote, env=env)
    assert stored(s3, prefix) == {}


def test_s3torchconnector(prefix, tmp_path):
    code = """
        import os, sys, torch
        import torch.distributed.checkpoint as dcp
        from s3torchconnector import S3Checkpoint, S3MapDataset
        from s3torchconnector.dcp import S3StorageReader, S3StorageWriter

        url, region = sys.argv[1], os.environ["AWS_REGION"]
        state = {"weight": torch.randn(5 << 20), "bias": torch.randn(7)}
        dcp.save(state, storage_writer=S3StorageWriter(region, url + "/dcp"))
        loaded = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
        dcp.load(loaded, storage_reader=S3StorageReader(region, url + "/dcp"))
        torch.testing.assert_close(loaded, state, rtol=0, atol=0)

        for i in range(5):
            with S3Checkpoint(region).writer(f"{url}/samples/{i}") as writer:
                writer.write(bytes([i]) * 1000)
        dataset = S3MapDataset.from_prefix(url + "/samples/", region=region)
        assert [sample.read() for sample in dataset] == [bytes([i]) * 1000 for i in range(5)]
    """
    run_python(tmp_path, code, f"s3://data/{prefix}")


def test_litdata(request, gateway, prefix, tmp_path):
    if gateway.startswith("http:"):
        request.applymarker(pytest.mark.xfail(reason="LitData refuses HTTP before it connects"))
    code = """
        import sys, litdata

        def sample(i):
            return {"index": i, "data": bytes([i]) * 10000}

        if __name__ == "__main__":
            url = sys.argv[1]
            litdata.optimize(
                sample, list(range(50)), url, chunk_size=8, num_workers=1, start_method="fork"
            )
            dataset = litdata.StreamingDataset(url, cache_dir="cache")
            assert list(dataset) == [sample(i) for i in range(50)]
    """
    run_python(tmp_path, code, f"s3://data/{prefix}")


def test_mosaicml_streaming(prefix, tmp_path):
    code = """
        import sys
        from streaming import MDSWriter, StreamingDataset

        samples = [{"index": i, "data": bytes([i]) * 10000} for i in range(50)]
        columns = {"index": "int", "data": "bytes"}
        with MDSWriter(out=sys.argv[1], columns=columns, size_limit=100000) as writer:
            for sample in samples:
                writer.write(sample)
        assert list(StreamingDataset(remote=sys.argv[1], local="cache", batch_size=1)) == samples
    """
    run_python(tmp_path, code, f"s3://data/{prefix}")


def test_duckdb(gateway, prefix):
    scheme, host = gateway.split("://")
    installation = Path(shutil.which("duckdb")).parents[1]
    extension = next(installation.glob("duckdb/extensions/*/*/httpfs.duckdb_extension"), "httpfs")
    script = f"""
        LOAD '{extension}';
        SET ca_cert_file = '{os.environ.get("SSL_CERT_FILE", "")}';
        SET s3_endpoint = '{host}';
        SET s3_url_style = 'path';
        SET s3_use_ssl = {scheme == "https"};
        COPY (SELECT range AS i, range % 3 AS part FROM range(100000))
            TO 's3://data/{prefix}' (FORMAT parquet, PARTITION_BY part);
        SELECT sum(i) FROM 's3://data/{prefix}/*/*.parquet' WHERE part = 1;
    """
    output = run("duckdb", "-unsigned", "-csv", "-noheader", "-c", script)
    assert int(output) == sum(range(1, 100000, 3))


def test_polars(prefix, tmp_path):
    code = """
        import sys, polars

        frame = polars.DataFrame({"i": range(100000)})
        for name in "ab":
            frame.write_parquet(f"{sys.argv[1]}/{name}.parquet")
        assert polars.scan_parquet(f"{sys.argv[1]}/*.parquet").collect().equals(frame.vstack(frame))
    """
    run_python(tmp_path, code, f"s3://data/{prefix}")


def test_pyarrow(prefix, tmp_path):
    code = """
        import sys, numpy, pyarrow, pyarrow.dataset

        n = 3 << 20  # large enough for several parts
        table = pyarrow.table({"i": numpy.arange(n), "x": numpy.random.rand(n)})
        pyarrow.dataset.write_dataset(table, sys.argv[1], format="parquet")
        assert pyarrow.dataset.dataset(sys.argv[1]).to_table().sort_by("i").equals(table)
    """
    run_python(tmp_path, code, f"s3://data/{prefix}")
