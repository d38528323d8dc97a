"""A token whose grant is exactly the URL that a job opens, or the name of a file."""

import fsspec
import pytest

import kvd
from cluster import SecureCluster, s3_server
from kvd.torch import Dataset, ImageFolder, JsonLinesDataset, TokenDataset


@pytest.fixture
def bucket():
    with s3_server("-writable") as server:
        yield server


@pytest.fixture
def nodes(bucket, tmp_path):
    with SecureCluster(tmp_path, ["server"], "--shards=1", f"--store={bucket.url}") as nodes:
        nodes.start("server")
        nodes.await_node("server")
        yield nodes


def denials(nodes):
    try:
        return nodes.metric("server", 'kvd_auth_failures_total{reason="denied"}')
    except ValueError:  # the series begins with the first denial
        return 0


def test_datasets_ask_for_nothing_above_their_grant(bucket, nodes):
    for name in "a/0.jsonl", "b/0.jsonl":
        bucket.put(f"team/set/day=1/{name}", b"1\n", {})
    url = "s3://bucket/team/set/day=1"
    options = nodes.grant("job", f"{url}:read")
    index_options = nodes.grant("index", "s3://bucket/index:read")
    with (
        kvd.Client(url, **options) as data,
        kvd.Client("s3://bucket/index", **index_options) as index,
    ):
        assert len(Dataset(data)) == 2
        assert len(ImageFolder(data, all_files=True)) == 2
        assert len(TokenDataset(data, length=1, dtype="uint8", pattern="*.jsonl")) == 4
        with pytest.raises(kvd.NotFoundError, match=r"kvd\.index"):
            JsonLinesDataset(data, index=index)  # it has looked for a Spark job by then
    assert denials(nodes) == 0
    with pytest.raises(kvd.DeniedError):
        kvd.Client("s3://bucket/team/set", **options)
    assert denials(nodes) > 0


def test_a_training_split_counts_only_if_the_token_covers_it(bucket, nodes):
    for name in "train/cat/0.png", "train/dog/0.png", "val/dog/0.png":
        bucket.put(f"own/{name}", b"1", {})
        bucket.put(f"shared/{name}", b"1", {})
    options = nodes.grant("job", "s3://bucket/own/val:read")
    with kvd.Client("s3://bucket/own/val", **options) as data:
        assert ImageFolder(data).targets == [0]
    assert denials(nodes) == 0
    options = nodes.grant("all", "s3://bucket/shared:read")
    with (
        kvd.Client("s3://bucket/shared/val", **options) as data,
        pytest.raises(kvd.InvalidError, match="classes="),
    ):
        ImageFolder(data)


def test_card_above_is_read_if_the_token_covers_it(bucket, nodes, tmp_path):
    bucket.put("team/README.md", b"---\nconfigs: [en, de]\n---\n", {})
    for name in "en/0.bin", "de/0.bin":
        bucket.put(f"team/set/{name}", b"1", {})
    team = nodes.grant("team", "s3://bucket/team:read")
    with (
        kvd.Client("s3://bucket/team/set", **team) as data,
        pytest.raises(kvd.InvalidError, match="configurations"),
    ):
        TokenDataset(data, length=1, dtype="uint8")

    # Another token's grant on the dataset does not hide the card from an operator.
    nodes.kvctl("token", "create", "job", "--grant=s3://bucket/other/set:read")
    bucket.put("other/README.md", b"---\nconfigs: [en, de]\n---\n", {})
    for name in "en/0.bin", "de/0.bin":
        bucket.put(f"other/set/{name}", b"1", {})
    with (
        kvd.Client("s3://bucket/other/set", **team | {"token_file": tmp_path / "root"}) as data,
        pytest.raises(kvd.InvalidError, match="configurations"),
    ):
        TokenDataset(data, length=1, dtype="uint8")


def test_file_is_never_absent_because_of_the_grant(bucket, nodes, tmp_path):
    bucket.put("runs/model.pt", b"weights", {})
    fs = fsspec.filesystem("kvd", **nodes.grant("job", "s3://bucket/runs/model.pt:read"))
    path = "kvd://s3://bucket/runs/model.pt"
    calls = [fs.exists, fs.lexists, fs.isfile, fs.info, fs.size, fs.modified, fs.ls, fs.find]
    calls += [fs.glob, fs.du, fs.open, fs.cat, fs.cat_file]
    calls += [lambda path: list(fs.walk(path)), lambda path: fs.cat([path])]
    calls += [lambda path: fs.get(path, str(tmp_path / "copy"))]
    for call in calls:
        with pytest.raises(kvd.DeniedError, match="grant on the directory that contains it"):
            call(path)
    assert not fs.isdir(path)
    assert denials(nodes) == 0
    with pytest.raises(kvd.DeniedError):
        fs.glob("kvd://s3://bucket/runs/*.pt")


def test_granted_directory_may_be_empty(bucket, nodes):
    url = "s3://bucket/runs/7"
    path = f"kvd://{url}"
    options = nodes.grant("job", f"{url}:read,write")
    reader = fsspec.filesystem("kvd", **options)
    writer = fsspec.filesystem("kvd", writable=url, **options)
    assert not writer.exists(path)
    for fs in reader, writer:
        assert not fs.isdir(path)
        assert not fs.exists(f"{path}/last.ckpt")
        assert fs.glob(f"{path}/*") == fs.glob(f"{path}/**/done") == []
    reader.mkdir(path)
    writer.pipe(f"{path}/last.ckpt", b"1")
    assert reader.exists(path)
    assert reader.ls(path) == ["s3:/bucket/runs/7/last.ckpt"]
    assert denials(nodes) == 0
