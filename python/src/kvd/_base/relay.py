"""Lets a worker leave an exit step to a main process that has not imported kvd.

Such a process runs only what it unpickles, so the *request* travels with the worker's next result.
A parent that is itself a worker passes the request on with its own next result.

The parent unpickles results in a thread, and an import in that thread would deadlock a worker that
the pool forks meanwhile. The request therefore carries this module's code, which imports only what
every parent of a worker has loaded, and the step stays pickled until the exit.
"""

import marshal
import multiprocessing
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
_IN_PARENT = "kvd_request"  # this module's name when it runs as a request


def call_at_main_exit(step: "Callable[[str], None]", path: str) -> bool:
    """Make the nearest ancestor that is no worker call `step(path)` at exit, if that file exists.

    Return False if this process is not the worker of a known pool, executor or loader.
    """
    loader: Any = sys.modules[__name__].__loader__
    code = marshal.dumps(loader.get_code(__name__))
    return _send(code, pickle.dumps(_Call(step, path)), path)


def _send(code: bytes, step: bytes, path: str) -> bool:
    pipe = _result_pipe()
    if pipe is None:
        return False
    send = pipe._send_bytes  # a queue's thread may have looked up the public method already
    unsent = [(code, step, path)]

    def send_with_request(result: bytes) -> None:
        if unsent:
            result = _request(*unsent.pop()) + result
        send(result)

    pipe._send_bytes = send_with_request
    return True


def _result_pipe() -> "Any":
    for module in filter(None, (sys.modules.get("multiprocess"), multiprocessing)):
        process: Any = module.current_process()
        target = getattr(process, "_target", None)
        name = f"{getattr(target, '__module__', '')}.{getattr(target, '__name__', '')}"
        if name in _RESULT_QUEUES:
            return process._args[_RESULT_QUEUES[name]]._writer
    return None


def _request(code: bytes, step: bytes, path: str) -> bytes:
    """Return the opcodes that call `_receive`, and that can precede any pickle."""
    import pickletools

    # The result numbers its objects from zero, so these opcodes must not memoize any. They would if
    # an object occurred twice, which the nested pickle prevents.
    namespace = {"__name__": _IN_PARENT, "arguments": pickle.dumps((code, step, path))}
    call = _Call(exec, _Call(marshal.loads, code), namespace)
    opcodes = pickletools.optimize(pickle.dumps(call, protocol=3))
    return opcodes.removesuffix(pickle.STOP) + pickle.POP


def _receive(code: bytes, step: bytes, path: str) -> None:
    from multiprocessing.util import Finalize

    # Siblings send the same request, and a pool may start a new worker for every task.
    received = vars(multiprocessing.current_process()).setdefault("_kvd_requests", set())
    if path in received:
        return
    received.add(path)
    if not _send(code, step, path):
        # Finalizers of negative priority run after the remaining children have ended.
        Finalize(None, lambda: os.path.exists(path) and pickle.loads(step), exitpriority=-1)


class _Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: "Callable[..., object]", *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> "tuple[Any, ...]":
        return self._call


if __name__ == _IN_PARENT:
    _receive(*pickle.loads(globals()["arguments"]))
