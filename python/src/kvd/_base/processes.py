"""Tells apart the kinds of child process whose exit status nobody looks at."""

from __future__ import annotations

import multiprocessing
import pickle
import sys
from collections.abc import Callable
from typing import Any

# The functions that workers run, and which of their arguments is the queue for their results.
_RESULT_QUEUES = {
    "multiprocessing.pool.worker": 1,
    "multiprocess.pool.worker": 1,
    "concurrent.futures.process._process_worker": 1,
    "joblib.externals.loky.process_executor._process_worker": 1,
    "loky.process_executor._process_worker": 1,
    "torch.utils.data._utils.worker._worker_loop": 3,
    "torchdata.stateful_dataloader.worker._worker_loop": 3,
}


def current_child() -> Any:
    """Return the `Process` object of this process, or None if it was not started as one."""
    # The library datasets starts its workers with `multiprocess`, a copy of the standard module.
    for module in sys.modules.get("multiprocess"), multiprocessing:
        if module and module.parent_process():
            return module.current_process()
    return None


def is_worker() -> bool:
    """Report whether this process runs the tasks of a pool, an executor or a data loader."""
    # The executors of the standard library and of joblib give their workers' function this name.
    return is_daemon() or _target_name().endswith("._process_worker")


def is_loader_worker() -> bool:
    """Report whether this is a data loader's worker, which gets only a few seconds to exit."""
    data = sys.modules.get("torch.utils.data")
    return bool(data and data.get_worker_info())


def is_killed_when_done() -> bool:
    """Report whether this process ends by its parent's SIGTERM, as after `with Pool()`."""
    return is_daemon() and not is_loader_worker()


def call_at_parent_exit(step: Callable[[str], None], text: str, when: Callable[[], bool]) -> bool:
    """Make the parent of a pool's, executor's or loader's worker call `step(text)` when it exits.

    A parent that has not imported kvd runs only what it unpickles, so the request travels with the
    first result that this worker sends once `when` returns True. Return False if this process is no
    such worker.
    """
    position = _RESULT_QUEUES.get(_target_name())
    if position is None:
        return False
    pipe = current_child()._args[position]._writer
    send = pipe._send_bytes  # a queue's thread may have looked up the public method already

    def send_with_request(result: bytes) -> None:
        if when():
            pipe._send_bytes = send
            result = _request(step, text) + result
        send(result)

    pipe._send_bytes = send_with_request
    return True


class _Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def _request(step: Callable[[str], None], text: str) -> bytes:
    """Return the opcodes that register an exit step, and that can precede any pickle.

    The step stays pickled until the exit. Importing its module in the thread that receives results
    would deadlock a worker that the pool forks meanwhile.
    """
    import pickletools
    from multiprocessing.util import Finalize

    finalizer = _Call(Finalize, None, pickle.loads, (pickle.dumps(_Call(step, text)),), None, 0)
    # The result numbers its objects from zero, so these opcodes must not memoize any.
    opcodes = pickletools.optimize(pickle.dumps(finalizer, protocol=3))
    return opcodes.removesuffix(pickle.STOP) + pickle.POP


def is_daemon() -> bool:
    """Report whether the parent may end this process by SIGTERM."""
    # torch.multiprocessing.spawn waits for its ranks and checks them, even with daemon=True.
    child = current_child()
    return bool(child and child.daemon) and _target_name() != "torch.multiprocessing.spawn._wrap"


def _target_name() -> str:
    target = getattr(current_child(), "_target", None)
    return f"{getattr(target, '__module__', '')}.{getattr(target, '__name__', '')}"
