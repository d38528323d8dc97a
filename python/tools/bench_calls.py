"""The Python tools of `bin/bench calls`, which starts this script and times its jobs.

Each line of the standard input is a job, as in bench/internal/calls/trial.go. The reply is a JSON
string, which is empty unless the job has failed.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import traceback
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any, TypeVar

import boto3
import fsspec
from botocore.config import Config

import kvd

T = TypeVar("T")

CONCURRENCY = 32  # where a library has no call for many files
MAX_DELETED_OBJECTS = 1000  # in one request to S3
MIB = 1 << 20

threads = ThreadPoolExecutor(CONCURRENCY)


@dataclass
class Job:
    call: str
    dir: str
    target: str
    names: list[str]
    size: int
    local: str

    @property
    def is_single(self) -> bool:
        return len(self.names) == 1

    @property
    def keys(self) -> list[str]:
        return [self.dir + name for name in self.names]

    def map(self, function: Callable[[str], T]) -> list[T]:
        """Call `function` concurrently with each name."""
        if self.is_single:
            return [function(self.names[0])]
        return list(threads.map(function, self.names))

    def check(self, sizes: Iterable[int]) -> None:
        """Fail unless a tool has found these sizes for the job's files."""
        if (found := list(sizes)) != [self.size] * len(self.names):
            raise ValueError(f"{self.dir} has {len(found)} files of the sizes {set(found)}")


class KvdTool:
    def __init__(self, url: str) -> None:
        self.client = kvd.Client(url, writable=True)

    def stat(self, job: Job) -> None:
        job.check(job.map(lambda name: self.client.stat(job.dir + name).size))

    def list(self, job: Job) -> None:
        job.check(info.size for info in self.client.list(job.dir))

    def read(self, job: Job) -> None:
        values = [self.client.get(job.keys[0])] if job.is_single else self.client.get_many(job.keys)
        job.check(map(len, values))

    def write(self, job: Job) -> None:
        def stream(name: str) -> None:
            path = Path(job.local, name)
            with path.open("rb") as source, self.client.open(job.dir + name, "wb") as target:
                shutil.copyfileobj(source, target, MIB)

        if job.size >= MIB:
            job.map(stream)
            return
        items = [(job.dir + name, Path(job.local, name).read_bytes()) for name in job.names]
        if job.is_single:
            self.client.put(*items[0])
        else:
            self.client.put_many(items)

    def copy(self, job: Job) -> None:
        if job.is_single:
            self.client.copy(job.keys[0], job.target + job.names[0])
        else:
            self.client.copy_prefix(job.dir, job.target)

    def rename(self, job: Job) -> None:
        if job.is_single:
            self.client.rename(job.keys[0], job.target + job.names[0])
        else:
            self.client.rename_prefix(job.dir, job.target)

    def delete(self, job: Job) -> None:
        if job.is_single:
            self.client.delete(job.keys[0])
        else:
            self.client.delete_prefix(job.dir)


class Boto3Tool:
    def __init__(self, bucket: str, endpoint: str) -> None:
        config = Config(max_pool_connections=CONCURRENCY)
        self.s3 = boto3.client("s3", endpoint_url=endpoint, config=config)
        self.bucket = bucket

    def stat(self, job: Job) -> None:
        heads = job.map(lambda name: self.s3.head_object(Bucket=self.bucket, Key=job.dir + name))
        job.check(head["ContentLength"] for head in heads)

    def list(self, job: Job) -> None:
        paginator = self.s3.get_paginator("list_objects_v2")
        job.check(paginator.paginate(Bucket=self.bucket, Prefix=job.dir).search("Contents[].Size"))

    def read(self, job: Job) -> None:
        def download(name: str) -> int:
            if job.size < MIB:
                response = self.s3.get_object(Bucket=self.bucket, Key=job.dir + name)
                return len(response["Body"].read())
            buffer = BytesIO()
            self.s3.download_fileobj(self.bucket, job.dir + name, buffer)
            return len(buffer.getbuffer())

        job.check(job.map(download))

    def write(self, job: Job) -> None:
        def upload(name: str) -> None:
            path = Path(job.local, name)
            if job.size < MIB:
                self.s3.put_object(Bucket=self.bucket, Key=job.dir + name, Body=path.read_bytes())
            else:
                self.s3.upload_file(str(path), self.bucket, job.dir + name)

        job.map(upload)

    def copy(self, job: Job) -> None:
        def copy_object(name: str) -> None:
            source = f"{self.bucket}/{job.dir}{name}"
            self.s3.copy_object(Bucket=self.bucket, Key=job.target + name, CopySource=source)

        job.map(copy_object)

    def rename(self, job: Job) -> None:
        self.copy(job)
        self.delete(job)

    def delete(self, job: Job) -> None:
        objects = [{"Key": key} for key in job.keys]
        for start in range(0, len(objects), MAX_DELETED_OBJECTS):
            batch = objects[start : start + MAX_DELETED_OBJECTS]
            self.s3.delete_objects(Bucket=self.bucket, Delete={"Objects": batch})


