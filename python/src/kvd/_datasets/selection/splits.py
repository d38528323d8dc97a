"""Recognizes the splits of a dataset, such as its training and test sets, in the names of files.

The rules are based on https://huggingface.co/docs/hub/datasets-file-names-and-splits:

- A file such as data/NAME-00000-of-00003.parquet belongs to the split NAME.
- Otherwise a *keyword* in the name of the file or of a directory names the split. It must be
  delimited by dashes, underscores, dots, spaces or digits.

kvd never chooses files, but only refuses to mix them. So it can afford to recognize more than the
Hub: "holdout", compounds such as "testset", keywords in any case, a NAME with a keyword outside
data/, and Hive partitions.

Files belong together only if their names have the same splits in the same order. Any other
difference allows several readings. For example, books-0.jsonl beside chat-train-0.jsonl may be more
training data or a benchmark. A file's splits never depend on the other files, so a group that an
error has suggested is still one group when the user selects it.

For the same reason, kvd does not guess which split is meant. A default of "train" would let a job
silently evaluate on its training data. Reconsider the rule if a common layout needs `mix_splits`.
"""

from __future__ import annotations

import fnmatch
import glob
import itertools
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ..._base.log import counted
from ..formats.formats import uncompressed_name

_SPLIT_OF_KEYWORD = {
    **dict.fromkeys(["train", "training"], "train"),
    **dict.fromkeys(["validation", "valid", "val", "dev"], "validation"),
    **dict.fromkeys(["test", "testing", "eval", "evaluation"], "test"),
    **dict.fromkeys(["holdout", "heldout", "held_out", "held-out"], "holdout"),
}
_SPLIT_OF_KEYWORD |= {
    keyword + noun: split
    for keyword, split in _SPLIT_OF_KEYWORD.items()
    for noun in ["set", "data", "dataset"]
}
_DELIMITERS = "-_. 0-9/"
_KEYWORD = re.compile(
    rf"(?<![^{_DELIMITERS}=])(?:{'|'.join(_SPLIT_OF_KEYWORD)})(?![^{_DELIMITERS}])",
    re.IGNORECASE | re.ASCII,
)
_SPLIT_DIRECTORY = re.compile(
    rf"(?<![^/])(?:split=)?({'|'.join(_SPLIT_OF_KEYWORD)})[-_. 0-9]*/", re.IGNORECASE | re.ASCII
)
_SHARD = re.compile(r"/([\w.]+)-[0-9]{5}-of-[0-9]{5}[^/]*\.[^/]*$")
# The words after a keyword, as in validation_matched. Those with digits tell shards apart.
_QUALIFIERS = re.compile(r"([-_. ][A-Za-z]+(?![A-Za-z0-9]))*")
_MAX_CHOICES = 12
_MAX_PATTERNS = 32  # of one choice


class _Split(NamedTuple):
    """The split that a part of a file's name stands for."""

    position: int
    name: str
    qualifiers: str = ""


class Choice(NamedTuple):
    """Some files that a user may mean."""

    names: Sequence[str]
    mixes_splits: bool = False


def _splits_in(url: str, name: str) -> list[_Split]:
    """Return the splits in a name that follows `url`, outermost first."""
    path = url + name
    stem, _ = posixpath.splitext(path[: len(uncompressed_name(path))])
    splits = []
    shard_name = range(0)
    shard = _SHARD.search(path)
    if shard and (path.endswith("/data", 0, shard.start()) or _KEYWORD.search(shard[1])):
        shard_name = range(*shard.span(1))
        splits.append(_Split(shard.start(1), shard[1]))
    for keyword in _KEYWORD.finditer(path, url.rfind("/") + 1):
        if keyword.start() not in shard_name:
            split = _SPLIT_OF_KEYWORD[keyword[0].lower()]
            words = _QUALIFIERS.match(stem, keyword.end())
            splits.append(_Split(keyword.start(), split, words[0] if words else ""))
    return sorted(splits)


def group_files(url: str, names: Sequence[str]) -> list[list[str]]:
    """Group files of many samples by their splits. Their names follow `url`."""
    groups = defaultdict(list)
    for name in names:
        groups[tuple(split.name for split in _splits_in(url, name))].append(name)
    return list(groups.values())


def choices_of(url: str, names: Sequence[str]) -> dict[str, Choice]:
    """Divide files among labels such as "train", "train/test" and "no split".

    validation_matched and validation_mismatched stay apart, although the Hub's rules join them.
    train/0.jsonl and train/train-1.jsonl both have the label "train", so that it is never just a
    part of the training set.
    """
    by_label = defaultdict(list)
    for name in names:
        parts = (split.name + split.qualifiers for split in _splits_in(url, name))
        label = "/".join(part for part, _ in itertools.groupby(parts))
        by_label[label or "no split"].append(name)
    return {
        label: Choice(files, mixes_splits=len(group_files(url, files)) > 1)
        for label, files in sorted(by_label.items())
    }


