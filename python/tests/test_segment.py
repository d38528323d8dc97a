"""The layout of the shared memory that the agent fills."""

import mmap

import pytest

from kvd._agent.segment import Segment


@pytest.mark.parametrize(("page", "huge_page"), [(16 << 10, 32 << 20), (64 << 10, 512 << 20)])
def test_begins_at_a_huge_page(monkeypatch, page, huge_page):
    monkeypatch.setattr(mmap, "PAGESIZE", page)
    # Sizes that differ keep neighboring mappings from being aligned by chance.
    segments = [Segment(huge_page + extra * page) for extra in range(3)]
    assert [segment.address % huge_page for segment in segments] == [0, 0, 0]
    for segment in segments:
        segment.close()
