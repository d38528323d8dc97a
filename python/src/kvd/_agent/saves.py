"""The one rule for files that are being written: a file is stored, or the program is told.

1. A file is stored when the program closes it, and is discarded when the program aborts it.
2. If an error ends the file's `with` block, the file is discarded, and that error is the report.
3. Any other file that may be a fragment is discarded as a *loss*. That is a file whose block ends
   by `sys.exit` or with its generator, that is closed while a newer exception is being handled, or
   that is never closed. A close from a finalizer counts as no close.
4. A loss is logged at once, and fails the next flush or else the exit.
5. Aborting the file, or storing its key, settles the loss.

Three kinds of file cannot be a fragment that replaces a good file, so step 3 stores them: an append
that is closed, a file that is closed after `StopIteration`, and an fsspec file that is never closed
but replaces nothing.

`close` does not raise a loss, because that would skip the rest of a handler that may save the job.
A child posts its losses in a ledger, so that they also fail the main process, even one that has not
imported kvd. Only a daemonic child that can reach no ledger raises them in `close`.
"""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import opcode
import os
import sys
import weakref
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import TYPE_CHECKING, Any, BinaryIO

from .._base import processes
from .._base.exit import fail_if_any_remain, has_crashed, on_exit, on_normal_exit, skips_finalizers
from .._base.ledger import Entry, Ledger, take_file
from .._base.log import log
from .._errors import InvalidError
from .._types import decode_key
from .connection import Pool

if TYPE_CHECKING:
    # Functions such as torch.save are annotated to take an IO[bytes]. Type checkers accept only its
    # subclasses, to which their stubs add the standard library's files in this way.
    class _BinaryFile(io.BufferedIOBase, BinaryIO):
        name: str
        mode: str
else:
    _BinaryFile = io.BufferedIOBase

_UNCLOSED = "the file was never closed", "write it in a with block, or call close or abort"
_UNCOMMITTED = "its transaction was never committed", "call commit or discard"
_FINALIZE_CODE = weakref.finalize.__call__.__code__
_RELEASING_INSTRUCTIONS = {"POP_EXCEPT", "POP_TOP"} | {
    f"{verb}_{scope}" for verb in ("STORE", "DELETE") for scope in ("FAST", "GLOBAL", "NAME")
}


class _Save:
    """What this process owes the program for one file. It outlives the file."""

    file: weakref.ref[AtomicFile] | None = None
    entry: Entry | None = None
    is_unclosed = False
    is_unheard = False  # whether only an exception can bring the loss to the program's notice
    is_superseded = False  # whether a later save has stored the key since the last write

    def __init__(self, name: str, key: str = "") -> None:
        self.name = name  # see _full_name
        self.key = key
        self.number = _next_number()

    @classmethod
    def adopt(cls, entry: Entry, fields: dict[str, Any]) -> None:
        """Make a child's loss one of this process."""
        save = cls(fields["name"])
        save.entry = entry
        _posted.add(save)
        _lost[save] = fields["message"]

    def describe_loss(self, cause: str, remedy: str) -> str:
        return f"discarded {self.key!r}: {cause}, so it may be incomplete; {remedy}"

    def begin(self, file: AtomicFile) -> None:
        self.file = weakref.ref(file)
        _open[self] = self.describe_loss(*_UNCLOSED)
        if not _posted and not _spare_entries:  # which are places in the current ledger
            _ledger.fall_back(_take_over)
        if processes.is_worker():  # whose pool may kill it before it can report an open file
            self._post(_open[self])
        if not sys.is_finalizing():
            on_normal_exit(_raise_at_exit)

    def lose(self, message: str) -> None:
        _open.pop(self, None)
        log.error("%s", message)
        _lost[self] = message
        if not has_crashed():
            self._post(message)
            self.is_unheard = not self.entry and processes.is_worker()
        on_normal_exit(_raise_at_exit)

    def settle(self) -> None:
        _open.pop(self, None)
        _lost.pop(self, None)
        entry, self.entry = self.entry, None
        if entry and self in _posted:
            _posted.discard(self)
            _ledger.settle(entry)
            if self.file:  # or else the entry may be a child's, which that child can use again
                _spare_entries.append(entry)

    def _post(self, message: str) -> None:
        try:
            entry = self.entry or _spare_entries.pop()
        except IndexError:
            entry = None
        fields = {"name": self.name, "message": message, "is_open": self in _open}
        self.entry = _ledger.post(fields, entry)
        _posted.add(self)


