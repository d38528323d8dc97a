"""The client's methods that change all keys with a prefix. The agent does the work."""

from __future__ import annotations

import base64
import os
import struct
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from .._agent import uploads
from .._agent.connection import Connection, Op, Response
from .._errors import Error, InvalidError
from .._types import Duration, Key, encode_key, write_options
from .writes import Writes, _encode_new_key

if TYPE_CHECKING:
    from _typeshed import StrPath

_MAX_NAME_BYTES = 255 << 20  # the agent's limit for a request, less room for the arguments


class Trees(Writes):
    """The part of `Client` that uploads, copies, renames and deletes directories."""

    def upload_prefix(
        self,
        directory: StrPath,
        prefix: Key = "",
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        literal: bool = False,
    ) -> int:
        """Like `copy_prefix`, for the files in a local directory and below it.

        A file's key is `prefix` followed by its relative path. The call follows symbolic links, and
        skips files such as sockets.

        In a bucket, likely completion markers arrive after the rest of their directory. Those are
        `.metadata`, `_SUCCESS`, `commit_success.txt` and the newest file of each directory.
        """
        if not os.path.isdir(directory):
            os.scandir(directory).close()  # raises the error that says why
        fields = [os.fsencode(os.path.realpath(directory)), _encode_new_key(prefix)]
        options = write_options(ttl, if_absent)
        return self._change_tree("upload", fields, {**options, "literal": literal})

    def copy_prefix(
        self,
        source: Key,
        destination: Key,
        *,
        ttl: Duration | None = None,
        if_absent: bool = False,
        literal: bool = False,
    ) -> int:
        """Copy each key that starts with `source`, and return how many now have their copy.

        `destination` takes the place of `source` in each key. For example, `copy_prefix("a/",
        "b/")` copies `a/x` to `b/x`. `ttl` and `if_absent` apply to each copy.

        The call is not atomic. After an error or Ctrl-C, repeat it to finish the job. It does not
        write a key again that already matches.

        In a bucket, the keys are copied in the order of their writes, so that a completion marker
        follows its checkpoint. If the call replaces keys, it first deletes those of its later
        targets that may mark them as complete.

        Raises:
            InvalidError: One prefix starts with the other, either is ambiguous as described for
                `delete_prefix`, or the bucket has names under `source` that kvd cannot serve.
        """
        fields = [encode_key(source), _encode_new_key(destination)]
        options = write_options(ttl, if_absent)
        return self._change_tree("copy", fields, {**options, "literal": literal})

    def rename_prefix(
        self, source: Key, destination: Key, *, if_absent: bool = False, literal: bool = False
    ) -> int:
        """Like `copy_prefix`, but then remove the sources as `delete_prefix` does.

        At every moment, each value is under at least one of its two keys. The values keep their
        modification times. A source that is rewritten after its copy remains.
        """
        fields = [encode_key(source), _encode_new_key(destination)]
        options = write_options(if_absent=if_absent)
        return self._change_tree("rename", fields, {**options, "literal": literal})

    def delete_prefix(self, prefix: Key, *, literal: bool = False) -> int:
        """Remove the keys that start with `prefix`, and return their number.

        The call is not atomic. After an error or Ctrl-C, repeat it to finish the job. In a bucket,
        the newest keys go first, so that a completion marker never outlasts its checkpoint.

        Raises:
            InvalidError: The prefix is empty, or is ambiguous and `literal` is false. In a bucket,
                a prefix is ambiguous if it ends in a letter or digit and matches a key outside the
                directory of that name, as "step-1" matches `step-10/model`. Pass "step-1/".
            ConflictError: A key in a bucket was rewritten during the call. That key and the older
                ones remain.
        """
        if not (encoded := encode_key(prefix)):
            raise InvalidError("the prefix is empty; to delete every key, use list and delete_many")
        return self._change_tree("delete", [encoded], {"literal": literal})

    def _change_files(
        self, call: str, names: Iterable[bytes], options: dict[str, Any], **arguments: Any
    ) -> None:
        """Like `_change_tree`, for keys to delete or for alternating sources and targets."""
        field = b"".join(struct.pack("I", len(name)) + name for name in names)
        if len(field) > _MAX_NAME_BYTES:
            raise InvalidError(f"too many files for one call; use kvd.Client.{call}_prefix")
        self._change_tree(call, [field], {**options, "named": True}, **arguments)

    def _change_tree(
        self,
        call: str,
        fields: list[bytes],
        options: dict[str, Any],
        target: Trees | None = None,
        finished: Callable[[int], object] = lambda index: None,
    ) -> int:
        """Make a request that internal/frontend/agent/tree.go describes, and count its files.

        Args:
            target: The client of the targets, if it is not this one.
            finished: Gets the index of each named pair that has been transferred.
        """
        args = {**options, "call": call}
        if target is not None and target is not self:
            args["target"] = target._pool.greeting()
        report: dict[str, Any] = {}

        def receive(part: Response) -> None:
            body, trailer = part
            report.update(trailer["result"])
            if target is not None and report["target_unflushed"]:
                uploads.add(target._pool, report["target_unflushed"])
            for (index,) in struct.iter_unpack("Q", body):
                finished(index)

        try:
            self._pool.run(Connection.mutate, Op.TREE, fields, args, 0, self._scope, receive)
        except Error as error:
            if number := report.get("errno"):
                path = os.fsdecode(base64.b64decode(report["path"]))
                raise OSError(number, os.strerror(number), path) from error
            raise
        return int(report["files"])
