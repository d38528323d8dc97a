"""Decides which files under a prefix belong to a dataset, from their names and its card.

A plain listing can have rows that nobody wants to train on, and nothing in the rows would show it:
those of another split (splits.py) or configuration (cards.py), those that a table has deleted, or
those of a failed task.

Tables and unfinished Spark jobs are recognized by their metadata under the prefix. A prefix may
also name only a part of one, such as a partition, so kvd looks for that metadata beside the prefix
and above its partitions too, where the caller may list. It does so for a table only if the files
are Parquet, and for a job only if they are Parquet or JSON Lines and no revision has been chosen.
"""

from __future__ import annotations

import collections
import fnmatch
import itertools
import posixpath
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from ..._base.hidden import describes_repository, is_hidden
from ..._base.log import counted, log
from ..._client import Client
from ..._client.outside import OUT_OF_REACH, browse, open_above, url_of
from ..._errors import InvalidError
from ..._types import Info
from ..formats.formats import (
    INDEX_PREFIX,
    JSON_LINES,
    PARQUET,
    Format,
    Suffixes,
    format_of,
    uncompressed_name,
)
from . import cards
from . import splits as _splits
from .card_search import CARD_LEVELS, nearest_card

# The names of files that describe a dataset of any format, in lowercase.
_DESCRIPTION = re.compile(
    r"(^|/)(readme|license)(\.txt|\.rst)?$|\.(md|yaml|yml|py|idx|index|crc|md5|sha256)$"
    rf"|(^|/){INDEX_PREFIX}[0-9a-f]{{32}}(\.v[0-9]+)?(-[-0-9a-f]+|\.rows)$"
)
# The keys of each table format's metadata, from the root of the table.
_TABLES = {
    "a Delta Lake table": re.compile(r"(?<![^/])_delta_log/"),
    "an Iceberg table": re.compile(
        r"(?<![^/])metadata/(v[0-9]+|[0-9]+-[-0-9a-f]{36})(\.gz)?\.metadata\.json"
    ),
    "a Hudi table": re.compile(r"(?<![^/])\.hoodie/"),
}
_TABLE_PREFIXES = "_delta_log/", "metadata/0", "metadata/v", ".hoodie/"  # at which they are found
# The directories between the root of a table and its files.
_BELOW_TABLE = re.compile(r"(?<=[^/]/)(data/)?([^/]+=[^/]*/)*[^/]*$")
# Those between the output directory of a Spark job and its files.
_BELOW_OUTPUT = re.compile(r"(?<=[^/]/)([^/]+=[^/]*/)*[^/]*$")
_TEMPORARY = re.compile(r"(?<![^/])_temporary/")

_MAX_DIRECTORIES = 20  # that `check_directories` looks at
_MAX_METADATA_KEYS = 100  # that are listed at each place where a table has its metadata

Pattern = str | Sequence[str]


def as_patterns(pattern: Pattern) -> Sequence[str]:
    return [pattern] if isinstance(pattern, str) else pattern


def list_files(
    client: Client, prefix: str, suffixes: Suffixes, pattern: Pattern | None
) -> tuple[list[Info], list[Info]]:
    """Return the files under `prefix` that hold samples, and the others.

    The former match `pattern` after the prefix or, without a pattern, have one of `suffixes`,
    compressed or not. Neither list has hidden files, even if they match. It raises `InvalidError`
    if no selection could be trusted.
    """
    selected, others = [], []
    hidden = 0
    for file in client.list(prefix):
        _check_plain_directory(client, prefix, file.key)
        # No file of many samples has a name such as dataset_info.json, which each split may have.
        if is_hidden(file.key, prefix) or describes_repository(file.key):
            hidden += 1
            continue
        if pattern is None:
            matches = _has_suffix(file, suffixes)
        else:
            name = file.key[len(prefix) :]
            matches = any(fnmatch.fnmatchcase(name, each) for each in as_patterns(pattern))
        if matches:
            selected.append(file)
        else:
            others.append(file)
    if hidden:
        log.info("ignoring %s under %r", counted(hidden, "hidden file"), prefix)
    if pattern is None and suffixes.is_optional:
        _check_no_internal_parquet(selected, prefix)
    return selected, others


