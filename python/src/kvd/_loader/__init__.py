"""The implementation of `kvd.torch.DataLoader`.

A job must see each sample once, although its ranks and workers exchange no samples or positions,
and although it may resume with other numbers of both. So the order is a pure function of the
dataset and the options, and every process computes the part that it needs.

A *source* is a dataset that produces samples itself, as opposed to a `Mixture`, `Subset` or
`ConcatDataset`. The samples of all sources are numbered consecutively, which gives their *IDs*
(layout.py). A `GroupedDataset` is a source too, whose samples are made from those of others.

An *order* maps each *position* 0, 1, 2, ... to an ID, without end, and an epoch is the next
`len(dataset)` positions (order.py). A *step* takes the next global batch of an epoch, and divides
it among the ranks (plan.py). A *pass* is one iteration over the loader, from some position to the
end of the epoch. The training process sends its workers only the numbers of steps, and a worker
reads ahead for the steps that it will get next (reader.py).

Four invariants make that correct:

- The order does not depend on the ranks, the workers or the batch size. An epoch and a position
  are therefore all the progress that a checkpoint needs. If a mixture changes when the job resumes,
  each of its datasets gets a constant offset, with which it continues its own order (order.py).
- The ranks compare everything that the order depends on whenever it is set, which is when they
  create the loader and when they restore it (job.py). If one host has listed ten more files than
  another, their shares would overlap and miss samples. Instead, all ranks raise an error.
  They compare their epochs while they iterate, without waiting for each other (epochs.py).
- Every step has its planned number of samples. A bad sample is replaced by one that depends only on
  its ID and the epoch, so skipping needs neither communication nor state (reader.py).
- The position advances when the training loop receives a batch, and never when a worker reads one
  (loader.py).

The loader and its adapters rely on private parts of other libraries: PyTorch's count of
collectives, accelerate's `GradientState`, the Trainer's `gather_function` and Lightning's count of
batches. The loader also hooks the frameworks' `backward` and Lightning's logged means (hooks.py).

These alternatives were rejected:

- A collective in each epoch would hang a job in which one rank looks at a batch.
- If a new loop restarted an unfinished epoch, a loop that limits its steps would see the same
  samples forever. If it continued that epoch, a look at one batch would lose the batch.
- A warning about unread padding would correct no metric, and an error at the end of the pass would
  end a job after an epoch's work.
- If the loader packed or bucketed samples in a buffer, the buffer's contents would be state that
  depends on the ranks and workers.
- Shuffling a mixture's indices would let a small dataset repeat samples before it had used all.
  Drawing each sample's dataset would make a resumed job replay the draws.
- If datasets were recognized by their contents, one that has grown would count as new. Looking
  inside unknown wrappers would mean guessing their indices.
"""
