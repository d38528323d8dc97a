"""Trains a small vision transformer with the Hugging Face Trainer.

Usage: torchrun --nproc-per-node 2 train_transformers.py URL RUN, where the directory at URL holds
CLASS/NAME.jpg, and RUN is a directory that all ranks share, such as a mount. Run it again after an
interruption, and it continues from its last checkpoint, with the same images.
"""

import sys
from pathlib import Path

import torch
from torchvision import transforms
from transformers import TrainingArguments, ViTConfig, ViTForImageClassification

import kvd.torch
import kvd.transformers


def collate(samples):
    images, labels = torch.utils.data.default_collate(samples)
    return {"pixel_values": images, "labels": labels}


def main(url, run):
    revision_file = Path(run, "data.rev")
    revision = revision_file if revision_file.exists() else None
    transform = transforms.Compose([transforms.Resize((28, 28)), transforms.ToTensor()])
    dataset = kvd.torch.ImageFolder(url, transform=transform, revision=revision)
    config = ViTConfig(
        image_size=28,
        patch_size=7,
        hidden_size=48,
        intermediate_size=96,
        num_hidden_layers=2,
        num_labels=len(dataset.classes),
    )
    arguments = TrainingArguments(
        run,
        num_train_epochs=2,
        per_device_train_batch_size=32,
        use_cpu=not torch.cuda.is_available(),
    )
    loader = kvd.torch.DataLoader(
        dataset,
        arguments.train_batch_size,
        shuffle=True,
        group=torch.distributed.group.WORLD,  # which TrainingArguments has initialized
        num_workers=2,
        collate_fn=collate,
    )
    model = ViTForImageClassification(config)
    trainer = kvd.transformers.Trainer(model, arguments, train_loader=loader)
    if revision is None and trainer.is_world_process_zero():
        dataset.save_revision(revision_file)
    trainer.train(resume_from_checkpoint=kvd.transformers.last_complete_checkpoint(run))


if __name__ == "__main__":
    main(*sys.argv[1:])
