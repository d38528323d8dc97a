"""Selects and orders the samples of an image folder."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from .._base.hidden import is_hidden
from .._client import Client
from .sources import Listing, Part, Source, add_position

# For each directory below the root, the ranges of the positions that are images.
Ranges = dict[str, list[range]]


class Images(Part):
    """The images under `prefix`, in a source whose `keys` are sorted.

    If `is_valid_file` is None, every file in a class directory is an image, unless it is hidden.
    """

    class_sizes: dict[str, int]
    """The number of images in each class, in the order of the classes and of the samples."""

    def __init__(
        self,
        source: Source,
        keys: Iterable[str],
        prefix: str,
        is_valid_file: Callable[[str], bool] | None,
        *,
        keep_hidden: bool = False,
    ) -> None:
        directories = list_directories(source.client, prefix) if source else []
        classes = directories if keep_hidden else classes_among(directories)

        def is_image(key: str) -> bool:
            if is_hidden(key, prefix) and not keep_hidden:
                return False
            return is_valid_file is None or is_valid_file(key)

        if is_valid_file is None and isinstance(source, Listing):
            by_directory = _scan_classes(source, keys, prefix, is_image, classes)
        else:
            by_directory = _scan(keys, prefix, is_image, lambda path: path.rpartition("/")[0])

        self.class_sizes = dict.fromkeys(classes, 0)
        ranges = []
        # torchvision sorts by class, then directory, then name. That is not the order of the keys.
        for directory in sorted(by_directory, key=lambda name: (name.partition("/")[0], name)):
            ranges += by_directory[directory]
            self.class_sizes[directory.partition("/")[0]] += sum(map(len, by_directory[directory]))
        # Leaving out a directory changes the labels after it, even if it has no images.
        self.has_hidden_classes = classes != directories
        super().__init__(source, ranges, b"hidden classes" if self.has_hidden_classes else b"")


def list_directories(client: Client, prefix: str) -> list[str]:
    """Return the sorted names of the directories under `prefix`, including the empty ones."""
    entries = client.list(prefix, delimiter="/")
    return sorted(entry.key[len(prefix) : -1] for entry in entries if entry.is_prefix)


def classes_among(directories: list[str]) -> list[str]:
    return [name for name in directories if not is_hidden(f"{name}/", "")]


def _scan(
    keys: Iterable[str],
    prefix: str,
    is_image: Callable[[str], bool],
    directory_of: Callable[[str], str],
) -> Ranges:
    ranges: Ranges = defaultdict(list)
    for position, key in enumerate(keys):
        path = key[len(prefix) :]
        if "/" in path and is_image(key):
            add_position(ranges[directory_of(path)], position)
    return ranges


def _scan_classes(
    listing: Listing,
    keys: Iterable[str],
    prefix: str,
    is_image: Callable[[str], bool],
    classes: list[str],
) -> Ranges:
    """Like `_scan`, but keep the images of each class in the order of their keys."""
    ranges = _scan(keys, prefix, is_image, lambda path: path.partition("/")[0])
    # The digests in saved states have an empty range for each empty class.
    empty = [name for name in classes if name not in ranges]
    starts = listing.positions(f"{prefix}{name}/" for name in empty)
    return ranges | {name: [range(at, at)] for name, at in zip(empty, starts, strict=True)}
