"""`StorageWriter` and `StorageReader`, against PyTorch's own writer and reader."""

import collections
import gc
import io
import random
import sys
import threading

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

import kvd
from kvd._agent.files import Writer
from kvd._checkpoints import archive, memory, reader, stage, writer
from kvd.torch import StorageReader, StorageWriter
from ranks import SEED, run_ranks
from test_devices import random_model, random_view, to_cpu
from weights import assert_same, random_tensor

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*single process")


@pytest.fixture
def run(origin, key, small_ring, monkeypatch):
    """The client of a job's directory, which is `origin / key`."""
    monkeypatch.setattr(writer, "_MIN_FILE_SIZE", 50_000)
    with kvd.Client(f"file://{origin}/{key}", writable=True) as client:
        yield client


def save(state, run, path="step", is_async=False, **options):
    if is_async:
        return dcp.async_save(state, storage_writer=StorageWriter(run, path), **options).result()
    return dcp.save(state, storage_writer=StorageWriter(run, path), **options)


def load(state, run, path="step", **options):
    dcp.load(state, storage_reader=StorageReader(run, path), **options)
    return state


def zeros_like(tensors, put=lambda tensor: tensor):
    """Return tensors of the same shapes, with other strides."""
    rng = random.Random(SEED)
    result = {}
    for name, tensor in tensors.items():
        order = rng.sample(range(tensor.ndim), tensor.ndim)
        zeros = put(torch.zeros([tensor.shape[d] for d in order], dtype=tensor.dtype))
        result[name] = zeros.permute([order.index(d) for d in range(tensor.ndim)])
    return result


def awkward_tensors(put=lambda tensor: tensor):
    tensors = random_model(put)
    return tensors | {
        "tied": tensors["t0"],
        "transposed": put(torch.rand(70, 71)).T,
        "expanded": put(torch.rand(5)).expand(3, 5),
        "conjugated": put(torch.rand(4, dtype=torch.cfloat)).conj(),
        "float8": put(random_tensor((9,), torch.float8_e4m3fn)),
        "on the host": torch.rand(3),
    }


def resolved(tensors):
    return {name: tensor.resolve_conj() for name, tensor in to_cpu(tensors).items()}


@pytest.mark.parametrize("is_async", [False, True])
def test_both_readers_load_a_save(origin, key, run, device, is_async):
    tensors = awkward_tensors(device.put)
    other = {"step": 7, "groups": [{"lr": 0.1}], "text": "ä" * 50_000}
    save({"tensors": tensors, "other": other}, run, is_async=is_async)
    run.flush()
    assert len(list((origin / key / "step").glob("*.distcp"))) > 1

    blank = {"step": 0, "groups": [{"lr": 0}], "text": ""}
    stock = {"tensors": zeros_like(tensors), "other": blank.copy()}
    dcp.load(stock, checkpoint_id=origin / key / "step")
    ours = load({"tensors": zeros_like(tensors, device.put), "other": blank}, run)
    for state in stock, ours:
        assert_same(to_cpu(state["tensors"]), resolved(tensors))
        assert state["other"] == other


def test_reader_loads_a_stock_save(origin, key, run, device, monkeypatch):
    tensors = awkward_tensors()
    tensors["bfloat16"] = torch.rand(99, 101).bfloat16().T
    dcp.save(tensors, checkpoint_id=origin / key / "step")
    state = zeros_like(tensors, device.put) | {"bfloat16": device.put(torch.zeros(101, 99))}
    decoded = []

    def decode(data, items, planner, decode=reader._decode):
        decoded.extend(item.dest_index.fqn for item in items)
        decode(data, items, planner)

    monkeypatch.setattr(reader, "_decode", decode)
    load(state, run)
    assert_same(to_cpu(state), resolved(tensors) | {"bfloat16": tensors["bfloat16"].float()})
    assert {name for name in decoded if tensors[name].numel()} <= {"conjugated", "expanded"}


def test_describes_what_torch_saves():
    rng = random.Random(SEED)
    for _ in range(100):
        tensor = random_view(rng)
        file = io.BytesIO()
        torch.save(tensor, file)
        data = file.getvalue()
        stored = archive.describe(data[: archive.EDGE_SIZE], data[-archive.EDGE_SIZE :], len(data))
        if tensor.numel():
            usable = (len(data) - stored.offset) // tensor.itemsize * tensor.itemsize
            flat = torch.frombuffer(bytearray(data[stored.offset :][:usable]), dtype=stored.dtype)
            assert_same({"": flat.as_strided(stored.shape, stored.strides)}, {"": tensor})

    for other in torch.eye(2).to_sparse(), [torch.ones(1)], print:
        file = io.BytesIO()
        torch.save(other, file)
        assert archive.describe(file.getvalue(), file.getvalue(), file.tell()) is None


