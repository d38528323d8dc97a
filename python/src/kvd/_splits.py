"""Recognizes the splits of a dataset, such as its training and test sets, in the names of files.

The rules are those of https://huggingface.co/docs/hub/datasets-file-names-and-splits:

- A file such as data/NAME-00000-of-00003.parquet belongs to the split NAME.
- Otherwise a *keyword* names the split, first in a directory and then in the file's own name. It
  must be delimited by dashes, underscores, dots, spaces or digits.

kvd never chooses a split, but only refuses to mix them. So it can afford to recognize more than
the Hub: keywords in any case, a NAME with a keyword outside data/, and Hive partitions. A
partition counts if its column is "split", or has the keywords of several splits as its values.
"""

from __future__ import annotations

import fnmatch
import glob
import posixpath
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from ._formats import uncompressed_name
from ._log import counted

_SPLIT_OF_KEYWORD = {
    **dict.fromkeys(["train", "training"], "train"),
    **dict.fromkeys(["validation", "valid", "val", "dev"], "validation"),
    **dict.fromkeys(["test", "testing", "eval", "evaluation"], "test"),
}
_DELIMITERS = "-_. 0-9/"
_KEYWORD = re.compile(
    rf"(?<![^{_DELIMITERS}=])(?:{'|'.join(_SPLIT_OF_KEYWORD)})(?![^{_DELIMITERS}])",
    re.IGNORECASE | re.ASCII,
)
_SPLIT_NAME = re.compile(
    rf"(?:split=)?(?:{'|'.join(_SPLIT_OF_KEYWORD)})[{_DELIMITERS}]*", re.IGNORECASE | re.ASCII
)
_SHARD = re.compile(r"/([\w.]+)-[0-9]{5}-of-[0-9]{5}[^/]*\.[^/]*$")
# The words after a keyword, as in validation_matched. Those with digits tell shards apart.
_QUALIFIERS = re.compile(r"([-_. ][A-Za-z]+(?![A-Za-z0-9]))*")
_MAX_CHOICES = 12


class Split(NamedTuple):
    """The split that a part of a file's name stands for."""

    name: str
    end: int
    """The position in the file's name at which that part ends."""
    is_whole: bool = False
    """Whether the name says no more than the split, as test/ does, unlike test_tube/."""


NO_SPLIT = Split("", 0)
Groups = dict[str, dict[str, Split]]  # by the name of the split, and then of the file


def group_files(url: str, names: Sequence[str]) -> Groups:
    """Group files of many samples by split. Their names follow `url`.

    Files that name no split form a group of their own, as in data.jsonl beside test.jsonl, unless
    they are within a split. A directory that all of them share is one only if its name says no
    more, as train/ does, since training_data/ may well hold a test set. If all are within the same
    split, as in train/{train,test}.jsonl, the rest of their names decides. There, only a name that
    says no more than a split stands out from those without one: test.jsonl, but not dev_tools/.
    """
    shared = posixpath.commonprefix([url + name for name in names]).rpartition("/")[0]
    start = len(shared) + 1
    is_within_split = bool(_SPLIT_NAME.fullmatch(posixpath.basename(shared)))
    columns = _split_columns([url + name for name in names], start)
    remaining = {name: iter(_splits_in(url, name, start, columns)) for name in names}
    while True:
        groups: Groups = defaultdict(dict)
        for name, splits in remaining.items():
            split = next(splits, NO_SPLIT)
            groups[split.name][name] = split
        named = groups.keys() - {NO_SPLIT.name}
        if not named:
            return {NO_SPLIT.name: dict.fromkeys(names, NO_SPLIT)}
        has_whole = any(split.is_whole for files in groups.values() for split in files.values())
        if len(named) > 1 or (len(groups) > 1 and (has_whole or not is_within_split)):
            return groups
        is_within_split = True


def _column_of(keyword: re.Match[str]) -> str | None:
    """Return the column of the Hive partition whose value begins with a keyword, if any."""
    before = keyword.string[: keyword.start()]
    return posixpath.basename(before[:-1]).lower() if before.endswith("=") else None