_ledger = Ledger("losses")
_next_number = itertools.count().__next__
_open: dict[_Save, str] = {}  # with the message for the case that nothing ever ends the file
_lost: dict[_Save, str] = {}
_posted: set[_Save] = set()  # a fork inherits files, but not their entries
_spare_entries: list[Entry] = []

for _state in _open, _lost, _posted, _spare_entries:
    os.register_at_fork(after_in_child=_state.clear)


class AtomicFile(_BinaryFile):
    """Decides whether a file is stored or discarded. A subclass does the storing."""

    _is_abandoned = False  # whether the next close is a finalizer's, and not the program's
    _is_heir = False  # see __del__

    def __init__(self, pool: Pool, key: bytes, append: bool) -> None:
        self.name = decode_key(key)
        self._save = _Save(_full_name(pool, key), self.name)
        self.mode = "ab" if append else "wb"
        # A file that is opened and closed within one handler or finalizer is an emergency save.
        self._earlier_exceptions = _exceptions_in_progress()
        self._earlier_finalizer = _running_finalizer()
        self._save.begin(self)

    def close(self) -> None:
        """Commit the value. The errors are the same as for `Client.put`."""
        error = sys.exc_info()[1]
        if self.mode == "ab" or any(error is earlier for earlier in self._earlier_exceptions):
            error = None
        if self.closed:
            is_reported = error and _is_report(error) and _is_leaving_with_block(error)
            if is_reported and self._save in _lost:
                self._save.settle()
        elif self._ignores_close():
            self._is_abandoned = False
        elif error and _is_leaving_with_block(error):
            if _is_report(error):
                log.warning("discarding %r: it was closed during %s", self.name, _kind(error))
            self._end_block(error)
        elif error is None or isinstance(error, StopIteration | StopAsyncIteration):
            self._store()
        else:
            self._discard(
                f"it was closed during {_kind(error)}",
                "close it after the except or finally block to store it, or call abort",
            )
            if self._save.is_unheard:
                _raise([self._save])

    def abort(self) -> None:
        """Close the file and discard its contents, unless they are already committed."""
        self._drop()
        self._save.settle()

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if error is None:
            self.close()
        else:
            self._end_block(error)

    def __del__(self) -> None:
        # Do not close the file as the base class would, since that commits incomplete data.
        if self._is_heir:
            self._end_unclosed()
        elif vars(self).get("_save") in _open:
            # In a reference cycle, the finalizer of a wrapper may run later and flush its buffer.
            # So leave the file to a copy, which is released only after all of those finalizers.
            self._earlier_exceptions = []
            self._earlier_finalizer = None
            heir = io.BufferedIOBase.__new__(type(self))
            vars(heir).update(vars(self), _is_heir=True, _is_abandoned=True)
            self._heir = heir
        elif "_save" in vars(self):  # or else the constructor has failed
            self._drop()

    def _dealloc_warn(self, source: object) -> None:
        """Note that a wrapper closes the file only because the wrapper is being finalized.

        The wrappers of module `io` call this so that a local file can raise `ResourceWarning`.
        """
        self._is_abandoned = True

    def _store(self) -> None:
        """Store the file and close it. Call `_stored` once it is stored, or else `_failed`."""
        raise NotImplementedError

    def _drop(self) -> None:
        """Close the file without storing it."""
        self._earlier_exceptions = []
        self._earlier_finalizer = None
        io.BufferedIOBase.close(self)

    def _can_store_unclosed(self) -> bool:
        """Report whether the file may be stored although the program has not closed it."""
        return False

    def _written(self) -> None:
        if self._save.is_superseded and not self._is_in_finalizer():
            self._save.is_superseded = False

    def _stored(self) -> None:
        self._save.settle()
        if self.mode != "ab":
            _settle({self._save.name}, self._save.number)

    def _failed(self, error: BaseException) -> None:
        """Note that a call raises `error`, after which the file cannot be stored."""
        if self._save not in _open:
            return
        if self._is_in_finalizer():  # whose exceptions Python ignores
            self._save.lose(f"failed to store {self.name!r}, which was never closed: {error}")
        elif _is_report(error):
            self._save.settle()
        else:
            self._save.lose(self._save.describe_loss(*_describe_interruption(error)))

    def _is_in_finalizer(self) -> bool:
        return self._is_abandoned or _running_finalizer() not in (None, self._earlier_finalizer)

    def _ignores_close(self) -> bool:
        """Report whether `close` would leave the file open, for its block or finalizer to end."""
        return self._is_abandoned or (self.mode != "ab" and self._is_in_finalizer())

    def _end_block(self, error: BaseException) -> None:
        if _is_report(error):
            self.abort()
        else:
            self._discard(*_describe_interruption(error))

    def _discard_with_transaction(self) -> None:
        """Discard the file for an fsspec transaction, which does not say what has ended it."""
        error = sys.exc_info()[1]
        if error and _is_leaving_with_block(error):
            self._end_block(error)
        else:
            self.abort()

    def _end_unclosed(self) -> None:
        if not self.closed and self._is_left_to_finalizer():
            try:
                self._store()
            except Exception as error:
                if self._save not in _lost:  # the file is stored, but its upload has failed
                    self._save.lose(f"failed to upload {self.name!r}: {error}")
        if self._save in _open:
            self._discard_unclosed()

    def _is_left_to_finalizer(self) -> bool:
        return self._save in _open and not self._save.is_superseded and self._can_store_unclosed()

    def _discard_unclosed(self) -> None:
        if self._save.is_superseded:  # as when a notebook's corrected cell has stored the file
            log.warning("discarding an unclosed %r: the key has been stored again", self.name)
            self._save.settle()
        self._save.is_unclosed = True
        self._discard(*(_UNCOMMITTED if self.closed else _UNCLOSED))

    def _discard(self, cause: str, remedy: str) -> None:
        """Close the file, and record its loss unless it is stored or the program has been told."""
        self._drop()
        if self._save in _open:
            self._save.lose(self._save.describe_loss(cause, remedy))


