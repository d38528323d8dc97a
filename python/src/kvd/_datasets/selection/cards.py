"""Reads the configurations that a dataset of the Hugging Face Hub declares.

A dataset's *card* is its README.md, which begins with YAML, and its .huggingface.yaml. A
*configuration* is a subset of the files, such as one language, or a sample that repeats rows of the
others. Names alone do not show that. The format is at
https://huggingface.co/docs/hub/datasets-manual-configuration.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import itertools
import posixpath
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ..._errors import InvalidError

_README = "README.md"
NAMES = _README, ".huggingface.yaml"
MAX_SIZE = 16 << 20
"""The limit on each file of a card, in bytes."""
_MAX_VALUES = 2_000_000

_MENTION = re.compile(rb"\b(configs|config_name)\b")
_OPENING = re.compile(r"\s*---[ \t]*\n")
_CLOSING = re.compile(r"\n---[ \t]*$", re.MULTILINE)
_GLOB_TOKEN = re.compile(r"\*\*/|\*\*|\[[^]]+\]|.", re.DOTALL)
_WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}


class Subset(NamedTuple):
    """One split of a configuration, or all of it if the card names no splits."""

    configuration: str
    split: str
    source: str
    """The URL of the card's file."""
    globs: list[str]
    named_configurations: Sequence[str] = ()
    """All configurations of the card, if it gives this one only a name and no files."""

    @property
    def name(self) -> str:
        return f"{self.configuration} ({self.split})" if self.split else self.configuration

    @property
    def directory(self) -> str:
        """The URL of the card's directory, with a slash at its end."""
        return self.source[: self.source.rfind("/") + 1]

    def has_root_under(self, url: str) -> bool:
        return any(root.startswith(url) for root in self.roots())

    def roots(self) -> list[str]:
        """Return the URL of each glob, up to its first wildcard."""
        return [self.directory + re.split(r"[*?\[]", glob)[0] for glob in self.globs]

    def select(self, url: str, names: Iterable[str]) -> list[str]:
        """Return the names of the subset's files, among some that follow `url`."""
        alternatives = "|".join(_GLOB_TOKEN.sub(_translate, glob) for glob in self.globs)
        try:
            expression = re.compile(f"{re.escape(self.directory)}(?:{alternatives})")
        except re.error as error:
            raise InvalidError(
                f"a path of {self.name} in {self.source} is no valid pattern: {error.msg}; correct "
                "it, or pass a list of keys"
            ) from None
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


def parse(directory: str, files: Mapping[str, bytes]) -> list[Subset]:
    """Return the subsets that the files of a directory's card declare, in their order.

    As in the `datasets` library, each key of .huggingface.yaml replaces that key of README.md.
    """
    metadata: dict[str, Any] = {}
    source = directory
    try:
        for name in NAMES:
            # Any README may be above a dataset, so only one that mentions configurations can fail.
            # Without its zeros, a file in UTF-16 mentions them too.
            if not _MENTION.search(files.get(name, b"").replace(b"\0", b"")):
                continue
            source = directory + name
            text = _decode(files[name])
            metadata |= _load_yaml(_front_matter(text) if name == _README else text, source)
        return list(_all_subsets(source, metadata))
    except ValueError as error:
        raise InvalidError(
            f"cannot read the configurations in {source}: {error}; correct its YAML, or pass a "
            "list of keys"
        ) from None


# The following functions raise ValueError for any bad input.


def _decode(data: bytes) -> str:
    """Return the text of a file, in which every line ends in a line feed."""
    with contextlib.suppress(UnicodeDecodeError):
        if b"\0" not in data:
            return io.TextIOWrapper(io.BytesIO(data), "utf-8-sig").read()
    raise ValueError("the file is not UTF-8")


