"""Finds the files and tensors of a model in the safetensors format.

A model of several files, its *shards*, has an *index* that names the shard of each tensor.
Headers and indexes are untrusted.
"""

from __future__ import annotations

import codecs
import posixpath
import re
from collections.abc import Iterable
from typing import Any

from .._base.hidden import is_hidden
from .._base.safetensors import LENGTH_BYTES, MAX_JSON_BYTES, Stored, _parse_object, parse_header
from .._client import Client
from .._errors import ChangedError, FormatError, InvalidError, NotFoundError, UnknownRevisionError
from .._types import Info, decode_key, encode_consistency

SUFFIX = ".safetensors"
_INDEX_SUFFIX = ".safetensors.index.json"
ACCEPTED_NAMES = (
    f"a model is a *{SUFFIX} file, the *.json index of such files, or a directory that has either"
)
# Transformers and Diffusers have put a variant, such as "fp16", in several places of these names.
_INDEX_NAME = re.compile(r"\.safetensors(\.[^/]+)?\.index(\.[^/]+)?\.json$")
_SHARD_NAME = re.compile(r"\d+-of-\d+[^/]*\.safetensors$")
# PEFT's files. An adapter's weights may also be in another format.
_ADAPTER_CONFIG = "adapter_config.json"
_ADAPTER_WEIGHTS = "adapter_model.safetensors"
_PICKLED_MODEL = "pytorch_model"  # how Transformers begins the names of weights in its older format


def _is_file(path: str) -> bool:
    return path.endswith((SUFFIX, ".json"))


def split_url(url: str) -> tuple[str, str]:
    """Return the URL of a model's directory, and the name of its file if `url` has one."""
    # In a directory's URL, any other question mark is a part of a name.
    pattern = r"\?strict=true$" if url.startswith("file:") else r"\?.*"
    location = re.sub(pattern, "", url)
    directory, _, name = location.rpartition("/")
    if not _is_file(name) or directory.endswith(":/"):
        return url, ""
    return f"{directory}/{url[len(location) :]}", name


