import itertools
import os
import random
from collections import Counter

import numpy as np

from kvd._datasets.permutation import Permutation, Spans, Windows

SEED = int(os.environ.get("KVD_SEED", "1"))


def test_each_number_appears_once():
    for size in [*range(1, 70), 1023, 1024, 1025, 100_003]:
        order = Permutation(size, f"{SEED}")(np.arange(size))
        assert np.array_equal(np.sort(order), np.arange(size)), size


def test_the_order_never_changes():
    """A checkpoint holds only a position, so it must mean the same in every version of kvd."""
    assert Permutation(10**9, "1/0")(np.array([0, 1, 10**9 - 1])).tolist() == [
        243125745,
        900805464,
        640153210,
    ]
    spans = Spans(np.arange(0, 1000, 10), np.full(100, 10), np.full(100, 10.0))
    assert Windows(spans, 300, "1/0")(np.array([0, 500, 999])).tolist() == [803, 234, 987]


def test_neighbors_are_independent():
    """Consecutive positions fall into every pair of sixteenths of the range equally often."""
    size, count = 10**9 + 7, 100_000
    order = Permutation(size, "fixed")(np.arange(count + 1))
    for parts in order * 16 // size, order % 16:
        cells = np.bincount(parts[:-1] * 16 + parts[1:], minlength=256)
        expected = count / 256
        assert ((cells - expected) ** 2 / expected).sum() < 350  # chi-squared; the mean is 255


def test_all_orders_of_a_few_samples_occur():
    orders = Counter(tuple(Permutation(3, str(key))(np.arange(3))) for key in range(120))
    assert len(orders) == 6
    assert min(orders.values()) >= 8


def test_windows_hold_whole_spans_and_about_their_size():
    for case in range(30):
        rng, note = random.Random(f"{SEED}/{case}"), f"KVD_SEED={SEED}, case {case}"
        counts = np.array([rng.randint(1, 40) for _ in range(rng.randint(1, 50))])
        spans = Spans(counts.cumsum() - counts, counts, counts * 10.0)
        size = rng.choice([1, 1000, 3000, 10**6])
        windows = Windows(spans, size, note)
        order = windows(np.arange(counts.sum()))
        assert sorted(order) == list(range(counts.sum())), note
        for number, (start, end) in enumerate(itertools.pairwise(windows.starts)):
            firsts, lengths, sizes = windows.spans(number, 1)
            samples = np.concatenate(list(map(np.arange, firsts, firsts + lengths)))
            assert sorted(order[start:end]) == sorted(samples), note
            assert sizes.sum() <= size + spans.sizes.max(), note
        some = np.array(rng.choices(range(len(order)), k=10))
        assert np.array_equal(windows(some), order[some]), note
