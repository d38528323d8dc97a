"""Runs the examples of the guides to the loader that are marked `<!-- test: NAME -->`."""

import torch
import torch.distributed as dist

import kvd.torch
import tutorial

PAGES = "datasets.md", "../reference/python.md", "../reference/samples.md"


def run_example(name, **variables):
    """Run an example with the variables that it leaves to the reader, and return all variables."""
    (code,) = (text for mark, _, text in tutorial.blocks(*PAGES) if mark == f"test: {name}")
    variables |= {"dist": dist, "kvd": kvd, "torch": torch}
    exec(code, variables)
    return variables
