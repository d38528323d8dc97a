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
from torchvision.transforms.functional import to_tensor

import kvd
import kvd.torch
import kvd.transformers

EPOCHS, STEP_SIZE, SAVE_STEPS = 2, 12, 4  # a step has the same size with any number of ranks
WINDOW = 50_000


def record(directory, kill_step, step, samples, loss):
    with (directory / f"rank{dist.get_rank()}.jsonl").open("a") as file:
        print(json.dumps({"step": step, "samples": samples, "loss": loss}), file=file)
    if step == kill_step:
        dist.barrier()
        os.kill(os.getpid(), signal.SIGKILL)


def decode(sample):
    pixels = to_tensor(Image.open(io.BytesIO(sample["png"])))
    return {"pixels": pixels, "labels": int(sample["cls"]), "ids": int(sample["__key__"])}


def train_classifier_in_windows(*args):
    train_classifier(*args, window=WINDOW)


def train_classifier(tag, client, index, directory, kill_step, window=None):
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
        dataloader_num_workers=0 if window else 1,
        save_steps=SAVE_STEPS,
        disable_tqdm=True,
    )
    torch.manual_seed(0)
    dataset = kvd.torch.TarDataset(client, "", decode, index=index, revision=tag)
    model = Classifier(64, 2)
    model.register_buffer("padding", torch.rand(1 << 19))  # kvd stores files above 1 MiB in pieces
    if window:
        options = {"shuffle": True, "window": window, "group": dist.group.WORLD, "num_workers": 1}
        loader = kvd.torch.DataLoader(dataset, arguments.train_batch_size, **options)
        trainer = kvd.transformers.Trainer(model, arguments, train_loader=loader)
    else:
        trainer = transformers.Trainer(model, arguments, train_dataset=dataset)
    trainer.train(resume_from_checkpoint=any(directory.glob("checkpoint-*")))


def main(model, data, index, directory, kill_step):
    globals()[f"train_{model}"](model, kvd.Client(data), index, Path(directory), int(kill_step))


if __name__ == "__main__":
    main(*sys.argv[1:])
