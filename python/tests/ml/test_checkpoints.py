"""`kvd.torch.Checkpoints`."""

import collections
import logging
import random
import subprocess
import sys
import textwrap
import threading

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.nn.parallel import DistributedDataParallel

import kvd.torch
from kvd._agent.files import Writer
from kvd._checkpoints import directory, memory, stage
from kvd._checkpoints.steps import MARK
from kvd.torch import Checkpoints
from ranks import SEED, gather, run_ranks
from stand_in import needs_gpu
from weights import assert_same, awkward_model

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*single process")


@pytest.fixture
def run(writable_s3, key):
    with kvd.Client(f"s3://writable/{key}", writable=True) as client:
        yield client


def new_state(seed=0, device="cpu"):
    model = awkward_model(seed, dtype=torch.float32).to(device)
    model.register_parameter("unused", torch.nn.Parameter(torch.rand(2, device=device)))
    head = torch.nn.Linear(1, 1, device=device)
    optimizer = torch.optim.AdamW([*model.parameters(), *head.parameters()], 0.01)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 5])
    samples = list(torch.rand(16, 7, generator=torch.Generator().manual_seed(0)))
    loader = kvd.torch.DataLoader(samples, 2, shuffle=True)
    state = {"model": model, "head": head, "optimizer": optimizer, "scheduler": scheduler}
    return state | {"loader": loader, "losses": []}


def train(state, checkpoints=None, save_at=(), step=0):
    for batch in state["loader"]:
        loss = state["head"](state["model"](batch.to(state["head"].weight.device))).mean()
        loss.backward()
        state["optimizer"].step()
        state["scheduler"].step()
        state["losses"].append(loss.item())
        step += 1
        if step in save_at:
            checkpoints.save(step, state)  # while the parameters still have gradients
        state["optimizer"].zero_grad()


def steps_of(run):
    return sorted(int(info.key[5:-1]) for info in run.list("step-", delimiter="/"))


@pytest.mark.parametrize("name", ["cpu", pytest.param("cuda", marks=needs_gpu)])
@pytest.mark.parametrize("step", [0, 3])
def test_resumed_job_equals_an_undisturbed_one(run, step, name):
    want = new_state(device=name)
    train(want)

    saving = new_state(device=name)
    with Checkpoints(run) as checkpoints:
        assert checkpoints.restore(saving) is None
        checkpoints.save(0, saving)
        train(saving, checkpoints, [step])

    resumed = new_state(1, name)
    assert Checkpoints(run).restore(resumed) == step
    train(resumed, checkpoints := Checkpoints(run), [8], step)
    checkpoints.close()
    for state in saving, resumed:
        assert state["losses"] == want["losses"]
        torch.testing.assert_close(state["model"].state_dict(), want["model"].state_dict())


def test_values_come_back_as_they_were_saved(run):
    def random_value(depth):
        members = [random_value(depth - 1) for _ in range(rng.randrange(3) if depth else 0)]
        leaves = None, 1.5, "text", (1, 2), torch.full((2,), rng.random())
        return rng.choice([members, dict(enumerate(members)), {"a": members}, rng.choice(leaves)])

    rng = random.Random(SEED)
    saved = {f"value {number}": random_value(3) for number in range(200)}
    saved["counts"] = collections.Counter({0: 7, 1: 9})
    with Checkpoints(run) as checkpoints:
        checkpoints.save(1, saved)
        state = {name: random_value(3) for name in saved} | {"counts": collections.Counter({0: 1})}
        checkpoints.restore(state)
        assert repr(state) == repr(saved)
        for absent in {}, [], 0:
            with pytest.raises(RuntimeError, match="Missing key"):
                checkpoints.restore({"absent": absent})


@pytest.mark.parametrize("kind", ["Adagrad", "LBFGS", "SparseAdam"])
def test_state_that_only_training_creates(run, kind):
    def new_job():
        torch.manual_seed(0)
        model = torch.nn.Embedding(3, 2, sparse=kind == "SparseAdam")
        scale = torch.nn.Parameter(torch.ones(()))
        parameters = [model.weight] if model.sparse else [model.weight, scale]
        optimizer = getattr(torch.optim, kind)(parameters, 0.01)
        state = {"model": model, "scale": scale, "optimizer": optimizer}
        return state | {"lazy": torch.nn.LazyLinear(1), "best": torch.tensor(0)}

    def step(state):
        def closure():
            state["optimizer"].zero_grad()
            loss = (state["model"](torch.tensor([1])) * state["scale"]).square().sum()
            loss.backward()
            return loss

        state["optimizer"].step(closure)

    saved, state = new_job(), new_job()
    step(saved)
    saved["lazy"](torch.ones(5))
    saved["best"] = torch.tensor(0.7)
    saved["optimizer"].param_groups[0]["note"] = "added"
    with Checkpoints(run) as checkpoints:
        checkpoints.save(1, saved)
        checkpoints.restore(state)
        with pytest.raises(RuntimeError, match="size mismatch"):
            checkpoints.restore({"lazy": torch.nn.Linear(4, 1)})
    step(saved)
    step(state)
    assert state["optimizer"].param_groups[0]["note"] == "added"
    assert (state["best"], state["scale"]) == (saved["best"], saved["scale"])
    for name in "model", "lazy":
        assert_same(state[name].state_dict(), saved[name].state_dict())


