"""Stores a file as one object, and prints the seconds that each step took.

It also prints an empty line as the first step begins. Each line is flushed, to mark that moment.
"""

import shutil
import sys
import time


def with_boto3(endpoint, bucket, key, path):
    import boto3
    from botocore import UNSIGNED
    from botocore.config import Config

    s3 = boto3.client("s3", endpoint_url=endpoint, config=Config(signature_version=UNSIGNED))
    yield
    s3.upload_file(path, bucket, key)
    yield


def with_kvd(endpoints, namespace, key, path):
    import kvd

    with kvd.Client(namespace, endpoints=endpoints.split(",")) as client:
        client.stats()  # connects
        yield
        with open(path, "rb") as source, client.open(key, "wb") as target:
            shutil.copyfileobj(source, target, 1 << 20)
        yield
        client.flush()
        yield


steps = {"boto3": with_boto3, "kvd": with_kvd}[sys.argv[1]](*sys.argv[2:])
next(steps)
print(flush=True)
start = time.perf_counter()
for _ in steps:
    now = time.perf_counter()
    print(now - start, flush=True)
    start = now
