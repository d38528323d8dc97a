"""Recognizes the splits of a dataset, such as its training and test sets, in the names of files.

The rules are those of https://huggingface.co/docs/hub/datasets-file-names-and-splits:

- A file such as data/NAME-00000-of-00003.parquet belongs to the split NAME.
- Otherwise a *keyword* names the split, first in a directory and then in the file's own name. It
  must be delimited by dashes, underscores, dots, spaces or digits.

kvd never chooses a split, but only refuses to mix them. So it can afford to recognize more than
the Hub: "holdout", keywords in any case, a NAME with a keyword outside data/, and Hive partitions.
A partition counts if its column is "split", or has the keywords of several splits as its values.
"""

from __future__ import annotations

import fnmatch
import glob
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ._formats import uncompressed_name
from ._log import counted

_SPLIT_OF_KEYWORD = {
    **dict.fromkeys(["train", "training"], "train"),
    **dict.fromkeys(["validation", "valid", "val", "dev"], "validation"),
    **dict.fromkeys(["test", "testing", "eval", "evaluation"], "test"),
    **dict.fromkeys(["holdout", "heldout", "held_out", "held-out"], "holdout"),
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
_SHARD_NUMBER = re.compile(r"(^|[-_./])[0-9]+\.[^/]*$")
# The words after a keyword, as in validation_matched. Those with digits tell shards apart.
_QUALIFIERS = re.compile(r"([-_. ][A-Za-z]+(?![A-Za-z0-9]))*")
_MAX_CHOICES = 12
_MAX_PATTERNS = 32  # of one choice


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
        _join_other_sources(groups)
        named = groups.keys() - {NO_SPLIT.name}
        if not named:
            return {NO_SPLIT.name: dict.fromkeys(names, NO_SPLIT)}
        has_whole = any(split.is_whole for files in groups.values() for split in files.values())
        if len(named) > 1 or (len(groups) > 1 and (has_whole or not is_within_split)):
            return groups
        is_within_split = True


def _join_other_sources(groups: Groups) -> None:
    """Move numbered files of no split to the training split, if their names begin in other ways.

    A corpus keeps the names that its sources chose, as in books-0 beside stack-train-0. But
    stack-hard-0 would be another split of that source, and so may any file beside train-0. A file
    without a number, such as all.jsonl, is not a shard of a corpus.
    """
    if "train" not in groups or NO_SPLIT.name not in groups:
        return
    sources = {
        _words(name[: split.end])[:-1] for name, split in groups["train"].items() if split.end
    }
    for name in list(groups[NO_SPLIT.name]):
        words = _words(name)
        has_same_source = any(words[:count] in sources for count in range(len(words) + 1))
        if _SHARD_NUMBER.search(name) and not has_same_source:
            groups["train"][name] = groups[NO_SPLIT.name].pop(name)
    if not groups[NO_SPLIT.name]:
        del groups[NO_SPLIT.name]


def _words(name: str) -> tuple[str, ...]:
    return tuple(re.findall(f"[^{_DELIMITERS}=]+", name))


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


def choices_of(groups: Groups) -> dict[str, list[str]]:
    """Return the files of each split.

    validation_matched and validation_mismatched stay apart, although the Hub's rules join them.
    """
    choices = defaultdict(list)
    for group, files in groups.items():
        for name, split in files.items():
            choices[_qualify(name, split).name or group or "no split"].append(name)
    return dict(sorted(choices.items()))


def describe_choices(choices: Mapping[str, Sequence[str]], all_names: Sequence[str]) -> str:
    """Return a line for each choice, with the argument that selects all its files and no others."""
    lines = []
    for choice, names in list(choices.items())[:_MAX_CHOICES]:
        directories = set(map(posixpath.dirname, names))
        where = f" in {len(directories)} directories" if len(directories) > 1 else ""
        means = describe_selection(names, all_names)
        lines.append(f"  {choice}: {counted(len(names), 'file')}{where}, {means}")
    if rest := list(choices)[_MAX_CHOICES:]:
        lines.append(f"  and likewise {', '.join(rest)}")
    return "\n".join(lines)


def _qualify(name: str, split: Split) -> Split:
    """Extend a split by the words that follow it in a file's name, up to the suffix."""
    stem, _ = posixpath.splitext(uncompressed_name(name))
    words = _QUALIFIERS.match(name[split.end : len(stem)])
    if not split.end or not words:
        return split
    return Split(split.name + words[0], split.end + words.end())


def describe_selection(wanted: Sequence[str], all_names: Sequence[str]) -> str:
    """Return the argument of a dataset that selects exactly the `wanted` names."""
    others = list(set(all_names).difference(wanted))
    left = set(wanted)
    patterns: list[str] = []
    while left:
        if len(patterns) == _MAX_PATTERNS:
            return f"a list of their keys, such as {wanted[0]!r}"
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