def _split_columns(paths: Sequence[str], start: int) -> set[str]:
    """Return the Hive columns that hold splits. One keyword, as in env=dev, does not show that."""
    splits = defaultdict(set)
    for path in paths:
        for keyword in _KEYWORD.finditer(path, start):
            if column := _column_of(keyword):
                splits[column].add(_SPLIT_OF_KEYWORD[keyword[0].lower()])
    return {"split", *(column for column in splits if len(splits[column]) > 1)}


def _splits_in(url: str, name: str, start: int, columns: set[str]) -> list[Split]:
    """Return the splits that a file's URL names after the position `start`, outermost first."""
    path = url + name
    shard = _SHARD.search(path)
    if shard and not (path.endswith("/data", 0, shard.start()) or _KEYWORD.search(shard[1])):
        shard = None
    found = []
    for keyword in _KEYWORD.finditer(path, start, shard.start(1) if shard else len(path)):
        column = _column_of(keyword)
        if column is None or column in columns:
            entry = path[path.rfind("/", 0, keyword.start()) + 1 :].partition("/")[0]
            stem = entry.rpartition("=")[2].partition(".")[0]
            found.append((_SPLIT_OF_KEYWORD[keyword[0].lower()], keyword.end(), stem))
    if shard:
        found.append((shard[1], shard.end(1), shard[1]))
    return [
        Split(split, max(end - len(url), 0), bool(_SPLIT_NAME.fullmatch(stem)))
        for split, end, stem in found
    ]


def describe_choices(groups: Groups, all_names: Sequence[str]) -> str:
    """Return a line for each split of each directory, with the pattern that selects just that.

    Directories stay apart because the Hub keeps a dataset's subsets in them, which often overlap.
    So do validation_matched and validation_mismatched, although the Hub's rules join them.
    """
    choices = defaultdict(list)
    for files in groups.values():
        for name, split in files.items():
            qualified = _qualify(name, split)
            choices[_start_of_pattern(name, qualified), qualified.name].append(name)
    lines = []
    for (start, split_name), names in sorted(choices.items())[:_MAX_CHOICES]:
        start = start or glob.escape(posixpath.commonprefix(names))
        pattern = exact_pattern(start, names, all_names)
        if not pattern and len(names) == 1:  # its name is the start of another's
            pattern = glob.escape(names[0])
        means = f"pattern={pattern!r}" if pattern else f"such as {names[0]!r}"
        lines.append(f"  {split_name or 'no split'}: {counted(len(names), 'file')}, {means}")
    if len(choices) > _MAX_CHOICES:
        lines.append(f"  and {len(choices) - _MAX_CHOICES} more")
    return "\n".join(lines)


def _qualify(name: str, split: Split) -> Split:
    """Extend a split by the words that follow it in a file's name, up to the suffix."""
    stem, _ = posixpath.splitext(uncompressed_name(name))
    words = _QUALIFIERS.match(name[split.end : len(stem)])
    if not split.end or not words:
        return split
    return Split(split.name + words[0], split.end + words.end())


def _start_of_pattern(name: str, split: Split) -> str:
    """Return a pattern for a name up to its split. It disregards the numbers of shards."""
    is_delimited = split.end and name.startswith(("/", "-", "_"), split.end)
    directory, slash, last = name[: split.end].rpartition("/")
    start = glob.escape(directory + slash) + re.sub("[0-9]+", "*", glob.escape(last))
    return start + name[split.end] if is_delimited else start


def exact_pattern(start: str, wanted: Sequence[str], all_names: Sequence[str]) -> str | None:
    """Return a pattern of the form START*.SUFFIX that matches only the `wanted` names, if any."""
    example = posixpath.basename(wanted[0])
    suffixes = [example[dot.start() :] for dot in re.finditer(r"\.", example)]
    for suffix in [*reversed(suffixes), ""]:
        pattern = f"{start}*{glob.escape(suffix)}"
        if set(fnmatch.filter(all_names, pattern)) == set(wanted):
            return pattern
    return None


def sibling_splits(names: Sequence[str]) -> list[str]:
    """Return a prefix for each split among the entries of one directory, if there are several.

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
    prefixes = {
        name if name.endswith("/") else name[: keyword.end() + 1]
        for name, keyword in keywords.items()
    }
    return sorted(prefixes)[:_MAX_CHOICES]
