"""Calls the function that the first argument names, and prints the seconds until each step's end.

Each function yields once it has connected, which starts the clock, and then after each step.
"""

import json
import os
import shutil
import sys
import time

import boto3
from botocore import UNSIGNED
from botocore.config import Config

import kvd

MIB = 1 << 20


def connect_s3(endpoint):
    return boto3.client("s3", endpoint_url=endpoint, config=Config(signature_version=UNSIGNED))


def upload(endpoint, bucket, key, path):
    s3 = connect_s3(endpoint)
    yield
    s3.upload_file(path, bucket, key)
    yield


def download(endpoint, bucket, key, path):
    s3 = connect_s3(endpoint)
    yield
    s3.download_file(bucket, key, path)
    yield


def save_with_connector(endpoint, url, path):
    # This imports PyTorch, for which the other functions need not wait.
    from s3torchconnector import S3Checkpoint, S3ClientConfig

    config = S3ClientConfig(unsigned=True, force_path_style=True)
    checkpoint = S3Checkpoint("us-east-1", endpoint=endpoint, s3client_config=config)
    with checkpoint.writer(url):  # connects
        pass
    yield
    with open(path, "rb") as source, checkpoint.writer(url) as target:
        shutil.copyfileobj(source, target, MIB)
    yield


def save(endpoints, url, key, path):
    with kvd.Client(url, endpoints=endpoints.split(","), writable=True) as client:
        client.stats()  # connects
        yield
        with open(path, "rb") as source, client.open(key, "wb") as target:
            shutil.copyfileobj(source, target, MIB)
        yield
        client.flush()
        yield


def load(endpoints, url, key, original, writable=False):
    with kvd.Client(url, endpoints=endpoints.split(","), writable=writable) as client:
        client.stats()  # connects
        yield
        size = 0
        with client.open(key) as file:
            while block := file.read(8 * MIB):
                size += len(block)
        yield
    if size != os.path.getsize(original):
        sys.exit(f"read {key}: got {size} bytes, want {os.path.getsize(original)}")


def restore(*args):
    """Load a file as a restarted job does, which will save to the same URL."""
    return load(*args, writable=True)


steps = globals()[sys.argv[1]](*sys.argv[2:])
next(steps)
start = time.perf_counter()
json.dump([time.perf_counter() - start for _ in steps], sys.stdout)
