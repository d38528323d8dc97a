"""The dataset of images in one directory for each class."""

from __future__ import annotations

import functools
import io
import os
import pickle
from collections.abc import Callable, Iterable
from typing import Any, BinaryIO, cast

from .._client import Client
from .._errors import InvalidError
from .._types import Duration
from .classes import check_numbers
from .dataset import Dataset
from .images import Images
from .links import checked_keys
from .selection.selection import check_directories
from .sources import Part, Source


def _load_image(file: BinaryIO) -> Any:
    from PIL import Image  # only ImageFolder needs Pillow

    return Image.open(file).convert("RGB")


class ImageFolder(Dataset[tuple[Any, Any]]):
    """Pairs of image and class index, from keys of the form ROOT/CLASS/NAME.

    This class replaces `torchvision.datasets.ImageFolder`, and has the same samples in the same
    order. However, hidden files are not samples, and hidden directories are not classes.

    To select the images, the dataset reads through all keys once. It does not keep the keys in
    memory, but only the ranges of the listing that it has selected.

    The dataset compares its classes with the classes of the training split, which it finds by name,
    such as train2017/ beside val2017/, or train/images/ beside val/images/. It also looks for
    several splits under `root` as `Dataset` does, unless you pass `is_valid_file`.

    Args:
        url: As for `Dataset`.
        root: The directory that contains one directory for each class.
        transform: A function that is applied to each image.
        target_transform: A function that is applied to each class index.
        loader: A function that decodes an image. It receives a binary file, whereas torchvision
            passes a path. The default returns an RGB image from Pillow.
        is_valid_file: A function that receives a key and returns whether the key is a sample. The
            default accepts the keys that end in one of the `extensions`.
        allow_empty: Accept classes that have no valid file.
        classes: The names of all classes in the order of their indices, such as the `classes` of
            the training split. They need not all have a directory. The default is the sorted
            directories.
        all_files: Treat every file in the class directories as an image, unless it is hidden. In a
            cache namespace, the images of a class are then in the order of their keys.
        revision, timeout, skip_invalid, mix_splits: As for `Dataset`.

    Raises:
        FileNotFoundError: There are no classes, or a class has no valid file.
        InvalidError: `root` has several splits, and there is no `is_valid_file` to choose files.
            Or `classes` lacks one of the directories. Or there is no `classes`, and a class has
            another index in a training split beside `root`, as it does if val/ lacks one of the
            directories of train/.
    """

    extensions = (".jpg", ".jpeg", ".png", ".ppm", ".bmp", ".pgm", ".tif", ".tiff", ".webp")

    classes: list[str]
    """The names of the classes, in the order of their indices."""
    class_to_idx: dict[str, int]

    def __init__(
        self,
        url: str | Client,
        root: str | os.PathLike[str] = "",
        transform: Callable[[Any], Any] | None = None,
        target_transform: Callable[[int], Any] | None = None,
        loader: Callable[[BinaryIO], Any] = _load_image,
        is_valid_file: Callable[[str], bool] | None = None,
        allow_empty: bool = False,
        *,
        classes: Iterable[str] | None = None,
        all_files: bool = False,
        revision: str | os.PathLike[str] | None = None,
        timeout: Duration | None = None,
        skip_invalid: bool = False,
        mix_splits: bool = False,
    ) -> None:
        if all_files and is_valid_file:
            raise InvalidError("all_files and is_valid_file are mutually exclusive")
        if callable(root):
            raise TypeError("the second argument is a directory; pass a function as transform=")
        if isinstance(classes, str | set | frozenset):
            raise TypeError("classes must be a list of names, in the order of their indices")
        self._chosen_classes = None if classes is None else list(classes)
        if self._chosen_classes and len(set(self._chosen_classes)) < len(self._chosen_classes):
            raise InvalidError("classes has a name twice; give each class one index")
        root = os.fspath(root)
        self.root = root
        self.transform = transform
        self.target_transform = target_transform
        self.loader = loader
        self._prefix = f"{root.rstrip('/')}/" if root.rstrip("/") else ""
        self._is_valid_file = is_valid_file
        self._all_files = all_files
        self._allow_empty = allow_empty
        self._samples: tuple[tuple[str, int], ...] | None = None
        self.classes = []
        super().__init__(
            url,
            self._prefix,
            revision=revision,
            timeout=timeout,
            skip_invalid=skip_invalid,
            mix_splits=mix_splits,
        )
        if classes is None:
            client = self._source.client
            if not self._has_fixed_revision:  # the dataset's own revision has only `root`
                client = client._view(revision=b"")
            self._outages.run(check_numbers, client, self._prefix, self.classes)

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__()
        try:
            pickle.dumps(self._is_valid_file)
        except (pickle.PicklingError, AttributeError, TypeError):
            # Only a change of revision needs the function again, so a lambda is allowed.
            state |= {"_is_valid_file": None, "_has_fixed_revision": True}
        return state

    def _has_extension(self, key: str) -> bool:
        return key.lower().endswith(self.extensions)

    def _check_prefix(self, source: Source, prefix: str) -> None:
        def is_image(key: str) -> bool:
            return "/" in key[len(prefix) :] and self._has_extension(key)

        if not self._is_valid_file:
            remedy = "choose the files with is_valid_file"
            check_directories(
                source.client,
                prefix,
                is_image,
                remedy,
                has_classes=True,
                mix_splits=self._mix_splits,
            )

    def _find_images(self, source: Source, keep_hidden: bool) -> Images:
        is_valid_file = None if self._all_files else self._is_valid_file or self._has_extension
        keys = checked_keys(source, self._prefix, self._skip_invalid)
        return Images(source, keys, self._prefix, is_valid_file, keep_hidden=keep_hidden)

    def _with_hidden(self, part: Part) -> Source:
        return self._find_images(part.whole, keep_hidden=True)

    def _select(self, source: Source) -> Source:
        images = self._find_images(source, keep_hidden=False)
        where = f"{self.root!r} of {source.client.namespace!r}"
        if not images.class_sizes:
            raise FileNotFoundError(f"found no class directories in {where}")
        empty = [name for name, size in images.class_sizes.items() if not size]
        if empty and not self._allow_empty:
            raise FileNotFoundError(
                f"found no valid file for the classes {', '.join(empty)} in {where}; "
                "remove the directories that are not classes, or pass is_valid_file to accept "
                "other files, or allow_empty=True to give each of these classes an index"
            )
        chosen = self._chosen_classes
        if chosen is not None and (unknown := sorted(images.class_sizes.keys() - set(chosen))):
            raise InvalidError(
                f"classes lacks the directories {unknown} of {where}; add them at its end"
            )
        return images

    def _use(self, source: Source) -> None:
        super()._use(source)
        self._class_sizes = cast(Images, source).class_sizes
        self._samples = None
        vars(self).pop("targets", None)
        classes = list(self._chosen_classes or self._class_sizes)
        if self.classes != classes:
            self.classes = classes
            self.class_to_idx = {name: index for index, name in enumerate(self.classes)}

    @functools.cached_property
    def targets(self) -> list[int]:
        """The class index of each sample."""
        sizes = self._class_sizes.items()
        return [self.class_to_idx[name] for name, size in sizes for _ in range(size)]

    @property
    def samples(self) -> tuple[tuple[str, int], ...]:
        """The key and class index of each sample. Reading this copies all keys into memory.

        Unlike torchvision's list, this tuple is read-only. To select samples, use `is_valid_file`
        or a `Subset`. To change labels, use `target_transform`.
        """
        if self._samples is None:
            keys = self._outages.run(lambda: list(self._source.keys()))
            self._samples = tuple((key, self._target_of(key)) for key in keys)
        return self._samples

    imgs = samples

    def _set_transform(self, transform: Callable[..., Any] | None) -> None:
        self.transform = transform

    def _target_of(self, key: str) -> int:
        return self.class_to_idx[key[len(self._prefix) :].partition("/")[0]]

    def _make_sample(self, key: str, data: Any) -> tuple[Any, Any]:
        image = self.loader(io.BytesIO(data))
        target = self._target_of(key)
        if self.transform is not None:
            image = self.transform(image)
        if self.target_transform is not None:
            target = self.target_transform(target)
        return image, target
