"""Map the tensors of a checkpoint, delete or replace it, and then use them.

Usage: mapped.py delete|replace DIRECTORY [COMMAND...]
COMMAND runs before the tensors are used.
"""

import shutil
import subprocess
import sys
from pathlib import Path

from safetensors import safe_open

action, directory, *command = sys.argv[1:]
path = Path(directory, "model.safetensors")
with safe_open(path, framework="numpy") as tensors:
    if action == "delete":
        shutil.rmtree(directory)
    else:
        path.with_suffix(".tmp").write_text("new")
        path.with_suffix(".tmp").replace(path)
    if command:
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    print(tensors.get_tensor("weight").sum(), end="")