def _has_suffix(file: Info, suffixes: Suffixes) -> bool:
    if suffixes.is_optional and "." not in posixpath.basename(file.key):
        return not is_metadata(file, suffixes)
    return uncompressed_name(file.key).endswith(suffixes.data)


def is_metadata(file: Info, suffixes: Suffixes) -> bool:
    """Report whether a file that is not selected certainly has no samples."""
    name = uncompressed_name(file.key)
    return not file.size or name.endswith(suffixes.metadata) or bool(_DESCRIPTION.search(name))


def _check_plain_directory(client: Client, prefix: str, key: str) -> None:
    """Raise `InvalidError` if a key shows that the files around it are more than a dataset."""
    _check_no_table(client, key)
    if temporary := _TEMPORARY.search(key, prefix.rfind("/") + 1):
        raise InvalidError(
            f"{url_of(client)}{key[: temporary.end()]} belongs to a Spark or Hadoop job that is "
            "running or has failed, so the files beside it may be incomplete; wait for the job, "
            "or run it again"
        )


def _check_no_table(client: Client, key: str) -> None:
    for table, keys in _TABLES.items():
        if metadata := keys.search(key):
            raise InvalidError(
                f"{url_of(client)}{key[: metadata.start()]} is {table}, whose files also hold "
                "rows that were deleted or replaced; read it with its own library, and export "
                "the rows as plain Parquet files to another directory"
            )


def check_outside_tables(client: Client, prefix: str, kinds: Collection[Format]) -> None:
    """Raise `InvalidError` if a prefix is a part of a table, such as one of its partitions.

    `kinds` are the formats of the selected files.
    """
    url = url_of(client) + prefix
    root = _BELOW_TABLE.sub("", url, count=1)
    if PARQUET in kinds and root != url:
        _check_above(client, root, _TABLE_PREFIXES, "a Delta Lake or Iceberg table")


def check_outside_jobs(client: Client, prefix: str, kinds: Collection[Format]) -> None:
    """Like `check_outside_tables`, for the output of a Spark job that has not finished.

    A job may write to any level of the partitions, and keeps its _temporary/ there.
    """
    url = url_of(client) + prefix
    root = _BELOW_OUTPUT.sub("", url, count=1)
    if (PARQUET in kinds or JSON_LINES in kinds) and root != url:
        partitions = re.findall("[^/]*/", url[len(root) :].removesuffix("/"))
        directories = itertools.accumulate(partitions, initial="")
        prefixes = [f"{directory}_temporary/" for directory in directories]
        _check_above(client, root, prefixes, "the output of an unfinished Spark job")


def _check_above(client: Client, root: str, prefixes: Iterable[str], suspicion: str) -> None:
    """Check the keys with some prefixes under a URL. No revision of the dataset has them."""
    if not client.origin:
        return
    try:
        with open_above(client, root) as parent:
            listings = [parent.list(each, limit=_MAX_METADATA_KEYS) for each in prefixes]
            metadata = list(itertools.chain.from_iterable(listings))
    except OUT_OF_REACH as error:
        log.warning("cannot check whether %s is %s: %s", root, suspicion, error)
        return
    for file in metadata:
        _check_plain_directory(parent, "", file.key)


def _check_no_internal_parquet(files: list[Info], prefix: str) -> None:
    """Refuse the Parquet files that pyarrow and Spark ignore, but that the Hub would read."""
    for file in files:
        if format_of(file.key) in (PARQUET, None) and "/_" in f"/{file.key}"[len(prefix) :]:
            raise InvalidError(
                f"{file.key!r} may not belong to the dataset, since pyarrow ignores names that "
                "begin with an underscore; say which files to read with a pattern"
            )


def check_only_metadata(
    prefix: str, selected: list[Info], others: list[Info], suffixes: Suffixes
) -> None:
    """Raise `InvalidError` if one of the files that a dataset would leave out may hold samples."""
    unknown = [file for file in others if not is_metadata(file, suffixes)]
    if not unknown:
        return
    largest = max(unknown, key=lambda file: file.size)
    kinds = ((file, format_of(file.key)) for file in unknown)
    readable = [file for file, kind in kinds if kind and kind.suffixes == suffixes]
    wanted = selected + readable or unknown
    names = _names(selected + others, prefix)
    means = _splits.describe_selection(_names(wanted, prefix), names)
    if omitted := len(selected) + len(unknown) - len(wanted):
        remedy = f"convert the {counted(omitted, 'file')} of other formats or, if they hold none,"
    else:
        remedy = "leave out any that hold none with a pattern or, to read all,"
    raise InvalidError(
        f"{len(unknown)} of {len(names)} files, such as {largest.key!r}, may hold samples but do "
        f"not end in {' or '.join(suffixes.data)}; {remedy} pass {means}"
    )


