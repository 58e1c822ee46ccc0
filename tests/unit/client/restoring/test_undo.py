"""An undo brings back what was lost, and leaves the work of others alone."""

from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import client
from tests.unit.server.net.test_token_auth import in_loop

from nokv.client import Listed, Restored
from nokv.client.restoring.listing import LINES_MAX, Listing
from nokv.client.restoring.newer_work import with_journals
from nokv.client.versions import removals
from nokv.errors import NotADirectory, NotFound
from nokv.types.moments import RecordMoment, SetHistory
from nokv.types.values import Caller

FILES = {
    **dict.fromkeys(("a.csv", "b.csv", "old.log", "d/x", "d/e/y", "db", "db-wal"), b"old"),
    **dict.fromkeys(("code/.git/HEAD", "code/.git/refs/main", "code/.git/objects/1"), b"old"),
    **dict.fromkeys(("bare/HEAD", "bare/refs/main", "bare/objects/1"), b"old"),
}


class Team:
    """Alice and Bob share /t, which has FILES at the time `at`."""

    def __init__(self, running, alice, bob):
        self.running, self.alice, self.bob, self.at = running, alice, bob, ""

    async def record(self):
        self.running.internal(RecordMoment())
        self.at = (await self.alice.timeline("/t")).states[-2].at

    async def remove(self, *names, fs=None):
        for name in names:
            is_tree = await self.alice.is_dir(f"/t/{name}")
            await ((fs or self.alice).rmdir if is_tree else (fs or self.alice).unlink)(f"/t/{name}")

    async def undo(self, path="/t"):
        """Run the suggested restores, and return the names that they add."""
        added = set()
        for paths, at in (await self.alice.losses(path)).restores:
            await self.alice.restore(
                paths, at, only_missing=True, on_change=lambda *change: added.add(change)
            )
        assert {kind for kind, _ in added} <= {"added"}
        return {path.removeprefix("/t/") for _, path in added}


@asynccontextmanager
async def team(files=FILES):
    async with (
        client(1) as (running, root),
        running.connect(caller=Caller(7, 7)) as alice,
        running.connect(caller=Caller(0, 0)) as bob,
    ):
        running.internal(SetHistory(is_on=True))
        await root.workspaces.create("/t")
        await root.chown("/t", 7, 7)
        await alice.publish("/t", files, mode="merge")
        await (both := Team(running, alice, bob)).record()
        yield both


@in_loop
async def test_only_the_last_removal_of_the_caller_returns():
    async with team() as t:
        await t.remove("d/x")
        await t.alice.write_bytes("/t/notes", b"")  # outside the directory that is asked about
        await t.remove("d/e/y", "a.csv")
        await t.remove("old.log", fs=t.bob)
        await t.remove("b.csv")
        await t.alice.write_bytes("/t/temporary", b"")
        await t.remove("temporary")
        listed = [(one.uid, one.names) for one in (await t.alice.losses("/t")).removals]
        assert listed == [(7, 1), (0, 1), (7, 3), (7, 1)]
        assert [one.names for one in (await t.alice.losses("/t/d")).removals] == [1, 1]
        assert await t.undo() == {"d/e/y", "a.csv", "b.csv"}


@in_loop
async def test_a_removal_of_another_user_may_be_deliberate():
    async with team() as t:
        await t.remove("a.csv", fs=t.bob)
        assert not (await t.alice.losses("/t")).is_own
        assert (await t.alice.losses("/t/a.csv")).is_own


@in_loop
async def test_the_removals_of_git_and_databases_are_not_suggested():
    async with team() as t:
        for name in "db", "code/.git/packed-refs", "bare/packed-refs":
            await t.alice.write_bytes(f"/t/{name}", b"new")
        await t.remove("db-wal", "code/.git/refs/main", "bare/refs/main", "a.csv")
        assert await t.undo() == {"a.csv"}


