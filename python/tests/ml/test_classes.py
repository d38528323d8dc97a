"""A class has the same number in all splits of an image folder."""

import io
import itertools
import random

import pytest

import kvd
from kvd.torch import ImageFolder
from ranks import SEED

TRAINING = ["ant", "cat", "dog"]


@pytest.fixture
def url(origin, key):
    return f"file://{origin}/{key}"


def files_of(directory, classes):
    return {f"{directory}/{name}/0.png": name.encode() for name in classes}


def labels(dataset):
    dataset.loader = io.BytesIO.read
    assert dataset.targets == [target for _, target in dataset]
    return {data.decode(): target for data, target in dataset}


@pytest.mark.parametrize(
    ("training", "other"),
    [
        ("train", "val"),
        ("Training", "Testing"),
        ("train", "unseen"),
        ("train2017", "val2017"),
        ("train/images", "test/images"),
        ("seg_train/seg_train", "seg_test/seg_test"),
    ],
)
def test_another_number_than_in_training_is_refused(s3_url, write, training, other):
    write(files_of(training, TRAINING) | files_of(other, ["ant", "dog"]))
    train = ImageFolder(s3_url, training)
    for where in (s3_url, other), (f"{s3_url}/{other}",):
        with pytest.raises(kvd.InvalidError, match=r"'dog' has the number 1 .* but 2 .*classes="):
            ImageFolder(*where)
        dataset = ImageFolder(*where, classes=train.classes)
        assert (dataset.classes, labels(dataset)) == (TRAINING, {"ant": 0, "dog": 2})


def test_only_shared_classes_count_and_the_advice_works(url, write):
    rng = random.Random(SEED)
    names = [f"n{number:02}" for number in range(30)]
    for case, size in enumerate([3, 4, 5, 30] * 4):
        training, own = (sorted(rng.sample(names[:size], size - rng.randint(0, 2))) for _ in "ab")
        write(files_of(f"{case}/train", [*training, ".git"]) | files_of(f"{case}/val", own))
        train = ImageFolder(url, f"{case}/train")
        shared = set(training).intersection(own)
        try:
            dataset = ImageFolder(url, f"{case}/val")
        except kvd.InvalidError as error:
            assert any(own.index(name) != training.index(name) for name in shared)
            advice = str(error).partition("classes=")[2].partition(", where")[0]
            dataset = ImageFolder(url, f"{case}/val", classes=eval(advice, {"train": train}))
        numbers = labels(dataset)
        assert all(numbers[name] == train.class_to_idx[name] for name in shared), f"KVD_SEED={SEED}"


def test_the_training_split_of_the_same_name_counts(url, write):
    write(files_of("train2014", TRAINING))
    for directory in "train2017", "val2017":
        write(files_of(directory, ["ant", "dog"]))
    assert ImageFolder(url, "val2017").targets == ImageFolder(url, "train2017").targets == [0, 1]


def test_a_chosen_revision_is_compared_only_with_itself(url, write):
    write(files_of("train", TRAINING) | files_of("val", ["ant", "dog"]))
    with kvd.Client(url) as client:
        whole, part = client.at().revision, client.at(prefix="val/").revision
    assert ImageFolder(url, "val", revision=part).targets == [0, 1]
    assert ImageFolder(f"{url}/val", revision=ImageFolder(f"{url}/val", classes=TRAINING).revision)
    write({"train/cat/0.png": None})
    with pytest.raises(kvd.InvalidError, match="'dog' has the number"):
        ImageFolder(url, "val", revision=whole)


def test_splits_of_a_namespace_without_an_origin(client, key):
    client.put_many(files_of(f"{key}/train", TRAINING) | files_of(f"{key}/val", ["dog"]))
    with pytest.raises(kvd.InvalidError, match="'dog' has the number"):
        ImageFolder(client, f"{key}/val")


def test_chosen_classes(url, write):
    write(files_of("train", TRAINING))
    for order in itertools.permutations(TRAINING):
        assert labels(ImageFolder(url, "train", classes=order)) == dict(
            zip(order, range(3), strict=True)
        )
    for classes, reason in (
        (["ant", "cat"], r"lacks the directories \['dog'\]"),
        (TRAINING * 2, "twice"),
    ):
        with pytest.raises(kvd.InvalidError, match=reason):
            ImageFolder(url, "train", classes=classes)
