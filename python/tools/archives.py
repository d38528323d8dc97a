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


def labeled_images(numbers):
    """Yield the members of samples whose class tells which rows of the image are bright."""
    import numpy as np  # the tests that run without PyTorch have no image libraries
    from PIL import Image

    for number in numbers:
        pixels = np.random.default_rng(number).integers(128, size=(8, 8), dtype=np.uint8)
        pixels[number % 2 :: 2] += 127
        Image.fromarray(pixels).save(file := io.BytesIO(), "png")
        yield f"{number}.png", file.getvalue()
        yield f"{number}.cls", b"%d" % (number % 2)
