"""Checks ml/quick.txt, which lists the tests of PyTorch that run before every merge."""

from pathlib import Path

ML = Path(__file__).parent / "ml"


def test_every_file_has_a_quick_test():
    lines = (ML / "quick.txt").read_text().splitlines()
    selected = {Path(line.partition("::")[0]).name for line in lines}
    assert selected == {path.name for path in ML.glob("test_*.py")}