class Model:
    """One version of the files of a model. `path` names a file, an index or a directory.

    Several files of an origin are read at a revision. One file needs no listing, which a bucket may
    forbid, and a namespace without an origin has no revisions. For those, `check_unchanged` shows
    whether all that was read has one version.
    """

    def __init__(self, client: Client, path: str, revision: Any = None) -> None:
        directory = posixpath.dirname(path) if _is_file(path) else path.rstrip("/")
        self._prefix = f"{directory}/" if directory else ""
        if revision is not None:
            client = client.at(revision, prefix=self._prefix)
        elif client.origin and not client.revision and not path.endswith(SUFFIX):
            try:
                client = client.at(prefix=self._prefix)
            except UnknownRevisionError:  # a prefix without objects has no revision
                url = posixpath.join(client._pool.url or client.namespace, path)
                raise NotFoundError(f"found no model at {url}; {ACCEPTED_NAMES}") from None
        if client._scope.level == encode_consistency("stale") and not client.revision:
            # A lagging replica could serve an older version between two checks of the newer one.
            client = client._view(level=encode_consistency("linearizable"))
        self.client = client
        self._files: dict[str, Info] = {}
        self._key = path if _is_file(path) else self._choose_file()

    def url_of(self, key: str) -> str:
        """Return a file's name for messages, without parameters, which may hold secrets."""
        return posixpath.join(self.client._pool.url or self.client.namespace, key)

    def tensors(self, names: Iterable[str] | None = None) -> dict[str, Stored]:
        """Describe the named tensors in order, or all.

        It reads only the headers of their shards, unless the index omits one of the names.
        """
        if self._key.endswith(SUFFIX):
            return self._select(self._read_headers([self._key])[self._key], names)
        index = self._read_index(self._key)
        names = None if names is None else list(names)
        is_indexed = names is not None and all(name in index for name in names)
        shards = self._select(index, names if is_indexed else None)
        headers = self._read_headers(sorted(set(shards.values())))
        for name, key in shards.items():
            if name not in headers[key]:
                lack = f"lacks {name!r:.200}, although {self.url_of(self._key)} says that it has it"
                raise FormatError(f"{self.url_of(key)} {lack}")
        tensors = {name: headers[key][name] for name, key in shards.items()}
        # As in Transformers, a tensor that the index omits comes from the last shard that has it.
        for header in headers.values():
            tensors |= {name: stored for name, stored in header.items() if name not in index}
        return self._select(tensors, names)

    def check_unchanged(self, keys: Iterable[bytes] | None = None) -> None:
        """Raise `ChangedError` if one of these files, or of all, is not the one first seen."""
        if self.client.revision:
            return
        for key in self._files if keys is None else map(decode_key, keys):
            try:
                is_same = self.client.stat(key) == self._files[key]
            except NotFoundError:
                is_same = False
            if not is_same:
                raise ChangedError(f"{self.url_of(key)} changed during the load; load it again")

    def _choose_file(self) -> str:
        """Return the key of the index or file that covers all weights in the directory."""
        entries = self.client.list(self._prefix, delimiter="/")
        keys = [info.key for info in entries if not is_hidden(info.key, self._prefix)]
        indexes = [key for key in keys if _INDEX_NAME.search(key)]
        files = [key for key in keys if key.endswith(SUFFIX)]
        directory = self.url_of(self._prefix)
        if not indexes and not files:
            raise NotFoundError(
                f"{directory} is not a directory with a *{SUFFIX} or *{_INDEX_SUFFIX} file"
            )
        indexed = {shard for index in indexes for shard in self._read_index(index).values()}
        unindexed = [key for key in files if key not in indexed]
        # A shard is a part of a model, so no message may suggest loading one.
        strays = [key for key in unindexed if _SHARD_NAME.search(key)]
        candidates = indexes + [key for key in unindexed if key not in strays]
        names = [posixpath.basename(key) for key in candidates]
        listed = ", ".join(names[:10]) + (", ..." if names[10:] else "")
        if strays and not indexes:
            raise FormatError(f"{directory} has shards, but no *{_INDEX_SUFFIX} that lists them")
        has_adapter = _ADAPTER_WEIGHTS in names or self._prefix + _ADAPTER_CONFIG in keys
        has_pickled_model = any(key.startswith(self._prefix + _PICKLED_MODEL) for key in keys)
        if has_adapter and (has_pickled_model or names != [_ADAPTER_WEIGHTS]):
            raise InvalidError(
                f"{directory} has an adapter beside a model, and kvd cannot combine them; mount "
                "the directory, and load it with PEFT"
            )
        if strays:
            raise InvalidError(
                f"{directory} has shards that no index lists; unless a save is incomplete, add "
                f"the index of your model to the URL: {', '.join(map(posixpath.basename, indexes))}"
            )
        if len(candidates) > 1:
            raise InvalidError(
                f"{directory} has several sets of weights: {listed}; add a name to the URL if they "
                "are alternatives, and load each in that way if they are parts of one model"
            )
        return candidates[0]

    def _select(self, available: dict[str, Any], names: Iterable[str] | None) -> dict[str, Any]:
        try:
            return available if names is None else {name: available[name] for name in names}
        except KeyError as error:
            raise NotFoundError(f"{self.url_of(self._key)} has no tensor {error}") from None

    def _size_of(self, key: str) -> int:
        if key not in self._files:
            try:
                self._files[key] = self.client.stat(key)
            except NotFoundError:
                raise NotFoundError(f"{self.url_of(key)} does not exist") from None
        return self._files[key].size

    def _read_index(self, key: str) -> dict[str, str]:
        """Return the key of each tensor's shard."""
        size = self._size_of(key)
        invalid = f"{self.url_of(key)} is not an index of safetensors"
        if size > MAX_JSON_BYTES:
            raise FormatError(f"{invalid}: its {size} bytes exceed the limit of {MAX_JSON_BYTES}")
        (text,) = self.client.get_ranges([(key, 0, size)])
        try:
            return {name: self._prefix + shard for name, shard in _parse_index(text).items()}
        except ValueError as error:
            raise FormatError(f"{invalid}: {error}") from None

    def _read_headers(self, keys: list[str]) -> dict[str, dict[str, Stored]]:
        """Return the tensors of each file."""
        starts = self.client.get_ranges(
            (key, 0, min(LENGTH_BYTES, self._size_of(key))) for key in keys
        )
        ranges = []
        for key, start in zip(keys, starts, strict=True):
            length = int.from_bytes(start, "little")
            if length > min(self._size_of(key) - LENGTH_BYTES, MAX_JSON_BYTES):
                problem = f"it has {self._size_of(key)} bytes, and claims a header of {length}"
                raise self._bad_file(key, problem)
            ranges.append((key, LENGTH_BYTES, length))
        headers = {}
        for key, text in zip(keys, self.client.get_ranges(ranges), strict=True):
            try:
                headers[key], _ = parse_header(key, text, self._size_of(key))
            except ValueError as error:
                raise self._bad_file(key, error) from None
        return headers

    def _bad_file(self, key: str, problem: object) -> FormatError:
        return FormatError(f"{self.url_of(key)} is not a valid safetensors file: {problem}")


def _parse_index(text: bytes) -> dict[str, str]:
    shards = _parse_object(text.removeprefix(codecs.BOM_UTF8)).get("weight_map")
    if not isinstance(shards, dict) or not shards:
        raise ValueError("it has no weight_map")
    for shard in shards.values():
        is_name = isinstance(shard, str) and shard.isprintable()
        if not is_name or {"", ".", ".."} & set(shard.split("/")):
            raise ValueError(f"{shard!r:.200} is not a file in its directory")
    return shards
