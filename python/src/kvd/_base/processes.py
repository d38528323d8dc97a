"""Tells apart the kinds of child process whose exit status nobody looks at."""

from __future__ import annotations

import sys

from .relay import current_child as current_child
from .relay import target_name


def is_worker() -> bool:
    """Report whether this process runs the tasks of a pool, an executor or a data loader."""
    # The executors of the standard library and of joblib give their workers' function this name.
    return is_daemon() or target_name().endswith("._process_worker")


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
    return bool(child and child.daemon) and target_name() != "torch.multiprocessing.spawn._wrap"
