"""Results of `compute` that would be stored under the wrong keys."""

import numpy as np
import pytest

import kvd


class Table:
    """Like a DataFrame, it has a length, and iterating gives the names of its columns."""

    def __len__(self):
        return 2

    def __iter__(self):
        return iter(["label", "score"])


def sorting_generator(keys):
    keys.sort()
    for key in keys:
        yield key.encode()


@pytest.mark.parametrize(
    ("compute", "error"),
    [
        (sorting_generator, kvd.InvalidError),
        (lambda keys: (np.ones((2, 8)), np.ones((2, 3))), kvd.InvalidError),
        (lambda keys: (np.ones((2, 8)), np.ones((2, 8), bool)), kvd.InvalidError),
        (lambda keys: {key.encode() for key in keys}, TypeError),
        (lambda keys: Table(), TypeError),
        (lambda keys: bytearray(2), TypeError),
    ],
    ids=["sorting generator", "two shapes", "two types", "set", "table", "bytearray"],
)
def test_nothing_is_stored(client, key, compute, error):
    with pytest.raises(error):
        client.get_or_compute([f"{key}/b", f"{key}/a"], compute)
    assert list(client.list(key)) == []


@pytest.mark.parametrize(
    "values",
    [
        tuple(np.arange(12).reshape(2, 2, 3)),
        (np.ones((2, 8)), np.ones((3, 8))),
        [np.ones((2, 8)), np.ones((2, 3))],
    ],
    ids=["rows of one array", "sequences of two lengths", "list"],
)
def test_one_value_for_each_key(client, key, values):
    results = client.get_or_compute([f"{key}/a", f"{key}/b"], lambda keys: values)
    assert [result.tolist() for result in results] == [value.tolist() for value in values]