@in_loop
async def test_a_database_returns_with_its_journal():
    async with team() as t:
        await t.remove("db-wal", fs=t.bob)
        await t.remove("db")
        assert await t.undo() == {"db", "db-wal"}


@in_loop
async def test_an_overwritten_database_is_named_with_the_journals_that_it_had():
    async with team() as t:
        await t.remove("db-wal")
        await t.alice.write_bytes("/t/a.csv-wal", b"")
        past = t.alice.at(t.at)
        assert await with_journals(past, "/t/db") == ["/t/db", "/t/db-wal"]
        assert await with_journals(past, "/t/a.csv") == ["/t/a.csv"]


@pytest.mark.parametrize("asked", ["/t", "/t/d"])
@in_loop
async def test_a_directory_that_exists_again_is_not_named(asked):
    async with team() as t:
        await t.remove("d/x", "d/e/y", "d/e", "d")
        await t.bob.publish("/t/d", {"x": b"new"})
        await t.bob.chown("/t/d", 7, 7)
        assert (await t.alice.losses(asked)).restores[0].paths == ("/t/d/e",)


@in_loop
async def test_a_long_removal_beside_a_job_returns_completely(monkeypatch):
    monkeypatch.setattr(removals, "RUNNING_NS", 100 * 10**9)
    async with team() as t:
        await t.bob.write_bytes("/t/code/.git/HEAD", b"newer")
        await t.remove("code/.git/refs/main")
        await t.alice.write_bytes("/t/log", b"")
        await t.record()
        await t.remove("code/.git/refs")
        await t.alice.remove_tree("/t/code")
        assert "code/.git/refs/main" in await t.undo()
        assert await t.alice.read("/t/code/.git/HEAD") == b"newer"


@pytest.mark.parametrize(("running_s", "names"), [(100, {"a.csv", "b.csv"}), (0, {"b.csv"})])
@in_loop
async def test_the_log_of_a_job_does_not_cut_a_running_removal(monkeypatch, running_s, names):
    monkeypatch.setattr(removals, "RUNNING_NS", running_s * 10**9)
    async with team() as t:
        await t.remove("d/x")
        await t.alice.write_bytes("/t/db", b"written once")
        for name in "a.csv", "b.csv":
            await t.remove(name)
            await t.alice.append("/t/old.log", b"a line")
        assert await t.undo() == names


@in_loop
async def test_many_names_are_shortened_where_nothing_else_has_changed():
    names = [f"{folder}/{n}" for folder in ("quiet", "busy") for n in range(15)]
    async with team(dict.fromkeys((*names, "busy/other"), b"")) as t:
        await t.remove("busy/other", fs=t.bob)
        await t.remove(*names)
        assert len((await t.alice.losses("/t")).restores[0].paths) == 1 + 15
        assert await t.undo() == set(names)


@in_loop
async def test_nothing_is_suggested_beyond_the_events(monkeypatch):
    monkeypatch.setattr(removals, "CHANGES_MAX", 1)
    async with team() as t:
        await t.remove("a.csv", "b.csv")
        assert (await t.alice.losses("/t")).restores == ()


@pytest.mark.parametrize(
    ("changed", "removed", "named"),
    [
        ("db", "db-wal", "db-wal"),
        ("db-journal", "db-wal", "db-wal"),
        ("code/.git/HEAD", "code/.git/refs/main", "code/.git"),
        ("bare/objects/2", "bare/refs/main", "bare/refs/main"),
    ],
)
@in_loop
async def test_missing_spares_newer_work_unless_it_is_named(changed, removed, named):
    async with team() as t:
        await t.remove(removed)
        assert await t.alice.restore("/t", t.at, only_missing=True) == Restored(added=1)
        await t.bob.write_bytes(f"/t/{changed}", b"new")
        await t.remove(removed, "a.csv")
        seen, mixed = Listing(), []
        await t.alice.restore("/t", t.at, only_missing=True, on_change=seen, on_mixed=mixed.extend)
        assert mixed == [Listed("added", "/t/a.csv")]
        assert seen.lines() == (*mixed, Listed("skipped", f"/t/{removed}"))
        done = await t.alice.restore(["/t", f"/t/{named}"], t.at, only_missing=True)
        assert done == Restored(added=1)


