"""Reads, restores and listings at a time of the history."""

import time
from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import client
from tests.unit.server.net.test_token_auth import in_loop

from nokv.agent import Verbs
from nokv.client import PathState, Restored
from nokv.client.versions.timeline import before_loss
from nokv.errors import InvalidArgument, NotFound, OutsideRoot, PermissionDenied, VersionNotPinned
from nokv.times import local_text, moment_ns
from nokv.types.moments import RecordMoment, SetHistory, TrimMoments
from nokv.types.values import Caller


@asynccontextmanager
async def recorded():
    """Yield the cluster, the owner of /home, and the time of one state."""
    async with client(1) as (running, root), running.connect(caller=Caller(7, 7)) as fs:
        running.internal(SetHistory(is_on=True))
        await root.workspaces.create("/home")
        await root.chown("/home", 7, 7)
        await fs.publish("/home/t", {"a": b"one\n", "d/b": bytes(9000)})
        await fs.symlink("../a", "/home/t/d/link")
        await fs.workspaces.create("/home/t/w")
        await fs.write_bytes("/home/t/w/c", b"c")
        running.internal(RecordMoment())
        yield running, fs, (await fs.timeline("/home/t")).states[-2].at


@in_loop
async def test_a_restored_workspace_forgets_its_removed_predecessor():
    async with recorded() as (_, fs, at):
        await fs.remove_tree("/home/t")
        await fs.restore("/home/t", at)
        await fs.workspaces.forget_history("/home/t/w")
        with pytest.raises(VersionNotPinned):
            await fs.at(at).read("/home/t/w/c")
        assert await fs.at(at).read("/home/t/a") == b"one\n"


@pytest.mark.parametrize("asked", ["/home/t", "/home/t/d", "/home/t/d/b"])
@in_loop
async def test_the_history_names_who_removed_a_path(asked):
    async with recorded() as (running, fs, _), running.connect(caller=Caller(0, 0)) as root:
        assert (await fs.losses(asked)).removals == ()
        await root.unlink("/home/t/a")
        for path in "/home/t/d/b", "/home/t/d/link":
            await fs.unlink(path)
        await fs.rmdir("/home/t/d")
        assert (await fs.losses(asked)).suggested.who.split(" on ")[0] == "uid 7"


@in_loop
async def test_an_edit_between_two_removals_returns():
    async with recorded() as (running, fs, _):
        await fs.unlink("/home/t/a")
        await fs.write_bytes("/home/t/d/b", b"edited")
        for path in ("/home/t/w", "/home/t"):
            running.internal(RecordMoment())
            await fs.remove_tree(path)
        found = await fs.timeline("/home/t")
        assert found.written == found.states[1:2]
        for state in (*found.written, found.suggested):
            await fs.restore("/home/t", state.at, only_missing=True)
        assert [await fs.read(f"/home/t/{one}") for one in ("a", "d/b")] == [b"one\n", b"edited"]


@in_loop
async def test_a_removal_over_several_states_is_undone():
    async with recorded() as (running, fs, at):
        for path in ("/home/t/d", "/home/t"):
            await fs.remove_tree(path)
            running.internal(RecordMoment())
        found = await fs.timeline("/home/t")
        assert ([one.entries for one in found.states], found.is_removal) == ([6, 3, 0, 0], True)
        assert await fs.at(at).read("/home/t/d/link") == b"one\n"
        assert await fs.at(at).is_symlink("/home/t/d/link")
        assert [one async for one in fs.at(at).glob("/home/*/d/b")] == ["/home/t/d/b"]
        assert "one" in str(await Verbs(fs, at=at).grep("one", "/home/t"))
        with pytest.raises(NotFound):
            await fs.restore("/home/t", "@now")
        await fs.copy_tree("/home/t", "/home/copy", at=at, preserve=True)
        assert await fs.restore("/home/t/w/c", at) == Restored(added=3)
        assert await fs.restore("/home/t", found.suggested.at) == Restored(added=4)
        assert [one async for one in fs.diff(at, "/home/t")] == []
        assert [one async for one in fs.diff("/home/copy", "/home/t")] == []
        home, inner, nested = [(await fs.stat(f"/home/{one}")).view for one in ("", "t", "t/w")]
        assert home == inner != nested


