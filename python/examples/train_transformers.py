"""Trains a small vision transformer with the Hugging Face Trainer.

Usage: torchrun --nproc-per-node 2 train_transformers.py NAMESPACE DIRECTORY, where DIRECTORY holds
CLASS/NAME.jpg. The Trainer shuffles, shards and resumes, so it needs only the dataset.
"""

import sys

import torch
from torchvision import transforms
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

import kvd
import kvd.torch


def collate(samples):
    images, labels = torch.utils.data.default_collate(samples)
    return {"pixel_values": images, "labels": labels}


def main(namespace, directory):
    transform = transforms.Compose([transforms.Resize((28, 28)), transforms.ToTensor()])
    dataset = kvd.torch.ImageFolder(kvd.Client(namespace), directory, transform)
    config = ViTConfig(
        image_size=28,
        patch_size=7,
        hidden_size=48,
        intermediate_size=96,
        num_hidden_layers=2,
        num_labels=len(dataset.classes),
    )
    arguments = TrainingArguments(
        "vit",
        num_train_epochs=2,
        per_device_train_batch_size=32,
        dataloader_num_workers=2,
        use_cpu=not torch.cuda.is_available(),
    )
    Trainer(ViTForImageClassification(config), arguments, collate, train_dataset=dataset).train()


if __name__ == "__main__":
    main(*sys.argv[1:])
