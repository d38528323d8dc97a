"""Writes the items of a save into its data files."""

from __future__ import annotations

import contextlib
import io
import threading
from collections.abc import Iterator, Sequence

import torch
from torch.distributed.checkpoint.planner import SavePlanner, WriteItem

from .._agent import devices
from .._agent.files import Writer
from .._agent.outbound import Packer
from .._agent.segment import aligned
from .._base.tensor_bytes import check_readable, is_plain
from .._errors import InvalidError
from . import stage
from .archive import frame_for


class ItemWriter:
    """Writes the items of a plan. Several threads may each write a file."""

    def __init__(self, planner: SavePlanner, leases: list[stage.Lease]) -> None:
        self._planner = planner
        self._leases = leases
        self._lock = threading.Lock()  # planners do not expect threads
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True

    def write(self, file: Writer, items: Sequence[WriteItem]) -> list[range]:
        """Write some items, and return where each is in the file."""
        with contextlib.closing(_Row(file)) as row:
            spans = [self._add(row, data) for data in self._resolve(items)]
            row.flush()
        return spans

    def _resolve(self, items: Sequence[WriteItem]) -> Iterator[torch.Tensor | io.BytesIO]:
        for item in items:
            if self._is_stopped:
                raise InvalidError("another file of the checkpoint has failed")
            with self._lock:
                data = self._planner.resolve_data(item)
            yield data

    def _add(self, row: _Row, data: torch.Tensor | io.BytesIO) -> range:
        if isinstance(data, io.BytesIO):
            return row.add_bytes(data.getbuffer())
        if not data.is_cpu:
            devices.find(data.device).synchronize()  # this thread lacks the caller's stream
        if not is_plain(data) or not data.numel():
            archive = io.BytesIO()
            torch.save(data.detach().cpu().clone(), archive)
            return row.add_bytes(archive.getbuffer())
        for lease in self._leases:
            if staged := _find_archive(lease, data):
                return row.add_staged(lease, staged)
        check_readable("a tensor of the state", data)
        return row.add_tensor(data)


def _find_archive(lease: stage.Lease, tensor: torch.Tensor) -> range | None:
    """Return where the stage has a tensor's archive. A planner may have made another view of it."""
    staged = lease.archives.get(tensor.data_ptr()) if tensor.is_cpu else None
    if not staged or not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
        return None
    head = frame_for(tuple(tensor.shape), tensor.dtype).head
    return staged if lease.staging.memory[staged.start :][: len(head)] == head else None


class _Row:
    """Appends items to a file, in few large writes. Each method returns where its item is.

    At any time, the unwritten end of the file is either in a slot of the ring, or in the stage.
    """

    def __init__(self, file: Writer) -> None:
        self._file = file
        self._size = 0
        self._packer: Packer | None = None
        self._run: tuple[stage.Lease, int, int] | None = None  # the unwritten bytes of a stage
        self._staged: dict[tuple[stage.Lease, range], range] = {}

    def add_bytes(self, data: memoryview) -> range:
        self._write_run()
        (self._packer.add_bytes if self._packer else self._file.write)(data)
        return self._advance(len(data), len(data))

    def add_tensor(self, tensor: torch.Tensor) -> range:
        self._write_run()
        if not self._packer:
            self._packer = Packer(self._file.write)
        head, tail = frame_for(tuple(tensor.shape), tensor.dtype)
        padding = self._packer.align()
        self._advance(0, padding)
        self._packer.add_bytes(head)
        self._packer.add_tensor(tensor)
        self._packer.add_bytes(tail)
        size = len(head) + tensor.nbytes + len(tail)
        return self._advance(size, size)

    def add_staged(self, lease: stage.Lease, archive: range) -> range:
        if known := self._staged.get((lease, archive)):  # as for tied weights
            return known
        if self._packer:
            self._packer.flush()
        start = archive.start
        if self._run and self._run[0] is lease and self._run[2] == archive.start:
            start = self._run[1]
        else:
            self._write_run()
        self._run = lease, start, archive.start + aligned(len(archive))
        span = self._staged[lease, archive] = self._advance(len(archive), aligned(len(archive)))
        return span

    def flush(self) -> None:
        self._write_run()
        if self._packer:
            self._packer.flush()

    def close(self) -> None:
        if self._packer:
            self._packer.close()

    def _write_run(self) -> None:
        if self._run:
            lease, start, stop = self._run
            self._run = None
            self._file.write(lease.staging.memory[start:stop])

    def _advance(self, size: int, size_with_padding: int) -> range:
        span = range(self._size, self._size + size)
        self._size += size_with_padding
        return span
