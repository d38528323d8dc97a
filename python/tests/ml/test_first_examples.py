"""Compares the loops of the README and the tutorial with PyTorch's and torchvision's classes."""

import io
import random
import sys

import pytest
import torch
import torch.distributed as dist
import torchvision
from PIL import Image

import kvd.torch
import tutorial
from ranks import SEED, flatten, run_ranks


def images(directory, count):
    """Return files of noise, in color and gray, in two classes of different sizes."""
    rng = random.Random(SEED)
    files = {}
    for number in range(count):
        mode = rng.choice(["L", "RGB"])
        data = io.BytesIO()
        Image.frombytes(mode, (28, 28), rng.randbytes(28 * 28 * len(mode))).save(data, "PNG")
        files[f"{directory}/train/{rng.choice(['a', 'a', 'a-b'])}/{number}.png"] = data.getvalue()
    return files


def code_with(page, text):
    (code,) = (code for _, _, code in tutorial.blocks(page) if text in code)
    return code


@pytest.mark.parametrize("page", ["README.md", "python/README.md"])
def test_readme(origin, key, write, monkeypatch, page):
    write(images("imagenet", 7))
    monkeypatch.setattr("torchvision.transforms.RandomResizedCrop", torchvision.transforms.Resize)
    code = code_with(f"../../{page}", "kvd.torch.ImageFolder")
    code = code.replace("s3://my-bucket", f"file://{origin}/{key}")

    def comparable(samples):
        return sorted((int(label), image.numpy().tobytes()) for image, label in samples)

    def run():
        variables = {}
        exec(code, variables)
        real = ~variables["loader"].padding
        samples = zip(variables["images"][real], variables["labels"][real], strict=True)
        return comparable(samples), variables["transform"]

    (first, transform), (second, _) = run_ranks(2, run)
    stock = torchvision.datasets.ImageFolder(origin / key / "imagenet/train", transform)
    assert [sorted(first + second)] == run_ranks(1, comparable, stock)


def test_pypi_page_reads_a_file(origin, key, write):
    write({"imagenet/train/cat/0.png": b"pixels"})
    code = code_with("../../python/README.md", "kvd.Client")
    variables = {}
    exec(code.replace("s3://my-bucket", f"file://{origin}/{key}"), variables)
    assert variables["image"] == b"pixels"


def test_tutorial(cluster, store, key, monkeypatch):
    count = 130  # the last step is short
    bucket = store / key
    for name, data in images("shapes", count).items():
        (bucket / name).parent.mkdir(parents=True, exist_ok=True)
        (bucket / name).write_bytes(data)
    (bucket / "runs").mkdir()
    cluster.kvctl("revisions", f"file://{bucket}/shapes", f"--save=file://{bucket}/runs/shapes.rev")
    monkeypatch.setenv("BUCKET", f"file://{bucket}")
    definitions, _ = code_with("tutorial.md", "def main").split("dist.init_process_group")
    script = {}
    exec(definitions, script)

    def train(epochs):
        sys.argv = ["train.py", str(epochs)]
        torch.manual_seed(SEED)
        script["main"]()

    run_ranks(2, train, 1)
    run_ranks(2, train, 2)
    _, weights = torch.load(bucket / "runs/model.pt")

    def train_with_stock_loader():
        dataset = torchvision.datasets.ImageFolder(bucket / "shapes/train", script["to_tensor"])
        torch.manual_seed(SEED)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(28 * 28 * 3, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        order = kvd.torch.DataLoader(range(count), 100, shuffle=True, group=dist.group.WORLD)
        for _ in range(2):
            for batch, labels in torch.utils.data.DataLoader(dataset, 100, sampler=flatten(order)):
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(batch), labels).backward()
                optimizer.step()
        return model.state_dict()

    torch.testing.assert_close([weights], run_ranks(1, train_with_stock_loader))
