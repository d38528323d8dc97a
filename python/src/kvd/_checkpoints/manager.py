"""A job's series of checkpoints."""

from __future__ import annotations

import contextlib
import operator
import os
import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch.distributed as dist
from torch.distributed.checkpoint import state_dict_loader, state_dict_saver
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.metadata import Metadata
from torch.distributed.checkpoint.planner import SavePlan
from torch.distributed.checkpoint.storage import WriteResult

from .._base.exit import on_normal_exit
from .._base.log import log
from .._client import Client
from .._errors import ExhaustedError, InvalidError
from .._types import require_positive
from . import directory
from . import state as states
from .reader import StorageReader
from .steps import Steps, path_of
from .writer import StorageWriter

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")


class Checkpoints:
    """Saves a job's state while it trains, and restores the newest checkpoint.

    ```python
    with kvd.torch.Checkpoints("s3://my-bucket/runs/run-42", keep=3) as checkpoints:
        state = {"model": model, "optimizer": optimizer, "loader": loader}
        step = checkpoints.restore(state) or 0
        ...
        checkpoints.save(step, state)
    ```

    All ranks must make the same calls in the same order, each from one thread. An error on one rank
    is raised on all. Only one job at a time may save to a directory.

    A *state* is a dictionary. Its values may be models, their optimizers, other objects with the
    methods `state_dict` and `load_state_dict`, tensors, and anything else that can be pickled.
    Sharded models can be restored on any number of ranks. Whatever is not sharded is taken from
    the lowest rank that has it, so give a value that each rank needs back a name that includes the
    rank. In a pipeline, likewise name each stage's optimizer after the stage.

    Step 100 is stored in the directory `step-100`, by `StorageWriter`. Models and optimizers have
    the format of `torch.distributed.checkpoint.state_dict.get_state_dict`, so PyTorch can load them
    without kvd.

    A save that is still running when Python exits is finished, and the process fails if the save
    does. It needs the ranks' process group, so call `close` before `destroy_process_group`.

    Args:
        url: The job's directory, or a writable client of it. If that is itself a checkpoint, such
            as one step, `save` and `restore` raise `InvalidError`.
        keep: How many checkpoints to keep. The default is all. An older one is deleted only after a
            newer one is complete, and only if this class has created its directory. The remains of
            its interrupted saves are deleted in any case.
    """

    __module__ = "kvd.torch"

    def __init__(self, url: str | Client, keep: int | None = None) -> None:
        if keep is not None:
            require_positive(keep=keep)
        self._keep = keep
        self._client = directory.connect(url, writable=True)
        self._owns_client = self._client is not url
        self._group: dist.ProcessGroup | None = None
        self._steps: Steps | None = None  # only rank 0 has them
        self._save: _BackgroundSave | None = None
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        # After an error, a save goes on until the process exits. Waiting for it here would hide the
        # error for as long as the save waits for another rank.
        if error_type is None:
            self.close()

    def save(self, step: int, state: Mapping[str, Any]) -> None:
        """Copy the state to host memory, and return while the copy is being saved as `step`.

        The call first waits for the previous save, and raises that save's error. If any rank lacks
        the memory for the copy, all ranks log a warning and save before they return.

        Raises:
            InvalidError: The ranks name different steps, or a later step is complete already, as
                when the job has not called `restore`. Saving the newest step again replaces it.
        """
        self._begin_call()
        step = self._agree_on_step(step)
        writer = _StepWriter(self._client, step, self._steps, self._keep)
        staged: dict[str, Any] = {}

        def try_to_stage() -> tuple[dict[str, bytes], str]:
            state_dict = states.for_saving(state)
            shortage = ""
            try:
                staged.update(writer.stage(state_dict))
            except ExhaustedError as error:
                shortage = str(error).partition(";")[0]  # the remedy is ours to apply
            return states.outline(state, state_dict), shortage

        outcomes = self._gather(try_to_stage)
        states.check_outlines([outline for outline, _ in outcomes])
        if shortage := max(shortage for _, shortage in outcomes):
            log.warning("training waits for the save of step %d: %s", step, shortage)
            staged.clear()
            writer.save(self._on_all_ranks(lambda: states.for_saving(state)), self._group)
        else:
            self._save = _BackgroundSave(writer, staged, self._group)

    def restore(self, state: MutableMapping[str, Any]) -> int | None:
        """Load the newest complete checkpoint into `state`, and return its step.

        The result is None only if there is no complete checkpoint. Objects and tensors are changed
        in place, and other values are replaced in the dictionary. A tensor is replaced too if the
        saved one has another shape or type, except that floating-point types are converted. `state`
        may omit some of the saved names, such as the optimizer's. After an error, the state is
        undefined.

        Raises:
            InvalidError: The checkpoint has a value under one of the state's names for which the
                state has no place, as if the model had lost a layer.
            RuntimeError, ValueError: The checkpoint lacks a value, or a model's tensor has another
                shape.
        """
        self._begin_call()
        self._steps = None
        step = self._gather(self._newest)[0]
        if step is None:
            return None
        reader = StorageReader(self._client, path_of(step))
        restoration = self._on_all_ranks(lambda: states.Restoration(state, reader.read_metadata()))
        self._load(restoration.structures, reader, [])
        self._load(self._on_all_ranks(restoration.prepare), reader, list(state))
        self._on_all_ranks(restoration.apply)
        return step

    def wait(self) -> None:
        """Wait until the latest save is complete, and raise its error.

        With a cluster, the checkpoint is then on the nodes' drives, and its upload may be pending.
        """
        if self._save:
            self._save.join()
            save, self._save = self._save, None
            save.raise_error()

    def close(self) -> None:
        """Wait for the latest save. If `url` is a string, also wait until the bucket has it."""
        self._is_closed = True
        try:
            self.wait()
        finally:
            if self._save is None:  # unless the wait has been interrupted
                self._release()

    def _release(self) -> None:
        if self._group and dist.is_initialized():
            _idle_groups().append(self._group)
        self._group = None
        if self._owns_client:
            self._client.close()

    def _load(self, state_dict: dict[str, Any], reader: StorageReader, names: list[str]) -> None:
        """Fill a state dict, which must have a place for all that is saved under `names`."""
        planner = states.StrictPlanner(names)
        with _calling_dcp():
            state_dict_loader.load(
                state_dict, storage_reader=reader, planner=planner, process_group=self._group
            )

    def _begin_call(self) -> None:
        if self._is_closed:
            raise InvalidError("the checkpoints are closed")
        self.wait()
        # A save's collectives would otherwise interleave with those of training.
        if self._group is None and dist.is_initialized():
            idle = _idle_groups()
            group = idle.pop() if idle else dist.new_group(backend="gloo")
            self._group = cast(dist.ProcessGroup, group)

    def _newest(self) -> int | None:
        """Return the newest complete step on rank 0, and None on the other ranks."""
        if self._group and self._group.rank() != 0:
            return None
        self._steps = self._steps or Steps(self._client)
        return self._steps.newest()

    def _agree_on_step(self, step: int) -> int:
        (step, newest), *others = self._gather(lambda: (operator.index(step), self._newest()))
        for other, _ in others:
            if other != step:
                raise InvalidError(f"cannot save: the ranks are at steps {step} and {other}")
        if step < 0:
            raise InvalidError(f"cannot save step {step}: a step must not be negative")
        if newest is not None and step < newest:
            raise InvalidError(
                f"cannot save step {step}: {directory.url_of(self._client, '')} already has step "
                f"{newest}; call restore first, or give this job a directory of its own"
            )
        return step

    def _gather(self, function: Callable[[], T]) -> list[T]:
        """Return the `function()` of each rank. If any rank fails, all raise, and so none waits."""
        if self._group is None:
            return [function()]
        outcomes: list[Any] = [None] * self._group.size()
        try:
            result = function()
        except Exception as error:
            dist.all_gather_object(outcomes, error, self._group)
            raise
        dist.all_gather_object(outcomes, result, self._group)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome
        return outcomes

    def _on_all_ranks(self, function: Callable[[], T]) -> T:
        """Like `_gather`, but return only this rank's result, which need not be sent."""
        results: list[T] = []
        self._gather(lambda: results.append(function()))
        return results[0]


