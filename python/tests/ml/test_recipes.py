"""Runs the guides' recipes for the loader, and compares them with the stock libraries."""

import io
import json
import os
import random
import signal
import wave
from itertools import islice

import lightning
import numpy as np
import pytest
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import Subset, TensorDataset, random_split
from transformers.trainer_pt_utils import LengthGroupedSampler

import kvd
import kvd.index
from archives import tar_of
from guide import run_example
from kvd.torch import DataLoader, Dataset, Mixture, TokenDataset
from kvd.transformers import last_complete_checkpoint
from lightning_job import quiet_trainer
from ranks import SEED, flatten, gather, global_batches, run_ranks, unpadded

pytestmark = pytest.mark.filterwarnings("ignore")

EPOCHS = 2


@pytest.fixture
def corpus(origin, key, write):
    """Return a function that stores and indexes files, and returns the guide's variables."""

    def store(files):
        write({f"data/{name}": data for name, data in files.items()})
        url, index_url = f"file://{origin}/{key}/data", f"file://{origin}/{key}/index"
        kvd.index.main([url, index_url, "--jobs=1"])
        return {"url": url, "index_url": index_url, "revision": Dataset(url).revision}

    return store


def test_speech(corpus):
    def encode(number, length):
        data = io.BytesIO()
        with wave.open(data, "wb") as file:
            file.setparams((1, 2, 16000, length, "NONE", ""))
            file.writeframes(number.to_bytes(2, "little") * length)
        return data.getvalue()

    def decode(sample):
        with wave.open(io.BytesIO(sample["wav"])) as file:
            frames = bytearray(file.readframes(file.getnframes()))
        return torch.frombuffer(frames, dtype=torch.int16)

    rng = random.Random(SEED)
    lengths = {number: rng.randint(10, 1000) for number in range(1, 1002)}
    members = [(f"{number}.wav", encode(number, length)) for number, length in lengths.items()]
    variables = corpus({"0.tar": tar_of(members)})

    step_size = 24

    def run(state, steps):
        options = {"batch_size": step_size // dist.get_world_size(), "epochs": EPOCHS}
        loader = run_example("speech", decode=decode, **options, **variables)["loader"]
        if state:
            loader.load_state_dict(state)
        batches = [batch[~loader.padding] for batch in islice(loader, steps)]
        assert all(lengths[int(clip[0])] == (clip > 0).sum() for each in batches for clip in each)
        return [batch[:, 0].tolist() for batch in batches], loader.state_dict()

    def duration(steps):
        return sum(max(map(lengths.get, step)) for step in steps)

    before, states = zip(*run_ranks(8, run, None, 50), strict=True)
    after, _ = zip(*run_ranks(3, run, states[0], None), strict=True)
    steps = global_batches(before) + global_batches(after)
    assert sorted(flatten(steps)) == sorted([*lengths] * EPOCHS)
    assert duration(steps) < 1.1 * EPOCHS * sum(lengths.values()) / step_size
    generator = torch.Generator().manual_seed(SEED)
    sampler = LengthGroupedSampler(step_size, lengths=[*lengths.values()], generator=generator)
    stock = torch.utils.data.DataLoader([*lengths], step_size, sampler=sampler, collate_fn=list)
    assert duration(steps) <= EPOCHS * duration(stock)

    step_size = 2 * len(lengths)
    [(batches, _)] = run_ranks(1, run, None, None)
    assert sorted(flatten(batches)) == sorted(flatten(steps))


def test_packing(corpus):
    context, encoded = 16, []

    class Tokenizer:
        eos_token_id = 0

        def encode(self, text):
            encoded.append(text)
            return list(text.encode())

    # As in a chat, the token that ends a document also occurs inside some.
    rng = random.Random(SEED)
    sizes = [49 * context, *rng.choices([0, 3, 15, 16, 70], k=30)]
    texts = ["".join(rng.choices("abcdef\0", k=size)) for size in sizes]
    lines = "".join(json.dumps({"text": text}) + "\n" for text in texts)
    variables = corpus({"0.jsonl": lines.encode()})
    variables |= {"tokens_url": variables["url"] + "-tokens", "context": context}
    run_example("tokenize", tokenizer=Tokenizer(), **variables)
    assert encoded == texts

    documents = [[*text.encode(), 0] for text in texts]
    documents += [[0]] * (-sum(map(len, documents)) % context)
    tokens = torch.tensor(flatten(documents))
    owners = torch.tensor([number for number, each in enumerate(documents) for _ in each])
    sequences = [
        row.split(numbers.unique_consecutive(return_counts=True)[1].tolist())
        for row, numbers in zip(tokens.split(context), owners.split(context), strict=True)
    ]

    @torch.no_grad()
    def run():
        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
        config = transformers.LlamaConfig(vocab_size=128, num_hidden_layers=1, **sizes)
        model = transformers.LlamaForCausalLM(config)
        example = run_example("packing", model=model, **variables)
        collate = transformers.DataCollatorWithFlattening()
        whole = torch.utils.data.default_collate(list(example["packed"]))
        for sample, logits, parts in zip(
            example["packed"], model(**whole).logits, sequences, strict=True
        ):
            stock = collate([{"input_ids": part.tolist()} for part in parts])
            torch.testing.assert_close(sample, {name: rows[0] for name, rows in stock.items()})
            alone = torch.cat([model(part[None]).logits[0] for part in parts])
            torch.testing.assert_close(logits, alone)
        loader = example["loader"]
        return [row for batch in loader for row in batch["input_ids"][~loader.padding].tolist()]

    first, second = run_ranks(2, run)
    assert sorted(first + second) == sorted(tokens.view(-1, context).tolist())


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(4, 3)

    def forward(self, images, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.layer(images), labels)}

    def training_step(self, batch):
        return self(*batch)["loss"]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


