"""Fine-tunes distilgpt2 on Parquet and compressed JSON Lines, through a kill and a new mixture.

Another run packs its documents as the guide does. Both download the model from the Hugging Face
Hub. A short run with a tiny model needs no download.
"""

import json
import os
import random
import signal

import datasets
import pytest
import torch
import torch.distributed as dist
import transformers
import zstandard
from huggingface_hub import snapshot_download
from torch.utils.data import Subset
from transformers import AutoTokenizer, GPT2LMHeadModel

import kvd.index
from guide import run_example
from kvd.torch import DataLoader, JsonLinesDataset, Mixture, ParquetDataset
from kvd.transformers import Trainer
from ranks import flatten, gather, run_ranks

pytestmark = [pytest.mark.timeout(900), pytest.mark.filterwarnings("ignore")]

# Six steps with the weights 2:1, and three with 1:5, use each training row once.
WEB, CODE, VALIDATION = range(27), range(100, 127), range(200, 211)
STEP_SIZE, SAVE_STEPS = 6, 3
CONTEXT = 6  # some documents are longer, and one or three ranks need no padding


def rows(ids):
    """Return texts of different lengths."""
    return [
        {"id": i, "text": f"Row {i} is" + " cached" * random.Random(i).randint(1, 6)} for i in ids
    ]


def write_corpus(root):
    for name in "web", "code", "validation":
        (root / name).mkdir(parents=True)
    for name, ids in ("web/0", WEB[:10]), ("web/1", WEB[10:]), ("validation/0", VALIDATION):
        datasets.Dataset.from_list(rows(ids)).to_parquet(root / f"{name}.parquet")
    for name, ids in ("code/0", CODE[:20]), ("code/1", CODE[20:]):
        lines = "".join(json.dumps(row) + "\n" for row in rows(ids))
        (root / f"{name}.jsonl.zst").write_bytes(zstandard.compress(lines.encode()))
    for name in "web", "code", "validation":
        kvd.index.main([f"file://{root}/{name}", f"file://{root}/{name}-index", "--unpack"])


class Collator:
    def __init__(self, pretrained):
        self._tokenizer = AutoTokenizer.from_pretrained(pretrained)
        self._tokenizer.pad_token = self._tokenizer.eos_token

    def __call__(self, rows):
        batch = self._tokenizer([row["text"] for row in rows], padding=True, return_tensors="pt")
        labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
        return {**batch, "labels": labels, "ids": torch.tensor([row["id"] for row in rows])}


def load_model(path, on_training_batch=None):
    """Return the model without dropout. Only its last block learns, which saves time."""

    def take_ids(model, args, inputs):
        ids = inputs.pop("ids")
        if model.training:
            on_training_batch(ids.tolist())
        return args, inputs

    model = GPT2LMHeadModel.from_pretrained(path, attn_pdrop=0.0, embd_pdrop=0.0, resid_pdrop=0.0)
    model.requires_grad_(False)
    model.transformer.h[-1].requires_grad_(True)
    model.register_forward_pre_hook(take_ids, with_kwargs=True)
    return model


def arguments(directory, **options):
    return transformers.TrainingArguments(
        directory,
        use_cpu=True,
        per_device_train_batch_size=STEP_SIZE // dist.get_world_size(),
        per_device_eval_batch_size=3,
        learning_rate=3e-4,
        lr_scheduler_type="constant",
        save_steps=SAVE_STEPS,
        save_total_limit=1,
        remove_unused_columns=False,
        disable_tqdm=True,
        **options,
    )


def record_step(directory, step, trainer, kill_step):
    if dist.get_rank() == 0:
        with (directory / "steps").open("a") as log:
            print(step, file=log)
    if trainer.state.global_step + 1 == kill_step:
        try:
            dist.barrier()
        finally:
            os.kill(os.getpid(), signal.SIGKILL)


def run_job(ranks, function, directory, *args, kill_step):
    """Return the steps that a run takes, and the result of each rank."""
    code = -signal.SIGKILL if kill_step else 0
    results = run_ranks(ranks, function, directory, *args, kill_step, exit_code=code)
    log = directory / "steps"
    steps = list(map(json.loads, log.read_text().splitlines()))
    log.unlink()
    return steps, results


def fine_tune(directory, pretrained, root, weights, last_step, kill_step):
    def dataset(kind, name):
        return kind(f"file://{root}/{name}", index=f"file://{root}/{name}-index")

    def record(ids):
        record_step(directory, sorted(flatten(gather(ids))), trainer, kill_step)

    args = arguments(directory, max_steps=last_step)
    loader = DataLoader(
        Mixture([dataset(ParquetDataset, "web"), dataset(JsonLinesDataset, "code")], weights),
        args.train_batch_size,
        shuffle=True,
        group=dist.group.WORLD,
        allow_mixture_change=True,
        collate_fn=Collator(pretrained),
    )
    model, validation = load_model(pretrained, record), dataset(ParquetDataset, "validation")
    trainer = Trainer(model, args, train_loader=loader, eval_dataset=validation)
    trainer.train(resume_from_checkpoint=any(directory.glob("checkpoint-*")))
    return trainer.evaluate()["eval_loss"]


