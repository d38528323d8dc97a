"""Makes sure that a metric does not count padding unnoticed."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from .._log import log


class Padding:
    """The padding of the latest batch, and whether the caller has read it.

    `must_be_read` says that the loader does not shuffle, and so probably serves an evaluation.
    """

    def __init__(self, must_be_read: bool) -> None:
        self._must_be_read = must_be_read
        self._mask = np.zeros(0, np.bool_)
        self._is_unread = False
        self._has_warned = False
        self.was_ignored = False
        """Whether the caller has gone past a batch of this pass without reading its padding."""

    def begin_pass(self) -> None:
        self.end_batch()
        self.was_ignored = False

    def begin_batch(self, mask: NDArray[np.bool_]) -> None:
        self.end_batch()
        self._mask = mask
        self._is_unread = bool(mask.any())

    def read(self) -> NDArray[np.bool_]:
        self._is_unread = False
        return self._mask.copy()

    def end_batch(self) -> None:
        """Note that the caller has finished with the latest batch."""
        if not self._is_unread:
            return
        self._is_unread = False
        self.was_ignored = True
        if self._must_be_read and not self._has_warned:
            self._has_warned = True
            log.warning(
                "a batch had repeated samples, which distort a metric, but nothing read "
                "loader.padding; to leave them out, use results[~loader.padding] in each step"
            )


class InexactMetricError(BaseException):
    """Refuses a call of `gather_for_metrics`, which would suppress any `Exception`."""


class AcceleratePass:
    """Shows a pass to accelerate, whose own loaders register in the same way.

    At the last step, `accumulate` then synchronizes the gradients, and `gather_for_metrics` keeps
    only the first `remainder` rows of all ranks. That is exact because the ranks take consecutive
    parts of a step, so that the plan's padding comes last.
    """

    def __init__(self, padding: Padding) -> None:
        self._padding = padding
        self._remainder = 0
        self._removes_padding = False
        self.end_of_dataloader = False
        # A process that has not imported accelerate has no accelerator.
        module = sys.modules.get("accelerate.state")
        self._state: Any = module and module.GradientState()
        if self._state:
            self._state._add_dataloader(self)

    def reach_end(self, remainder: int, removes_padding: bool) -> None:
        """Note the last batch, and whether keeping `remainder` rows removes all its padding.

        A remainder of zero keeps all rows.
        """
        self._remainder = remainder
        self._removes_padding = removes_padding
        self.end_of_dataloader = True

    @property
    def remainder(self) -> int:
        if not self.end_of_dataloader:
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
