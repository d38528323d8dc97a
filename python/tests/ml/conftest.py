import pytest

from kvd._agent import ring
from kvd._checkpoints import stage
from stand_in import device, small_ring, stand_in  # noqa: F401 (these are fixtures)


@pytest.fixture(autouse=True)
def free_pinned_memory():
    """Keep the process's ring and stage from the later tests, some of which count segments."""
    yield
    ring._rings.clear()
    stage._cache.forget()


@pytest.fixture
def fsdp_on_cpus(monkeypatch):
    """Add the methods that FSDP2 calls, and that PyTorch 2.6 has only for GPUs."""
    for name in "record_event", "wait_event":
        monkeypatch.setattr(f"torch.cpu.Stream.{name}", lambda *_: None, raising=False)
