"""Runs the examples of the guide "Keep your loader", and shows its traps. Mounts need FUSE."""

import contextlib
import functools
import importlib
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
import uuid
from pathlib import Path

import datasets
import fsspec
import lightning
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import safetensors.torch
import tokenizers
import torch
import transformers
import webdataset
from array_record.python.array_record_module import ArrayRecordWriter
from megatron.energon.tools.prepare import command as energon_prepare
from torch.optim.optimizer import register_optimizer_step_post_hook

import kvd
import tutorial
from cluster import BIN, eventually
from kvd.fsspec import KvdFileSystem
from ranks import run_ranks

FILES = [range(0, 16), range(16, 32)]  # the samples in each file of a dataset
SAMPLES = [sample for file in FILES for sample in file]
STEPS_PER_EPOCH = len(SAMPLES) // 8
JAX_PYTHON = Path(sys.prefix, "jax/bin/python")


class Guide:
    """Runs the guide's blocks, with its URLs moved to the test's buckets.

    Only the cluster knows the address of those, so a library cannot go around kvd.
    """

    def __init__(self, origin, inputs):
        name = uuid.uuid4().hex
        self.data = origin / name  # what the bucket has under s3://my-bucket/data
        self.data.mkdir()
        self.data_url = f"s3://bucket/{name}"
        self.runs_url = f"s3://writable/{name}"
        self._inputs = inputs

    def block(self, name):
        blocks = tutorial.blocks("keep-your-loader.md")
        (text,) = (text for mark, _, text in blocks if mark == f"test: {name}")
        text = text.replace("s3://my-bucket/data", self.data_url)
        return text.replace("s3://my-bucket/runs", self.runs_url)

    def python(self, name, **variables):
        """Run a block with the variables that it leaves to the reader, and return all variables."""
        exec(self.block(name), variables)
        return variables

    def without_kvd(self, name, **variables):
        """Like `python`, with the bucket's files and a local directory in place of the mounts."""
        code = self.block(name).replace('"data/', f'"{self.data}/').replace('"run"', '"local"')
        exec(code, variables)
        return variables

    def shell(self, name):
        subprocess.run(["sh", "-ec", self.block(name)], check=True)

    @contextlib.contextmanager
    def mounted(self):
        terminal = tutorial.Terminal()
        terminal.run(f"cd {Path.cwd()}")
        try:
            for command, shown in tutorial.steps(self.block("mount")):
                terminal.run(command, shown)
            yield
        finally:
            for directory in filter(os.path.ismount, ["data", "run"]):
                # The unmount is lazy, because libraries keep files open until they are collected.
                subprocess.run(["fusermount3", "-uz", directory], check=True)

    def twice(self, job, context=contextlib.nullcontext):
        """Return the results of two runs of a job, of which only the first may read the bucket."""
        results = []
        for is_cold in True, False:
            before = self._inputs.counts()["Gets"]
            with context():
                results.append(job())
            assert (self._inputs.counts()["Gets"] > before) == is_cold
        return results


@pytest.fixture
def guide(origin, s3_origin, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(BIN), prepend=os.pathsep)
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "datasets")
    monkeypatch.setattr("datasets.config.DOWNLOADED_DATASETS_PATH", tmp_path / "downloads")
    monkeypatch.setattr("datasets.config.HF_UPDATE_DOWNLOAD_COUNTS", False)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setitem(fsspec.config.conf, "kvd", {})  # undoes what an example sets
    return Guide(origin, s3_origin)


def write_parquet(path, samples):
    path.parent.mkdir(exist_ok=True)
    pq.write_table(pa.table({"id": samples}), path)


