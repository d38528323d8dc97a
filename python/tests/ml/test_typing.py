"""What a user's type checker says about calls from the guides."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import numpy as np
import torch

import kvd

version: str = kvd.__version__
run = kvd.Client("s3://my-bucket/runs/run-42", writable=True)
with run.open("model.pt", "wb") as file:
    torch.save(torch.nn.Linear(1, 1).state_dict(), file)
    file.write(np.zeros(3))
with run.open("model.pt") as saved:
    torch.load(saved)

rows = np.empty((2, 3), np.float32)
run.put("rows", rows)
run.put("tensor", torch.zeros(3))
run.put_many({"rows": rows})
run.put_many((f"row/{i}", row) for i, row in enumerate(rows))
run.get_many_into(["row/0", "row/1"], rows)

# In strict mode, mypy reports these comments unless it rejects the calls.
run.put("text", "hello")  # type: ignore[arg-type]
run.put("numbers", [1, 2])  # type: ignore[arg-type]
"""


def test_mypy_accepts_the_guides(tmp_path):
    (tmp_path / "job.py").write_text(PROGRAM)
    project = Path(__file__).parents[2]
    # The project's own cache spares mypy from analyzing PyTorch again.
    command = [sys.executable, "-m", "mypy", tmp_path / "job.py"]
    result = subprocess.run(command, cwd=project, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
