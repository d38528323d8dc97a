"""Checkpoints in the format of `torch.distributed.checkpoint` (DCP).

A checkpoint is a directory. Each of its data files is a row of *items*: a `torch.save` archive for
each shard of a tensor, and pickled bytes for anything else. The file `.metadata` says where each
item is, and marks the checkpoint as complete.

`writer` and `reader` plug into DCP. They use `archive` to move each tensor's bytes without
`torch.save` and `torch.load`, which would copy them under the interpreter's lock. An asynchronous
save first copies the state to a `stage`. `manager` builds a series of checkpoints on these, with
`state` to take models and optimizers apart, and `steps` to keep track of the directories.
"""
