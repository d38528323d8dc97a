"""Trains an image classifier with Lightning on two ranks. Logs and checkpoints go to kvd.

Usage: python train_lightning.py URL, where the directory at URL holds CLASS/NAME.jpg. Run it
again after an interruption, and it continues from its last checkpoint.
"""

import sys

import fsspec
import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torchvision import transforms

import kvd.lightning
import kvd.torch

RUN = "kvd://default/lightning"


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


def main(url):
    transform = transforms.Compose([transforms.Resize((28, 28)), transforms.ToTensor()])
    dataset = kvd.torch.ImageFolder(url, transform=transform)
    data = kvd.lightning.DataModule(dataset, batch_size=32, shuffle=True, num_workers=2)
    trainer = lightning.Trainer(
        devices=2,
        max_epochs=2,
        logger=CSVLogger(RUN, name="logs"),
        callbacks=ModelCheckpoint(f"{RUN}/checkpoints", every_n_train_steps=100, save_last=True),
    )
    # ckpt_path="last" finds only local files, and would silently start from the beginning.
    last = f"{RUN}/checkpoints/last.ckpt"
    checkpoint = last if fsspec.filesystem("kvd").exists(last) else None
    trainer.fit(Classifier(len(dataset.classes)), data, ckpt_path=checkpoint)


if __name__ == "__main__":
    main(*sys.argv[1:])
