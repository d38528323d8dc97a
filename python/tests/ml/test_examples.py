"""Runs the frameworks' examples, and resumes them on another cluster after the data has grown."""

import runpy
from pathlib import Path

import pytest
from PIL import Image

from cluster import dev_cluster
from kvd.torch import ImageFolder
from ranks import run_ranks

pytestmark = [pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore")]

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.parametrize(
    ("framework", "scheme", "checkpoint"),
    [("lightning", "file://", "checkpoints/last.ckpt"), ("transformers", "", "checkpoint-2")],
)
def test_example_resumes_with_its_revision(tmp_path, monkeypatch, framework, scheme, checkpoint):
    main = runpy.run_path(f"{EXAMPLES}/train_{framework}.py")["main"]
    images, run = tmp_path / "images", tmp_path / "run"
    run.mkdir()
    monkeypatch.delenv("KVD_ENDPOINTS")  # which restores it afterwards

    def train_with_new_classes(*names):
        for name in names:
            (images / name).mkdir(parents=True)
            Image.new("RGB", (28, 28)).save(images / name / "0.jpg")
        with dev_cluster("--insecure", f"--store=file://{tmp_path}") as cluster:
            run_ranks(2, main, f"file://{images}", f"{scheme}{run}")
            if scheme:  # a plain path is not written through the cluster, so its flush would fail
                cluster.kvctl("flush", f"file://{run}")
            assert ImageFolder(f"file://{images}", revision=run / "data.rev").classes == ["b", "c"]
        assert (run / checkpoint).exists()

    train_with_new_classes("b", "c")
    train_with_new_classes("a")