def test_frame_of_a_tensor_above_4_gib():
    head, tail = archive.frame_for((3, 1 << 29), torch.float32)
    stored = archive.describe(head, tail, len(head) + (6 << 30) + len(tail))
    assert stored == (len(head), torch.float32, (3, 1 << 29), (1 << 29, 1))


@pytest.mark.parametrize("is_async", [False, True])
def test_resharding(origin, key, run, is_async):
    full = {f"t{i}": torch.rand(shape) for i, shape in enumerate([(37, 50), (2, 5), (64, 3, 9)])}
    placements = [Shard(0), Shard(1), Replicate()]

    def distribute(tensors, shift):
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        return {
            f"{name}/{number}": distribute_tensor(tensor, mesh, [placements[(number + shift) % 3]])
            for name, tensor in tensors.items()
            for number in range(3)
        }

    def check():
        zeros = {name: torch.zeros_like(tensor) for name, tensor in full.items()}
        for shift in range(3):
            for name, tensor in load(distribute(zeros, shift), run).items():
                assert torch.equal(tensor.full_tensor(), full[name.partition("/")[0]]), name

    run_ranks(2, lambda: bool(save(distribute(full, 0), run, is_async=is_async)))
    run_ranks(3, check)
    want = {f"{name}/{number}": tensor for name, tensor in full.items() for number in range(3)}
    stock = zeros_like(want)
    dcp.load(stock, checkpoint_id=origin / key / "step")
    assert_same(stock, want)


class HeldPlanner(dcp.DefaultSavePlanner):
    """Keeps a save from beginning until `proceed` is set."""

    def __init__(self, error=None):
        super().__init__()
        self.proceed = threading.Event()
        self._error = error

    def create_local_plan(self):
        assert self.proceed.wait(60)
        if self._error:
            raise self._error()
        return super().create_local_plan()


def test_state_may_change_once_async_save_returns(run, device):
    def new_state(number):
        weight = device.put(torch.full((9000,), number))
        return {"weight": weight, "history": [number], "pair": (torch.tensor(number), {})}

    state = new_state(0)
    saves = []
    for number in range(3):  # they overlap, so each needs a stage of its own
        planner = HeldPlanner()
        storage = StorageWriter(run, f"step-{number}")
        saves.append((planner, dcp.async_save(state, storage_writer=storage, planner=planner)))
        state["weight"] += 1
        state["history"][0] += 1
        state["pair"][0].add_(1)
    for number, (planner, future) in enumerate(saves):
        planner.proceed.set()
        future.result()
        got = load(new_state(-1), run, f"step-{number}")
        assert got["weight"].cpu().tolist() == [number] * 9000
        assert (got["history"], got["pair"][0]) == ([number], number)


def test_one_writer_serves_overlapping_saves(run):
    storage = StorageWriter(run)
    planners = [HeldPlanner() for _ in range(3)]
    saves = [
        dcp.async_save({"number": n}, storage_writer=storage, planner=p, checkpoint_id=f"{n % 2}")
        for n, p in enumerate(planners)
    ]
    for planner, future in zip(planners, saves, strict=True):
        planner.proceed.set()
        future.result()
    assert [load({"number": None}, run, path)["number"] for path in "01"] == [2, 1]


def free_staged_states():
    """Wait for DCP's threads, which keep a staged state for a moment after its save has ended."""
    for thread in threading.enumerate():
        if "Executor" in thread.name:
            thread.join()
    gc.collect()


def test_stage_is_reused_once_it_is_free(run, stand_in, monkeypatch):
    # DCP logs a save's error, and pytest would keep it along with the staged state.
    monkeypatch.setattr(dcp.logger._dcp_logger, "disabled", True)
    state = {"weight": stand_in.put(torch.rand(9000))}
    state["tied"] = state["weight"]
    save(state, run, is_async=True)
    staging = stage._cache._lease.staging
    assert staging.size < 2 * state["weight"].nbytes
    pinned = stand_in.pinned.copy()

    planner = HeldPlanner(ZeroDivisionError)
    planner.proceed.set()
    with pytest.raises(dcp.CheckpointException):
        save(state, run, is_async=True, planner=planner)
    del planner  # which has the staged state
    free_staged_states()
    save(state, run, is_async=True)
    assert stage._cache._lease.staging is staging
    assert stand_in.pinned == pinned

    del staging
    stage._cache.forget()
    free_staged_states()
    assert stand_in.pinned == {}


