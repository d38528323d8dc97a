"""Where a loader is, and where its next pass starts."""

from __future__ import annotations

from .._errors import InvalidError
from .plan import Cursor

# Lightning and accelerate take no look, and the Trainer at most one. The script may take another.
_MAX_LOOKS = 2


class Progress:
    """A pass moves `start` to the next epoch if it finishes, or is shuffled and more than a look.

    A *look* is a pass that is abandoned after one batch. A rank can take one without losing that
    batch, and without getting ahead of the others.

    `is_extended` says that the restored epoch had ended, and continues because it is now longer.
    """

    start: Cursor
    current: object
    _looks: int
    _batches: int

    def __init__(
        self, size: int, shuffle: bool, restored: Cursor | None, is_extended: bool
    ) -> None:
        self._size = size
        self._is_extended = is_extended  # until the caller has trained on the extension
        self._shuffle = shuffle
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
    def epoch(self) -> int:
        """The epoch of the next batch, which comes from the current pass if there is one."""
        return self.cursor.epoch if self.current else self.start.epoch

    @property
    def is_unfinished(self) -> bool:
        """Whether the latest pass has had some batches, but not all."""
        return self._batches > 0

    @property
    def counts_look(self) -> bool:
        """Whether `cursor` is after a batch that the next pass would repeat."""
        return self._batches == 1 and not self.current

    def _check_can_begin(self) -> None:
        """Refuse to repeat a batch if the caller may have trained on it."""
        if self._batches and self.cursor.position == self._size:
            raise InvalidError(
                f"cannot tell whether the one batch that was left of epoch {self.start.epoch} has "
                "been used or only looked at; call set_epoch, or use kvd.lightning.DataModule"
            )
        if self._shuffle and self._looks > _MAX_LOOKS:
            raise InvalidError(
                f"the last {self._looks} iterations each took only one batch, and so all got the "
                "same; for new batches, keep one iterator, or call set_epoch with a new epoch "
                f"before each. If they only looked at it, call set_epoch({self.start.epoch})"
            )

    def begin(self) -> object:
        """Begin a pass, and return a token that is `current` until something supersedes it."""
        self._check_can_begin()
        self.cursor = self.start
        self.current = object()
        self._batches = 0
        return self.current

    def advance(self, cursor: Cursor, is_last: bool) -> None:
        """Note that the caller has received a batch."""
        self.cursor = cursor
        self._batches += 1
        if self._batches == 1:
            self._looks += 1
            if self.start.position > 0:
                return  # even the last batch of a resumed epoch may be a look
        elif self._shuffle:
            self._looks = 0
            self.start = Cursor(cursor.epoch + 1, 0)
        self._is_extended = False
        # A caller that knows the length does not ask for more, so the last batch ends the pass.
        if is_last:
            self._finish()

    def end(self, token: object) -> None:
        """Note that the caller has asked for a batch after the last."""
        if token is self.current:
            # With drop_last, the pass may have had no step that moved the cursor.
            self.cursor = Cursor(self.cursor.epoch, self._size)
            self._finish()

    def abandon(self, token: object) -> None:
        """Note that the caller has dropped the iterator of a pass."""
        if token is self.current:
            self.current = None

    def _finish(self) -> None:
        self._restored = None
        self._move_start(Cursor(self.cursor.epoch + 1, 0))

    def _move_start(self, start: Cursor) -> None:
        self.start = start
        self.current = None
        self._looks = 0  # in a row, including a current pass that has had one batch
        self._batches = 0  # of the latest pass