def evaluate_without_kvd(pretrained, checkpoint):
    model = load_model(checkpoint)
    trainer = transformers.Trainer(model, arguments(checkpoint), Collator(pretrained))
    return trainer.evaluate(rows(VALIDATION))["eval_loss"]


@pytest.fixture
def pretrained():
    files = ["config.json", "model.safetensors", "tokenizer*.json", "vocab.json", "merges.txt"]
    return snapshot_download("distilbert/distilgpt2", allow_patterns=files)


def test_distilgpt2_resumes_with_other_ranks_and_weights(pretrained, origin, key, tmp_path):
    write_corpus(origin / key)

    def run(name, ranks, weights, last_step, kill_step=None):
        job = tmp_path / name, pretrained, origin / key, weights, last_step
        return run_job(ranks, fine_tune, *job, kill_step=kill_step)

    whole, [loss] = run("whole", 1, [2, 1], last_step=6)
    killed, _ = run("job", 2, [2, 1], last_step=6, kill_step=5)
    resumed, losses = run("job", 3, [2, 1], last_step=6)
    assert (killed, resumed) == (whole[:5], whole[SAVE_STEPS:])
    assert losses == pytest.approx([loss] * 3, rel=1e-3)

    changed, losses = run("job", 2, [1, 5], last_step=9)
    assert [sum(i in CODE for i in step) for step in whole + changed] == [2] * 6 + [5] * 3
    assert sorted(flatten(whole + changed)) == [*WEB, *CODE]
    [final_loss] = run_ranks(1, evaluate_without_kvd, pretrained, tmp_path / "job/checkpoint-9")
    assert losses == pytest.approx([final_loss] * 2, rel=1e-5)
    assert final_loss < loss


def test_a_tiny_model_resumes_on_other_ranks(origin, key, tmp_path):
    write_corpus(origin / key)
    texts = [row["text"] for row in rows([*WEB, *CODE])]
    tokenizer = transformers.GPT2Tokenizer().train_new_from_iterator(texts, 300)
    tokenizer.save_pretrained(tmp_path / "model")
    config = transformers.GPT2Config(vocab_size=len(tokenizer), n_embd=8, n_layer=1, n_head=1)
    GPT2LMHeadModel(config).save_pretrained(tmp_path / "model")

    job = tmp_path / "job", tmp_path / "model", origin / key, [2, 1], 6
    killed, _ = run_job(2, fine_tune, *job, kill_step=5)
    resumed, _ = run_job(1, fine_tune, *job, kill_step=None)
    assert killed[SAVE_STEPS:] == resumed[:2]
    samples = flatten(killed[:SAVE_STEPS] + resumed)
    assert len(set(samples)) == len(samples) == 6 * STEP_SIZE


def fine_tune_packed(directory, pretrained, corpus, kill_step):
    def collate(sequences):
        batch = torch.utils.data.default_collate(sequences)
        return {**batch, "ids": batch["input_ids"]}

    def record(sequences):
        step = [sequence for share in gather(sequences) for sequence in share]
        record_step(directory, step, trainer, kill_step)

    model = load_model(pretrained, record)
    packed = run_example("packing", model=model, **corpus)["packed"]
    args = arguments(directory, num_train_epochs=1)
    options = {"group": dist.group.WORLD, "collate_fn": collate, "num_workers": 1}
    loader = DataLoader(packed, args.train_batch_size, shuffle=True, **options)
    trainer = Trainer(model, args, train_loader=loader, eval_dataset=Subset(packed, range(7)))
    trainer.train(resume_from_checkpoint=any(directory.glob("checkpoint-*")))
    return trainer.evaluate()["eval_loss"]


def test_a_packed_run_resumes_on_other_ranks(pretrained, origin, key, tmp_path):
    root = origin / key
    write_corpus(root)
    corpus = {"url": f"file://{root}/code", "index_url": f"file://{root}/code-index"}
    corpus |= {"tokens_url": f"file://{root}/tokens", "context": CONTEXT}
    tokenizer = AutoTokenizer.from_pretrained(pretrained)
    run_example("tokenize", tokenizer=tokenizer, **corpus)

    def run(name, ranks, kill_step=None):
        job = tmp_path / name, pretrained, corpus
        return run_job(ranks, fine_tune_packed, *job, kill_step=kill_step)

    whole, [loss] = run("whole", 1)
    killed, _ = run("job", 2, kill_step=5)
    resumed, losses = run("job", 3)
    assert (killed, resumed) == (whole[:5], whole[SAVE_STEPS:])
    assert losses == pytest.approx([loss] * 3, rel=1e-3)

    documents = [[*tokenizer.encode(row["text"]), tokenizer.eos_token_id] for row in rows(CODE)]
    tokens = flatten(documents)
    tokens += [tokenizer.eos_token_id] * (-len(tokens) % CONTEXT)
    assert sorted(flatten(map(flatten, whole))) == sorted(tokens)
