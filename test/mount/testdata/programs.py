"""Check that unmodified libraries give the same results on a mount as in a local directory.

Usage: programs.py LOCAL WRITE READ, where WRITE and READ are two mounts of one namespace. Each program
is a generator that writes its files, receives the path under which to read them, and yields a result.
"""

import os
import sys
import time
import traceback
from pathlib import Path

os.environ.update(HF_HUB_OFFLINE="1", HF_DATASETS_DISABLE_PROGRESS_BARS="1", HF_HOME=sys.argv[1] + "/hf")

import datasets
import h5py
import lightning
import litdata
import numpy as np
import polars
import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp
import torchvision
import transformers
from PIL import Image

# Large enough to be streamed in chunks.
ARRAY = np.random.default_rng(0).random((1500, 1000), dtype=np.float32)


def image_folder(out):
    for i in range(12):
        (out / f"class{i % 3}").mkdir(exist_ok=True)
        Image.fromarray((ARRAY[i : i + 200, :200] * 255).astype(np.uint8)).save(out / f"class{i % 3}/{i}.png")
    path = yield
    images = torchvision.datasets.ImageFolder(path, torchvision.transforms.ToTensor())
    yield [(x.numpy(), y.numpy()) for x, y in torch.utils.data.DataLoader(images, batch_size=4, num_workers=2)]


def numpy_files(out):
    np.save(out / "a.npy", ARRAY)
    np.savez(out / "b.npz", x=ARRAY, y=ARRAY.T)
    mapped = np.memmap(out / "c", dtype=ARRAY.dtype, mode="w+", shape=ARRAY.shape)
    mapped[::2] = ARRAY[::2]
    del mapped
    mapped = np.memmap(out / "c", dtype=ARRAY.dtype, mode="r+")
    mapped[-1] = 7
    mapped.flush()
    path = yield
    yield np.load(path / "a.npy", mmap_mode="r"), dict(np.load(path / "b.npz")), np.memmap(path / "c", np.float32, "r")


def hdf5(out):
    with h5py.File(out / "f.h5", "w") as f:
        f["whole"] = ARRAY
        f.create_dataset("chunked", ARRAY.shape, ARRAY.dtype, chunks=(100, 100))[::7] = ARRAY[::7]
    with h5py.File(out / "f.h5", "a") as f:
        f["whole"][3] = 1
        f["added"] = ARRAY[0]
    path = yield
    with h5py.File(path / "f.h5") as f:
        yield {name: f[name][:] for name in f}


def tensors(out):
    state = {"w": torch.from_numpy(ARRAY)}
    torch.save(state, out / "a.pt")
    safetensors.torch.save_file(state, out / "b.safetensors")
    dcp.save(state, checkpoint_id=out / "dcp", no_dist=True)
    path = yield
    restored = {"w": torch.zeros(ARRAY.shape)}
    dcp.load(restored, checkpoint_id=path / "dcp", no_dist=True)
    loaded = torch.load(path / "a.pt", mmap=True), safetensors.torch.load_file(path / "b.safetensors"), restored
    yield [state["w"].numpy() for state in loaded]


def trainer(out):
    config = transformers.GPT2Config(n_layer=1, n_head=2, n_embd=64, vocab_size=8000, n_positions=8)
    model = transformers.GPT2LMHeadModel(config)
    samples = [{"input_ids": torch.arange(i, i + 8), "labels": torch.arange(i, i + 8)} for i in range(8)]
    arguments = transformers.TrainingArguments(
        output_dir=out, max_steps=3, save_steps=1, save_total_limit=2, use_cpu=True, report_to=[], disable_tqdm=True
    )
    transformers.Trainer(model, arguments, train_dataset=samples).train()
    model.save_pretrained(out / "final")
    path = yield
    names = sorted(str(file.relative_to(path)) for file in path.rglob("*"))
    models = [transformers.GPT2LMHeadModel.from_pretrained(path / name) for name in ("final", "checkpoint-2")]
    yield names, [model.lm_head.weight.detach().numpy() for model in models]


def resumed_trainer(out):
    """The Trainer deletes the checkpoints whose directories have the oldest times."""
    config = transformers.GPT2Config(n_layer=1, n_head=1, n_embd=8, vocab_size=32, n_positions=8)
    samples = [{"input_ids": torch.arange(i, i + 8), "labels": torch.arange(i, i + 8)} for i in range(8)]

    def train(directory, steps, resume):
        arguments = transformers.TrainingArguments(
            directory, max_steps=steps, save_steps=1, save_total_limit=3, use_cpu=True, report_to=[], disable_tqdm=True
        )
        transformers.Trainer(transformers.GPT2LMHeadModel(config), arguments, train_dataset=samples).train(resume)

    train(out, 10, resume=False)  # by name, checkpoint-10 comes before checkpoint-8
    time.sleep(1)  # the Trainer ignores times that are all within a second
    path = yield
    train(path, 11, resume=True)
    yield sorted(os.listdir(path))


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1000, 500)

    def training_step(self, batch, _):
        loss = self.layer(batch).square().mean()
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def lightning_checkpoints(out):
    lightning.Trainer(
        max_epochs=2,
        logger=lightning.pytorch.loggers.CSVLogger(out, flush_logs_every_n_steps=1),
        callbacks=lightning.pytorch.callbacks.ModelCheckpoint(out, save_last=True),
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Regression(), torch.utils.data.DataLoader(ARRAY[:8], batch_size=4))
    path = yield
    weight = Regression.load_from_checkpoint(path / "last.ckpt").layer.weight.detach().numpy()
    yield sorted(os.listdir(path)), next(path.rglob("metrics.csv")).read_text(), weight


def tables(out):
    polars.DataFrame({"x": ARRAY.ravel()[:400_000]}).write_parquet(out / "t.parquet")
    table = datasets.load_dataset("parquet", data_files=str(out / "t.parquet"), cache_dir=str(out / "cache"))
    table["train"].map(lambda rows: {"y": rows["x"]}, batched=True).save_to_disk(out / "saved")
    path = yield
    saved = datasets.load_from_disk(path / "saved").with_format("numpy")
    yield saved[:], polars.scan_parquet(path / "t.parquet").filter(polars.col("x") > 0.5).collect().to_numpy()


def row(i):
    return ARRAY[i]


def lit_data(out):
    litdata.optimize(row, list(range(600)), str(out), chunk_bytes="2MB", num_workers=1, start_method="fork")
    path = yield
    yield [np.array(sample) for sample in litdata.StreamingDataset(str(path))]


def run(program, write_root, read_root):
    torch.manual_seed(0)
    (write_root / program.__name__).mkdir()
    steps = program(write_root / program.__name__)
    next(steps)
    return steps.send(read_root / program.__name__)


def main():
    local, write, read = map(Path, sys.argv[1:])
    failed = []
    programs = image_folder, numpy_files, hdf5, tensors, trainer, resumed_trainer, lightning_checkpoints, tables, lit_data
    for program in programs:
        try:
            expected = run(program, local, local)
            np.testing.assert_equal(run(program, write, read), expected)
            print("same results:", program.__name__)
        except Exception:
            traceback.print_exc()
            failed.append(program.__name__)
    return f"failed: {failed}" if failed else 0


if __name__ == "__main__":
    sys.exit(main())
