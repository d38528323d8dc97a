"""Lets a worker leave an exit step to an ancestor that has not imported kvd.

Such a process runs only what it unpickles, so the *request* travels with the worker's next result.
A parent that is itself a worker passes the request on with its own next result. A request thus
arrives whenever the program waits for the task that made it.

The parent unpickles results in a thread, and an import in that thread would deadlock a worker that
the pool forks meanwhile. The request therefore carries this module's code, which imports only what
every parent of a worker has loaded, and the step stays pickled until the exit.
"""

import io
import marshal
import os
import pickle
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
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
# The library datasets starts its workers with `multiprocess`, a copy of the standard package.
_PACKAGES = "multiprocess", "multiprocessing"
_CODE = sys._getframe().f_code
_IN_PARENT = "kvd_request"  # this module's name when it runs as a request


def call_at_exit_above(step: "Callable[[str], None]", path: str) -> bool:
    """Make the nearest ancestor that is no worker call `step(path)` at exit, if that file exists.

    Return False if this process is not the worker of a known pool, executor or loader.
    """
    unsent = _unsent_requests()
    if unsent is None:
        return False
    unsent[path] = pickle.dumps(_Call(step, path))
    return True


def received_paths() -> list[str]:
    """Return the paths of the requests that have reached this process."""
    return [path for pid, path in _received().copy() if pid == os.getpid()]


def current_child() -> "Any":
    """Return the `Process` object of this process, or None if it was not started as one."""
    processes = [current() for current in _loaded("process", "current_process")]
    children = [process for process in processes if process._parent_pid]
    # A fork that one package has made keeps its parent's object in the other package.
    return max(children, key=lambda child: child._parent_pid == os.getppid(), default=None)


def target_name() -> str:
    """Return the full name of the function that this child process was started to run."""
    target = getattr(current_child(), "_target", None)
    return f"{getattr(target, '__module__', '')}.{getattr(target, '__name__', '')}"


def _loaded(module: str, name: str) -> "list[Any]":
    """Return an attribute of each package's module, unless its import has not got that far."""
    modules = [sys.modules.get(f"{package}.{module}") for package in _PACKAGES]
    return [getattr(each, name) for each in modules if hasattr(each, name)]


def _unsent_requests() -> "dict[str, bytes] | None":
    """Return the steps, by path, that this worker's next result will carry."""
    position = _RESULT_QUEUES.get(target_name())
    if position is None:
        return None
    pipe = current_child()._args[position]._writer
    send = pipe._send_bytes  # a queue's thread may have looked up the public method already
    first: dict[str, bytes] = {}
    unsent: dict[str, bytes] = vars(pipe).setdefault("_kvd_unsent", first)

    def send_with_requests(result: bytes) -> None:
        while unsent:
            result = _request(*unsent.popitem()) + result
        send(result)

    if unsent is first:
        pipe._send_bytes = send_with_requests
    return unsent


def _request(path: str, step: bytes) -> bytes:
    """Return the opcodes that call `_receive`, and that can precede any pickle."""
    code = _Call(marshal.loads, marshal.dumps(_CODE))
    call = _Call(exec, code, {"__name__": _IN_PARENT, "arguments": (path, step)})
    opcodes = io.BytesIO()
    pickler = pickle.Pickler(opcodes, protocol=3)
    pickler.fast = True  # memoize nothing, because the result numbers its objects from zero
    pickler.dump(call)
    return opcodes.getvalue().removesuffix(pickle.STOP) + pickle.POP


def _received() -> set[tuple[int, str]]:
    # Each request runs in a namespace of its own, so they share this set through module sys.
    received: set[tuple[int, str]] = vars(sys).setdefault("_kvd_requests", set())
    return received


def _receive(path: str, step: bytes) -> None:
    # Siblings send the same request, and a pool may start a new worker for every task.
    if (os.getpid(), path) in _received():
        return
    _received().add((os.getpid(), path))

    unsent = _unsent_requests()
    if unsent is None:
        unsent = {}
    unsent[path] = step

    def run_if_unsent() -> None:
        if unsent.pop(path, None) and os.path.exists(path):
            pickle.loads(step)

    # A child runs the finalizers of only the package that has started it. Those of negative
    # priority come after that package's remaining children have ended.
    for finalize in _loaded("util", "Finalize"):
        finalize(None, run_if_unsent, exitpriority=-1)


class _Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: "Callable[..., object]", *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> "tuple[Any, ...]":
        return self._call


if __name__ == _IN_PARENT:
    _receive(*globals()["arguments"])
