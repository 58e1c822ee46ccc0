"""URLs that name a snapshot: `nokv:///.nokv/snapshots/NAME/...`."""

import pickle

import fsspec
import pytest

import nokv
from nokv.errors import InvalidArgument, ReadOnly, SnapshotGone

V1, V2 = "/.nokv/snapshots/url-1", "/.nokv/snapshots/url-2"


@pytest.fixture
def snapshots(fs):
    with nokv.connect_sync() as client:
        for number in "12":
            fs.pipe("/data/part/a", number.encode())
            client.snapshots.create("/data", f"url-{number}")
        fs.pipe("/data/part/a", b"live")
        yield client.snapshots
        for one in client.snapshots.list("/data"):
            client.snapshots.delete(one.name)


@pytest.mark.usefixtures("snapshots")
def test_each_url_reads_its_own_version(fs, tmp_path):
    files = {f"{V1}/part/a": b"1", f"{V2}/part/a": b"2", "/data/part/a": b"live"}
    assert fs.cat(list(files)) == files
    assert fs.glob(f"nokv://{V1}/*/a") == fs.find(V1) == [f"{V1}/part/a"]
    assert not fs.exists(f"{V1}/missing")
    for path, data in files.items():
        with fsspec.open(f"simplecache::nokv://{path}") as cached, fs.open(path) as file:
            assert cached.read() == data
            with pickle.loads(pickle.dumps(file)) as copy:
                assert copy.read() == data
    fs.get(V1, tmp_path / "got", recursive=True)
    fs.copy(V1, "/back", recursive=True)
    assert (tmp_path / "got/part/a").read_bytes() == fs.cat("/back/part/a") == b"1"
    with pytest.raises(InvalidArgument):
        fsspec.filesystem("nokv", at="url-2").cat(f"{V1}/part/a")


@pytest.mark.usefixtures("snapshots")
def test_nothing_changes_there(fs):
    path = f"{V1}/part/a"
    for method, *arguments in (
        *((one, path) for one in ("touch", "rm", "rm_file", "mkdir", "makedirs", "rmdir")),
        *(("pipe", path, b""), ("open", path, "wb"), ("put", __file__, path)),
        *(("mv", path, "/b"), ("mv", "/data/part/a", path), ("copy", "/data/part/a", path)),
    ):
        with pytest.raises(ReadOnly):
            getattr(fs, method)(*arguments)


def test_an_ended_snapshot_does_not_look_like_missing_files(fs, snapshots):
    assert fs.cat([f"{V1}/part/a", f"{V2}/part/a"])
    snapshots.delete("url-1")
    for read in fs.cat, fs.exists, fs.isdir, fs.ls, fs.find, fs.glob, fs.open:
        with pytest.raises(SnapshotGone):
            read(f"{V1}/part/a")
    snapshots.delete("url-2")
    snapshots.create("/data", "url-2")
    with pytest.raises(SnapshotGone):
        fs.cat(f"{V2}/part/a")
    assert fs.cat(f"{V2}/part/a") == b"live"
