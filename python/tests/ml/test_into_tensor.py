import pytest
import torch

import kvd


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32])
def test_batch_into_tensor(client, key, dtype):
    want = torch.arange(4 * 60).reshape(4, 60).to(dtype)
    keys = [f"{key}/{i}" for i in range(len(want))]
    client.put_many(zip(keys, want.view(torch.uint8).numpy(), strict=True))
    out = torch.zeros(6, 60, dtype=dtype)
    client.get_many_into(keys, out[1:5])
    assert torch.equal(out[1:5], want)
    assert not out[0].any() and not out[5].any()


def test_unsuitable_tensors(client, key):
    client.put(key, b"1234")
    with pytest.raises(kvd.InvalidError, match="GPUDirect"):
        client.get_into(key, torch.empty(4, device="meta"))
    with pytest.raises(kvd.InvalidError, match="contiguous"):
        client.get_into(key, torch.empty(4, 4).T)
    with pytest.raises(kvd.InvalidError, match="0 left"):
        client.get_into(key, torch.empty(0))


@pytest.mark.hardware
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_pinned_tensor_to_device(client, key):
    client.put(key, bytes(range(256)))
    host = torch.empty(256, dtype=torch.uint8, pin_memory=True)
    client.get_into(key, host)
    assert host.to("cuda", non_blocking=True).tolist() == list(range(256))
