"""Reads the configurations that a dataset of the Hugging Face Hub declares.

A dataset's *card* is its README.md, which begins with YAML. A *configuration* is a subset of the
files, such as one language, or a sample that repeats rows of the others. Names alone do not show
that. The format is at https://huggingface.co/docs/hub/datasets-manual-configuration.
"""

from __future__ import annotations

import importlib
import posixpath
import re
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from ._errors import InvalidError

NAME = "README.md"

_FRONT_MATTER = re.compile(r"\s*---[ \t]*\r?\n(.*?)^---", re.DOTALL | re.MULTILINE)
_GLOB_TOKEN = re.compile(r"\*\*/|\*\*|\[[^]]+\]|.", re.DOTALL)
_WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class Subset(NamedTuple):
    """One split of a configuration, or all of it if the card names no splits."""

    configuration: str
    split: str
    directory: str
    """The URL of the card's directory, with a slash at its end."""
    globs: list[str]

    @property
    def name(self) -> str:
        return f"{self.configuration} ({self.split})" if self.split else self.configuration

    def roots(self) -> list[str]:
        """Return the URL of each glob, up to its first wildcard."""
        return [self.directory + re.split(r"[*?\[]", glob)[0] for glob in self.globs]

    def select(self, url: str, names: Iterable[str]) -> list[str]:
        """Return the names of the subset's files, among some that follow `url`."""
        alternatives = "|".join(_GLOB_TOKEN.sub(_translate, glob) for glob in self.globs)
        expression = re.compile(f"{re.escape(self.directory)}(?:{alternatives})")
        return [name for name in names if expression.fullmatch(url + name)]


def _translate(token: re.Match[str]) -> str:
    """Return a regular expression. Unlike in `fnmatch`, a single star matches no slash."""
    text = token[0]
    if text.startswith("[") and text.endswith("]"):
        return text.replace("[!", "[^")
    return _WILDCARDS.get(text, re.escape(text))


def parse(directory: str, card: bytes) -> list[Subset]:
    """Return the subsets that the card in a directory declares, in its order."""
    front_matter = _FRONT_MATTER.match(card.decode("utf-8-sig", "replace"))
    if not front_matter or "config" not in front_matter[1]:
        return []
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        raise ImportError(f"reading {directory}{NAME} needs PyYAML; pip install pyyaml") from None
    try:
        # This loader leaves all values strings, including "no" for Norwegian.
        metadata = yaml.load(front_matter[1], yaml.BaseLoader)
        return [subset for each in _configs(metadata) for subset in _subsets(directory, each)]
    except (yaml.YAMLError, AttributeError, KeyError, TypeError) as error:
        raise InvalidError(
            f"cannot read the configurations in {directory}{NAME}: {error!r}; correct its YAML, "
            "or pass a list of keys"
        ) from None


def _configs(metadata: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the configurations. Older cards have only names, those of directories or files."""
    infos = _as_list(metadata.get("dataset_info") or [])
    names = [info["config_name"] for info in infos if "config_name" in info]
    for config in _as_list(metadata.get("configs") or names):
        if isinstance(config, str):
            yield {"config_name": config, "data_files": [f"**/{config}/**", f"**/{config}.*"]}
        else:
            yield config


def _subsets(directory: str, config: dict[str, Any]) -> Iterator[Subset]:
    entries = _as_list(config.get("data_files") or "**")
    if isinstance(entries[0], str):
        entries = [{"split": "", "path": entries}]
    for entry in entries:
        base = config.get("data_dir", "")
        globs = [posixpath.normpath(posixpath.join(base, each)) for each in _as_list(entry["path"])]
        yield Subset(config.get("config_name", "default"), entry["split"], directory, globs)


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