def _front_matter(readme: str) -> str:
    """Return the YAML of a README with all that precedes it, so that its lines keep their numbers.

    As on the Hub, the line after the opening marker never closes the YAML.
    """
    opening = _OPENING.match(readme)
    if not opening:
        return ""
    closing = _CLOSING.search(readme, opening.end())
    if not closing:
        if re.search("^configs *:", readme, re.MULTILINE):
            raise ValueError("no line with only --- ends the YAML")
        return ""
    return "\n" * opening[0].count("\n") + readme[opening.end() : closing.start()]


def _load_yaml(text: str, source: str) -> dict[str, Any]:
    if not _MENTION.search(text.encode()):
        return {}
    try:
        yaml = importlib.import_module("yaml")
    except ImportError:
        raise ImportError(f"reading {source} needs PyYAML; pip install pyyaml") from None
    try:
        loader = yaml.SafeLoader(text)
        # All values but null stay strings, including "no" for Norwegian.
        loader.yaml_implicit_resolvers = {
            first: [each for each in resolvers if each[0].endswith((":null", ":merge"))]
            for first, resolvers in loader.yaml_implicit_resolvers.items()
        }
        root = loader.get_single_node()
        if root and _count_values(root, {}) > _MAX_VALUES:
            raise ValueError(f"it exceeds the limit of {_MAX_VALUES:,} values")
        metadata = root and loader.construct_document(root)
    except yaml.MarkedYAMLError as error:
        problem = ", ".join(filter(None, [error.context, error.problem]))
        raise ValueError(f"line {error.problem_mark.line + 1}: {problem}") from None
    except yaml.YAMLError as error:
        raise ValueError(str(error).partition("\n")[0]) from None
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    return _as_mapping(metadata or {}, "the YAML")


def _count_values(node: Any, counts: dict[int, int]) -> int:
    """Return the size of a YAML node with its aliases expanded. `counts` has the known sizes."""
    if node.id == "scalar":
        return 1
    if id(node) not in counts:
        children = node.value if node.id == "sequence" else itertools.chain(*node.value)
        counts[id(node)] = 1 + sum(_count_values(child, counts) for child in children)
    return counts[id(node)]


def _all_subsets(source: str, metadata: dict[str, Any]) -> Iterator[Subset]:
    """Yield the subsets. Older cards only name their configurations, after directories or files."""
    infos = [_as_mapping(info, "dataset_info") for info in _as_list(metadata.get("dataset_info"))]
    described = [info["config_name"] for info in infos if "config_name" in info]
    configs = _as_list(metadata.get("configs") or described)
    names = [config for config in configs if isinstance(config, str)]
    for name in names:
        yield Subset(name, "", source, [f"**/{name}/**", f"**/{name}.*"], names)
    # As in the `datasets` library, the last configuration of a name replaces the others.
    by_name = {}
    for config in configs:
        if not isinstance(config, str):
            name = _as_mapping(config, "each of configs").get("config_name", "default")
            by_name[_as_text(name, "config_name")] = config
    for name, config in by_name.items():
        yield from _subsets(source, name, config)


def _subsets(source: str, name: str, config: dict[str, Any]) -> Iterator[Subset]:
    base = _as_text(config.get("data_dir") or "", f"the data_dir of {name!r}")
    entries = _as_list(config.get("data_files") or "**")
    if isinstance(entries[0], str):
        entries = [{"split": "", "path": entries}]
    for entry in entries:
        where = f"each of the data_files of {name!r}"
        split = _as_text(_as_mapping(entry, where).get("split"), f"the split of {where}")
        paths = [_as_text(path, f"the path of {where}") for path in _as_list(entry.get("path"))]
        if not paths:
            raise ValueError(f"{where} needs a path")
        globs = [posixpath.normpath(posixpath.join(base, path)) for path in paths]
        yield Subset(name, split, source, globs)


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]


def _as_mapping(value: Any, name: str) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError(f"{name} must consist of keys and values")
    return value


def _as_text(value: Any, name: str) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{name} must be a string")
    return value
