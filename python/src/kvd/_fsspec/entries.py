"""The dictionaries with which fsspec describes files and directories."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .._client import Client
from .._errors import NotFoundError
from .._types import Info
from .patterns import literal

Details = dict[str, Any]


def _ancestors(path: str) -> Iterator[str]:
    """Yield the directories that contain `path`, up to its namespace."""
    while "/" in path:
        path = path.rpartition("/")[0]
        yield path


def _stat_if_present(client: Client, key: str) -> Info | None:
    try:
        return client.stat(key)
    except NotFoundError:
        return None


def _details(path: str, key: str, info: Info) -> Details:
    """Describe an entry that the same client has as `path`, whose key is `key`."""
    name = f"{path.removesuffix(key).removesuffix('/')}/{info.key}"
    if info.is_prefix or (info.key.endswith("/") and not info.size):
        return _directory(name.rstrip("/"))
    details = {
        "name": literal(name),
        "type": "file",
        "size": info.size,
        "version": info.version,
        "mtime": info.modified,  # fsspec's name, which PyArrow uses; the others are those of s3fs
        "LastModified": info.modified,
        "ETag": f'"{info.etag}"',
    }
    if info.content_type:
        details["ContentType"] = info.content_type
    return details


def _attributes(options: dict[str, Any]) -> dict[str, Any]:
    """Pick the attributes of a new file from options named as in `kvd.Client` or s3fs."""
    attributes = {
        "ttl": options.get("ttl"),
        "content_type": options.get("content_type", options.get("ContentType")),
        "metadata": options.get("metadata", options.get("Metadata")),
    }
    return {name: value for name, value in attributes.items() if value is not None}


def _directory(name: str) -> Details:
    return {"name": literal(name), "type": "directory", "size": 0}
