"""Old states whose large files the history has given up."""

from contextlib import asynccontextmanager

import pytest
from tests.unit.client.loopback import client
from tests.unit.server.net.test_token_auth import in_loop

from nokv.client import Restored
from nokv.errors import NotSupported
from nokv.types.gc import GetPendingDrops, PendingDropsReply
from nokv.types.moments import MINUTES, GiveUpBodies, RecordMoment, RemovedBody, SetHistory

LARGE = 100_000
OLD = {
    "notes": b"old",
    "run/latest": b"1",
    "run/step-1/config": b"1",
    "run/step-1/model": b"1" * LARGE,
    "tuned/config": b"1",
    "tuned/model": b"1" * LARGE,
}
NEW = {
    "run/latest": b"2",
    "run/step-2/model": b"2" * LARGE,
    "tuned/config": b"2",
    "tuned/model": b"2" * LARGE,
}


async def write(fs, files):
    for name, data in files.items():
        await fs.mkdir(f"/t/{name}".rpartition("/")[0], parents=True, exist_ok=True)
        await fs.write_bytes(f"/t/{name}", data[:1])
        await fs.append(f"/t/{name}", data[1:])  # so it has no hash, as after a mount


@asynccontextmanager
async def rotated():
    """Yield a client and the time at which /t had OLD. It has NEW, and the old models are gone."""
    async with client(1) as (running, fs):
        running.internal(SetHistory(is_on=True, minute_ns=10**8, hour_ns=10**10))
        await write(fs, OLD)
        running.internal(RecordMoment())
        at = (await fs.timeline("/t")).states[-2].at
        running.cluster_ns += 10**10
        await fs.remove_tree("/t/run/step-1")
        await fs.unlink("/t/notes")
        await write(fs, NEW)
        running.reap()
        for _ in range(MINUTES + 1):
            running.internal(RecordMoment())
        drops = (await fs.core.read(GetPendingDrops(), PendingDropsReply)).rows
        large = [one for one in drops if one.size_bytes > LARGE / 2]
        running.internal(
            GiveUpBodies(tuple(RemovedBody(n.drop, n.view, n.inode, n.body) for n in large))
        )
        yield fs, at


@in_loop
async def test_it_is_listed_but_neither_read_nor_copied():
    async with rotated() as (fs, at):
        assert (await fs.at(at).stat("/t/tuned/model")).size == LARGE
        with pytest.raises(NotSupported):
            await fs.at(at).read("/t/tuned/model")
        with pytest.raises(NotSupported):
            await fs.revert("/t/tuned/model", (await fs.at(at).stat("/t/tuned/model")).generation)
        outcomes = []
        await fs.copy_tree("/t", "/copy", at=at, on_outcome=outcomes.append)
        failed = {one.source for one in outcomes if one.error}
        assert failed == {"/t/run/step-1/model", "/t/tuned/model"}
        assert [one.live for one in await fs.history("/t/tuned/model")] == [True]
        assert "tuned/model" in str([one async for one in fs.diff(at, "/t")])


@pytest.mark.parametrize(
    "paths", [["/t"], ["/t/notes", "/t/run", "/t/tuned/config", "/t/tuned/model"]]
)
@in_loop
async def test_a_restore_leaves_the_present_checkpoints_whole(paths):
    async with rotated() as (fs, at):
        with pytest.raises(NotSupported):
            await fs.restore(paths, at)
        expected = NEW | {name: OLD[name] for name in ("notes", "run/step-1/config")}
        assert {name: await fs.read(f"/t/{name}") for name in expected} == expected
        assert await fs.restore("/t/tuned/config", at) == Restored(replaced=1)
