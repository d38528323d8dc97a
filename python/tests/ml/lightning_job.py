"""A job whose second rank Lightning starts. It writes the batches of both to seen.json."""

import json
import sys
from pathlib import Path

import lightning
import torch

from kvd.lightning import DataModule
from kvd.torch import Dataset
from ranks import gather


class Recorder(lightning.LightningModule):
    def __init__(self, fail_at=None):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.seen = []
        self._fail_at = fail_at

    def training_step(self, ids):
        if self.global_step == self._fail_at:
            raise InterruptedError
        self.seen.append(ids.tolist())
        return (self.weight * ids).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0)


def quiet_trainer(**options):
    return lightning.Trainer(
        accelerator="cpu",
        logger=False,
        enable_checkpointing="callbacks" in options,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )


def fit(module, url, batch_size, checkpoint=None, **options):
    dataset = Dataset(url, transform=lambda key, _: int(key))
    data = DataModule(dataset, batch_size=batch_size, shuffle=True)
    quiet_trainer(**options).fit(module, data, ckpt_path=checkpoint)


def main(url, step_size, epochs):
    module = Recorder()
    fit(module, url, int(step_size) // 2, devices=2, strategy="ddp", max_epochs=int(epochs))
    shares = gather(module.seen)
    if module.global_rank == 0:
        Path("seen.json").write_text(json.dumps(shares))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
