"""Connects, prints a line, and waits for its input to close. It then prints the values of all keys.

    contents.py python|s3 NAMESPACE [TAG]
"""

import sys


def open_python(namespace, tag):
    import kvd

    client = kvd.Client(namespace)
    view = client.at(tag) if tag else client
    return lambda: [view.get(info.key) for info in view.list()]


def open_s3(namespace, tag):
    import boto3
    from botocore.config import Config

    s3 = boto3.client("s3", config=Config(retries={"total_max_attempts": 1}))
    bucket = f"{namespace}--at-{tag}" if tag else namespace
    s3.head_bucket(Bucket=bucket)

    def read():
        keys = [entry["Key"] for entry in s3.list_objects_v2(Bucket=bucket)["Contents"]]
        return [s3.get_object(Bucket=bucket, Key=key)["Body"].read() for key in keys]

    return read


def main(front_end, namespace, tag=""):
    read = {"python": open_python, "s3": open_s3}[front_end](namespace, tag)
    print("connected", flush=True)
    sys.stdin.read()
    print(b"".join(read()).decode())


if __name__ == "__main__":
    main(*sys.argv[1:])
