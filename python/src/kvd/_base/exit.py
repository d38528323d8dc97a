"""Steps that run when the process ends, and that can make its exit status a failure.

`atexit` alone is not enough. Python ignores the exceptions of its handlers, a later handler may
still save something, and a forked child ends with `os._exit`. The steps therefore run in one of two
places, both of which come after the program's threads and handlers have finished:

- An interpreter that shuts down runs them when it releases the arguments of its `atexit` handlers.
- A child process runs them in `os._exit`, which this module wraps once the child has a step.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, NoReturn

from . import processes
from .log import log

Step = Callable[[], None]

_LIBC = ctypes.CDLL(None)
_exit_at_once = os._exit

_first_steps: dict[Step, None] = {}
_normal_steps: dict[Step, None] = {}
_bootstrap: FrameType | None = None  # the frame that calls the target of a `Process`
_is_forked = False
_is_child = False  # whether `os._exit` is wrapped for this process
_is_abrupt = False
_has_crashed = False


def _reset_after_fork() -> None:
    global _bootstrap, _is_forked, _is_child
    _normal_steps.clear()
    _bootstrap = None
    _is_forked = True
    _is_child = False


def on_exit(step: Step) -> None:
    """Call `step` once when this process or a fork of it ends, even if it has crashed.

    These steps come before those of `on_normal_exit`. Their exceptions are ignored.
    """
    _first_steps[step] = None


def on_normal_exit(step: Step) -> None:
    """Call `step` at exit unless the process has crashed. If it raises, the process fails.

    A step that is added again during the exit is called again, so it must forget the work that it
    has done.
    """
    _normal_steps[step] = None
    if sys.is_finalizing():  # the caller is the finalizer of a global, which outlives the handlers
        _end_interpreter()
    elif not _is_child and (_is_forked or processes.current_child()):
        _watch_child()


def has_crashed() -> bool:
    """Report whether the process is ending by an uncaught exception, or is a child that failed."""
    return _has_crashed


def skips_finalizers() -> bool:
    """Report whether the process is ending without finalizing its objects, as a fork does."""
    return _is_abrupt


def fail_if_any_remain(messages: dict[Any, str]) -> None:
    """Fail the process with those of `messages` that no finalizer removes during the shutdown."""
    # The attributes of sys are the last that the interpreter releases.
    vars(sys)["_kvd_after_modules"] = _AfterModules(messages)


class _AfterHandlers:
    """An argument of an `atexit` handler. Python releases it once all handlers have run."""

    def __del__(self) -> None:
        # Since Python 3.12, multiprocessing itself drops and runs the handlers in a forked child.
        # That child has not ended yet, and its threads may still be saving.
        if not (sys._getframe().f_back and (_is_forked or processes.current_child())):
            _end_interpreter()


class _AfterModules:
    """See `fail_if_any_remain`. Its finalizer can use no global, because modules are gone."""

    def __init__(self, messages: dict[Any, str]) -> None:
        self._messages = messages
        self._write = os.write
        self._calls = _calls_that_fail(1)

    def __del__(self) -> None:
        for message in self._messages.values():
            for call in self._calls:
                call()
            self._write(2, f"kvd: the process fails: {message}\n".encode(errors="replace"))


def _end_interpreter() -> None:
    global _has_crashed
    _has_crashed = _has_crashed or _has_uncaught_exception() or _has_target_failed()
    if status := _run_steps():
        for call in _calls_that_fail(status):
            call()


def _calls_that_fail(status: int) -> list[Callable[[], object]]:
    """Return the calls that replace an exit status of 0 with `status`, and keep any other.

    Python does not tell its handlers the argument of `sys.exit`, but the C library tells its own.
    It calls them in reverse order after Python has flushed the program's other files:

    1. `fflush(NULL)`.
    2. `__cxa_finalize(s)`, where s is the program's status. If s is 0, that means NULL, which runs
       all handlers of `__cxa_atexit` at once, and so `_exit(status)`. Otherwise it does nothing.
    3. `_exit(s)`.
    """
    calls: list[tuple[Any, ...]] = [("__cxa_atexit", _LIBC["_exit"], ctypes.c_void_p(status), None)]
    if hasattr(_LIBC, "on_exit"):  # musl lacks it, so there any status is replaced
        calls += [("on_exit", _LIBC[name], None, None) for name in ("_exit", "__cxa_finalize")]
    calls += [("__cxa_atexit", _LIBC["fflush"], None, None)]
    return [functools.partial(_LIBC[name], *arguments) for name, *arguments in calls]


def _has_uncaught_exception() -> bool:
    # Interactive shells and pytest also set last_traceback, although their process goes on.
    traceback = getattr(sys, "last_traceback", None)
    if traceback is None or hasattr(sys, "ps1"):
        return False
    return traceback.tb_frame.f_globals.get("__name__") in ("__main__", "runpy")


def _has_target_failed() -> bool:
    """Report whether this is a spawned `Process` that has failed. It ends by `sys.exit`."""
    return bool(_bootstrap and _bootstrap.f_locals.get("exitcode"))


def _watch_child() -> None:
    global _bootstrap, _is_child
    _is_child = True
    vars(os)["_exit"] = _end_child
    if child := processes.current_child():
        code = type(child)._bootstrap.__code__
        frame = sys._current_frames().get(threading.main_thread().ident or 0)
        while frame and frame.f_code is not code:
            frame = frame.f_back
        _bootstrap = frame


def _end_child(status: int) -> NoReturn:
    """Stand in for `os._exit`."""
    global _has_crashed, _is_abrupt
    try:
        if _is_child:
            _has_crashed = status != 0
            _is_abrupt = True
            status = _run_steps() or status
    finally:
        _exit_at_once(status)


def _run_steps() -> int:
    """Return the exit status that the steps call for."""
    first_steps = list(_first_steps)
    _first_steps.clear()
    was_stderr_working = not _has_crashed and _flush_stderr()
    status = 0
    try:
        for step in first_steps:
            with contextlib.suppress(Exception):
                step()
        while _normal_steps and not _has_crashed:
            step = next(iter(_normal_steps))
            del _normal_steps[step]
            try:
                step()
            except (Exception, SystemExit) as error:  # a signal's handler may call sys.exit
                log.error("the process fails: %s", str(error) or repr(error))
                status = 1
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    except SystemExit:
        status = 1
    if was_stderr_working and not _flush_stderr():
        sys.stderr = None  # or Python would exit with 120 because it cannot write our messages
    return status


def _flush_stderr() -> bool:
    try:
        sys.stderr.flush()
    except Exception:
        return False
    return True


os.register_at_fork(after_in_child=_reset_after_fork)
atexit.register(id, _AfterHandlers())
