"""Passes the bytes of a file that is being written to the agent.

The agent takes a large write straight from the caller's memory if that is in a segment. Any other
write is copied to a shared buffer with room for two blocks, so that this process can fill one while
the agent takes the other.
"""

from __future__ import annotations

from . import segment
from .buffer import SharedBuffer
from .connection import Connection, Op, Pool, Scope

_MIN_FROM_SEGMENT = 256 << 10  # copying less is faster than waiting for the agent
_SMALL_BLOCK = 1 << 20
# After each copy and each system call, a thread may wait for 5 ms to get the interpreter's lock
# back. A file that gets large writes therefore has large blocks.
_LARGE_BLOCK = 8 << 20


def find_segment(view: memoryview) -> tuple[segment.Segment, int] | None:
    """Return the segment from which the agent should take some bytes, and their offset in it."""
    return segment.find(view) if len(view) >= _MIN_FROM_SEGMENT else None


class Sender:
    """Appends to the value that a connection is writing. After an error, close the connection."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._buffer: SharedBuffer | None = None
        self._slot = 0
        self._block_size = 0
        self._start = 0  # of the block that is being filled, in the shared buffer
        self._pending = 0  # bytes in that block

    def write(self, connection: Connection, view: memoryview) -> None:
        """Append some bytes. Nothing reads their memory once this call has ended."""
        if found := find_segment(view):
            source, start = found
            self.flush(connection)
            args = {"handle": source.handle, "start": start, "size": len(view)}
            connection.fill(source.share(self._pool), Op.WRITE, (), args, Scope())
        elif view:
            self._copy(connection, view)

    def flush(self, connection: Connection) -> None:
        """Wait until the agent has taken all bytes so far, and raise its error."""
        self._send_pending(connection)
        _await_block(connection)

    def close(self) -> None:
        """Give up the shared buffer."""
        self._buffer = None

    def _copy(self, connection: Connection, view: memoryview) -> None:
        block_size = _LARGE_BLOCK if len(view) >= _LARGE_BLOCK else _SMALL_BLOCK
        if not self._buffer or self._block_size < block_size:
            self.flush(connection)
            self._slot, self._buffer = connection.buffer(2 * block_size)
            self._block_size = block_size
            self._start = 0
        while view:
            size = min(len(view), self._block_size - self._pending)
            self._buffer.write_at(self._start + self._pending, view[:size])
            self._pending += size
            view = view[size:]
            if self._pending == self._block_size:
                self._send_pending(connection)

    def _send_pending(self, connection: Connection) -> None:
        """Pass the current block to the agent, and switch to the other one."""
        if self._pending:
            _await_block(connection)
            args = {"start": self._start, "size": self._pending}
            connection.send(Op.WRITE, args=args, slot=self._slot)
            self._start = self._block_size - self._start
            self._pending = 0


def _await_block(connection: Connection) -> None:
    """Wait until the agent has taken the block that was sent last, and raise its error."""
    if not connection.ready:
        connection.receive()
