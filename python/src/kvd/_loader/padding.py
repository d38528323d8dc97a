"""Makes sure that a metric does not count padding unnoticed."""

from __future__ import annotations

import sys
import traceback
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._base.exit import on_normal_exit
from .._errors import InvalidError
from .hooks import training_version


class Padding:
    """The padding of the latest batch, and whether the caller has read it.

    `must_be_read` says that the loader may serve an evaluation. A pass with planned padding is then
    *suspect* until the caller reads the padding or trains, and is refused if it is still suspect
    when the caller asks for the second batch. The plan is the same on all ranks, so ranks that run
    the same loop all raise the error, and none is left waiting in a collective.

    A pass of one batch is refused at its end. A caller that counts the batches never asks for that
    end, so its process fails at exit.
    """

    def __init__(self, must_be_read: bool) -> None:
        self.must_be_read = must_be_read
        self._creator = _calling_line()
        self._mask = np.zeros(0, np.bool_)
        self._is_unread = False
        self._is_suspect = False
        self._training_version = 0  # at the start of a suspect pass
        self._has_had_batch = False
        self._has_had_last_batch = False
        self.is_counted = False
        """Whether the caller has asked for the number of batches."""
        self.was_ignored = False
        """Whether the caller has gone past a batch of this pass without reading its padding."""

    def begin_pass(self, has_planned_padding: bool) -> None:
        self.end_batch()
        self.was_ignored = False
        self._has_had_batch = False
        self._has_had_last_batch = False
        self._is_suspect = self.must_be_read and has_planned_padding
        if self._is_suspect:
            self._training_version = training_version()

    def begin_batch(self, mask: NDArray[np.bool_], is_last: bool) -> None:
        self.end_batch()
        self._mask = mask
        self._is_unread = bool(mask.any())
        self._has_had_batch = True
        self._has_had_last_batch = is_last
        if self._is_suspect and is_last:
            on_normal_exit(self._check_at_exit)

    def read(self) -> NDArray[np.bool_]:
        self._is_unread = False
        self.accept_pass()
        return self._mask.copy()

    def accept_pass(self) -> None:
        """Note that the padding will not distort the result of this pass."""
        self._is_suspect = False

    def check(self) -> None:
        """Raise `InvalidError` if the pass is still suspect although the caller has had a batch."""
        if not (self._is_suspect and self._has_had_batch):
            return
        if training_version() != self._training_version:
            self.accept_pass()
            return
        raise InvalidError(
            f"the loader that was created at {self._creator} repeats samples in its last step to "
            "keep the ranks in step, which would distort a metric, but the loop did not read "
            "loader.padding or step an optimizer for its first batch; give the loader "
            "padding=False to get each sample once, or ignore_padding=True if repeats do no harm, "
            "as in training"
        )

    def end_batch(self) -> None:
        """Note that the caller has finished with the latest batch."""
        self.was_ignored = self.was_ignored or self._is_unread
        self._is_unread = False

    def end_pass(self) -> None:
        """Raise `InvalidError`, once, if the caller has had all batches of a suspect pass."""
        self.end_batch()
        if self._has_had_last_batch:
            try:
                self.check()
            finally:
                self._is_suspect = False

    def _check_at_exit(self) -> None:
        """End a counted pass of one batch. After a look, another pass would have followed."""
        if self.is_counted:
            self.end_pass()


def _calling_line() -> str:
    """Return the file and line of the innermost call that kvd has not made itself."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        if not frame.f_globals.get("__name__", "").startswith("kvd."):
            return f"{frame.f_code.co_filename}:{line}"
    return "an unknown line"


class InexactMetricError(BaseException):
    """Refuses a call of `gather_for_metrics`, which would suppress any `Exception`."""


class AcceleratePass:
    """Shows a pass to accelerate, whose own loaders register in the same way.

    At the last step, `accumulate` then synchronizes the gradients, and `gather_for_metrics` keeps
    only the first `remainder` rows of all ranks. That is exact because the ranks take consecutive
    parts of a step, so that the plan's padding comes last. `gathers_step` says that the gathered
    rows are the samples of a step.
    """

    def __init__(self, padding: Padding, gathers_step: bool) -> None:
        self._padding = padding
        self._gathers_step = gathers_step
        self._remainder = 0
        self._removes_padding = False
        self._is_at_end = False
        # A process that has not imported accelerate has no accelerator.
        module = sys.modules.get("accelerate.state")
        self._state: Any = module and module.GradientState()
        if self._state:
            self._state._add_dataloader(self)

    def reach_end(self, unpadded: int, has_replacements: bool) -> None:
        """Note the last batch, and how many samples of its step precede the padding, if any."""
        self._remainder = unpadded if self._gathers_step else 0  # zero keeps all rows
        self._removes_padding = self._gathers_step and not has_replacements
        self._is_at_end = True

    @property
    def end_of_dataloader(self) -> bool:
        # Before the last step, this is all that a call of gather_for_metrics reads.
        if self._gathers_step:
            self._padding.accept_pass()
        return self._is_at_end

    @property
    def remainder(self) -> int:
        if not self._is_at_end:
            return -1
        if self._removes_padding:
            self._padding.read()
        self._padding.end_batch()
        if self._padding.was_ignored:
            raise InexactMetricError(
                "gather_for_metrics cannot remove this loader's padding, because that replaces bad "
                "samples, batch_size is None, or not all ranks are data-parallel; in each step, "
                "read loader.padding first, and leave out what it marks. To log a training "
                "loss, use accelerator.gather"
            )
        return self._remainder

    def close(self) -> None:
        state, self._state = self._state, None
        if state and state.initialized and self in state.dataloader_references:
            state._remove_dataloader(self)
