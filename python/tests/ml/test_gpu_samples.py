"""Tells bad samples from failures of a real GPU. It needs no cluster, so --noconftest works."""

import subprocess
import sys

import pytest
import torch
from torchvision.io import decode_image, decode_jpeg, encode_jpeg

from kvd.torch import DataLoader

pytestmark = [
    pytest.mark.hardware,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs CUDA"),
]


class Samples:
    def __init__(self, load):
        self._load = load

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return self._load(index)


@pytest.fixture(autouse=True)
def cuda_in_use():
    torch.ones(1, device="cuda")


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_batch_that_cannot_be_collated_is_an_error_once(device):
    batches = iter(DataLoader([torch.zeros(size, device=device) for size in (1, 2, 3, 3)], 2))
    with pytest.raises(RuntimeError, match="equal size"):
        next(batches)
    assert next(batches).shape == (2, 3)


def test_a_batch_on_two_devices_is_an_error_once():
    samples = [torch.zeros(1, device=device) for device in ("cuda", "cpu", "cuda", "cuda")]
    batches = iter(DataLoader(samples, 2))
    with pytest.raises(RuntimeError, match="device"):
        next(batches)
    assert next(batches).shape == (2, 1)


@pytest.mark.parametrize(
    "decode", [decode_image, lambda data: decode_jpeg(data, device="cuda")], ids=["cpu", "cuda"]
)
def test_a_damaged_image_is_skipped(decode):
    image = encode_jpeg(torch.zeros(3, 16, 16, dtype=torch.uint8))
    damaged = torch.zeros(100, dtype=torch.uint8)
    loader = DataLoader(Samples(lambda i: decode(damaged if i == 1 else image)), max_bad_samples=1)
    assert [bool(loader.padding) for _ in loader] == [False, True, False, False]
    assert loader.skipped == 1


def test_a_lack_of_gpu_memory_is_not_skipped():
    sizes = [1, 1 << 50, 1, 1]
    samples = Samples(lambda i: torch.empty(sizes[i], dtype=torch.uint8, device="cuda"))
    loader = DataLoader(samples, 2, max_bad_samples=9)
    batches = iter(loader)
    with pytest.raises(torch.OutOfMemoryError):
        next(batches)
    sizes[1] = 1
    assert (len(list(batches)), loader.skipped) == (2, 0)


def test_a_failed_kernel_is_not_skipped():
    # The failure ruins CUDA for the rest of the process.
    script = """
import torch
from kvd.torch import DataLoader, GroupedDataset

def look_up(group):
    return group[0] or torch.ones(1, device="cuda")[torch.tensor([9], device="cuda")].item()

try:
    list(DataLoader(GroupedDataset(range(2), [[0], [1]], look_up), max_bad_samples=9))
except RuntimeError as error:
    print("raised", error)
"""
    output = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert "raised CUDA error" in output.stdout, output.stderr