def note_stored(pool: Pool, keys: Iterable[bytes]) -> None:
    """Settle the losses of keys that have just been given new values."""
    _settle({_full_name(pool, key) for key in keys}, _next_number())


def raise_losses(pool: Pool, prefix: bytes) -> None:
    """Raise `InvalidError` once for the losses under a prefix."""
    start = _full_name(pool, prefix)
    _raise([save for save in _take_stock() if save.name.startswith(start)])


def raise_unclosed(pool: Pool, key: bytes) -> None:
    """Raise `InvalidError` once for the files that were never closed, before `key` is written.

    A job that never closes its checkpoints thus stops at the second one, and not after its last.
    The error does not prevent an emergency save, or another attempt at the same key.
    """
    if _lost and sys.exc_info()[1] is None:
        name = _full_name(pool, key)
        _raise([s for s in _take_stock() if s.is_unclosed and s.name != name])


def _full_name(pool: Pool, key: bytes) -> str:
    """Return a name of a key that is the same for all clients, whichever URL they have opened."""
    return (pool.url or f"{pool.cluster}/{pool.namespace}/") + decode_key(key)


def _settle(names: set[str], number: int) -> None:
    """Note that the save with this number has stored some keys."""
    for save in list(_open):
        if save.name in names and save.number < number:
            save.is_superseded = True
    for save in list(_lost):
        if save.name in names:
            save.settle()
    with contextlib.suppress(OSError):  # the write has succeeded, even if descriptors have run out
        for ledger in _ledger, *_ledger.of_workers():
            for entry, fields in ledger.read().items():
                if fields["name"] in names:
                    ledger.settle(entry)


def _take_stock(*, has_ended: bool = False) -> list[_Save]:
    """Return the losses that no process has settled. The main process includes its children's."""
    entries = _ledger.read()
    for save in list(_lost):
        if save.entry and _ledger.is_reachable and entries.pop(save.entry, None) is None:
            save.settle()
    if _ledger.is_owner:
        for entry, fields in entries.items():
            if has_ended or not fields["is_open"]:
                _Save.adopt(entry, fields)
        for ledger in _ledger.of_workers():
            for entry, fields in ledger.read().items():
                if not fields["is_open"]:  # the others are left to _take_over
                    _lost[_Save(fields["name"])] = fields["message"]
                    ledger.settle(entry)
    return list(_lost)