def labeled(size):
    images = torch.randn(size, 4, generator=torch.Generator().manual_seed(SEED))
    return TensorDataset(images, torch.arange(size) % 3)


def order_of(dataset, seed=0):
    """Return the indices of each epoch, in kvd's order."""
    loader = DataLoader(range(len(dataset)), 100, shuffle=True, seed=seed)
    return [flatten(loader) for _ in range(EPOCHS)]


class Job:
    """A model and its optimizer, under DDP."""

    def __init__(self, checkpoint=None):
        self.model = Classifier()
        self.optimizer = self.model.configure_optimizers()
        if checkpoint:
            self.model.load_state_dict(checkpoint["model"])
            self.optimizer.load_state_dict(checkpoint["optimizer"])
        self._replica = torch.nn.parallel.DistributedDataParallel(self.model)

    def train_step(self, images, labels):
        self.optimizer.zero_grad()
        self._replica(images, labels)["loss"].backward()
        self.optimizer.step()


def check_weights(results, dataset, step_size, seed=0):
    """Compare each rank's weights with those from one process that has PyTorch's loader."""
    orders = order_of(dataset, seed)

    def run():
        job = Job()
        for order in orders:
            for batch in torch.utils.data.DataLoader(dataset, step_size, sampler=order):
                job.train_step(*batch)
        return job.model.state_dict()

    torch.testing.assert_close(results, run_ranks(1, run) * len(results))


def test_a_loop_resumes_after_break():
    dataset = labeled(1030)  # the last step is short

    def start():
        job, loader = Job(), DataLoader(dataset, 512, shuffle=True, seed=1)
        for batch in islice(loader, 2):
            job.train_step(*batch)
        parts = {"model": job.model, "optimizer": job.optimizer, "loader": loader}
        return {name: part.state_dict() for name, part in parts.items()}

    def resume(checkpoint):
        job = Job(checkpoint)
        variables = {"dataset": dataset, "checkpoint": checkpoint, "train_step": job.train_step}
        run_example("resume", epochs=EPOCHS, **variables)
        return job.model.state_dict()

    [checkpoint] = run_ranks(1, start)
    check_weights(run_ranks(2, resume, checkpoint), dataset, 512, seed=1)


def test_lightning(tmp_path):
    dataset = labeled(134)

    def run(checkpoint, **options):
        model = Classifier()
        trainer = quiet_trainer(devices=2, max_epochs=EPOCHS, **options)
        datasets = {"dataset": dataset, "validation": dataset}
        run_example("lightning", model=model, trainer=trainer, checkpoint=checkpoint, **datasets)
        return model.state_dict()

    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=4)
    check_weights(run_ranks(2, lambda: run(None, callbacks=saver)), dataset, 64)
    check_weights(run_ranks(2, run, tmp_path / "step=4.ckpt"), dataset, 64)


