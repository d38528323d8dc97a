"""Reads the configurations that a dataset of the Hugging Face Hub declares.

A dataset's *card* is its README.md, which begins with YAML. A *configuration* is a subset of the
files, such as one language, or a sample that repeats rows of the others. Names alone do not show
that. The format is at https://huggingface.co/docs/hub/datasets-manual-configuration.
"""

from __future__ import annotations

import importlib
import posixpath
import re
from collections.abc import Iterable, Iterator, Sequence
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
    named_configurations: Sequence[str] = ()
    """All configurations of the card, if it gives this one only a name and no files."""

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
        matching = [name for name in names if expression.fullmatch(url + name)]
        if not self.named_configurations:
            return matching
        return [name for name in matching if self._owns((url + name)[len(self.directory) :])]

    def _owns(self, path: str) -> bool:
        """Report whether a path has this configuration's name, and not just a part of another's.

        The outermost and longest name counts, so neither de/en/0.jsonl nor en.noclean.jsonl belongs
        to "en" if the card also names "de" and "en.noclean".
        """
        *directories, file = path.split("/")
        names = sorted(self.named_configurations, key=len, reverse=True)
        owners = [directory for directory in directories if directory in names]
        owners += [name for name in names if file.startswith(f"{name}.")]
        return owners[:1] == [self.configuration]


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
        return list(_all_subsets(directory, metadata))
    except (yaml.YAMLError, AttributeError, KeyError, TypeError) as error:
        raise InvalidError(
            f"cannot read the configurations in {directory}{NAME}: {error!r}; correct its YAML, "
            "or pass a list of keys"
        ) from None


def _all_subsets(directory: str, metadata: dict[str, Any]) -> Iterator[Subset]:
    """Yield the subsets. Older cards only name their configurations, after directories or files."""
    infos = _as_list(metadata.get("dataset_info") or [])
    described = [info["config_name"] for info in infos if "config_name" in info]
    configs = _as_list(metadata.get("configs") or described)
    names = [config for config in configs if isinstance(config, str)]
    for config in configs:
        if isinstance(config, str):
            yield Subset(config, "", directory, [f"**/{config}/**", f"**/{config}.*"], names)
        else:
            yield from _subsets(directory, config)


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
