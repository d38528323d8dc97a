import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor

import kvd.torch
from ranks import run_ranks
from weights import bytes_of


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
    with pytest.raises(kvd.InvalidError, match="meta device"):
        client.get_into(key, torch.empty(4, device="meta"))
    with pytest.raises(kvd.InvalidError, match="contiguous"):
        client.get_into(key, torch.empty(4, 4).T)
    with pytest.raises(kvd.InvalidError, match="0 left"):
        client.get_into(key, torch.empty(0))


def test_tensors_without_plain_memory(client, key):
    def check():  # in another process, because a failure would crash it
        freed = torch.ones(8)[4:]
        freed.untyped_storage().resize_(0)
        distributed = distribute_tensor(torch.ones(4), init_device_mesh("cpu", (1,)), [Shard(0)])
        for tensor in [
            distributed,
            torch.nn.Parameter(distributed, requires_grad=False),
            freed,
            torch.ones(4).to_sparse(),
            torch.nested.nested_tensor([torch.ones(4)]),
            torch.ones(4, device="meta"),
        ]:
            for call in client.get_into, client.put:
                with pytest.raises(kvd.InvalidError):
                    call(key, tensor)
        with pytest.raises(kvd.InvalidError):
            client.get_into(key, torch.ones(4, dtype=torch.cfloat).conj())

    client.put(key, b"1234")
    run_ranks(1, check)


@pytest.mark.parametrize("empty", [torch.empty, kvd.torch.empty])
def test_autograd_sees_a_read(client, key, empty):
    client.put(key, torch.tensor([2.0]))
    weight, batch = torch.nn.Parameter(torch.ones(2)), empty(2)
    for refill in [
        lambda: batch.copy_(torch.ones(2)),
        lambda: client.get_into(key, batch[1:]),
        lambda: client.get_ranges_into([(key, 0, 4)], batch),
    ]:
        loss = weight @ batch
        refill()
        with pytest.raises(RuntimeError, match="inplace"):
            loss.backward()

    for out in weight, weight * 2:
        with pytest.raises(kvd.InvalidError):
            client.get_into(key, out)
    with torch.no_grad():
        client.get_into(key, weight)
    assert weight.tolist() == [2, 1]
    with torch.inference_mode():
        assert client.get_into(key, empty(1)) == 4


def test_put_stores_the_elements(client, key):
    matrix = torch.arange(15, dtype=torch.bfloat16).view(3, 5)
    conjugate = torch.tensor([1 + 2j]).conj()
    views = matrix[1:], matrix.T, matrix[1, 1], matrix[:0], matrix[0].expand(2, 5)
    for tensor in *views, torch.nn.Parameter(matrix), conjugate, conjugate.imag:
        client.put(f"{key}/put", tensor)
        client.put_many({f"{key}/many": tensor})
        with client.open(f"{key}/file", "wb") as file:
            file.write(tensor)
        want = bytes_of(torch.tensor(tensor.tolist(), dtype=tensor.dtype))
        assert client.get_many(f"{key}/{name}" for name in ("put", "many", "file")) == [want] * 3


@pytest.mark.hardware
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_pinned_tensor_to_device(client, key):
    client.put(key, bytes(range(256)))
    host = torch.empty(256, dtype=torch.uint8, pin_memory=True)
    client.get_into(key, host)
    assert host.to("cuda", non_blocking=True).tolist() == list(range(256))
