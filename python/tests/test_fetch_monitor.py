from types import SimpleNamespace

from kvd._datasets import windows

CACHE_BYTES = 1 << 20


def wasteful_part(name):
    """Return the monitor of a dataset that exceeds the cache, and fetches a chunk for one byte."""
    stats = SimpleNamespace(chunks={"origin": 1}, loaders=[SimpleNamespace(samples=1)])
    client = SimpleNamespace(stats=lambda: stats)
    return windows.FetchMonitor(SimpleNamespace(digest=name, size=2 * CACHE_BYTES, client=client))


def read_alternately(*parts):
    for index in reversed(range(windows._FIRST_CHECK)):
        for part in parts:
            part.observe(index, [("key", b"x")], window=None)


def test_a_part_that_is_read_late_does_not_repeat_the_warning(monkeypatch, caplog):
    monkeypatch.setattr(windows, "cache_capacity", lambda _: CACHE_BYTES)
    early = wasteful_part("early")
    read_alternately(early)
    read_alternately(early, wasteful_part("late"))
    assert caplog.text.count("window=") == 1
