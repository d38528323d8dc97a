"""Trains a tiny model with the Hugging Face Trainer. It knows nothing of kvd but a directory.

The first run waits at step 4 for the file "continue", and at step 10 for SIGTERM, on which it saves
and stops. The next run resumes. Each leaves its reports in the working directory.
"""

import os
import signal
import sys
import time
from pathlib import Path

if os.environ["SLURM_PROCID"] != "0":
    sys.exit()

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

run = os.environ.get("SLURM_RESTART_COUNT", "0")
output = os.path.join(os.environ["CHECKPOINT_DIR"], "run")
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))


def wait(report, until):
    Path(report).touch()
    while not until():
        time.sleep(0.1)


class Preemption(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        Path(f"resumed.{run}").write_text(str(state.global_step))

    def on_step_end(self, args, state, control, **_):
        if run == "0" and state.global_step == 4:
            wait("step-4", Path("continue").exists)
        if run == "0" and state.global_step == 10:
            wait("step-10", lambda: signals)
            control.should_save = True
            control.should_training_stop = True


def verify():
    """Checks the logs and the last checkpoint, which a new cluster reads from the bucket."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    steps = []
    for events in Path(output).rglob("events.out.tfevents.*"):
        steps += [e.step for e in EventAccumulator(str(events)).Reload().Scalars("train/loss")]
    assert sorted(steps) == list(range(1, 16)), steps
    saved = GPT2LMHeadModel.from_pretrained(get_last_checkpoint(output)).state_dict()
    for name, tensor in torch.load("final.pt").items():
        assert torch.equal(tensor, saved[name]), name


def train():
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=4096, n_positions=16, n_embd=64, n_layer=1, n_head=2)
    model = GPT2LMHeadModel(config)
    samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(4096, (64, 16))]
    arguments = TrainingArguments(
        output,
        max_steps=15,
        save_steps=3,
        save_total_limit=2,
        logging_steps=1,
        report_to="tensorboard",
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=samples, callbacks=[Preemption()])
    trainer.train(resume_from_checkpoint=get_last_checkpoint(output))
    torch.save(model.state_dict(), "final.pt")


{"train": train, "verify": verify}[sys.argv[1]]()
