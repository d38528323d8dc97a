"""Compares what the recipes of the guide to checkpoints save with the state that PyTorch has."""

import functools
import multiprocessing
import os
import signal

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.nn.parallel import DistributedDataParallel

import kvd.torch
from kvd._agent.files import Writer
from ranks import run_ranks
from weights import assert_same, awkward_model, guide_example

example = functools.partial(guide_example, page="checkpoints.md")


def new_job(seed=0, tied=True):
    model = awkward_model(seed, tied)
    model.append(torch.nn.Linear(1, 2, dtype=torch.bfloat16))  # one class would have no gradient
    model.register_buffer("large", torch.rand(600, 601))  # a file above 1 MiB is stored in pieces
    return DistributedDataParallel(model), torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


def die_after_next_write():
    def write_and_die(*arguments, write=Writer.write):
        write(*arguments)
        signal.raise_signal(signal.SIGKILL)

    Writer.write = write_and_die


@pytest.mark.parametrize("tied", [True, False])
def test_killed_save_leaves_the_previous_file(writable_s3, key, tied):
    url = f"s3://writable/{key}"
    save = functools.partial(example, "save", replace={"s3://my-bucket/runs/run-42": url}, step=1)

    def save_twice():
        save(model=awkward_model(1, tied))
        dist.barrier()
        die_after_next_write()
        save(model=awkward_model(2, tied))

    run_ranks(2, save_twice, exit_code=-signal.SIGKILL)
    with kvd.Client(url) as run, run.open("step-1/model.pt") as file:
        assert_same(torch.load(file), awkward_model(1, tied).state_dict())


def batches(count):
    generator = torch.Generator().manual_seed(dist.get_rank())
    labels = torch.tensor([1])
    return [(torch.rand(1, 7, generator=generator).bfloat16(), labels) for _ in range(count)]


def train(model, optimizer, batches):
    for images, labels in batches:
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        optimizer.zero_grad()


def assert_saved(source, step, tied=True):
    """Compare a checkpoint with a job that trains without saving."""
    stock = new_job(tied=tied)
    train(*stock, batches(step))
    want_weights, want_moments = get_state_dict(*stock)
    weights, moments = get_state_dict(*new_job(1, tied))
    dcp.load({"model": weights, "optimizer": moments}, checkpoint_id=f"{source}/step-{step}")
    assert_same(weights, want_weights)
    torch.testing.assert_close(moments["state"], want_moments["state"], rtol=0, atol=0)


def run_guide(directory, loader, tied=True):
    model, optimizer = new_job(tied=tied)
    url = {"s3://my-bucket/runs/run-42": f"file://{directory}"}
    example("checkpoints", replace=url, model=model, optimizer=optimizer, loader=loader)


@pytest.mark.parametrize("tied", [True, False])
def test_checkpoints(origin, key, tied):
    def save_and_compare():
        run_guide(origin / key, batches(200), tied)
        dist.barrier()
        assert_saved(origin / key, 100, tied)  # training went on during this save
        assert_saved(origin / key, 200, tied)  # the origin has it, because the block has ended

    run_ranks(2, save_and_compare)


def test_killed_save_has_no_completion_marker(origin, key):
    def die_in_second_save():
        def save(checkpoints, step, state, save=kvd.torch.Checkpoints.save):
            checkpoints.wait()
            if step == 200:
                die_after_next_write()
            save(checkpoints, step, state)

        kvd.torch.Checkpoints.save = save
        run_guide(origin / key, batches(200))

    run_ranks(1, die_in_second_save, exit_code=-signal.SIGKILL)
    with kvd.Client(f"file://{origin / key}", writable=True) as run:
        markers = [info.key for info in run.list() if info.key.endswith(".metadata")]
        run.flush()
    assert markers == ["step-100/.metadata"]
    run_ranks(1, assert_saved, origin / key, 100)


@pytest.mark.parametrize("workers", [0, 1])
def test_preempted_job_resumes_to_the_same_weights(writable_s3, key, workers):
    samples = [(torch.rand(7).bfloat16(), number % 2) for number in range(24)]

    def new_loader():
        group = dist.group.WORLD
        return kvd.torch.DataLoader(samples, 2, shuffle=True, num_workers=workers, group=group)

    def terminate(*_):
        signal.raise_signal(signal.SIGTERM)
        for worker in multiprocessing.active_children():
            os.kill(worker.pid, signal.SIGKILL)
            worker.join()

    def preempt_and_resume():
        stock, optimizer = new_job()
        train(stock, optimizer, new_loader())

        model, optimizer = new_job()
        if dist.get_rank() == 1:  # it has received a batch, but has not learned from it
            optimizer.register_step_pre_hook(terminate)
        state = {"model": model, "optimizer": optimizer}
        recipe = example("preemption", checkpoints=kvd.torch.Checkpoints(run), state=state, step=1)
        with pytest.raises(SystemExit):
            train(model, optimizer, recipe["preemptible"](new_loader()))

        loader, (model, optimizer) = new_loader(), new_job(1)
        state = {"model": model, "optimizer": optimizer, "loader": loader}
        assert kvd.torch.Checkpoints(run).restore(state) == 1
        train(model, optimizer, loader)
        assert_same(model.state_dict(), stock.state_dict())

    with kvd.Client(f"s3://writable/{key}", writable=True) as run:
        run_ranks(2, preempt_and_resume)
