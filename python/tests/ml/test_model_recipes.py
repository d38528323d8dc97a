"""Compares the recipes of the guide to models with the stock libraries.

It downloads three models from the Hugging Face Hub, and needs FUSE. Models run in forked processes,
because a process that has used PyTorch's threads cannot fork ranks any more.
"""

import os
import shutil
import signal
import subprocess

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import transformers
from huggingface_hub import snapshot_download
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor

import kvd.torch
from cluster import BIN
from ranks import run_ranks
from weights import assert_same, awkward_model, guide_example, segments, sharded

MODELS = {
    "google/flan-t5-small": "T5ForConditionalGeneration",  # its last layer is not tied
    "distilbert/distilgpt2": "GPT2LMHeadModel",  # tied, with 50,257 rows
    "HuggingFaceTB/SmolLM2-135M-Instruct": "LlamaForCausalLM",  # tied, in bfloat16
}


def logits(model):
    tokens = torch.tensor([[464, 2068, 7586, 21831]])
    decoder = {"decoder_input_ids": tokens} if model.config.is_encoder_decoder else {}
    with torch.no_grad():
        return {"logits": model(tokens, **decoder).logits}


class Engine:
    """Copies weights to its own memory, as the model of an inference engine does."""

    def load_weights(self, weights):
        self.weights = {name: tensor.clone() for name, tensor in weights}


def compare_routes(model_class, directory, url, mount, policy):
    def with_weights(weights):
        config = transformers.AutoConfig.from_pretrained(directory)
        return model_class.from_pretrained(None, config=config, state_dict=weights)

    stock = model_class.from_pretrained(directory)
    want = logits(stock)
    replace = {
        "hf://google/flan-t5-small": url,
        "google/flan-t5-small": directory,
        "T5ForConditionalGeneration": model_class.__name__,
    }
    model = guide_example("from_pretrained", replace=replace)["model"]
    assert_same(logits(model), want)
    assert model.num_parameters() == stock.num_parameters()  # which counts tied ones once
    assert model.generation_config == stock.generation_config

    engine = guide_example("stream", model=Engine(), url=url)["model"]
    assert_same(logits(with_weights(engine.weights)), want)
    assert_same(logits(model_class.from_pretrained(mount)), want)

    for parameter in model.parameters():
        parameter.detach().zero_()
    example = guide_example("publish")
    with kvd.Client(policy, writable=True) as client:
        example["publish"](client, 1, stock)
        client.delete(next(example["follow"](client, model)))
        client.flush()
    assert_same(logits(model), want)


def compare_shares(model_class, directory, url):
    model = model_class.from_pretrained(directory)
    stored = safetensors.torch.load_file(directory / "model.safetensors")
    names = [name for name, parameter in model.named_parameters() if parameter.ndim == 2]
    example = guide_example("shares")
    shares = example["load_rows"](model, url, names), example["load_columns"](url, names)
    for dimension, got in enumerate(shares):
        assert_same(
            got, {name: stored[name].chunk(2, dimension)[dist.get_rank()] for name in names}
        )


@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MODELS)
def test_real_model(name, s3, origin, store, key, tmp_path):
    files = "config.json", "generation_config.json", "model.safetensors"
    directory = shutil.copytree(snapshot_download(name, allow_patterns=files), origin / key)
    model_class, url = getattr(transformers, MODELS[name]), f"s3://bucket/{key}"
    subprocess.run([BIN / "kvd", "mount", url, tmp_path, "--snapshot", "--background"], check=True)
    try:
        run_ranks(1, compare_routes, model_class, directory, url, tmp_path, f"file://{store}/{key}")
        run_ranks(2, compare_shares, model_class, directory, url)
    finally:
        subprocess.run(["fusermount3", "-uz", tmp_path], check=True)
        shutil.rmtree(directory)


@pytest.mark.parametrize(("replicas", "shards"), [(1, 2), (1, 4), (2, 2)])
def test_shares_are_those_of_pytorch(s3, key, write, replicas, shards):
    linear = torch.nn.Linear
    model = torch.nn.Sequential(linear(3, 50_257), linear(5, 5), linear(9, 1)).bfloat16()
    stored = model.state_dict()
    write(sharded(stored, 2))
    example, url = guide_example("shares"), f"s3://bucket/{key}"

    def compare():
        mesh = init_device_mesh("cpu", (replicas, shards), mesh_dim_names=("replica", "shard"))
        group = mesh.get_group("shard") if replicas > 1 else None
        matrices = [name for name in stored if name.endswith("weight")]
        before = segments(os.getpid())
        columns = example["load_columns"](url, matrices, group)
        assert segments(os.getpid()) <= before, "the other ranks' columns must be freed"
        want = {
            name: distribute_tensor(stored[name], mesh["shard"], [Shard(1)]) for name in matrices
        }
        assert_same(columns, {name: tensor.to_local() for name, tensor in want.items()})

        fully_shard(model, mesh=mesh)
        rows = example["load_rows"](model, url, list(stored), group)
        assert_same(rows, {name: tensor.to_local() for name, tensor in model.named_parameters()})

    run_ranks(replicas * shards, compare)


@pytest.mark.parametrize("stored_rows", [3, 5])
def test_shares_of_another_shape_are_refused(s3, key, write, stored_rows):
    write(sharded({"weight": torch.zeros(stored_rows, 2)}, 1))

    def load():
        with pytest.raises(ValueError, match="another shape"):
            load_rows(torch.nn.Linear(2, 4), f"s3://bucket/{key}", ["weight"])

    load_rows = guide_example("shares")["load_rows"]
    run_ranks(1, load)


@pytest.fixture
def policy(writable_s3, key):
    """A trainer's client and a reader's."""
    url = f"s3://writable/{key}"
    with kvd.Client(url, writable=True) as trainer, kvd.Client(url) as reader:
        yield trainer, reader


@pytest.mark.parametrize("device", ["cpu", "meta"])
@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.filterwarnings("ignore:.*copying from a non-meta parameter")
def test_follower_changes_only_its_values(policy, device, tied):
    example, (trainer, reader) = guide_example("publish"), policy
    serving = awkward_model(tied=tied).to(device)
    parameters = list(map(id, serving.parameters()))
    updates = example["follow"](reader, serving)
    for seed, step in enumerate([1, 2, 2], start=1):  # the trainer restarts
        trained = awkward_model(seed, tied, torch.float32)
        example["publish"](trainer, step, trained)
        next(updates)
        want = trained.to(device, torch.bfloat16).state_dict()
        torch.testing.assert_close(serving.state_dict(), want, rtol=0, atol=0)
        assert list(map(id, serving.parameters())) == parameters


def test_publisher_is_killed_between_its_writes(policy):
    example, (trainer, reader) = guide_example("publish"), policy

    def publish_and_die():
        def save_and_die(*arguments, save=kvd.torch.save_safetensors):
            save(*arguments)
            signal.raise_signal(signal.SIGKILL)

        example["publish"](trainer, 1, awkward_model(1))
        kvd.torch.save_safetensors = save_and_die
        example["publish"](trainer, 2, awkward_model(2))

    run_ranks(1, publish_and_die, exit_code=-signal.SIGKILL)
    serving = awkward_model()
    next(example["follow"](reader, serving))
    assert_same(serving.state_dict(), awkward_model(1).state_dict())
