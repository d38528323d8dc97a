"""The directories of a job's checkpoints. Only rank 0 uses this module.

Step 100 is in the directory `step-100`. A directory is *complete* if it has `.metadata`, and it is
*ours* if it has the mark that `Steps.begin` writes before any data. Only our directories are ever
deleted. The mark is deleted last, so that a later job finishes an interrupted delete.

The job's directory is listed once. From then on, `Steps` knows what it has changed there, so that a
save does not need the bucket.
"""

from __future__ import annotations

import re
from collections.abc import Container
from dataclasses import dataclass

from .._base.log import log
from .._client import Client
from .._errors import InvalidError, NotFoundError, UnavailableError
from .directory import METADATA, impatient, url_of

MARK = ".kvd-checkpoint"
_MARK_TEXT = b"kvd.torch.Checkpoints may delete this directory.\n"
_DIRECTORY = re.compile(r"step-(0|[1-9][0-9]*)/")


def path_of(step: int) -> str:
    return f"step-{step}/"


@dataclass
class _Directory:
    is_complete: bool
    is_ours: bool


class Steps:
    def __init__(self, client: Client) -> None:
        self._client = client
        names = (_DIRECTORY.fullmatch(info.key) for info in client.list("step-", delimiter="/"))
        # Old directories can be many, so each is inspected only when that matters.
        self._directories: dict[int, _Directory | None] = {int(n[1]): None for n in names if n}
        self._reused: set[int] = set()  # the steps in which an interrupted save may have left files
        if not self._directories and _exists(client, METADATA):
            raise InvalidError(
                f"cannot keep steps in {url_of(client, '')}, which is one checkpoint itself; name "
                "the job's directory, or load this checkpoint with StorageReader"
            )

    def newest(self) -> int | None:
        """Return the newest complete step."""
        steps = sorted(self._directories, reverse=True)
        return next((s for s in steps if self._inspect(self._client, s).is_complete), None)

    def begin(self, step: int) -> None:
        """Mark a step's directory, unless something else has created it."""
        if step in self._directories:
            self._reused.add(step)
            return
        self._directories[step] = None  # since a failed put may have been applied
        self._client.put(path_of(step) + MARK, _MARK_TEXT)
        self._directories[step] = _Directory(is_complete=False, is_ours=True)

    def forget(self, step: int) -> None:
        """Note that a save has failed, which it can do after it has written `.metadata`."""
        if step in self._directories:
            self._directories[step] = None

    def complete(self, step: int, files: Container[str], keep: int | None) -> None:
        """Note that a step is complete with these data files, and delete what that makes obsolete.

        Whatever cannot be deleted because the bucket is down stays until the next call.
        """
        if known := self._directories[step]:
            known.is_complete = True
        client = impatient(self._client)
        try:
            if step in self._reused and self._inspect(client, step).is_ours:
                self._delete_remains(client, step, files)
            kept = 1
            for older in sorted((s for s in self._directories if s < step), reverse=True):
                directory = self._inspect(client, older)
                if not directory.is_ours:
                    continue
                if directory.is_complete and (keep is None or kept < keep):
                    kept += 1
                else:
                    self._delete(client, older)
        except UnavailableError as error:
            url = url_of(client, "")
            log.warning("old checkpoints stay in %s until the next save: %s", url, error)

    def _inspect(self, client: Client, step: int) -> _Directory:
        directory = self._directories[step]
        if directory is None:
            is_complete = _exists(client, path_of(step) + METADATA)
            is_ours = _exists(client, path_of(step) + MARK)
            directory = self._directories[step] = _Directory(is_complete, is_ours)
        return directory

    def _delete_remains(self, client: Client, step: int, files: Container[str]) -> None:
        path = path_of(step)
        names = [info.key.removeprefix(path) for info in client.list(path, delimiter="/")]
        client.delete_many(path + n for n in names if n.endswith(".distcp") and n not in files)

    def _delete(self, client: Client, step: int) -> None:
        path = path_of(step)
        keys = [info.key for info in client.list(path)]
        self._directories[step] = None
        client.delete(path + METADATA)
        client.delete_many(key for key in keys if key not in (path + METADATA, path + MARK))
        client.delete(path + MARK)
        del self._directories[step]


def _exists(client: Client, key: str) -> bool:
    try:
        client.stat(key)
    except NotFoundError:
        return False
    return True