def test_async_save_without_memory(run, monkeypatch):
    assert 0 < memory.available() < 1 << 50
    monkeypatch.setattr(memory, "available", lambda: stage._MIN_FREE + 1000)
    state = {"weight": torch.rand(9000)}
    with pytest.raises(kvd.ExhaustedError, match=r"use dcp\.save"):
        dcp.async_save(state, storage_writer=StorageWriter(run, "step"))
    save(state, run)
    assert_same(load(zeros_like(state), run), state)


def test_planners_that_convert(run):
    class Halving(dcp.DefaultSavePlanner):
        def transform_object(self, write_item, tensor):
            return tensor / 2

    class SharedBuffer(dcp.DefaultLoadPlanner):
        buffer = torch.empty(9000)

        def resolve_tensor(self, item):
            return self.buffer

        def commit_tensor(self, item, tensor):
            self.state_dict[item.dest_index.fqn].copy_(tensor * 2)

    state = {name: torch.rand(9000) for name in "abc"}
    save(state, run, is_async=True, planner=Halving())
    assert_same(load(zeros_like(state), run, planner=SharedBuffer()), state)


def files_of(run):
    return sorted(info.key for info in run.list("step/"))


def test_second_save_never_mixes_with_the_first(run):
    def new_state(number):
        return {f"rank {rank}": torch.full((999,), number) for rank in range(2)}

    def save_thrice():
        name = f"rank {dist.get_rank()}"
        planner = dcp.DefaultSavePlanner()
        planner._enable_plan_caching = True  # where that exists, all saves get the first's plan
        first = save({name: new_state(1)[name]}, run, planner=planner)
        before = files_of(run)
        assert all(first.storage_meta.save_id in key for key in before[1:])
        with pytest.MonkeyPatch.context() as patch, pytest.raises(dcp.CheckpointException):
            if dist.get_rank() == 1:
                patch.setattr(Writer, "write", lambda *_: 1 / 0)
            save({name: new_state(2)[name]}, run, planner=planner)
        assert_same(load(new_state(0), run), new_state(1))

        save({name: new_state(3)[name]}, run, planner=planner)
        assert_same(load(new_state(0), run), new_state(3))
        assert set(files_of(run)) & set(before) == {"step/.metadata"}

    run_ranks(2, save_thrice)


def test_ranks_must_agree_on_the_path(run):
    def disagree():
        rank = dist.get_rank()
        state = {f"rank {rank}": torch.ones(2)}
        with pytest.raises(dcp.CheckpointException, match="save to both"):
            save(state, run, f"step-{rank}")
        save(state, run, "step-0")
        save(state, run, "step-1")
        with pytest.raises(dcp.CheckpointException, match="different checkpoints"):
            load(state, run, f"step-{rank}")

    run_ranks(2, disagree)


def test_rank_does_not_save_alone_once_its_group_is_gone(run):
    def save_late():
        storage = StorageWriter(run, "step")
        staged = storage.stage({f"rank {dist.get_rank()}": torch.ones(2)})
        dist.destroy_process_group()
        with pytest.raises(dcp.CheckpointException, match="destroy_process_group"):
            dcp.save(staged, storage_writer=storage)  # as the thread of async_save would
        sys.exit(0)

    run_ranks(2, save_late)
    assert files_of(run) == []


def test_refusals(run):
    with pytest.raises(kvd.InvalidError, match="use_collectives"):
        StorageWriter(run, "step").set_up_storage_writer(True, use_collectives=False)
    for path in "/step", "../step", "s3://bucket/step":
        with pytest.raises(kvd.InvalidError, match="relative"):
            StorageWriter(run, path)
    with pytest.raises(dcp.CheckpointException, match="no complete checkpoint"):
        load({"weight": torch.ones(2)}, run)
    freed = torch.ones(8)
    freed.untyped_storage().resize_(0)
    with pytest.raises(kvd.InvalidError, match="freed"):
        save({"freed": freed}, run, is_async=True)


def test_checkpoint_id_names_the_path(run):
    state = collections.OrderedDict(weight=torch.rand(3))
    storage = StorageWriter(run)
    dcp.async_save(state, storage_writer=storage, checkpoint_id="a/b").result()
    assert_same(load(zeros_like(state), run, "", checkpoint_id="a/b"), state)
