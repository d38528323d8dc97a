"""Steps that run when the process ends normally, and that can make its exit status a failure.

`atexit` alone is not enough. Python ignores the exceptions of its handlers, a later handler may
still save something, and a child that `multiprocessing` has forked runs no handlers at all.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType

from .log import log

_LIBC = ctypes.CDLL(None)
_LAST_PRIORITY = -1000  # of a finalizer in multiprocessing

_steps: dict[Callable[[], None], bool] = {}  # in order; true for those that also follow a crash
_has_crashed = False

os.register_at_fork(after_in_child=_steps.clear)


def on_normal_exit(step: Callable[[], None], *, and_crash: bool = False) -> None:
    """Call `step` at exit unless the process has crashed. If it raises, the process fails.

    A step may be called more than once, so it must forget the work that it has done. With
    `and_crash`, it is also called after a crash, but cannot change the exit status then.
    """
    is_first = not _steps
    _steps[step] = and_crash
    if sys.is_finalizing():  # the caller is the finalizer of a global, which outlives the handlers
        _end_interpreter()
    elif is_first:
        atexit.register(id, _AfterHandlers())
        multiprocessing = sys.modules.get("multiprocessing")
        if multiprocessing and multiprocessing.parent_process():
            arguments = (_find_bootstrap(),)
            multiprocessing.util.Finalize(None, _end_child, arguments, exitpriority=_LAST_PRIORITY)


class _AfterHandlers:
    """An argument of an `atexit` handler. Python releases it once all handlers have run."""

    def __del__(self) -> None:
        _end_interpreter()


def _end_interpreter() -> None:
    global _has_crashed
    _has_crashed = _has_crashed or _has_uncaught_exception()
    if status := _run_steps():
        # The C library calls these in reverse order after Python has finished, which os._exit
        # would prevent. Python thus still flushes the program's other files.
        _LIBC["__cxa_atexit"](_LIBC["_exit"], ctypes.c_void_p(status), None)
        _LIBC["__cxa_atexit"](_LIBC["fflush"], None, None)


def _has_uncaught_exception() -> bool:
    # Interactive shells and pytest also set last_traceback, although their process goes on.
    traceback = getattr(sys, "last_traceback", None)
    if traceback is None or hasattr(sys, "ps1"):
        return False
    return traceback.tb_frame.f_globals.get("__name__") in ("__main__", "runpy")


def _find_bootstrap() -> FrameType | None:
    """Return the frame that calls the target of this `multiprocessing.Process`."""
    code = sys.modules["multiprocessing.process"].BaseProcess._bootstrap.__code__
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame and frame.f_code is not code:
        frame = frame.f_back
    return frame


def _end_child(bootstrap: FrameType | None) -> None:
    """Handle the end of the target of a `multiprocessing.Process`."""
    global _has_crashed
    error = sys.exc_info()[1]
    if error is not None:
        _has_crashed = not isinstance(error, SystemExit) or bool(error.code)
    elif bootstrap:  # since Python 3.13, that frame has handled the exception by now
        _has_crashed = bool(bootstrap.f_locals.get("exitcode"))
    if sys.modules["multiprocessing"].get_start_method() == "spawn":
        return  # it goes on to end like any interpreter
    if status := _run_steps():
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)  # as a forked child would anyway


def _run_steps() -> int:
    """Return the exit status that the steps call for."""
    if _has_crashed:
        for step, follows_crash in list(_steps.items()):
            if follows_crash:
                with contextlib.suppress(Exception):
                    step()
        return 0
    status = 0
    for step in list(_steps):
        try:
            step()
        except KeyboardInterrupt:
            return 128 + signal.SIGINT
        except BaseException as error:  # which includes the SystemExit of a signal handler
            log.error("exiting with status 1: %s", error)
            status = 1
    return status