def test_buffers_come_from_one_rank(run):
    def job():
        model = torch.nn.BatchNorm1d(9)
        model(torch.rand(4, 9) * (dist.get_rank() + 1))
        restored = torch.nn.BatchNorm1d(9)
        with Checkpoints(run) as checkpoints:
            checkpoints.save(1, {"model": model})
            checkpoints.restore({"model": restored})
        assert_same(restored.state_dict(), gather(model.state_dict())[0])

    run_ranks(2, job)


def test_stages_of_a_pipeline(run):
    def new_stage(optimizer_name):
        model = torch.nn.ModuleDict({f"layer {dist.get_rank()}": torch.nn.Linear(2, 2)})
        return {"model": model, optimizer_name: torch.optim.Adam(model.parameters())}

    def job():
        groups = dist.get_pg_count()
        for step in range(1, 6):
            with Checkpoints(run) as checkpoints:
                with pytest.raises(kvd.InvalidError, match="stage of the pipeline"):
                    checkpoints.save(step, new_stage("optimizer"))
                torch.manual_seed(dist.get_rank())
                saved, state = (new_stage(f"optimizer {dist.get_rank()}") for _ in range(2))
                checkpoints.save(step, saved)
                assert checkpoints.restore(state) == step
                assert_same(state["model"].state_dict(), saved["model"].state_dict())
        assert dist.get_pg_count() == groups + 1

    run_ranks(2, job)


def test_step_whose_plan_has_failed_is_still_ours(run):
    with Checkpoints(run, keep=1) as checkpoints:
        checkpoints.save(1, {"a": {"b": 1}, "a.b": 2})
        with pytest.raises(ValueError, match="duplicated"):
            checkpoints.wait()
        for step in 1, 2:
            checkpoints.save(step, {"a": 1})
    assert steps_of(run) == [2]


def test_restore_skips_nothing(run):
    state = new_state()
    with Checkpoints(run) as checkpoints:
        train(state, checkpoints, [1])
    checkpoints = Checkpoints(run)
    assert checkpoints.restore({"head": torch.nn.Linear(1, 1)}) == 1
    with pytest.raises(kvd.InvalidError, match=r"no place .* 'head\.bias'"):
        checkpoints.restore({"head": torch.nn.Linear(1, 1, bias=False)})
    with pytest.raises(RuntimeError, match="Missing key"):
        checkpoints.restore({"tail": torch.nn.Linear(1, 1)})
    with pytest.raises(kvd.InvalidError, match="no model in state"):
        checkpoints.restore({"model": state["model"], "optimizer": state["optimizer"]})
    with pytest.raises(TypeError, match="name of its own"):
        checkpoints.save(2, {"models": [state["model"]]})


def test_directory_of_one_step_is_no_fresh_start(run, key):
    with Checkpoints(run) as checkpoints:
        checkpoints.save(60, {"loss": 1})
    run.flush()
    with Checkpoints(f"s3://writable/{key}/step-60") as checkpoints:
        with pytest.raises(kvd.InvalidError, match="step-60/, which is one checkpoint"):
            checkpoints.restore({"loss": 0})
        with pytest.raises(kvd.InvalidError, match="step-60/, which is one checkpoint"):
            checkpoints.save(1, {"loss": 0})


def test_failed_listing_is_no_fresh_start(writable_s3, run, key):
    writable_s3.set_faults(DenyPrefix=key)
    try:
        with pytest.raises(kvd.OriginDeniedError):
            Checkpoints(run).restore({})
    finally:
        writable_s3.set_faults()