class _StepWriter(StorageWriter):
    """Saves one step. Rank 0 keeps the books within DCP's phases, whose errors reach all ranks."""

    def __init__(self, client: Client, step: int, steps: Steps | None, keep: int | None) -> None:
        super().__init__(client, path_of(step))
        self.step = step
        self._steps = steps
        self._keep = keep

    def save(self, state_dict: dict[str, Any], group: dist.ProcessGroup | None) -> None:
        try:
            # By default, DCP takes each replicated value from any rank. But the ranks' buffers,
            # such as the statistics of BatchNorm, differ, and must not be mixed.
            planner = DefaultSavePlanner(dedup_save_to_lowest_rank=True)
            with _calling_dcp():
                state_dict_saver.save(
                    state_dict, storage_writer=self, planner=planner, process_group=group
                )
        except BaseException:
            if self._steps:
                self._steps.forget(self.step)
            raise
        finally:
            for lease in self._leases:
                lease.end()

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        assert self._steps
        self._steps.begin(self.step)
        return super().prepare_global_plan(plans)

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        assert self._steps
        super().finish(metadata, results)
        files = {info.relative_path for info in metadata.storage_data.values()}
        self._steps.complete(self.step, files, self._keep)


class _BackgroundSave:
    """Saves a staged state in a thread, for which Python waits before it exits."""

    def __init__(
        self, writer: _StepWriter, staged: dict[str, Any], group: dist.ProcessGroup | None
    ) -> None:
        self._ended = threading.Event()
        self._error: BaseException | None = None
        arguments = writer, staged, group
        threading.Thread(target=self._run, args=arguments, name="kvd-save", daemon=False).start()
        _unreported.add(self)
        on_normal_exit(_report_saves)

    def join(self) -> None:
        self._ended.wait()

    def raise_error(self) -> None:
        _unreported.discard(self)
        if self._error:
            raise self._error

    def _run(
        self, writer: _StepWriter, staged: dict[str, Any], group: dist.ProcessGroup | None
    ) -> None:
        try:
            writer.save(staged, group)
        except BaseException as error:
            self._error = error
            if group and not dist.is_initialized():
                self._error = InvalidError(
                    f"destroy_process_group has cut off the save of step {writer.step}; call "
                    "Checkpoints.close before it"
                )
            log.error("failed to save step %d: %s", writer.step, self._error)
        finally:
            self._ended.set()


_idle_by_world: dict[object, list[dist.ProcessGroup]] = {}


def _idle_groups() -> list[dist.ProcessGroup]:
    """Return the groups of closed `Checkpoints`, which later ones reuse.

    Destroying a group right after its last collective can deadlock in PyTorch 2.6.
    """
    world = dist.group.WORLD
    if world not in _idle_by_world:
        _idle_by_world.clear()
    return _idle_by_world.setdefault(world, [])


_unreported: set[_BackgroundSave] = set()  # the saves for which the job has not waited

os.register_at_fork(after_in_child=_unreported.clear)


def _report_saves() -> None:
    for save in list(_unreported):
        save.join()
        save.raise_error()


@contextlib.contextmanager
def _calling_dcp() -> Iterator[None]:
    """Raise the first rank's own error in place of DCP's, which `except Exception` would miss."""
    # DCP warns about a job of one process. catch_warnings cannot be used in a thread.
    warnings.filterwarnings("ignore", "torch.distributed is .*single process")
    try:
        yield
    except CheckpointException as exception:
        error, _ = exception.failures[min(exception.failures)]
        raise error from exception
