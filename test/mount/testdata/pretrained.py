"""Check that a model gives the same output from a mount as from a normal download.

Usage: pretrained.py NAME MOUNT
"""

import sys

import torch
import transformers


def embed(source):
    tokenizer = transformers.AutoTokenizer.from_pretrained(source)
    model = transformers.AutoModel.from_pretrained(source)
    with torch.no_grad():
        return model(**tokenizer("The same bytes give the same numbers.", return_tensors="pt")).last_hidden_state


downloaded, mounted = map(embed, sys.argv[1:])
assert downloaded.abs().sum() > 0
assert torch.equal(downloaded, mounted)
print("equal outputs of shape", tuple(mounted.shape))