@in_loop
async def test_a_workspace_without_that_time_remains():
    async with recorded() as (_, fs, at):
        await fs.workspaces.forget_history("/home/t/w")
        await fs.unlink("/home/t/a")
        seen = []
        assert await fs.restore("/home/t", at, on_outcome=seen.append) == Restored(added=1)
        await fs.copy_tree("/home/t", "/home/copy", at=at, on_outcome=seen.append)
        failed = [(one.source, type(one.error)) for one in seen if one.error]
        assert failed == [("/home/t/w", VersionNotPinned)] * 2
        assert (await fs.read("/home/t/w/c"), await fs.read("/home/copy/a")) == (b"c", b"one\n")


@in_loop
async def test_a_restore_holds_its_state():
    async with recorded() as (running, fs, at):
        await fs.write_bytes("/home/t/a", b"two\n")
        warned = []

        def age(writes):
            warned.extend(writes.paths)
            for _ in range(20):
                running.internal(RecordMoment())

        assert await fs.restore("/home/t", at, on_recent=age) == Restored(replaced=1)
        assert warned == ["/home/t/a"]
        running.internal(TrimMoments())
        with pytest.raises(VersionNotPinned):
            await fs.restore("/home/t", at)


@in_loop
async def test_only_those_who_may_read_an_earlier_generation_see_it():
    async with recorded() as (running, fs, at), running.connect(caller=Caller(8, 8)) as other:
        await fs.write_bytes("/home/t/new", b"two\n")
        await fs.rename("/home/t/new", "/home/t/a")
        assert len(await other.history("/home/t/a")) == 1
        with pytest.raises(PermissionDenied):
            await other.at(at).read("/home/t/a")
        _, old = await fs.history("/home/t/a")
        await fs.revert("/home/t/a", old.generation)
        assert await fs.read("/home/t/a") == b"one\n"


@in_loop
async def test_a_confined_client_remains_in_its_directory():
    async with recorded() as (running, _, at), running.connect(root="/home/t/d") as fs:
        await fs.unlink("/home/t/d/b")
        assert await fs.at(at).read("/home/t/d/b") == bytes(9000)
        for path in ("/home/t/a", "/home/t/d/link"):
            with pytest.raises(OutsideRoot):
                await fs.at(at).read(path)
        assert (await fs.losses("/home/t/d")).restores[0].paths == ("/home/t/d/b",)
        assert await fs.restore("/home/t/d", at) == Restored(added=1)


@in_loop
async def test_a_day_ago_means_the_oldest_state():
    async with recorded() as (running, fs, _):
        await fs.unlink("/home/t/a")
        running.internal(RecordMoment())
        assert await fs.at(fs.at("@a day ago").name).read("/home/t/a") == b"one\n"
        assert await fs.restore("/home/t", "@1d") == Restored(added=1)


@in_loop
async def test_refusals():
    async with recorded() as (_, fs, at):
        for call in (
            lambda: fs.rollback("/home/t", at),
            lambda: fs.clone("/home/t", "/home/u", at=at),
            lambda: Verbs(fs, at=at).find(path="/home/t"),
            lambda: anext(fs.diff(at)),
            *(lambda bad=bad: fs.restore("/home/t", bad) for bad in ("@", "@25:00", "@9999-01-01")),
        ):
            with pytest.raises(InvalidArgument):
                await call()
        with pytest.raises(VersionNotPinned) as caught:
            await fs.at("@2001-01-01").listdir("/home/t")
        assert await fs.at(caught.value.message.split()[-1]).listdir("/home") == ["t"]


@pytest.mark.parametrize(
    ("sizes", "wanted"),
    [
        ({0: 1, 1: 2, 2: 2}, None),
        ({0: 5000, 1: 5000, 2: 4990, 3: 2000, 4: 2000, 5: 0, 300: 0}, 1),
        ({0: 5000, 60: 2000, 120: 0}, 0),
        ({0: 5001, 1: 5000, 240: 0}, 1),
        ({0: 9000, 60: 4000, 120: 4005, 180: 4004}, 0),
        ({0: 9000, 60: 5, 120: 5, 180: 0}, 120),
        ({0: 9000, 1: 4000, 240: 0}, 1),
    ],
)
def test_the_suggested_minute(sizes, wanted):
    states = [PathState(minute, minute * 60 * 10**9, None, 0, 0) for minute in sizes]
    found = before_loss(states, list(sizes.values()))
    assert (found and found.at) == wanted


def test_a_printed_time_means_the_same_when_summer_time_ends(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        both = [moment_ns(f"2026-10-25 {hour}:30 UTC", 0) for hour in (0, 1)]
        read = [moment_ns(local_text(one), 0) for one in both]
    time.tzset()
    assert read == both
