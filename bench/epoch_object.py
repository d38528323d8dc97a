"""Reads one object, and prints its size, the seconds taken and this process's CPU seconds."""

import os
import sys
import time


def with_boto3(endpoint, bucket, key, path):
    import boto3
    from botocore import UNSIGNED
    from botocore.config import Config

    s3 = boto3.client("s3", endpoint_url=endpoint, config=Config(signature_version=UNSIGNED))
    yield
    s3.download_file(bucket, key, path)
    yield os.path.getsize(path)


def with_kvd(endpoints, namespace, key):
    import kvd

    with kvd.Client(namespace, endpoints=endpoints.split(",")) as client:
        client.stats()  # connects
        yield
        size = 0
        with client.open(key) as f:
            while block := f.read(8 << 20):
                size += len(block)
        yield size


steps = {"boto3": with_boto3, "kvd": with_kvd}[sys.argv[1]](*sys.argv[2:])
next(steps)
start, cpu = time.perf_counter(), time.process_time()
size = next(steps)
print(size, time.perf_counter() - start, time.process_time() - cpu)
steps.close()
