"""Samples in tar files, grouped as the WebDataset library groups them.

Names are those that the module tarfile reports. That module is not used, because it takes longer
to parse a sample's headers than kvd takes to read the sample, and because it treats a damaged
header as the end of the archive.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator
from typing import Any, BinaryIO

_BLOCK = 512
_HEADER = struct.Struct("100s24x12s20xB188xB166x")  # name, size, type and first byte of the prefix
_PREFIX = slice(345, 500)
_CHECKSUM = slice(148, 156)
_END = bytes(_BLOCK)
_READ_SIZE = 16 << 20
_MAX_PADDING = 4 << 20  # tar pads an archive to a whole record, of 10 KiB by default

_REGULAR = b"0\x007"
_LINKS = b"12"
_WITHOUT_DATA = b"123456"  # links, devices, directories and pipes, whatever their size field says
_PAX, _GLOBAL_PAX, _LONG_NAME, _SPARSE = b"xX", ord("g"), ord("L"), ord("S")

_REPACK = (
    "extract the archive, and repack it with "
    "tar --create --sort=name --dereference --hard-dereference"
)

_RELEVANT_PAX = re.compile(rb" (?:path=|size=|GNU\.sparse\.)")
_METADATA = re.compile(r"__[^/]*__(?:$|/)")
# macOS adds a member with the attributes of each file. WebDataset would take those for samples.
_MACOS_METADATA = re.compile(r"(?:^|/)\.(?:_[^/]*|DS_Store)$")
_BASE_AND_EXTENSION = re.compile(r"((?:.*/)?[^.]+)\.([^/]*)$")

# The headers that tar programs and libraries write for a regular file with a short name.
_PLAIN_MEMBER = re.compile(
    rb"""
    (?:
        .{124} 0{8}(?!000)[0-7]{3}\0 .{20} x .{355}  # an extended header with one block of data,
        (?=[0-9.=\ \nacmtime]+\0) .{512}             # which holds only times,
    |)                                               # or none
    (?!__)                                           # not metadata
    (?=((?:[^\0\n]*/|)[^\0./]+) \. ([^\0/]*) \0)     # the base name and the extension,
    .{99}\0                                          # which end within their field
    .{24} ([0-7]{11})\0                              # the size
    .{20} 0                                          # the type of a regular file
    .{188} \0 .{166}                                 # no prefix
    """,
    re.DOTALL | re.VERBOSE,
)


def scan(file: BinaryIO, size: int) -> Iterator[int]:
    """Check all headers, and yield the offset of each sample, or raise `ValueError`.

    A sample begins where the previous one ends, so it includes the members that are skipped.
    """
    current = None
    extensions: set[str] = set()
    previous_end = 0
    # A name may return for another whole sample. If it returns with a new extension, it continues
    # a sample that a reader would get in parts.
    earlier: dict[str, set[str]] = {}
    for base, extension, start, end in _members(_FileSlices(file), size, is_archive=True):
        if base != current:
            if base in earlier and extension not in earlier[base]:
                raise ValueError(f"the members of the sample {base!r} are not adjacent; {_REPACK}")
            current = base
            extensions = {"__key__", "__url__"}
            earlier[base] = extensions
            yield previous_end
        if extension in extensions:
            raise ValueError(
                f"the sample {base!r} has two members with the extension {extension!r}"
            )
        if extension == "__bad__" and end > start:
            raise ValueError(f"the sample {base!r} is marked as bad for WebDataset; remove it")
        extensions.add(extension)
        previous_end = end + -end % _BLOCK


def decode(data: memoryview, url: str, views: bool) -> dict[str, Any]:
    """Return the one sample that `data` holds, or raise `ValueError`.

    Interpreting each header would take a quarter of the time of a cached epoch. This function only
    recognizes a sample of plain members, and leaves all else, including errors, to `_interpret`.
    """
    sample: dict[str, Any] = {"__key__": None, "__url__": url}
    key = None
    offset = 0
    length = len(data)
    while header := _PLAIN_MEMBER.match(data, offset):
        base, suffix, size = header.groups()
        key = key or base
        extension = suffix.decode("utf-8", "surrogateescape").lower()
        if base != key or extension in sample:
            break
        start = header.end()
        end = start + int(size, 8)
        sample[extension] = data[start:end] if views else data[start:end].tobytes()
        offset = end + -end % _BLOCK
        if offset == length:
            sample["__key__"] = key.decode("utf-8", "surrogateescape")
            return sample
    return _interpret(data, url, views)


def _interpret(data: memoryview, url: str, views: bool) -> dict[str, Any]:
    """Like `decode`, for any headers."""
    sample: dict[str, Any] = {}
    for base, extension, start, end in _members(data, len(data), is_archive=False):
        if not sample:
            sample = {"__key__": base, "__url__": url}
        elif base != sample["__key__"] or extension in sample:
            raise ValueError("found more than one sample")
        sample[extension] = data[start:end] if views else data[start:end].tobytes()
    if not sample:
        raise ValueError("found no sample")
    return sample


def _members(
    data: memoryview | _FileSlices, length: int, is_archive: bool
) -> Iterator[tuple[str, str, int, int]]:
    """Yield the base name, extension, start and end of each member that belongs to a sample.

    Unless `is_archive`, the data is a part of an archive whose checksums have been verified.
    """
    offset = 0
    overrides: dict[bytes, bytes] = {}  # from the extended headers of the next member
    while offset + _BLOCK <= length:
        header = data[offset : offset + _BLOCK]
        name, size_field, kind, has_prefix = _HEADER.unpack(header)
        if not size_field[0] and header == _END:
            _check_padding(data, offset, length)
            return
        try:
            if is_archive:
                _verify(bytes(header))
            size = _number(size_field)
            if overrides and kind in _REGULAR:
                size = int(overrides.get(b"size", size))
            if size < 0:
                raise ValueError("the size is negative")
        except ValueError:
            raise ValueError(f"the tar header at byte {offset} is damaged") from None
        start = offset + _BLOCK
        end = start if kind in _WITHOUT_DATA else start + size
        offset = end + -end % _BLOCK
        if offset > length:
            break

        if kind in _REGULAR or kind in _LINKS:
            path = name.partition(b"\0")[0]
            if has_prefix:
                path = bytes(header[_PREFIX]).partition(b"\0")[0] + b"/" + path
            if overrides:
                path = overrides.get(b"path", path)
                overrides = {}
            text = path.decode("utf-8", "surrogateescape")
            parts = _BASE_AND_EXTENSION.match(text)
            if parts and not _METADATA.match(text) and not _MACOS_METADATA.search(text):
                if kind in _LINKS:
                    raise ValueError(f"the member {text!r} is a link and has no data; {_REPACK}")
                yield parts[1], parts[2].lower(), start, end
        elif kind in _PAX:
            if _RELEVANT_PAX.search(data[start:end]):  # most hold only times
                overrides = _pax_records(bytes(data[start:end]), start) | overrides
        elif kind == _LONG_NAME:
            overrides.setdefault(b"path", bytes(data[start:end]).partition(b"\0")[0])
        elif kind == _SPARSE or (kind == _GLOBAL_PAX and _RELEVANT_PAX.search(data[start:end])):
            raise _unsupported(start)
        elif kind not in b"Kg":  # a long link name or a global header precedes the member
            overrides = {}
    if is_archive or offset != length:
        raise ValueError("the archive is truncated")


def _number(field: bytes) -> int:
    if field[0] == 0x80:  # GNU tar's encoding of large numbers
        return int.from_bytes(field[1:], "big")
    return int(field.partition(b"\0")[0].strip() or b"0", 8)


def _verify(header: bytes) -> None:
    stored = _number(header[_CHECKSUM])
    blanked = header[: _CHECKSUM.start] + b" " * 8 + header[_CHECKSUM.stop :]
    if stored != sum(blanked) and stored != sum(memoryview(blanked).cast("b")):  # as in old tars
        raise ValueError("the checksum is wrong")


def _pax_records(data: bytes, offset: int) -> dict[bytes, bytes]:
    """Parse records of the form "LENGTH KEY=VALUE\\n"."""
    records = {}
    while data:
        digits = data.partition(b" ")[0]
        length = int(digits) if digits.isdigit() else 0
        if not len(digits) < length <= len(data) or data[length - 1] != ord("\n"):
            raise ValueError(f"the extended header at byte {offset} is damaged")
        key, _, value = data[len(digits) + 1 : length - 1].partition(b"=")
        if key.startswith(b"GNU.sparse."):
            raise _unsupported(offset)
        records[key] = value.rstrip(b"/")
        data = data[length:]
    return records


def _unsupported(offset: int) -> ValueError:
    return ValueError(
        f"the member at byte {offset} is sparse, or sets the names or sizes of all others; "
        "create the archive again with tar's default options"
    )


def _check_padding(data: memoryview | _FileSlices, end: int, length: int) -> None:
    """Refuse more than padding after the end marker, where samples would silently be missing."""
    if bytes(data[end : end + _MAX_PADDING]).strip(b"\0"):
        raise ValueError(
            f"the archive ends at byte {end}, but data follows; "
            "a header is damaged, or archives were concatenated"
        )
    if length - end > _MAX_PADDING:
        raise ValueError(
            f"the archive ends at byte {end} of {length}, and zeros follow; "
            "it is damaged, or was not copied completely"
        )


class _FileSlices:
    """Serves ascending slices of a file from large reads, which the nodes fetch in parallel."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._start = 0
        self._data = b""

    def __getitem__(self, part: slice) -> bytes:
        if part.start < self._start or part.stop > self._start + len(self._data):
            self._start = self._file.seek(part.start)
            self._data = self._file.read(max(part.stop - part.start, _READ_SIZE))
        return self._data[part.start - self._start : part.stop - self._start]
