"""Files in a directory that are replaced by others with the same size and modification time."""

import io
import subprocess
import tarfile

import pytest

import kvd


def unpack(directory, contents):
    """Unpack a reproducible archive, whose files all have the same time."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        member = tarfile.TarInfo("file")
        member.size = len(contents)
        tar.addfile(member, io.BytesIO(contents))
    subprocess.run(["tar", "-xC", directory], input=archive.getvalue(), check=True)


@pytest.mark.parametrize("job", ["live", "writable", "revision"])
def test_new_job_reads_the_new_bytes(no_cluster, tmp_path, job):
    directory = tmp_path / "data"
    directory.mkdir()
    for contents in b"old", b"new", b"old":
        unpack(directory, contents)
        with kvd.Client(f"file://{directory}", writable=job == "writable") as client:
            reader = client.at() if job == "revision" else client
            assert reader.get("file") == contents