def _declared_files(
    url: str, names: list[str], card: list[cards.Subset]
) -> list[tuple[cards.Subset, list[str]]]:
    """Return the subsets that have some of the files whose names follow `url`, with those names."""
    return [(subset, files) for subset in card if (files := subset.select(url, names))]


def _declared_choices(declared: list[tuple[cards.Subset, list[str]]]) -> dict[str, _splits.Choice]:
    """Return the files of each subset. A card may declare one subset in several entries."""
    files_by_label = collections.defaultdict[str, set[str]](set)
    for subset, files in declared:
        files_by_label[subset.name].update(files)
    return {label: _splits.Choice(sorted(files)) for label, files in files_by_label.items()}


def check_one_configuration(
    client: Client, prefix: str, selected: list[Info], others: list[Info], card: list[cards.Subset]
) -> None:
    """Raise `InvalidError`, with the choices, if a card has the files in no one configuration."""
    url = url_of(client) + prefix
    declared = _declared_files(url, _names(selected, prefix), card)
    configurations = collections.defaultdict[str, set[str]](set)
    for subset, files in declared:
        configurations[subset.configuration].update(files)
    if not declared:
        _check_not_described(url_of(client), selected, card)
        return
    if any(len(files) == len(selected) for files in configurations.values()):
        return
    raise InvalidError(
        f"the files under {url} are not one of the configurations in {card[0].source}; give "
        "the dataset one of these patterns, and the indexer the same as --pattern. "
        "To read several, add their datasets:\n"
        + _splits.describe_choices(_declared_choices(declared), _names(selected + others, prefix))
    )


def _check_not_described(url: str, files: list[Info], card: list[cards.Subset]) -> None:
    """Raise `InvalidError` if a card's paths lead in among some files, but match none of them.

    Files elsewhere, such as a directory of tokens beside the card's data/, are not its business.
    """
    shared = url + posixpath.commonprefix([file.key for file in files])
    for subset in card:
        if not subset.named_configurations and subset.has_root_under(shared):
            raise InvalidError(
                f"the paths of {subset.name} in {subset.source} match none of the selected files, "
                f"such as {files[0].key!r}, which may therefore mix configurations; correct the "
                f"paths ({', '.join(subset.globs):.200}), writing DIRECTORY/* for a directory, or "
                "select only the files of one configuration"
            )


def describe_splits(
    url: str, names: list[str], all_names: list[str], card: list[cards.Subset]
) -> str:
    """Return the choices if the files mix splits. The splits in a card override their names."""
    declared = _declared_files(url, names, card)
    choices = _declared_choices(declared)
    complete = [subset for subset, _ in declared if len(choices[subset.name].names) == len(names)]
    if any(subset.split for subset in complete):
        return ""
    if complete or not declared:
        if len(_splits.group_files(url, names)) <= 1:
            return ""
        choices = _splits.choices_of(url, names)
    everything = {"all files": _splits.Choice(names, mixes_splits=True)}
    return "\n".join(_splits.describe_choices(each, all_names) for each in (choices, everything))


def check_one_split(
    client: Client, prefix: str, selected: list[Info], others: list[Info], card: list[cards.Subset]
) -> None:
    """Raise `InvalidError`, with the choices, unless the files belong to one split."""
    url = url_of(client) + prefix
    all_names = _names(selected + others, prefix)
    if choices := describe_splits(url, _names(selected, prefix), all_names, card):
        raise InvalidError(
            f"the files under {url} may mix splits; give the dataset the arguments of one of these "
            f"choices:\n{choices}"
        )


def _names(files: Iterable[Info], prefix: str) -> list[str]:
    return [file.key[len(prefix) :] for file in files]