def describe_choices(choices: Mapping[str, Choice], all_names: Sequence[str]) -> str:
    """Return a line for each choice, with the arguments that select its files and no others.

    `all_names` has every file that a pattern could select.
    """
    lines = []
    for label, choice in list(choices.items())[:_MAX_CHOICES]:
        directories = set(map(posixpath.dirname, choice.names))
        where = f" in {len(directories)} directories" if len(directories) > 1 else ""
        arguments = describe_selection(choice.names, all_names)
        if choice.mixes_splits:
            arguments += ", mix_splits=True"
        lines.append(f"  {label}: {counted(len(choice.names), 'file')}{where}, {arguments}")
    if rest := list(choices)[_MAX_CHOICES:]:
        lines.append(f"  and likewise {', '.join(rest)}")
    return "\n".join(lines)


def describe_selection(wanted: Sequence[str], all_names: Sequence[str]) -> str:
    """Return the argument of a dataset that selects exactly the `wanted` names."""
    others = list(set(all_names).difference(wanted))
    left = set(wanted)
    patterns: list[str] = []
    while left:
        if len(patterns) == _MAX_PATTERNS:
            return f"a list of their keys, one of which ends in {wanted[0]!r}"
        safe = (each for each in _patterns_for(min(left)) if not fnmatch.filter(others, each))
        patterns.append(max(safe, key=lambda each: len(fnmatch.filter(left, each))))
        left.difference_update(fnmatch.filter(left, patterns[-1]))
    return f"pattern={patterns[0] if len(patterns) == 1 else patterns!r}"


def _patterns_for(name: str) -> Iterator[str]:
    """Yield patterns that match a name, starting with those that are easiest to read."""
    stem, _ = posixpath.splitext(name[: len(uncompressed_name(name))])
    suffix = glob.escape(name[len(stem) :])
    ends = [delimiter.end() for delimiter in re.finditer("[-/]|[_. ](?=[0-9])", stem)]
    for end in 0, *ends, len(stem.rstrip("0123456789")):
        yield f"{glob.escape(stem[:end])}*{suffix}"
    for keyword in _KEYWORD.finditer(stem):
        delimited = stem[max(keyword.start() - 1, 0) : keyword.end() + 1]
        yield f"*{delimited}*{suffix}"
        yield f"*{keyword[0]}*{suffix}"
    yield "*".join(map(glob.escape, re.split("[0-9]+", name)))
    yield glob.escape(name)


def split_of_directories(path: str) -> str:
    """Return the split of the outermost directory whose name says nothing else, or "".

    For example, test/ and test2017/ name a split, but test_tube/ does not.
    """
    directory = _SPLIT_DIRECTORY.search(path)
    return _SPLIT_OF_KEYWORD[directory[1].lower()] if directory else ""


def training_siblings(name: str, siblings: Sequence[str]) -> list[str]:
    """Return the directories that hold the training split of the directory `name`.

    If `name` names a split, the siblings that differ only in that word come first, as train2017
    does for val2017. Otherwise a sibling's name must say nothing but "train".
    """
    keyword = _KEYWORD.search(name)
    if not keyword:
        return [each for each in siblings if split_of_directories(f"{each}/") == "train"]
    training = [each for each in siblings if split_of_name(each) == "train"]
    rest = _KEYWORD.sub("", name)
    return [each for each in training if _KEYWORD.sub("", each) == rest] or training


def split_of_name(name: str) -> str:
    """Return the split of the last keyword in the name of a directory, or ""."""
    keywords = _KEYWORD.findall(name)
    return _SPLIT_OF_KEYWORD[keywords[-1].lower()] if keywords else ""


def sibling_splits(names: Sequence[str]) -> list[list[str]]:
    """Return the prefixes of each split among the entries of one directory, if there are several.

    The entries are samples or their classes, in whose names keywords are also ordinary words, as in
    bullet_train/ and test_tube/. So they count only if all entries have one, or if two entries
    differ in nothing else.
    """
    keywords = {name: keyword for name in names if (keyword := _KEYWORD.search(name))}
    splits_by_rest = defaultdict(set)
    for name, keyword in keywords.items():
        rest = name[: keyword.start()] + name[keyword.end() :]
        words = "" if len(keywords) == len(names) else re.sub(f"[{_DELIMITERS}]", "", rest)
        splits_by_rest[words].add(_SPLIT_OF_KEYWORD[keyword[0].lower()])
    if all(len(splits) == 1 for splits in splits_by_rest.values()):
        return []
    prefixes = defaultdict(set)
    for name, keyword in keywords.items():
        prefix = name if name.endswith("/") else name[: keyword.end() + 1].rstrip("0123456789")
        prefixes[_SPLIT_OF_KEYWORD[keyword[0].lower()]].add(prefix)
    return sorted(sorted(each) for each in prefixes.values())
