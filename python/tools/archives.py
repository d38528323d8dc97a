"""Makes files of samples for the tests."""

import io
import tarfile


def tar_of(members, format=tarfile.PAX_FORMAT, **options):
    """Return an archive of pairs of a name or `TarInfo`, and contents or None."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=format, **options) as archive:
        for name, data in members:
            info = tarfile.TarInfo(name) if isinstance(name, str) else name
            if data is not None:
                info.size = len(data)
            archive.addfile(info, None if data is None else io.BytesIO(data))
    return file.getvalue()


def numbered_tar(numbers, size=100):
    """Return an archive whose samples have their number in "cls", and `size` bytes in "bin"."""
    members = []
    for number in numbers:
        members.append((f"{number:06}.bin", bytes([number % 251]) * size))
        members.append((f"{number:06}.cls", b"%d" % number))
    return tar_of(members)
