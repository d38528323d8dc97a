"""Makes sure that a metric does not count padding unnoticed."""

from __future__ import annotations

import functools
import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch.optim.optimizer import register_optimizer_step_post_hook

from .._base.exit import on_normal_exit
from .._errors import InvalidError

_UNREAD = (
    "the last step of a pass repeated samples to keep the ranks in step, which distorts a metric, "
    "but nothing read loader.padding; leave them out with results[~loader.padding] in each step "
    "or, if the pass computes no metric, give the loader ignore_padding=True"
)


class _OptimizerWatch:
    """Notices the steps of all of PyTorch's optimizers in this process."""

    def __init__(self) -> None:
        self._has_stepped = False
        self._version = 0
        register_optimizer_step_post_hook(self._note_step)

    def _note_step(self, *_: object) -> None:
        # If this counted the steps, torch.compile would compile an optimizer again for each.
        self._has_stepped = True

    def version(self) -> int:
        """Return a number that has changed if an optimizer has stepped since an earlier call."""
        if self._has_stepped:
            self._has_stepped = False
            self._version += 1
        return self._version


_optimizers = functools.cache(_OptimizerWatch)  # so that importing kvd installs no hook


class Padding:
    """The padding of the latest batch, and whether the caller has read it.

    `must_be_read` says that the loader may serve an evaluation. A pass with planned padding is then
    *suspect* until the caller reads the padding of any batch, or steps an optimizer and so shows
    that it trains. The plan is the same on all ranks, so ranks that run the same loop all raise the
    error, and none is left waiting in a collective.

    Only the end of a pass can tell, because a correct loop may read just the last batch's padding.
    A caller that counts the batches never asks for that end. It gets the error from its next pass,
    or else its process fails at exit.
    """

    def __init__(self, must_be_read: bool) -> None:
        self.must_be_read = must_be_read
        self._mask = np.zeros(0, np.bool_)
        self._is_unread = False
        self._is_suspect = False
        self._optimizer_version = 0  # at the start of a suspect pass
        self._batches = 0
        self._has_had_last_batch = False
        self.is_counted = False
        """Whether the caller has asked for the number of batches."""
        self.was_ignored = False
        """Whether the caller has gone past a batch of this pass without reading its padding."""

    def check_previous_pass(self) -> None:
        """Raise `InvalidError` if a suspect pass has had its last batch, but has not ended.

        The caller may have trained since then, so only the steps before that batch count.
        """
        if self._has_suspect_result():
            self._is_suspect = False
            raise InvalidError(_UNREAD)

    def begin_pass(self, has_planned_padding: bool) -> None:
        self.end_batch()
        self.was_ignored = False
        self._batches = 0
        self._has_had_last_batch = False
        self._is_suspect = self.must_be_read and has_planned_padding
        if self._is_suspect:
            self._optimizer_version = _optimizers().version()

    def begin_batch(self, mask: NDArray[np.bool_], is_last: bool) -> None:
        self.end_batch()
        self._note_training()
        self._mask = mask
        self._is_unread = bool(mask.any())
        self._batches += 1
        self._has_had_last_batch = is_last
        if self._is_suspect and is_last:
            on_normal_exit(self._check_at_exit)

    def read(self) -> NDArray[np.bool_]:
        self._is_unread = False
        self._is_suspect = False
        return self._mask.copy()

    def end_batch(self) -> None:
        """Note that the caller has finished with the latest batch."""
        self.was_ignored = self.was_ignored or self._is_unread
        self._is_unread = False

    def end_pass(self) -> None:
        """Raise `InvalidError` if the caller has finished with all batches of a suspect pass."""
        self.end_batch()
        self._note_training()
        if self._is_suspect and self._has_had_last_batch:
            self._is_suspect = False
            raise InvalidError(_UNREAD)

    def _check_at_exit(self) -> None:
        """Also end a counted pass of one batch. After a look, another pass would have followed."""
        self.check_previous_pass()
        if self.is_counted:
            self.end_pass()

    def _has_suspect_result(self) -> bool:
        # A pass of one batch may have been a look, which only some ranks take.
        return self._is_suspect and self._has_had_last_batch and self._batches > 1

    def _note_training(self) -> None:
        if self._is_suspect and _optimizers().version() != self._optimizer_version:
            self._is_suspect = False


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