def test_keep_deletes_only_our_own_steps(run, monkeypatch):
    state = {"weight": torch.ones(2)}
    dcp.save(state, storage_writer=kvd.torch.StorageWriter(run, "step-1"))
    run.put_many({"step-2/notes": b"", "step-x/.metadata": b"", "step-03/.metadata": b""})
    for interrupted in 4, 6, 99:
        run.put_many({f"step-{interrupted}/{name}": b"" for name in (MARK, "__0_0.old.distcp")})
    deleted = []
    delete = kvd.Client._delete

    def record(client, keys, options):
        deleted.extend(key.decode() for key in keys)
        return delete(client, keys, options)

    monkeypatch.setattr(kvd.Client, "_delete", record)
    with Checkpoints(run, keep=2) as checkpoints:
        assert checkpoints.restore(state) == 1
        for step in 2, 3, 5, 6, 6:
            checkpoints.save(step, state)
        with pytest.raises(kvd.InvalidError, match="already has step 6"):
            checkpoints.save(5, state)
    names = {info.key for info in run.list(delimiter="/")}
    assert names == {f"step-{step}/" for step in (1, 2, 5, 6, 99, "x", "03")}
    assert len(list(run.list("step-6/"))) == 3
    first, *_, last = (key for key in deleted if key.startswith("step-3/"))
    assert (first, last) == ("step-3/.metadata", f"step-3/{MARK}")


def test_saves_go_on_while_the_bucket_is_down(writable_s3, run, monkeypatch):
    monkeypatch.setattr(directory, "_TIDYING_TIMEOUT_NS", 200_000_000)
    state = {"weight": torch.ones(2)}
    checkpoints = Checkpoints(run, keep=1)
    checkpoints.save(1, state)
    checkpoints.wait()
    writable_s3.set_faults(Failure="internal")
    try:
        for step in 2, 3:
            checkpoints.save(step, state)
        checkpoints.wait()
    finally:
        writable_s3.set_faults()
    run.flush()
    monkeypatch.undo()
    checkpoints.save(4, state)
    checkpoints.close()
    assert steps_of(run) == [4]


def test_ranks_fail_and_fall_back_together(run, caplog):
    def job():
        rank = dist.get_rank()
        model = DistributedDataParallel(awkward_model())
        state = {"model": model, f"rank {rank}": rank}
        checkpoints = Checkpoints(run, keep=1)
        with pytest.raises(kvd.InvalidError, match="steps 0 and 1"):
            checkpoints.save(rank, state)
        with pytest.raises(TypeError, match="pickle"):
            checkpoints.save(0, {"lock": threading.Lock() if rank else None})

        checkpoints.save(1, state)
        checkpoints.wait()
        with pytest.MonkeyPatch.context() as patch:
            if rank == 1:
                patch.setattr(Writer, "write", lambda *_: 1 / 0)
            checkpoints.save(2, state)
            with pytest.raises(ZeroDivisionError):
                checkpoints.save(3, state)
        assert checkpoints.restore(state) == 1

        if rank == 1:
            stage._cache.forget()
            memory.available = lambda: 0
        with caplog.at_level(logging.WARNING, "kvd"):
            checkpoints.save(3, state)
        assert "training waits for the save of step 3" in caplog.text
        assert gather(steps_of(run)) == [[3], [3]]

    run_ranks(2, job)
    plain = awkward_model(1)  # the names lack the prefix of DistributedDataParallel
    assert Checkpoints(run).restore({"model": plain}) == 3
    assert_same(plain.state_dict(), awkward_model().state_dict())


def hold_saves():
    """Make each save wait, before its first collective, until the returned event is set."""
    proceed = threading.Event()
    plan = kvd.torch.StorageWriter.prepare_local_plan
    kvd.torch.StorageWriter.prepare_local_plan = lambda *args: proceed.wait() and plan(*args)
    return proceed


@pytest.mark.parametrize("held", [{0}, {1}, {0, 1}], ids=str)
def test_destroyed_group_fails_the_process(run, held):
    def job():
        proceed = hold_saves()
        if dist.get_rank() not in held:
            proceed.set()
        Checkpoints(run).save(1, {"weight": torch.ones(2)})
        dist.destroy_process_group()
        proceed.set()
        sys.exit(0)

    run_ranks(2, job, exit_code=1)
    assert Checkpoints(run).restore({}) is None


def test_save_in_flight_at_exit_finishes(origin, key):
    program = f"""
        import threading, time, torch, kvd.torch, kvd._checkpoints.writer as writer

        def plan_at_exit(*args, plan=writer.StorageWriter.prepare_local_plan):
            while threading.main_thread().is_alive():
                time.sleep(0.01)
            return plan(*args)

        writer._MIN_FILE_SIZE = 1
        writer.StorageWriter.prepare_local_plan = plan_at_exit
        state = {{name: torch.ones(99) for name in "abcd"}}
        kvd.torch.Checkpoints("file://{origin}/{key}").save(1, state)
    """
    result = subprocess.run([sys.executable, "-c", textwrap.dedent(program)], capture_output=True)
    assert (result.returncode, result.stderr) == (0, b"")
    state = {"d": torch.zeros(99)}
    dcp.load(state, checkpoint_id=origin / key / "step-1")
    assert state["d"].all()
