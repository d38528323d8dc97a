"""The training jobs of test_file_jobs.py. Usage: file_job.py MODEL DATA INDEX DIRECTORY KILL_STEP

A job continues from the checkpoint in DIRECTORY, if there is one, and kills all of its ranks in
KILL_STEP. Each rank appends the samples of each step to a file there. A classifier reads the
revision whose tag is MODEL.
"""

import io
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from PIL import Image
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torchvision.transforms.functional import to_tensor

import kvd
import kvd.torch

EPOCHS, STEP_SIZE, SAVE_STEPS = 2, 12, 4  # a step has the same size with any number of ranks
CONTEXT, VOCABULARY, WINDOW = 16, 128, 1000


def record(directory, kill_step, step, samples, loss):
    with (directory / f"rank{dist.get_rank()}.jsonl").open("a") as file:
        print(json.dumps({"step": step, "samples": samples, "loss": loss}), file=file)
    if step == kill_step:
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)


def train_gpt(client, _, directory, kill_step):
    dist.init_process_group("gloo")
    batch_size = STEP_SIZE // dist.get_world_size()
    dataset = kvd.torch.TokenDataset(client, length=CONTEXT, dtype="uint16")
    sampler = kvd.torch.Sampler(dataset, seed=1, window=WINDOW)
    loader = DataLoader(dataset, batch_size, sampler=sampler, num_workers=1)

    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=VOCABULARY, n_positions=CONTEXT, n_embd=32, n_layer=2, n_head=2
    )
    model = transformers.GPT2LMHeadModel(config).eval()  # dropout would depend on the ranks
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    path, step = directory / "checkpoint.pt", 0
    if path.exists():
        weights, position, step = torch.load(path)
        model.load_state_dict(weights)
        sampler.resume(position)
    replica = DistributedDataParallel(model)

    for epoch in range(sampler.epoch, EPOCHS):
        sampler.set_epoch(epoch)
        for batches, tokens in enumerate(loader, 1):
            step += 1
            loss = replica(tokens, labels=tokens).loss
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            record(directory, kill_step, step, tokens[:, 0].tolist(), loss.item())
            if step % SAVE_STEPS == 0 and dist.get_rank() == 0:
                position = sampler.state_after(batches * batch_size)
                torch.save((model.state_dict(), position, step), path)


def decode(sample):
    pixels = to_tensor(Image.open(io.BytesIO(sample["png"])))
    return {"pixels": pixels, "labels": int(sample["cls"]), "ids": int(sample["__key__"])}


class WindowTrainer(transformers.Trainer):
    def _get_train_sampler(self, *args):
        return kvd.torch.Sampler(self.train_dataset, seed=1, window=50 * WINDOW)


def train_classifier_in_windows(*args):
    train_classifier(*args, trainer_type=WindowTrainer)


def train_classifier(client, index, directory, kill_step, trainer_type=transformers.Trainer):
    class Classifier(torch.nn.Linear):
        def forward(self, pixels, labels, ids):
            loss = torch.nn.functional.cross_entropy(super().forward(pixels.flatten(1)), labels)
            record(directory, kill_step, trainer.state.global_step + 1, ids.tolist(), loss.item())
            return {"loss": loss}

    arguments = transformers.TrainingArguments(
        directory,
        use_cpu=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=STEP_SIZE // int(os.environ["WORLD_SIZE"]),
        learning_rate=0.05,
        dataloader_num_workers=1,
        save_steps=SAVE_STEPS,
        disable_tqdm=True,
    )
    torch.manual_seed(0)
    dataset = kvd.torch.TarDataset(client, "", decode, index=index, revision=sys.argv[1])
    model = Classifier(64, 2)
    model.register_buffer("padding", torch.rand(1 << 19))  # kvd stores files above 1 MiB in pieces
    trainer = trainer_type(model, arguments, train_dataset=dataset)
    trainer.train(resume_from_checkpoint=any(directory.glob("checkpoint-*")))


if __name__ == "__main__":
    model, data, index, directory, kill_step = sys.argv[1:]
    globals()[f"train_{model}"](kvd.Client(data), index, Path(directory), int(kill_step))