def write_model(directory):
    """Save a tiny model whose words are the numbers of the samples, and return it."""
    words = ["<end>", *map(str, SAMPLES)]
    vocabulary = tokenizers.models.WordLevel({word: i for i, word in enumerate(words)}, "<end>")
    tokenizer = tokenizers.Tokenizer(vocabulary)
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>")
    tokenizer.save_pretrained(directory)
    config = transformers.LlamaConfig(
        vocab_size=len(words),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    model = transformers.LlamaForCausalLM(config)
    model.save_pretrained(directory)
    return model


def write_answers(directory):
    directory.mkdir()
    for number, samples in enumerate(FILES):
        lines = (json.dumps({"text": f"{sample} {sample}"}) + "\n" for sample in samples)
        (directory / f"{number}.jsonl").write_text("".join(lines))


def assert_shuffled(epoch):
    assert sorted(epoch) == SAMPLES
    assert epoch != SAMPLES


def test_datasets_streams_one_revision(guide):
    for number, samples in enumerate(FILES):
        write_parquet(guide.data / f"corpus/{number}.parquet", samples)
    guide.shell("revision")
    write_parquet(guide.data / "corpus/later.parquet", [100])

    files = f"{guide.data}/corpus/[0-9].parquet"
    stock = datasets.load_dataset("parquet", data_files=files, split="train", streaming=True)
    for epoch in guide.twice(lambda: [row["id"] for row in guide.python("datasets")["rows"]]):
        assert_shuffled(epoch)
        assert epoch == [row["id"] for row in stock.shuffle(seed=1, buffer_size=10_000)]


def test_cache_of_datasets_is_stale_for_a_url_but_not_for_a_mount(guide):
    def load(path):
        return list(datasets.load_dataset("parquet", data_files=path, split="train")["id"])

    file, url = guide.data / "0.parquet", f"kvd://{guide.data_url}/0.parquet"
    write_parquet(file, [1])
    an_hour_ago = time.time() - 3600
    os.utime(file, (an_hour_ago, an_hour_ago))
    with guide.mounted():
        assert load(url) == load("data/0.parquet") == [1]

    write_parquet(file, [2, 3])
    files = fsspec.filesystem("kvd")
    eventually(lambda: files.info(url, refresh=True)["size"] == file.stat().st_size)
    with guide.mounted():
        assert load("data/0.parquet") == [2, 3]
    assert load(url) == [1]


def test_cache_of_datasets_can_follow_a_url(guide):
    file = guide.data / "corpus/0.parquet"
    files = fsspec.filesystem("kvd")
    for samples in [1], [2, 3]:
        write_parquet(file, samples)
        files.invalidate_cache()
        code = guide.block("download").replace("corpus.rev", f"{len(samples)}.rev")
        with kvd.Client(f"{guide.data_url}/corpus") as client:
            client.save_revision(f"{guide.runs_url}/{len(samples)}.rev")
        variables = {}
        exec(code, variables)
        assert list(variables["rows"]["id"]) == samples


def test_map_needs_a_local_cache_file(guide):
    datasets.Dataset.from_dict({"id": SAMPLES}).save_to_disk(guide.data / "saved")
    with guide.mounted():
        rows = datasets.load_from_disk("data/saved")
        with pytest.raises(OSError):
            rows.map(dict)
        assert list(rows.map(dict, cache_file_name="./mapped.arrow")["id"]) == SAMPLES


def test_from_pretrained(guide):
    saved = write_model(guide.data / "base-model")

    def load():
        variables = guide.python("from_pretrained")
        assert variables["tokenizer"].encode("0 5") == [1, 6]
        torch.testing.assert_close(variables["model"].state_dict(), saved.state_dict())

    guide.twice(load, guide.mounted)


def test_trl_resumes(guide, writable_s3):
    write_model(guide.data / "base-model")
    write_answers(guide.data / "answers")
    epochs = iter([1, 2])
    steps = []

    def train():
        with register_optimizer_step_post_hook(lambda *_: steps.append(None)):
            variables = guide.python("trl", epochs=next(epochs))
        guide.shell("flush")
        assert [int(text.split()[0]) for text in variables["rows"]["text"]] == SAMPLES
        return variables["trainer"]

    _, resumed = guide.twice(train, guide.mounted)
    assert len(steps) == 2 * STEPS_PER_EPOCH  # none was repeated
    run = guide.runs_url.replace("s3:/", writable_s3.endpoint)
    url = f"{run}/run-42/checkpoint-{2 * STEPS_PER_EPOCH}/model.safetensors"
    with urllib.request.urlopen(url) as response:
        uploaded = safetensors.torch.load(response.read())
    torch.testing.assert_close(uploaded, resumed.model.state_dict())


@pytest.mark.parametrize("file", ["checkpoint-2/optimizer.pt", "checkpoint-6/rng_state.pth"])
def test_trl_resumes_after_a_kill_during_a_save(guide, monkeypatch, file):
    write_model(guide.data / "base-model")
    write_answers(guide.data / "answers")
    code = guide.block("trl").replace("bf16=False", "save_steps=2, bf16=False, use_cpu=True")
    save = torch.save
    importlib.import_module("trl.trainer.sft_trainer")  # once, instead of in each process

    def save_or_die(value, path):
        if str(path).endswith(file):
            Path(path).write_bytes(b"PK")
            os.kill(os.getpid(), signal.SIGKILL)
        save(value, path)

    def train(run, save):
        torch.save = save  # only in this process
        return run("trl", epochs=2)["trainer"].model.state_dict()

    with guide.mounted():
        monkeypatch.setattr(guide, "block", lambda _: code)
        run_ranks(1, train, guide.python, save_or_die, exit_code=-signal.SIGKILL)
        resumed = run_ranks(1, train, guide.python, save)
    stock = run_ranks(1, train, guide.without_kvd, save)
    torch.testing.assert_close(resumed, stock, rtol=0, atol=0)


def test_trl_with_a_url_as_its_directory(guide):
    write_model(Path("data/base-model"))
    write_answers(Path("data/answers"))
    variables = {"epochs": 1}
    with pytest.raises(kvd.InvalidError, match="mount it, and pass the path"):
        exec(guide.block("trl").replace('"run"', '"kvd://s3://bucket/run"'), variables)

    variables["trainer"].train()  # as a job would that does not look for a checkpoint
    assert Path(f"kvd:/s3:/bucket/run/checkpoint-{STEPS_PER_EPOCH}").is_dir()


def test_energon(guide):
    shards = guide.data / "shards"
    shards.mkdir()
    for number, samples in enumerate(FILES):
        with webdataset.TarWriter(str(shards / f"{number}.tar")) as writer:
            for sample in samples:
                writer.write({"__key__": str(sample), "txt": str(sample)})
    options = "--non-interactive --num-workers=1 --split-ratio=1,0,0 --sample-type=TextSample"
    arguments = [str(shards), *options.split(), '--field-map={"text": "txt"}']
    energon_prepare(arguments, standalone_mode=False)

    def read(run=guide.python):
        return [int(text) for batch in run("energon")["loader"] for text in batch.text]

    for epoch in guide.twice(read, guide.mounted):
        assert_shuffled(epoch)
        assert epoch == read(guide.without_kvd)


def write_records(guide):
    (guide.data / "records").mkdir()
    for number, samples in enumerate(FILES):
        path = guide.data / f"records/{number}.array_record"
        writer = ArrayRecordWriter(str(path), "group_size:1")
        for sample in samples:
            writer.write(str(sample).encode())
        writer.close()


def test_grain(guide):
    write_records(guide)

    def read(run=guide.python):
        batches = run("grain", decode=int)["batches"]
        return [sample for batch in batches for sample in batch.tolist()]

    for epoch in guide.twice(read, guide.mounted):
        assert_shuffled(epoch)
        assert epoch == read(guide.without_kvd)


# What the guide leaves to the reader. The state has all samples so far, in their order.
JAX_MODEL = """
import jax.numpy as jnp

decode, state, steps = int, {"samples": jnp.full(32, -1)}, 0

def train_step(state, batch):
    global steps
    steps += 1
    return {"samples": jnp.concatenate([state["samples"][len(batch) :], batch])}
"""


@pytest.mark.skipif(not JAX_PYTHON.exists(), reason="needs JAX, which make test-python installs")
def test_orbax_resumes_from_the_last_complete_checkpoint(guide):
    def train():
        report = "import json; print(json.dumps([steps, state['samples'].tolist()]))"
        script = "\n".join([JAX_MODEL, guide.block("grain"), guide.block("orbax"), report])
        with guide.mounted():
            output = subprocess.check_output([JAX_PYTHON, "-c", script])
            subprocess.run(["kvd", "unmount", "run"], check=True)
        return json.loads(output)

    write_records(guide)
    steps, samples = train()
    assert steps == STEPS_PER_EPOCH
    assert_shuffled(samples)

    # A crash has left the last checkpoint without its marker and its arrays.
    with kvd.Client(f"{guide.runs_url}/run-42", writable=True) as run:
        assert run.delete("4/commit_success.txt")
        run.delete_many([file.key for file in run.list("4/state/")])
    assert train() == [2, samples]
    assert train() == [0, samples]


class EpochRecorder(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.epochs = []

    def training_step(self, batch):
        self.epochs.append(self.current_epoch)
        return self.weight * batch

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def test_lightning_resumes_only_from_a_named_file(guide):
    def fit(code, epochs):
        model = EpochRecorder()
        exec(code, {"epochs": epochs, "model": model, "loader": torch.utils.data.DataLoader([1.0])})
        return model.epochs

    example = guide.block("lightning")
    assert fit(example, epochs=1) == [0]
    assert fit(example, epochs=2) == [1]
    assert fit(example.replace("ckpt_path=resume_from", 'ckpt_path="last"'), epochs=3) == [0, 1, 2]


@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGINT])
def test_lightning_resumes_after_a_kill_during_a_save(guide, stop):
    loader = torch.utils.data.DataLoader([1.0])

    def fit(epochs):
        model = guide.python("lightning", epochs=epochs, model=EpochRecorder(), loader=loader)[
            "model"
        ]
        return model.epochs, model.weight.item()

    def fit_until_killed():
        open_file = KvdFileSystem._open

        def write_partly(write, data):
            write(data[:100])
            signal.raise_signal(stop)

        def open_and_die(files, path, mode="rb", **options):
            file = open_file(files, path, mode, **options)
            if mode == "wb" and path.endswith("last.ckpt"):
                file.write = functools.partial(write_partly, file.write)
            return file

        signal.signal(signal.SIGINT, signal.default_int_handler)
        KvdFileSystem._open = open_and_die  # only in this process
        fit(2)

    def fit_stock():
        model = EpochRecorder()
        lightning.Trainer(max_epochs=3).fit(model, loader)
        return model.epochs[2:], model.weight.item()

    run_ranks(1, fit, 1)
    run_ranks(1, fit_until_killed, exit_code=-stop if stop == signal.SIGKILL else 1)
    [(epochs, _)] = run_ranks(1, fit, 2)
    assert epochs == [1]
    assert run_ranks(1, fit, 3) == run_ranks(1, fit_stock)