@in_loop
async def test_several_paths_and_a_dry_run():
    async with team() as t:
        await t.alice.remove_tree("/t/d")
        await t.alice.write_bytes("/t/a.csv", b"new")
        await t.alice.chmod("/t/b.csv", 0o600)
        paths = ["/t/d/x", "/t/d/e/y", "/t/a.csv", "/t/b.csv", "/t/a.csv"]
        with pytest.raises(NotFound):
            await t.alice.restore([*paths, "/t/never"], t.at)
        planned, done = Listing(), Listing()
        counts = await t.alice.restore(paths, t.at, dry_run=True, on_change=planned)
        assert not await t.alice.exists("/t/d")
        assert await t.alice.restore(paths, t.at, on_change=done) == counts == Restored(4, 1, 0, 1)
        assert planned.lines() == done.lines()


def test_many_names_are_listed_by_folder():
    listing = Listing()
    for n in range(10 * LINES_MAX):
        listing("added", f"/t/{n % 2}/{n}/f")
    assert listing.lines() == tuple(Listed("added", f"/t/{n}", 5 * LINES_MAX) for n in (0, 1))


@pytest.mark.parametrize("at", ["", "snapshot"])
@in_loop
async def test_nothing_is_restored_through_a_new_link(at):
    async with team() as t:
        fs, at = t.alice, at or t.at
        await fs.snapshots.create("/t", "snapshot")
        await fs.publish("/t/other", {"x": b"new"})
        await fs.remove_tree("/t/d")
        await fs.symlink("other", "/t/d")
        await fs.unlink("/t/a.csv")
        await fs.symlink("other/x", "/t/a.csv")
        for call in (
            lambda: fs.restore("/t/d/x", at),
            lambda: fs.copy_tree("/t/d/x", "/t/d", at=at),
            lambda: fs.copy_tree("/t/a.csv", "/t/a.csv", at=at),
        ):
            with pytest.raises(NotADirectory):
                await call()
        with pytest.raises(NotFound):
            await fs.revert("/t/a.csv", (await fs.at(at).stat("/t/a.csv")).generation)
        assert (await fs.timeline("/t/a.csv")).suggested.size_bytes == 3
        assert await fs.read("/t/other/x") == b"new"
        assert "x" not in {one.path async for one in fs.diff(t.at, "/t", "d") if one.kind == "M"}


@in_loop
async def test_a_file_is_suggested_from_before_it_shrank():
    async with team({"results": bytes(5000)}) as t:
        for size in 10, 20, 30:
            await t.alice.write_bytes("/t/results", bytes(size))
            await t.record()
        found = await t.alice.timeline("/t/results")
        assert found.suggested is found.states[0]


@in_loop
async def test_both_who_emptied_and_who_removed_a_directory_are_listed():
    async with team() as t:
        await t.remove("d/e/y", fs=t.bob)
        await t.remove("d/e")
        for _ in "removed", "made again":
            assert [one.uid for one in (await t.alice.losses("/t/d/e")).removals] == [0, 7]
            await t.alice.mkdir("/t/d/e", exist_ok=True)


@in_loop
async def test_a_closed_file_does_not_stop_the_other_names():
    async with team() as t:
        await t.bob.write_bytes("/t/secret.csv", b"secret", mode=0o600)
        await t.record()
        await t.remove("a.csv", "secret.csv", "b.csv")
        with pytest.raises(PermissionError):
            await t.undo()
        assert [await t.alice.exists(f"/t/{name}.csv") for name in "ab"] == [True, True]
