"""Checks that the status page names what a running job is waiting for."""

import contextlib
import http.server
import json
import os
import threading
import time
import urllib.request
from email.utils import formatdate

import pytest
from torch.utils.data import DataLoader

import kvd
import kvd.torch
from cluster import dev_cluster, eventually


class Origin(http.server.BaseHTTPRequestHandler):
    """An S3 bucket in which every key exists, and that can be made slow or paused."""

    latency = 0.0
    running = threading.Event()

    def do_HEAD(self):
        self.running.wait()
        time.sleep(self.latency)
        self.send_response(206 if "Range" in self.headers else 200)
        self.send_header("Content-Length", "1")
        self.send_header("Content-Range", "bytes 0-0/1")
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", formatdate(0, usegmt=True))
        self.end_headers()

    def do_GET(self):
        if "list-type" in self.path:
            self.send_response(200)
            self.end_headers()
            # A namespace cannot be created on an empty origin.
            entry = b"<Contents><Key>0</Key><Size>1</Size><ETag>1</ETag></Contents>"
            self.wfile.write(b"<ListBucketResult>" + entry + b"</ListBucketResult>")
            return
        self.do_HEAD()
        self.wfile.write(b"x")

    def log_message(self, *_):
        pass


@pytest.fixture
def watched(monkeypatch):
    """A cluster of its own, so that other tests do not appear on the page."""
    monkeypatch.setenv("KVD_ENDPOINTS", os.environ["KVD_ENDPOINTS"])  # restores it afterwards
    monkeypatch.setattr(http.server.ThreadingHTTPServer, "request_queue_size", 256)
    Origin.running.set()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Origin) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_REGION", "us-east-1")
        for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
            monkeypatch.setenv(name, "test")
        with dev_cluster("--shards=4", "--store=bucket=s3://bucket") as cluster:
            cluster.kvctl("namespace", "create", "train", "--origin=bucket")
            monkeypatch.setenv("KVD_JOB", "resnet")
            yield cluster
        Origin.running.set()
        server.shutdown()


@contextlib.contextmanager
def training(delays):
    """Run a job whose every read is cold. `delays` can be changed while it runs."""
    keys, stop = map(str, range(100_000)), threading.Event()
    dataset = kvd.torch.Dataset(kvd.Client("train"), keys, lambda *_: time.sleep(delays["decode"]))

    def train():
        for _ in DataLoader(dataset, 4, collate_fn=len):
            if stop.wait(delays["step"]):
                return

    thread = threading.Thread(target=train)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        Origin.running.set()
        thread.join()


def test_first_line_names_the_bottleneck(watched):
    def await_title(text):
        def first_line():
            with urllib.request.urlopen(f"{watched.status_page}/api/status") as response:
                title = json.load(response)["findings"][0]["title"]
            assert text in title
            return title

        eventually(first_line, ignore=AssertionError)

    delays = {"decode": 0.2, "step": 0}
    with training(delays):
        await_title("Job resnet is limited by its own transform")
        delays.update(decode=0, step=1)
        await_title("Job resnet is being fed")
        delays.update(step=0)
        Origin.latency = 0.2
        await_title("Job resnet is waiting for origin bucket")
        Origin.running.clear()
        await_title("is blocked on origin bucket")