def check_directories(
    client: Client,
    prefix: str,
    is_sample: Callable[[str], bool],
    remedy: str,
    *,
    has_classes: bool,
    mix_splits: bool,
) -> None:
    """Raise `InvalidError` if a prefix with one file for each sample is more than one dataset.

    There may be a billion files, so it looks only at the directories that are nearest to the
    prefix, which is where datasets keep their splits. If the prefix `has_classes`, each directory
    directly under it is a class, which may well be named "train".
    """
    _check_no_configurations(client, prefix, remedy, may_be_unchecked=has_classes or mix_splits)
    directories = list(_nearest_directories(client, prefix, is_sample))
    if mix_splits:
        return
    problem = f"the files under {url_of(client)}{prefix} may mix splits"
    all_files = "pass mix_splits=True to read all files"
    has_branched = False  # whether there may be samples outside the current directory
    examples: dict[str, str] = {}  # a key of each split, and one of none
    for directory, names in directories:
        if splits := _splits.sibling_splits(names):
            keys = [directory + prefixes[0] for prefixes in splits]
            # The start of a file's name may also select other files, as "val" does valley.png.
            are_directories = all(len(each) == 1 and each[0].endswith("/") for each in splits)
            if are_directories and not has_branched:
                raise InvalidError(f"{problem}; choose one of {_quote(keys)}, or {all_files}")
            raise InvalidError(f"{problem}, such as {_quote(keys)}; {remedy}, or {all_files}")
        has_branched = has_branched or len(names) > 1
        for key in (directory + name for name in names):
            path = key[prefix.rfind("/") + 1 :]
            split = _splits.split_of_directories(path.partition("/")[2] if has_classes else path)
            if split or not key.endswith("/"):
                examples.setdefault(split, key)
    if len(examples) > 1:
        keys = sorted(examples.values())
        raise InvalidError(f"{problem}, such as {_quote(keys)}; {remedy}, or {all_files}")


def _quote(keys: Iterable[str]) -> str:
    return ", ".join(map(repr, keys))


def _nearest_directories(
    client: Client, prefix: str, is_sample: Callable[[str], bool]
) -> Iterator[tuple[str, list[str]]]:
    """Yield the first directories, breadth first, with names of their samples and subdirectories.

    It raises `InvalidError` if one of them belongs to a table or to an unfinished job.
    """
    queue = collections.deque([prefix])
    for _ in range(_MAX_DIRECTORIES):
        if not queue:
            return
        listed = queue.popleft()
        directory = listed[: listed.rfind("/") + 1]
        names = []
        for entry in browse(client, listed):
            _check_plain_directory(client, prefix, entry.key)
            name = entry.key[len(directory) :]
            if not name or is_hidden(entry.key, prefix):
                continue
            if entry.is_prefix:
                queue.append(entry.key)
            if entry.is_prefix or (is_sample(entry.key) and not _DESCRIPTION.search(name.lower())):
                names.append(name)
        yield directory, names


def _check_no_configurations(
    client: Client, prefix: str, remedy: str, *, may_be_unchecked: bool
) -> None:
    """Raise `InvalidError` if a prefix is a directory that has several configurations."""
    directory = url_of(client) + prefix
    if not directory.endswith("/"):
        directory += "/"
    # A card further up costs requests, and would give each configuration a subdirectory.
    entries = browse(client, directory.removeprefix(url_of(client)))
    subdirectories = sum(entry.is_prefix and not is_hidden(entry.key, prefix) for entry in entries)
    is_divided = subdirectories > 1
    levels = CARD_LEVELS if is_divided else 0
    card = nearest_card(client, directory, levels, is_needed=is_divided and not may_be_unchecked)
    inside = [subset for subset in card if subset.has_root_under(directory)]
    if len({subset.configuration for subset in inside}) < 2:
        return
    # A directory below the card may be one configuration, of which others are parts.
    owners = {subset.configuration for subset in inside if directory in subset.roots()}
    if len(owners) == 1 and directory != card[0].directory:
        return
    lines = "".join(f"\n  {subset.name}: {', '.join(subset.globs)}" for subset in inside)
    raise InvalidError(
        f"{card[0].source} declares several configurations; choose the directory "
        f"that has all files of one, or {remedy}:{lines}"
    )