def test_trainer_resumes_after_a_kill_during_a_save(tmp_path):
    dataset = labeled(36)
    ordered = Subset(dataset, flatten(order_of(dataset)))

    def collate(samples):
        images, labels = torch.utils.data.default_collate(samples)
        return {"images": images, "labels": labels}

    def arguments(name):
        return transformers.TrainingArguments(
            tmp_path / name,
            use_cpu=True,
            max_steps=6,
            save_steps=2,
            learning_rate=0.1,
            per_device_train_batch_size=12 // dist.get_world_size(),
            disable_tqdm=True,
            report_to="none",
        )

    def run():
        variables = {"dataset": dataset, "validation": None, "collate": collate}
        example = run_example("trainer", model=Classifier(), args=arguments("run"), **variables)
        return example["model"].state_dict()

    def run_until_killed():
        save = transformers.TrainerState.save_to_json

        def save_partly(state, path):
            save(state, path)
            if state.global_step == 4:
                os.truncate(path, 100)
                os.kill(os.getpid(), signal.SIGKILL)

        transformers.TrainerState.save_to_json = save_partly  # only in this process
        run()

    def run_stock():
        trainer = transformers.Trainer(Classifier(), arguments("stock"), collate, ordered)
        trainer._get_train_sampler = torch.utils.data.SequentialSampler
        trainer.train()
        return trainer.model.state_dict()

    run_ranks(1, run_until_killed, exit_code=-signal.SIGKILL)
    assert last_complete_checkpoint(tmp_path / "run") == f"{tmp_path}/run/checkpoint-2"
    torch.testing.assert_close(run_ranks(3, run), run_ranks(1, run_stock) * 3)

    os.truncate(tmp_path / "run/checkpoint-6/rng_state_2.pth", 100)
    assert last_complete_checkpoint(tmp_path / "run") == f"{tmp_path}/run/checkpoint-4"
    for step in 2, 4:
        os.remove(tmp_path / f"run/checkpoint-{step}/trainer_state.json")
    assert last_complete_checkpoint(tmp_path / "run") is None
    with pytest.raises(kvd.InvalidError, match="mount it"):
        last_complete_checkpoint(f"file://{tmp_path}/run")


def test_options_keep_the_samples_of_pytorchs_loader(origin, key, write):
    write({"0.bin": np.arange(1031, dtype=np.uint16).tobytes()})
    dataset = TokenDataset(f"file://{origin}/{key}", "", int, length=1, dtype="uint16")
    stock = flatten(torch.utils.data.DataLoader(dataset, 256))

    def epoch(name, dataset):
        loader = run_example(name, dataset=dataset, group=dist.group.WORLD)["loader"]
        return sorted(flatten(gather(flatten(unpadded(loader)))))

    def run():
        assert epoch("local", dataset) == epoch("window", dataset) == stock
        damaged = dataset.with_transform(lambda token: int(token) or 1 // 0)
        assert epoch("skip", damaged) == stock[1:]

    run_ranks(3, run)


def test_tokens(origin, key, write):
    tokens = np.arange(60_000, 65_000, dtype=np.uint16)
    write({"train/0.bin": tokens.tobytes()})
    dataset = run_example("tokens", url=f"file://{origin}/{key}")["dataset"]
    assert torch.stack(list(dataset)).equal(torch.tensor(tokens.tolist()).unfold(0, 2049, 2048))


def test_split(client, key, data):
    variables = {"dataset": Dataset(client, key), "augment": lambda _, value: value.upper()}
    example = run_example("split", random_split=random_split, Subset=Subset, **variables)
    generator = torch.Generator().manual_seed(1)
    train, validation = random_split(list(data.values()), [0.9, 0.1], generator)
    assert list(DataLoader(example["train"], None)) == [value.upper() for value in train]
    assert list(DataLoader(example["validation"], None)) == list(validation)


def test_a_changed_mixture_repeats_nothing():
    parts = {"web": range(3001), "code": range(4000, 5001), "math": range(6000, 7001)}
    old = DataLoader(Mixture([parts["web"], parts["code"]], [3, 1]), 512, shuffle=True)
    before = flatten(islice(old, 2))

    def run():
        example = run_example("mixture", checkpoint={"loader": old.state_dict()}, **parts)
        return flatten(islice(example["loader"], 2))

    after = flatten(run_ranks(2, run))
    assert len({*before, *after}) == 4 * 512
    assert [sum(i in part for i in after) for part in parts.values()] == [512, 256, 256]
