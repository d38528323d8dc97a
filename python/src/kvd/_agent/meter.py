"""Measures where a dataset spends its time. internal/frontend/agent/meter.go reads the results.

The clocks are in shared memory, so the agent also sees a read that is still blocked. Only the
training loop's waiting shows whether a job is held up, and the workers' waiting shows why.
"""

from __future__ import annotations

import os
import sys
import threading
import time

from .connection import Connection, Op, Pool

IDLE = -1
WAIT, TRANSFORM, _SAMPLES = range(3)  # indices of the meter's words
_SIZE = 4096


class Meter:
    """One thread's clocks, in memory that the agent samples.

    Shared memory adds no round trip to a batch, and lets the agent see a phase that has not ended,
    such as a read that is blocked. A stopped clock holds its total in nanoseconds. A running clock
    holds that total minus the time at which it was started, which is negative. Each change is thus
    a single store, and the agent needs no lock.

    In a meter with `loop`, WAIT is the training loop's wait for a batch, whatever the cause.
    """

    def __init__(self, connection: Connection, rank: int, loop: bool) -> None:
        slot, buffer = connection.buffer(_SIZE)
        buffer.memory[:_SIZE] = bytes(_SIZE)  # it may hold the values of an earlier read
        names = {
            "job": _job_name(),
            "rank": rank,
            "thread": threading.get_native_id(),
            "loop": loop,
        }
        connection.call(Op.METER, args=names, slot=slot)
        self._connection = connection  # the agent samples the meter until it is closed
        self._words = memoryview(buffer.memory).cast("q")
        self._phase = IDLE
        self._rank = rank

    @staticmethod
    def of_thread(pool: Pool, rank: int, loop: bool = False) -> Meter:
        """Return the calling thread's meter, which is new after a fork or an agent restart."""
        name = "loop_meter" if loop else "meter"
        meter: Meter | None = getattr(pool.local, name, None)
        if meter is None or meter._rank != rank or not pool.is_current(meter._connection):
            _, meter = pool.begin(Meter, rank, loop)
            setattr(pool.local, name, meter)
        return meter

    def enter(self, phase: int) -> int:
        """Charge the time from now on to `phase`, and return the previous phase."""
        now = time.monotonic_ns()
        previous = self._phase
        self._phase = phase
        if previous != IDLE and self._words[previous] < 0:
            self._words[previous] += now
        if phase != IDLE and self._words[phase] >= 0:
            self._words[phase] -= now
        return previous

    def count(self, samples: int) -> None:
        self._words[_SAMPLES] += samples


def _job_name() -> str:
    """Return a name that the ranks of a job share."""
    if name := os.getenv("KVD_JOB"):
        return name
    script = os.path.basename(sys.argv[0]) or "python"
    slurm_job = os.getenv("SLURM_JOB_ID")
    return f"{script}-{slurm_job}" if slurm_job else script
