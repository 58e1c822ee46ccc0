"""The commands that read the history, on a node with two shards."""

import asyncio
import json
import shlex

import pytest

from nokv import connect, connect_sync
from nokv.cli.main import main
from nokv.client.restoring import losses
from nokv.client.versions import moments, removals
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.more


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster.start(1, history=True) as running:
        yield running


@pytest.fixture
def root(cluster):
    with connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
        yield fs


@pytest.fixture
def run(cluster, capfd, monkeypatch):
    monkeypatch.setenv("NOKV_CLUSTER", cluster.addresses)

    def command(*words, code=0):
        capfd.readouterr()
        assert main(list(words)) == code
        return capfd.readouterr().out

    return command


def record(cluster):
    async def work():
        async with connect(cluster.addresses, token=cluster.folder.token) as fs:
            await moments.record_now(fs.core)

    asyncio.run(work())


@pytest.mark.parametrize("who", ["root", "token", "placed"])
def test_the_suggested_command_brings_files_back(cluster, root, run, monkeypatch, who):
    home, top, secret = f"/{who}", f"/{who}/my thesis", ""
    if who == "placed":
        root.shards.mkdir(home, root.shards.add())
    else:
        root.workspaces.create(home, 0o777)
    if who == "token":
        secret = root.tokens.create("t", write=home, user="7:7").secret
        monkeypatch.setenv("NOKV_TOKEN", secret)
    with connect_sync(cluster.addresses, token=secret) as fs:
        fs.publish(top, {"a": b"one\n", "d/b": b"b" * 9000})
        record(cluster)
        fs.remove_tree(top)
        rows = map(json.loads, run("history", "--json", top).splitlines())
        (at,) = (row["at"] for row in rows if row["suggested"])
        assert run("ls", "--at", at, top) == "a\nd\n"
        assert run("cat", "--at", at, f"{home}/*/d/b") == "b" * 9000
        assert "D  d/b" in run("diff", at, top)
        run("rollback", top, at, code=2)
        run("rollback", "--copy", top, "@3d", code=1)
        run("history", f"{home}/never", code=1)
        run(*shlex.split(run("history", top).rpartition(": nokv ")[2]))
        assert run("diff", at, top) == ""
        for words in (
            ("revert", "--at", at, f"{top}/a"),
            ("cp", "--at", at, f"{top}/a", top),
            ("rollback", "--copy", f"{top}/a", at),
            ("rollback", "--copy", home, at),
        ):
            fs.write_bytes(f"{top}/a", b"two\n")
            for path in (top, f"{top}/a"):
                assert run("diff", "--patch", at, path).endswith("-one\n+two\n")
            run(*words)
            assert fs.read(f"{top}/a") == b"one\n"
        fs.snapshots.create(top, who)
        run("rollback", top, who)


def test_a_directory_that_was_placed_since_gets_copies(root):
    root.mkdir("/moved")
    root.publish("/moved/d", {"f": b"f" * 9000})
    root.link("/moved/d/f", "/moved/d/g")
    root.snapshots.create("/moved", "unplaced")
    root.remove_tree("/moved/d")
    root.shards.mkdir("/moved/d", root.shards.add())
    assert root.restore("/moved", "unplaced").added == 2
    assert (root.read("/moved/d/f"), root.stat("/moved/d/g").nlink) == (b"f" * 9000, 2)
    assert not any(root.restore("/moved", "unplaced"))


def test_one_time_covers_all_shards(cluster, root, run):
    root.mkdir("/both")
    root.shards.mkdir("/both/far", root.shards.add())
    files = {"/both/near": b"n" * 9000, "/both/far/f": b"f" * 9000}
    for path, data in files.items():
        root.write_bytes(path, data)
    record(cluster)
    at = root.at("@now").name
    run("rm", *files)
    with (past := root.at(at)).held():
        assert dict(past.read_many(list(files))) == files
        assert past.taken_ns("/both") < past.taken_ns("/both/far")
        assert (past.top(), past.is_incomplete("/both")) == ("/", False)
    run("cp", "-a", "--at", at, "/both", "/copy")
    assert root.read("/copy/far/f") == files["/both/far/f"]
    run("rollback", "--copy", "/both", at)
    assert dict(root.read_many(list(files))) == files
    run("rm", "/both/far/f")
    root.shards.rmdir("/both/far")
    run("rm", "/both/near")
    run("rollback", "--copy", "/both", at, code=1)
    assert root.listdir("/both") == ["near"]


@pytest.mark.parametrize("changes_max", [0, 2])
def test_beyond_the_events_the_suggestion_changes_nothing(
    cluster, root, run, monkeypatch, changes_max
):
    top = f"/beyond-{changes_max}"
    root.publish(top, {"a": b"a", "b": b"b", "c": b"c"})
    record(cluster)
    root.unlink(f"{top}/a")
    record(cluster)
    root.unlink(f"{top}/b")
    monkeypatch.setattr(removals, "CHANGES_MAX", changes_max)
    monkeypatch.setattr(losses, "COMMAND_BYTES_MAX", 0)
    words = shlex.split(run("history", top).rpartition(": nokv ")[2])
    assert f"{top}/b" in run(*words)
    assert root.listdir(top) == ["c"]