def _raise(saves: list[_Save]) -> None:
    messages = [_lost.get(save) for save in saves]
    for save in saves:
        save.settle()
    if any(messages):
        raise InvalidError("\n".join(filter(None, messages)))


def _raise_at_exit() -> None:
    saves = _take_stock(has_ended=True)
    if not _ledger.is_owner:
        _posted.clear()  # the entries stay, because the parent may ignore this exit status
    _raise(saves)


def _take_over(path: str) -> None:
    """Make an ancestor that is exiting answer for the losses in the ledger of its workers."""

    def adopt_all() -> None:
        for fields in take_file(path):
            _lost[_Save(fields["name"])] = fields["message"]

    on_exit(adopt_all)
    on_normal_exit(_raise_at_exit)


def _release_logs() -> None:
    """Point log handlers at `sys.stderr` in place of open files, so that those can be finalized.

    Module `logging` keeps its handlers until the interpreter can no longer store a file.
    """
    for logger in [logging.root, *logging.root.manager.loggerDict.values()]:
        for handler in getattr(logger, "handlers", ()):  # a placeholder has none
            if isinstance(handler, logging.StreamHandler):
                file = getattr(handler.stream, "buffer", None)
                if isinstance(file, AtomicFile) and file._save in _open:
                    handler.setStream(sys.stderr)


def _end_open_files() -> None:
    """Discard the files that are open at exit, unless their finalizers can store them.

    Only a finalizer can do that, because a wrapper may still buffer some of the file's data. But a
    finalizer never runs if, for example, a daemonic thread refers to the file.
    """
    if skips_finalizers() and has_crashed():
        return
    for save in list(_open):
        file = save.file() if save.file else None
        if file is not None and (skips_finalizers() or not file._is_left_to_finalizer()):
            file._discard_unclosed()
    fail_if_any_remain(_open)


_ledger.fall_back(_take_over)  # for the children of a worker that writes nothing itself
on_exit(_release_logs)
on_exit(_end_open_files)
on_normal_exit(_raise_at_exit)


def _is_report(error: BaseException) -> bool:
    """Report whether an exception tells of a failure. `SystemExit` and `GeneratorExit` do not."""
    return isinstance(error, Exception | KeyboardInterrupt)


def _kind(error: BaseException) -> str:
    return type(error).__name__


def _describe_interruption(error: BaseException) -> tuple[str, str]:
    return f"it was closed during {_kind(error)}", "close it first to store it, or call abort"


def _exceptions_in_progress() -> list[BaseException]:
    """Return the exception that this thread is handling, and those that it has interrupted."""
    errors: list[BaseException] = []
    error = sys.exc_info()[1]
    while error is not None and not any(error is each for each in errors):
        errors.append(error)
        error = error.__context__
    return errors


def _is_leaving_with_block(error: BaseException) -> bool:
    """Report whether a `with` statement is handling an exception, and not `except` or `finally`.

    `fsspec.open` and `contextlib.closing` close a file without telling it how their block ended.
    """
    if not error.__traceback__:
        return False
    return _instruction(error.__traceback__.tb_frame) == "WITH_EXCEPT_START"


def _instruction(frame: FrameType) -> str:
    return opcode.opname[frame.f_code.co_code[frame.f_lasti]]


def _callers() -> Iterator[FrameType]:
    """Yield the frames of this thread, beginning with the innermost."""
    frame: FrameType | None = sys._getframe(1)
    while frame:
        yield frame
        frame = frame.f_back


def _running_finalizer() -> FrameType | None:
    """Return the frame of the innermost finalizer that this thread is running."""
    frames = [frame for frame in _callers() if frame.f_globals is not globals()]
    # A destructor in C or C++, such as that of Arrow's streams, has no frame of its own. But it
    # shows in an instruction that calls nothing, and only drops a reference.
    if frames and _instruction(frames[0]) in _RELEASING_INSTRUCTIONS:
        return frames[0]
    for frame in frames:
        code = frame.f_code
        if code.co_name == "__del__":
            return frame
        # The collector passes a reference to the callback, whereas the program passes nothing.
        if code is _FINALIZE_CODE and frame.f_locals["_"] is not None:
            return frame
        # The base classes of module io set this attribute before their finalizer calls `close`.
        if code.co_name == "close":
            file = frame.f_locals.get("self")
            if isinstance(file, io.IOBase) and getattr(file, "_finalizing", False):
                return frame
    return None
