"""Checks that an image folder numbers its classes as its training split does.

A class's number is its place among the directories. If val/ lacks one of the classes of train/, as
it does if an empty directory was never uploaded, all later classes get other numbers.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from .._base.log import log
from .._client import Client
from .._client.outside import OUT_OF_REACH, browse, open_live, url_of
from .._errors import InvalidError, NotListedError
from .images import classes_among, list_directories
from .selection import splits as _splits

_MAX_PRINTED_CLASSES = 20


def check_numbers(client: Client, prefix: str, classes: list[str]) -> None:
    """Raise `InvalidError` if one of the classes under `prefix` has another number in training.

    If the client has a revision, only the training splits in that revision count.
    """
    url = url_of(client) + prefix
    try:
        splits = list(_training_splits(client, url))
    except (NotListedError, *OUT_OF_REACH) as error:
        log.info("cannot look for a training split beside %s: %s", url, error)
        return
    for training_url, training in splits:
        numbers = {name: number for number, name in enumerate(training)}
        for number, name in enumerate(classes):
            if numbers.get(name, number) != number:
                raise InvalidError(
                    f"the class {name!r} has the number {number} in {url}, but {numbers[name]} in "
                    f"{training_url}; to use the numbers of training, pass "
                    f"classes={_describe_classes(training, classes)}"
                )


def _describe_classes(training: list[str], own: list[str]) -> str:
    """Return code for a list of all classes, in which the training classes keep their numbers."""
    extra = sorted(set(own).difference(training))
    if len(training) <= _MAX_PRINTED_CLASSES:
        return repr(training + extra)
    addition = f" + {extra!r}" if extra else ""
    return f"train.classes{addition}, where train is the ImageFolder of that split"


def _training_splits(client: Client, url: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the URL and the classes of each training split beside a directory."""
    parent, name, below = _divide(url)
    if not parent or _splits.split_of_name(name) == "train":
        return
    with contextlib.ExitStack() as stack:
        if not client.revision:
            client, prefix = stack.enter_context(open_live(client, parent))
        elif parent.startswith(url_of(client)):
            prefix = parent.removeprefix(url_of(client))
        else:
            return
        for sibling in _splits.training_siblings(name, _subdirectories(client, prefix)):
            path = f"{sibling}/{sibling}/" if below == f"{name}/" else f"{sibling}/{below}"
            yield parent + path, classes_among(list_directories(client, prefix + path))


def _subdirectories(client: Client, prefix: str) -> list[str]:
    return [entry.key[len(prefix) : -1] for entry in browse(client, prefix) if entry.is_prefix]


def _divide(url: str) -> tuple[str, str, str]:
    """Divide the URL of a folder around the name of its split. The first part may be empty.

    The split is the last directory, unless only the one before names one, as in val/images/.
    Archives often repeat their name, as in val/val/.
    """
    root = re.match("([^/]*://)?[^/]*/", url)
    assert root
    names = url[root.end() :].split("/")[:-1]
    if not names:
        return "", "", ""
    *above, name = names
    below = ""
    may_be_inside = above and (name == above[-1] or not _splits.split_of_name(name))
    if may_be_inside and _splits.split_of_name(above[-1]):
        below = f"{name}/"
        name = above.pop()
    return root[0] + "".join(f"{each}/" for each in above), name, below
