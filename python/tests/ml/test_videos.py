"""PyAV describes some damaged videos with the errors of system calls."""

import contextlib
import errno
import io

import av
import numpy as np
import pytest

import kvd
from kvd.torch import DataLoader, Dataset


def encode(container_format):
    file = io.BytesIO()
    with av.open(file, "w", container_format) as container:
        stream = container.add_stream("mpeg4", rate=25, width=32, height=32)
        for pixels in np.random.default_rng(1).integers(256, size=(3, 32, 32, 3), dtype=np.uint8):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        container.mux(stream.encode())
    return file.getvalue()


def count_frames(file):
    with av.open(file) as container:
        return len(list(container.decode(video=0)))


def test_a_truncated_video_is_named_and_skipped(client, key):
    by_errno = {}
    for video in map(encode, ["matroska", "asf"]):
        for size in range(1, min(len(video), 700)):
            with contextlib.suppress(av.FFmpegError, IndexError):
                try:
                    count_frames(io.BytesIO(video[:size]))
                except OSError as error:
                    by_errno[error.errno] = video[:size]
    assert {errno.EPERM, errno.EIO} <= by_errno.keys()

    for truncated in by_errno.values():
        client.put_many({f"{key}/cut": truncated, f"{key}/whole": encode("matroska")})
        dataset = Dataset(client, key, lambda _, data: count_frames(io.BytesIO(data)))
        with pytest.raises(kvd.BadSampleError, match=f"{key}/cut"):
            list(DataLoader(dataset))
        assert list(DataLoader(dataset, max_bad_samples=1)) == [3, 3]


def test_a_video_that_cannot_be_read_is_not_skipped(client, key, data, tmp_path):
    class Failing:
        def read(self, size):
            raise OSError(errno.EIO, "a read through the mount")

    for file in str(tmp_path / "missing.mkv"), Failing():
        dataset = Dataset(client, key, lambda *_, file=file: count_frames(file))
        with pytest.raises(OSError):
            list(DataLoader(dataset, max_bad_samples=9))