class FsspecTool:
    def __init__(self, protocol: str, **options: Any) -> None:
        self.fs = fsspec.filesystem(protocol, **options)

    def stat(self, job: Job) -> None:
        job.check([self.fs.size(job.keys[0])] if job.is_single else self.fs.sizes(job.keys))

    def list(self, job: Job) -> None:
        job.check(details["size"] for details in self.fs.ls(job.dir, detail=True))

    def query(self, job: Job) -> None:
        self.list(job)
        job.check(details["size"] for details in self.fs.glob(job.dir + "*", detail=True).values())
        if not self.fs.isdir(job.dir):
            raise NotADirectoryError(job.dir)

    def read(self, job: Job) -> None:
        values = (
            [self.fs.cat_file(job.keys[0])] if job.is_single else self.fs.cat(job.keys).values()
        )
        job.check(map(len, values))

    def write(self, job: Job) -> None:
        paths = [str(Path(job.local, name)) for name in job.names]
        if job.is_single:
            self.fs.put_file(paths[0], job.keys[0])
        else:
            self.fs.put(paths, job.keys)

    def copy(self, job: Job) -> None:
        if job.is_single:
            self.fs.cp_file(job.keys[0], job.target + job.names[0])
        else:
            self.fs.copy(job.dir, job.target, recursive=True)

    def rename(self, job: Job) -> None:
        if job.is_single:
            self.fs.mv(job.keys[0], job.target + job.names[0])
        elif "s3" in self.fs.protocol:  # s3fs fails to move a directory that has no marker
            self.fs.mv(job.dir + "*", job.target)
        else:
            self.fs.mv(job.dir, job.target, recursive=True)

    def delete(self, job: Job) -> None:
        if job.is_single:
            self.fs.rm_file(job.keys[0])
        else:
            self.fs.rm(job.dir, recursive=True)


def open_tool(name: str, url: str, endpoint: str) -> tuple[object, str]:
    """Return a tool, and the prefix that it needs before the directories of a job."""
    if name == "kvd":
        return KvdTool(url), ""
    if name == "boto3":
        bucket, _, prefix = url.removeprefix("s3://").partition("/")
        return Boto3Tool(bucket, endpoint), prefix
    if name == "s3fs":
        return FsspecTool("s3", endpoint_url=endpoint), url
    fsspec.register_implementation("kvd", "kvd.fsspec.KvdFileSystem", clobber=True)
    return FsspecTool("kvd", writable=url, use_listings_cache=name == "fsspec-cached"), url


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tool", choices=["kvd", "boto3", "fsspec", "fsspec-cached", "s3fs"])
    parser.add_argument("url", help="the directory in which to work")
    parser.add_argument("endpoint", help="the address of the bucket")
    args = parser.parse_args()
    tool, prefix = open_tool(args.tool, args.url, args.endpoint)
    for line in sys.stdin:
        job = Job(**json.loads(line))
        job.dir = prefix + job.dir
        job.target = prefix + job.target
        failure = ""
        try:
            getattr(tool, job.call)(job)
        except Exception:
            failure = traceback.format_exc()
        print(json.dumps(failure), flush=True)


if __name__ == "__main__":
    main()
