"""Where a loader is, and where its next pass starts."""

from __future__ import annotations

from .._errors import InvalidError
from .._log import log
from .plan import Cursor

_PEEKS_BEFORE_WARNING = 3


class Progress:
    """Only a finished pass moves `start`.

    A rank can thus look at a batch without losing it, and without getting ahead of the others.
    `is_extended` says that the restored epoch had ended, and continues because it is now longer.
    """

    def __init__(self, size: int, restored: Cursor | None, is_extended: bool) -> None:
        self._size = size
        self._is_extended = is_extended  # until the caller has trained on the extension
        self._has_warned = False
        self._restored = restored  # until a pass has finished
        self.cursor = restored or Cursor(0, 0)
        """What a checkpoint saves. After an epoch's last batch, it is the end of that epoch."""
        is_finished = restored is not None and restored.position == size
        self._move_start(Cursor(self.cursor.epoch + 1, 0) if is_finished else self.cursor)

    def select(self, epoch: int) -> None:
        restored = self._restored
        if restored and epoch < restored.epoch:
            raise InvalidError(
                f"cannot select epoch {epoch}: the loader has resumed in epoch {restored.epoch}; "
                "begin the loop over the epochs at loader.epoch"
            )
        if restored and epoch > restored.epoch and self._is_extended:
            raise InvalidError(
                f"cannot select epoch {epoch}: the mixture is longer than it was, so that would "
                f"skip {self._size - restored.position} samples of epoch {restored.epoch}; begin "
                "the loop over the epochs at loader.epoch"
            )
        self.cursor = restored if restored and epoch == restored.epoch else Cursor(epoch, 0)
        self._move_start(self.cursor)

    @property
    def is_abandoned(self) -> bool:
        """Whether the latest pass is unfinished, and was more than a look at one batch."""
        return self._batches > 1

    def check_can_begin(self, shuffle: bool) -> None:
        """Speak up if the next pass repeats batches, as the caller may expect a new epoch."""
        if self._batches and self.cursor.position == self._size:
            raise InvalidError(
                f"cannot tell whether the one batch that was left of epoch {self.start.epoch} has "
                "been used or only looked at; call set_epoch, or use kvd.lightning.DataModule"
            )
        if not shuffle or self._has_warned:
            return
        if self.is_abandoned or self._passes == _PEEKS_BEFORE_WARNING:
            self._has_warned = True
            log.warning(
                "epoch %d is unfinished, so it begins again with the same batches; to get others, "
                "keep the iterator, or call set_epoch",
                self.start.epoch,
            )

    def begin(self) -> object:
        """Begin a pass, and return a token that is `current` until something supersedes it."""
        self.cursor = self.start
        self.current: object = object()
        self._passes += 1
        self._batches = 0
        return self.current

    def advance(self, cursor: Cursor, is_last: bool) -> None:
        """Note that the caller has received a batch."""
        self.cursor = cursor
        self._batches += 1
        # A caller that knows the length does not ask for more, so the last batch ends the pass.
        may_be_peek = self._batches == 1 and self.start.position > 0
        if may_be_peek:
            return
        self._is_extended = False
        if is_last:
            self._finish()

    def end(self, token: object) -> None:
        """Note that the caller has asked for a batch after the last."""
        if token is self.current:
            self._finish()
        if self.cursor.epoch < self.start.epoch:  # drop_last may have left the pass without a step
            self.cursor = Cursor(self.cursor.epoch, self._size)

    def _finish(self) -> None:
        self._restored = None
        self._move_start(Cursor(self.start.epoch + 1, 0))

    def _move_start(self, start: Cursor) -> None:
        self.start = start
        self.current = None
        self._passes = 0  # that have begun at start
        self._batches = 0  # of the latest of them
