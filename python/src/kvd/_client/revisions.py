"""The client's methods that create, name, compare and warm revisions."""

from __future__ import annotations

import operator
import os
import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from .._agent.connection import Connection, Op
from .._base.log import log
from .._errors import NotFoundError
from .._types import (
    Change,
    Duration,
    Job,
    Key,
    Revision,
    decode_changes,
    decode_revision,
    encode_key,
    require_positive,
)
from .base import BaseClient, _encode_wait

if TYPE_CHECKING:
    from _typeshed import StrPath
    from typing_extensions import Self


_REVISION_ID = re.compile("[0-9a-f]{16}")


class Revisions(BaseClient):
    """The part of `Client` that works with revisions."""

    @property
    def revision(self) -> str | None:
        """The ID of the revision that this client reads, or None if the client is live."""
        return self._scope.revision_id

    def at(self, revision: StrPath = "", *, prefix: Key = "") -> Self:
        """Return a client that reads one revision of this client's URL, or of a `prefix` under it.

        A revision is an immutable listing of keys and their versions. `revision` is an ID, a tag,
        or the path or URL of a file from `save_revision`. A path that is given as a string must
        contain a slash. For example, "./v1" names a file, whereas "v1" names a tag. By default, the
        call lists the bucket to create a revision. An ID works on any host or cluster as long as
        the dataset is unchanged. A file also works after the dataset has grown.

        The returned client sees the revision's keys and versions, whatever happens to the origin.
        Reading an object that was replaced or deleted, and is not cached, raises `ChangedError`,
        unless the revision has a tag and the bucket has kept the old version.

        A key outside the listed prefix raises `NotListedError`, and so does a prefix that the
        revision lists only in part. For example, a revision of "train/" can list "train/cats/", but
        can neither get "test/a.jpg" nor list "t".

        A revision does not record attributes. If the same bytes were written to a key more than
        once, the client may report the content type and metadata of any of those writes.

        The returned client shares this client's connections, so closing the returned client does
        nothing.

        Raises:
            UnknownRevisionError: There is no such revision.
            InvalidError: The file is damaged or belongs to another URL. Or the tag is ambiguous,
                because two URLs that contain the dataset both have a tag of that name.
        """
        name = _name_for_agent(revision)
        view = self._view(revision=self._call(Op.RESOLVE, name, prefix).encode())
        view._revision_name = name
        return view

    def save_revision(self, file: StrPath, *, prefix: Key = "") -> str:
        """Save the revision that this client reads as a file, and return the revision's ID.

        `file` is a path or a URL. Afterwards, it can be passed in place of a tag on any host or
        cluster. The file appears atomically, and lists the keys, sizes and versions under `prefix`.
        By default, it lists everything that the revision has. A live client lists the bucket first.

        Raises:
            ConflictError: The file exists and does not contain this revision. An existing file is
                never replaced, because a job may need it to resume.
        """
        return str(self._call(Op.SAVE_REVISION, _file_name(file), prefix))

    def revisions(self) -> list[Revision]:
        """Return the revisions at and under this client's URL, starting with the latest."""
        return list(map(decode_revision, self._call(Op.REVISIONS)))

    def tag(self, name: str, revision: StrPath | None = None) -> str:
        """Give a revision a name, and return the revision's ID.

        A tagged revision is never garbage collected. The tag belongs to this client's URL, and also
        works in any directory under that URL. For example, a tag of s3://b/data also works for a
        client of s3://b/data/train.

        `revision` defaults to the revision that this client reads or, for a live client, to a new
        listing. In a bucket with versioning, a tagged revision stays readable after its objects are
        replaced or deleted. If the revision would not stay readable, or if the cluster cannot tell,
        the call logs a warning to the logger "kvd".

        Raises:
            ConflictError: The tag already names another revision. Tags do not move.
            InvalidError: `name` is not a valid tag.
            NotListedError: The revision is empty, or lists only a part of this client's URL.
        """
        result = self._call(Op.TAG, name, _name_for_agent(revision or self.revision or ""))
        for warning in result["warnings"] or ():
            log.warning("tag %r: %s", name, warning)
        return str(result["revision"])

    def delete_tag(self, name: str) -> None:
        """Remove a tag, or raise `UnknownRevisionError` if there is no such tag."""
        self._call(Op.DELETE_TAG, name)

    def diff(
        self, old: StrPath, new: StrPath | None = None, *, prefix: Key = ""
    ) -> Iterator[Change]:
        """Yield a `Change` for each object that differs between two revisions, in key order.

        `old` and `new` name revisions as for `at`. `new` defaults to the revision that this client
        reads or, for a live client, to a new listing.
        """
        names = _name_for_agent(old), _name_for_agent(new or self.revision or "")
        fields = [*map(encode_key, names), encode_key(prefix)]
        parts = self._pool.stream(Op.DIFF, fields, None, self._scope)
        return (change for body, _ in parts for change in decode_changes(body))

    def warm(
        self,
        prefix: Key = "",
        *,
        bytes_per_second: int | None = None,
        measure_only: bool = False,
        progress: Callable[[Job], object] | None = None,
        timeout: Duration | None = None,
    ) -> Job:
        """Make the nodes fetch the objects under `prefix` in the revision that this client reads.

        If some objects cannot be read, the call continues with the other objects, and then raises
        the first error. The nodes keep fetching even if the call is interrupted or times out.

        Args:
            prefix: The prefix of the keys to fetch. A live client first lists these keys in the
                bucket.
            bytes_per_second: Limits the rate at which the cluster reads the origin.
            measure_only: Fetch nothing, and only report `cached_bytes`.
            progress: A function that is called a few times per second with the state of the `Job`.
            timeout: Seconds to wait. By default the call waits until the job has finished.

        Raises:
            NotListedError: This client reads one revision, and that revision does not list the
                prefix.
            NotFoundError: No key has the prefix.
        """
        args = {"measure_only": bool(measure_only), "wait": _encode_wait(timeout)}
        if bytes_per_second is not None:
            require_positive(bytes_per_second=bytes_per_second)
            args["bytes_per_second"] = operator.index(bytes_per_second)
        for _, trailer in self._pool.stream(Op.WARM, [encode_key(prefix)], args, self._scope):
            job = Job(**trailer["result"])
            if progress:
                progress(job)
        if not job.total_objects:
            raise NotFoundError(f"no keys start with {prefix!r} in {self.namespace!r}")
        return job

    @property
    def _is_revision_shared(self) -> bool:
        """Whether the client was given a revision by a name that means the same on every host."""
        name = self._revision_name
        is_tag = not _REVISION_ID.fullmatch(name) and "/" not in name
        return bool(name) and not (is_tag and self._pool._settings["local"])

    def _call(self, op: int, *names: Key) -> Any:
        """Return the result of a request about revisions."""
        fields = list(map(encode_key, names))
        _, trailer = self._pool.run(Connection.call, op, fields, None, self._scope)
        return trailer.get("result")


def _name_for_agent(revision: StrPath) -> str:
    """Return an ID or a tag as it is, and the name of a file as the agent needs it."""
    if isinstance(revision, str) and "/" not in revision:
        return revision
    return _file_name(revision)


def _file_name(file: StrPath) -> str:
    name = os.fspath(file)
    # The agent expands a leading ~, but has a different working directory.
    return name if "://" in name or re.match(r"~[\w.-]*/", name) else os.path.abspath(name)
