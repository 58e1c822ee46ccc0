"""An agent starts a copy, works in it and merges it, also if it is confined to the original."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator

import pytest
from mcp import Client

import nokv
from nokv.agent import Verbs
from nokv.agent.mcp.server import make_server
from nokv.errors import InvalidArgument, NotFound, NotSupported, OutsideRoot

LINES = "one\ntwo\nthree\nfour\nfive\n"


@pytest.fixture
def repo(fs: nokv.Client, request: pytest.FixtureRequest) -> str:
    path = f"/{request.node.originalname}-{len(fs.listdir('/'))}"
    fs.publish(path, {"a": LINES.encode(), "d/b.json": b'{"lr": 1}'})
    return path


@pytest.fixture
def agent(cluster: str, repo: str) -> Iterator[Verbs]:
    with nokv.connect_sync(cluster, root=repo) as confined:
        yield Verbs(confined)


def test_all_verbs_work_in_a_copy(fs, agent, repo, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    copy = agent.start().copy
    edited = agent.edit(agent.read(f"{copy}/a").uri, "two", "2")
    assert "+2\n" in agent.diff(edited.undo).diff
    agent.undo(agent.write(f"{copy}/mistake", "x").undo)
    agent.move(agent.cite(edited.uri).uri, f"{copy}/d/a")
    assert [row[0] for row in agent.ls(copy).rows] == ["d"]
    assert len(agent.grep("three", copy).rows) == len(agent.find(copy, "lr = 1").rows) == 1
    assert agent.changes(copy).rows == [("RM", "d/a", "a")]
    assert "-two\n+2\n" in agent.changes(f"{copy}/d/a").diff
    assert not agent.merge(copy, dry_run=True).merged
    assert fs.read_text(f"{repo}/a") == LINES

    done = agent.merge(copy, message="tidy")
    assert fs.read_text(f"{repo}/d/a") == LINES.replace("two", "2")
    assert (agent.log().entries[0].message, agent.lineage(f"{repo}/d/a").maker.id) == (
        "tidy",
        done.undo,
    )
    agent.discard(copy)
    with pytest.raises(NotFound):
        agent.ls(copy)
    redo = agent.undo(done.undo).undo
    assert fs.read_text(f"{repo}/a") == LINES
    agent.undo(redo)
    assert fs.listdir(repo) == ["d"]


def test_conflicts_are_data(fs, agent, repo):
    copy = agent.start(repo).copy
    fs.write_text(f"{repo}/a", LINES.replace("one", "1"))
    fs.write_text(f"{copy}/a", LINES.replace("five", "5"))
    for side in (repo, copy):
        for name in ("mine", "yours", "cache"):
            fs.write_text(f"{side}/{name}", side)
    done = agent.merge(copy)
    assert (done.merged, done.conflicts.total) == (False, 4)
    assert done.conflicts.rows[0][:2] == ("changed twice", "a")
    done = agent.merge(copy, text=True, ours="mine", theirs="x, yours", ignore="cache")
    assert (done.merged, done.resolved.total) == (True, 3)
    found = [fs.read_text(f"{repo}/{name}") for name in ("a", "mine", "yours", "cache")]
    assert found == ["1\ntwo\nthree\nfour\n5\n", repo, copy, repo]


def test_a_copy_opens_nothing_else(fs, agent, repo):
    fs.publish("/secret", {"key": b"key"})
    fs.symlink("/secret", f"{repo}/absolute")
    fs.symlink("..", f"{repo}/up")
    foreign, users = Verbs(fs).start("/secret").copy, fs.runs.start(repo).copy
    change = Verbs(fs).write(f"{foreign}/new", "x").undo
    merge = Verbs(fs).merge(foreign).undo
    copy = agent.start().copy
    for path in (foreign, users, f"{copy}/absolute", f"{copy}/up", copy.rpartition("/")[0]):
        for verb in (agent.ls, agent.log, agent.lineage):
            with pytest.raises(OutsideRoot):
                verb(path)
    for path in ("/secret", foreign, users, f"{copy}/d", f"{copy}/up"):
        for verb in (agent.merge, agent.discard, agent.start):
            with pytest.raises((OutsideRoot, NotFound, InvalidArgument)):
                verb(path)
    for call, argument in ((agent.changes, foreign), (agent.diff, change), (agent.undo, merge)):
        with pytest.raises(OutsideRoot):
            call(argument)
    with pytest.raises(OutsideRoot):
        agent.move(f"{copy}/d", f"{foreign}/d")
    with pytest.raises(OutsideRoot):
        agent.remove(copy)


def test_a_snapshot_shows_no_later_history(fs, repo):
    fs.snapshots.create(repo, "shown")
    with pytest.raises(NotSupported):
        Verbs(fs, at="shown").log()


@pytest.mark.parametrize("write", [False, True])
def test_copies_need_permission_to_write(cluster, repo, write):
    async def main() -> None:
        async with (
            nokv.connect(cluster, root=repo) as fs,
            Client(make_server(Verbs(fs), write=write)) as client,
        ):
            assert not (await client.call_tool("lineage", {"path": f"{repo}/a"})).is_error
            started = await client.call_tool("start", {})
            assert started.is_error != write
            copy = json.loads(started.content[0].text).get("copy", "")
            for tool in ("changes", "merge", "discard"):
                assert (await client.call_tool(tool, {"path": copy})).is_error != write

    asyncio.run(main())


def test_a_merge_skips_and_names_what_git_ignores(fs, agent, repo):
    fs.publish(f"{repo}/.git", {"info/exclude": b"*.log"})
    copy = agent.start().copy
    for name in "new", "chat.log":
        agent.write(f"{copy}/{name}", "1")
    assert "chat.log" in agent.merge(copy, skip_ignored=True).note
    assert fs.listdir(repo) == [".git", "a", "d", "new"]
    agent.discard(copy)
