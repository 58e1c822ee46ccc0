"""Scheduled snapshots, on a cluster whose time the tests advance."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import Cluster, client, cluster
from tests.unit.server.net.test_token_auth import in_loop

from nokv.client import AsyncClient
from nokv.errors import InvalidArgument, NotFound, NotPermitted, NotSupported, ResultTooLarge
from nokv.state.views import snapshots, touched
from nokv.types.schedules import PERIODS_NS, RunSchedule, scheduled_name
from nokv.types.values import Caller


class Team:
    """The workspace /a/team with the file `f`."""

    def __init__(self, running: Cluster, fs: AsyncClient) -> None:
        self.running, self.fs = running, fs

    def wait(self, hours: int = 1) -> None:
        for _ in range(hours):
            self.running.cluster_ns += PERIODS_NS["hourly"]
            for number in self.running.machine.due_schedules(self.running.cluster_ns):
                self.running.internal(RunSchedule(number))

    async def work(self, *values: int, at: str = "/a/team") -> None:
        """Write a value in each hour."""
        for value in values:
            await self.fs.write_bytes(f"{at}/f", b"%d" % value)
            self.wait()

    async def kept(self) -> list[int]:
        """Return the value in each snapshot but those of rollbacks, oldest first."""
        rows = sorted(await self.fs.snapshots.list(), key=lambda row: row.version)
        rows = [row for row in rows if not row.name.startswith("rollback")]
        return [int(await self.fs.at(row.name).read(row.path + b"/f")) for row in rows]

    async def states(self) -> list[tuple[str, str]]:
        return [(row.path_text, row.state) for row in await self.fs.schedules.list()]


@asynccontextmanager
async def team(**counts: int) -> AsyncIterator[tuple[Team, AsyncClient, str]]:
    """Also yield the name of the first snapshot."""
    async with client(1) as (running, fs):
        await fs.mkdir("/a")
        await fs.workspaces.create("/a/team")
        await fs.write_bytes("/a/team/f", b"0")
        yield Team(running, fs), fs, (await fs.schedules.set("/a/team", **counts)).snapshots[0]


@pytest.mark.parametrize("time_s", [0, 951_868_799, 951_868_800, 1_798_761_599, 4_107_542_400])
def test_names_have_the_time_in_utc(time_s: int) -> None:
    expected = time.strftime("auto-%Y%m%d-%H%M-7", time.gmtime(time_s))
    assert scheduled_name(time_s * 10**9, 7) == expected


@in_loop
async def test_each_period_retains_its_last_snapshot_however_old() -> None:
    async with team(hourly=2, daily=3) as (t, fs, _):
        await t.work(*range(1, 76))
        assert await t.kept() == [47, 71, 74, 75]
        t.wait(100)
        await fs.unlink("/a/team/f")
        t.wait(100)
        assert await t.kept() == [47, 71, 74, 75]


@in_loop
async def test_a_second_run_in_a_period_takes_nothing() -> None:
    async with team(hourly=9) as (t, fs, _):
        await t.work(1)
        await fs.write_bytes("/a/team/f", b"2")
        t.running.internal(RunSchedule((await fs.schedules.list())[0].number))
        assert await t.kept() == [0, 1]


@in_loop
async def test_snapshots_of_users_are_never_deleted() -> None:
    async with team(hourly=1) as (t, fs, first):
        await fs.snapshots.renew(first, hold=True)
        await t.work(1)
        (name,) = (await fs.schedules.list())[0].snapshots
        await fs.snapshots.delete(name)
        await fs.snapshots.create("/a/team", name, hold=True)
        await t.work(2, 3)
        await fs.schedules.remove("/a/team")
        await t.work(4)
        assert await t.kept() == [0, 1, 3]
        with pytest.raises(NotFound):
            await fs.schedules.remove("/a/team")


@pytest.mark.parametrize("how", ["rename", "rollback", "parent", "replace", "trash", "clone"])
@in_loop
async def test_a_schedule_follows_its_directory(how: str) -> None:
    async with team(hourly=2) as (t, fs, first):
        path = "/a/team"
        if how == "rename":
            await fs.rename(path, path := "/a/other")
        elif how == "rollback":
            await fs.rollback(path, first)
        elif how == "parent":
            await fs.snapshots.create("/a", "above", ttl_s=60)
            await fs.rollback("/a", "above")
        elif how == "replace":
            await fs.publish(path, {"f": b"9"}, mode="replace")
        else:
            await (fs.trash.put if how == "trash" else fs.workspaces.delete)(path)
            t.wait(5)
            assert (await t.states(), await t.kept()) == ([(path, "gone")], [0])
            if how == "trash":
                await fs.trash.restore((await fs.trash.list())[0])
            else:
                await fs.clone(path, path, at=first)
        await t.work(1, 2, at=path)
        assert (await t.states(), await t.kept()) == ([(path, "active")], [1, 2])
        assert len(await fs.snapshots.list(path)) >= 2


@in_loop
async def test_a_new_directory_does_not_push_out_the_snapshots_of_a_removed_one() -> None:
    async with team(hourly=1) as (t, fs, _):
        await fs.workspaces.delete("/a/team")
        await fs.workspaces.create("/a/team")
        await fs.schedules.set("/a/team", hourly=1)
        await t.work(1, 2)
        assert await t.kept() == [0, 2]
        assert (await fs.schedules.remove("/a/team")).state == "gone"
        assert await t.states() == [("/a/team", "active")]


@in_loop
async def test_busy_neighbours_push_out_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(touched, "TOUCHED_MAX", 1)
    async with client(1) as (running, fs):
        t = Team(running, fs)
        await fs.mkdir("/a/team", parents=True)
        await fs.schedules.set("/a/team", hourly=2)
        await t.work(1, 22)
        await t.work(5, 6, 7, at="/a")
        assert await t.kept() == [1, 22, 22]
        await t.work(333)
        assert await t.kept() == [22, 333]


@in_loop
async def test_rights() -> None:
    async with team(hourly=1) as (t, fs, _), t.running.connect(caller=Caller(7, 7)) as user:
        await fs.chown("/a/team", 7, 7)
        for path in "/a", "/a/team":
            with pytest.raises(NotPermitted):
                await user.schedules.set(path, daily=1)
        with pytest.raises(NotPermitted):
            await user.schedules.remove("/a/team")
        await fs.schedules.remove("/a/team")
        await user.schedules.set("/a/team", hourly=1)
        await t.work(1)
        await fs.chown("/a/team", 8, 8)
        await t.work(2)
        assert (await t.states(), await t.kept()) == ([("/a/team", "denied")], [0, 1])
        await fs.workspaces.delete("/a/team")
        (name,) = (await user.schedules.list())[0].snapshots
        assert await user.at(name).read("/a/team/f") == b"1"


@in_loop
async def test_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    async with team(hourly=3000) as (t, fs, _):
        with pytest.raises(ResultTooLarge):
            await fs.schedules.set("/a", daily=1100)
        for count in 0, -1, 2**70:
            with pytest.raises(InvalidArgument):
                await fs.schedules.set("/a", daily=count)
        monkeypatch.setattr(snapshots, "SNAPSHOTS_MAX", 1)
        for _ in range(2):
            with pytest.raises(ResultTooLarge):
                await t.work(1)
        assert (await t.states(), await t.kept()) == ([("/a/team", "late")], [0])
        await fs.schedules.set("/a/team", hourly=1)
        t.wait()
        assert (await t.states(), await t.kept()) == ([("/a/team", "active")], [1])


@in_loop
async def test_a_released_format_has_no_schedules() -> None:
    async with cluster(1, state_format=18) as running, running.connect() as fs:
        assert await fs.schedules.list() == ()
        with pytest.raises(NotSupported):
            await fs.schedules.set("/", daily=1)
