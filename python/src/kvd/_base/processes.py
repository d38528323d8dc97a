"""Tells apart the kinds of child process whose exit status nobody looks at."""

from __future__ import annotations

import multiprocessing
import sys
from typing import Any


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


def is_daemon() -> bool:
    """Report whether the parent may end this process by SIGTERM."""
    # torch.multiprocessing.spawn waits for its ranks and checks them, even with daemon=True.
    child = current_child()
    return bool(child and child.daemon) and _target_name() != "torch.multiprocessing.spawn._wrap"


def _target_name() -> str:
    target = getattr(current_child(), "_target", None)
    return f"{getattr(target, '__module__', '')}.{getattr(target, '__name__', '')}"
