"""Zstandard, for the rows of copies and for .zst files. Import it only when it is needed."""

from __future__ import annotations

import io
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, BinaryIO

import zstandard

from ..._pickles import rename_parts

if TYPE_CHECKING:
    from typing_extensions import Buffer

_MAX_WINDOW = 1 << 31  # of zstd --long=31
_READ_SIZE = 16 << 10  # small, because nothing else bounds the output of one read


class _Contexts(threading.local):
    """A context is slow to create, and is not safe for concurrent use."""

    def __init__(self) -> None:
        self.compressor = zstandard.ZstdCompressor(write_checksum=True)
        self.decompressor = zstandard.ZstdDecompressor()


_contexts = _Contexts()


def compress(row: bytes) -> bytes:
    """Return one frame with a checksum."""
    frame: bytes = _contexts.compressor.compress(row)
    return frame


def decompress(frame: memoryview) -> bytes:
    """Return the contents of exactly one frame, or raise `ValueError`."""
    try:
        row: bytes = _contexts.decompressor.decompress(frame, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None
    return row


class Reader(io.RawIOBase):
    """The contents of a .zst file. Reads raise `ValueError` if it is damaged or truncated.

    The library's own reader takes the end of a truncated file for the end of the data.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._parts = filter(None, _decompress_frames(file))
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        if not self._unread:
            self._unread = memoryview(next(self._parts, b""))
        target = memoryview(buffer)[: len(self._unread)]
        target[:] = self._unread[: len(target)]
        self._unread = self._unread[len(target) :]
        return len(target)


def _decompress_frames(file: BinaryIO) -> Iterator[bytes]:
    decompressor = zstandard.ZstdDecompressor(max_window_size=_MAX_WINDOW)
    frame = decompressor.decompressobj()
    while data := frame.unused_data or file.read(_READ_SIZE):
        if frame.eof:
            frame = decompressor.decompressobj()
        try:
            yield frame.decompress(data)
        except zstandard.ZstdError as error:
            raise ValueError(str(error)) from None
    if not frame.eof:
        raise ValueError("the file is truncated")


rename_parts()
