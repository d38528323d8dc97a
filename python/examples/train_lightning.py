"""Trains an image classifier with Lightning on two ranks. Logs and checkpoints go to kvd.

Usage: python train_lightning.py URL RUN, where the directory at URL holds CLASS/NAME.jpg, and RUN
is the URL of a directory for the results. Run it again after an interruption, and it continues from
its last checkpoint, with the same images.
"""

import sys

import fsspec
import lightning
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torchvision import transforms

import kvd.lightning
import kvd.torch


class Classifier(lightning.LightningModule):
    def __init__(self, classes):
        super().__init__()
        self.save_hyperparameters()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(3 * 28 * 28, classes))

    def training_step(self, batch):
        images, labels = batch
        loss = nn.functional.cross_entropy(self.layers(images), labels)
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def main(url, run):
    fsspec.config.conf["kvd"] = {"writable": run}  # Lightning passes no options to fsspec
    files = fsspec.filesystem("kvd")
    revision_file = f"{run}/data.rev"
    revision = revision_file if files.exists(revision_file) else None
    transform = transforms.Compose([transforms.Resize((28, 28)), transforms.ToTensor()])
    dataset = kvd.torch.ImageFolder(url, transform=transform, revision=revision)
    data = kvd.lightning.DataModule(dataset, batch_size=32, shuffle=True, num_workers=2)

    def save_revision(trainer, _):  # once the ranks have agreed on it
        if revision is None and trainer.is_global_zero:
            dataset.save_revision(revision_file)

    checkpoints = f"kvd://{run}/checkpoints"
    trainer = lightning.Trainer(
        devices=2,
        max_epochs=2,
        logger=CSVLogger(f"kvd://{run}", name="logs"),
        callbacks=[
            LambdaCallback(on_train_start=save_revision),
            ModelCheckpoint(checkpoints, save_last=True),
        ],
    )
    # ckpt_path="last" finds only local files, and would silently start from the beginning.
    last = f"{checkpoints}/last.ckpt"
    checkpoint = last if files.exists(last) else None
    trainer.fit(Classifier(len(dataset.classes)), data, ckpt_path=checkpoint)


if __name__ == "__main__":
    main(*sys.argv[1:])
