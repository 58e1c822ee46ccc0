"""The log of a directory, and the lineage of files."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from tests.cluster.builds import released_before
from tests.unit.client.loopback import Cluster, cluster

from nokv.client import AsyncClient
from nokv.client.shell.move_between_shards import move
from nokv.client.versions.snapshots import create_temporary
from nokv.errors import NotADirectory, NotSupported, OutsideRoot
from nokv.types.commands import ReserveNames
from nokv.types.formats import MERGE_FORMAT, STATE_FORMAT
from nokv.types.limits import LOG_RECORDS_MAX
from nokv.types.values import Caller

ALICE = Caller(1000, 1000)


def run(
    test: Callable[[AsyncClient, Cluster], Awaitable[None]], state_format: int = STATE_FORMAT
) -> None:
    """Run a test on a cluster with the plain file /repo/d/plain."""

    async def main() -> None:
        async with cluster(1, state_format=state_format) as running, running.connect() as fs:
            running.internal(ReserveNames())
            await fs.mkdir("/repo/d", parents=True)
            await fs.write_bytes("/repo/d/plain", b"plain")
            await test(fs, running)

    asyncio.run(main())


async def story(fs: AsyncClient, path: str) -> tuple[str | None, list[str]]:
    """Return the kinds of the maker and of the steps."""
    found = await fs.lineage(path)
    assert found.is_certain
    return found.maker and found.maker.kind, [step.kind for step in found.steps]


async def copy_with(fs: AsyncClient, name: str, path: str = "/repo") -> str:
    """Start a copy, write the file `name` in it, and return the copy's name."""
    started = await fs.runs.start(path, command=["make", name])
    await fs.write_bytes(f"{started.copy}/{name}", name.encode())
    return started.name


def test_a_log_has_all_kinds_with_their_parents() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.snapshots.create("/repo", "first", message="before all")
        await create_temporary(fs.core, fs.core.options, "/repo", "brief", 60)
        await fs.runs.accept(await copy_with(fs, "a"))
        merged = await fs.runs.merge(await copy_with(fs, "b"), message="add b")
        await fs.rollback("/repo", "first")
        await fs.snapshots.delete("first")
        log = await fs.log("/repo")
        rollback, merge, accept, snapshot = log.entries
        assert [one.kind for one in log.entries] == ["rollback", "merge", "accept", "snapshot"]
        assert (snapshot.message, snapshot.parents) == ("before all", ())
        assert (accept.command, accept.parents[0]) == ("make a", snapshot.id)
        assert (merge.id, merge.message, merge.command) == (merged.id, "add b", "make b")
        assert (rollback.snapshot, rollback.parents) == ("first", (merge.id, snapshot.id))
        assert (set(log.kept), log.dropped) == ({rollback.id, merge.id, accept.id}, 0)
        with pytest.raises(NotADirectory):
            await fs.log("/repo/d/plain")

    run(test)


def test_snapshots_outlive_their_records() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.snapshots.create("/repo/d", "inner", message="kept")
        await fs.snapshots.create("/repo", "outer")
        await fs.rollback("/repo", "outer")
        await fs.runs.start("/repo/d")
        await fs.snapshots.create("/repo/d", "later")
        found = [(one.snapshot, one.message) for one in (await fs.log("/repo/d")).entries]
        assert found == [("later", ""), ("inner", "kept")]

    run(test)


def test_an_old_cluster_has_only_snapshots() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        with pytest.raises(NotSupported):
            await fs.snapshots.create("/repo", "told", message="why")
        await fs.snapshots.create("/repo", "plain")
        await create_temporary(fs.core, fs.core.options, "/repo/d", "brief", 60)
        assert [one.snapshot for one in (await fs.log("/repo")).entries] == ["plain"]
        found = await fs.lineage("/repo/d/plain")
        assert (found.maker, len(found.gaps)) == (None, 1)

    run(test, released_before(MERGE_FORMAT)[-1])


def test_each_file_has_its_own_maker() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.publish("/repo/d/set", {"sub/f": b"f"})
        await fs.publish("/repo/d/set", {"more": b""}, mode="merge")
        second, first = (await fs.log("/repo/d/set")).entries
        assert (await fs.lineage("/repo/d/set/sub/f")).maker == first
        assert (await fs.lineage("/repo/d/set/more")).maker == second
        await fs.publish("/repo", {"sub/f": b"f", "g": b"g"}, mode="replace")
        await fs.runs.accept(await copy_with(fs, "a"))
        await fs.runs.merge(await copy_with(fs, "b"))
        await fs.write_bytes("/repo/g", b"by hand")
        await fs.rename("/repo/b", "/repo/sub/b")
        await fs.symlink("../sub/./b", "/repo/sub/link")
        await fs.symlink("/repo/sub", "/short")
        assert (await fs.lineage("/repo/sub/f")).maker.kind == "publish"
        assert await story(fs, "/repo/a") == ("accept", [])
        assert await story(fs, "/repo/g") == (None, [])
        found = await fs.lineage("/short/link")
        assert (found.path, found.maker.command, found.maker.run) == ("/repo/sub/b", "make b", "1")
        assert 0 < found.maker.base < found.maker.id
        assert await story(fs, "/repo") == (None, ["merge", "accept", "publish"])

    run(test)


def test_lineage_leads_through_clones_and_rollbacks() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.snapshots.create("/repo", "empty")
        one, two = await copy_with(fs, "a"), await copy_with(fs, "b")
        await fs.runs.accept(one)
        with_a = await fs.rollback("/repo", "empty")
        await fs.runs.discard(two)
        await fs.runs.accept(await copy_with(fs, "c"))
        await fs.rollback("/repo", with_a)
        await fs.clone("/repo", "/clone")
        assert await story(fs, "/clone/a") == ("accept", ["clone", "rollback"])
        assert (await fs.lineage("/clone/a")).maker.command == "make a"
        assert await story(fs, "/clone/d/plain") == (None, ["clone", "rollback"])
        assert await story(fs, "/repo") == (None, ["rollback", "accept"])
        await fs.write_bytes("/repo/a", b"another")
        found = await fs.lineage("/clone/a")
        assert (found.maker, len(found.steps), len(found.gaps)) == (None, 1, 1)

    run(test)


def test_a_file_that_moved_in_has_no_maker_there() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        name = await copy_with(fs, "a")
        await fs.mkdir("/beside")
        await fs.write_bytes("/beside/meanwhile", b"x")
        await fs.runs.accept(name)
        await move(fs, "/beside", "/repo/beside")
        assert await story(fs, "/repo/beside/meanwhile") == (None, [])
        await fs.publish("/away", {"f": b"f"})
        await fs.snapshots.create("/repo", "without")
        await fs.rollback("/repo", "without")
        started = await fs.runs.start("/repo")
        await move(fs, "/away", f"{started.copy}/away")
        await fs.runs.accept(started.name)
        assert await story(fs, "/repo/away/f") == (None, [])
        await fs.write_bytes("/older", b"x")
        await fs.mkdir("/set")
        await fs.publish("/set", {"f": b"f"}, mode="replace")
        await fs.rename("/older", "/set/older")
        assert await story(fs, "/set/older") == (None, [])

    run(test)


def test_a_file_written_during_a_publish_is_not_surely_its() -> None:
    async def test(fs: AsyncClient, running: Cluster) -> None:
        async def write(point: str) -> None:
            if point == "publish":
                await fs.write_bytes("/meanwhile", b"x")

        async with running.connect(fault_point=write) as slow:
            await slow.publish("/repo", {"f": b"f"}, mode="replace")
        await fs.rename("/meanwhile", "/repo/meanwhile")
        assert await story(fs, "/repo/f") == ("publish", [])
        found = await fs.lineage("/repo/meanwhile")
        assert found.maker is None or not found.is_certain

    run(test)


def test_others_and_confined_clients_see_less() -> None:
    async def test(fs: AsyncClient, running: Cluster) -> None:
        await fs.runs.merge(await copy_with(fs, "d/b"), message="about all of it")
        await fs.clone("/repo", "/repo/d/clone")
        async with running.connect(caller=ALICE) as alice:
            maker = (await alice.lineage("/repo/d/b")).maker
            assert (maker.message, maker.command) == ("about all of it", "")
        async with running.connect(root="/repo/d") as confined:
            maker = (await confined.lineage("/repo/d/b")).maker
            assert (maker.kind, maker.path, maker.message, maker.command) == ("merge", "", "", "")
            [clone] = (await confined.log("/repo/d/clone")).entries
            assert (clone.path, clone.source) == ("/repo/d/clone", "")
            assert (await confined.lineage("/repo/d/clone/d/plain")).gaps
            with pytest.raises(OutsideRoot):
                await confined.log("/repo")

    run(test)


@pytest.mark.long
def test_a_full_log_reports_its_end() -> None:
    async def test(fs: AsyncClient, _: Cluster) -> None:
        await fs.runs.accept(await copy_with(fs, "a"))
        for _number in range(LOG_RECORDS_MAX):
            await fs.snapshots.create("/repo", "again")
            await fs.snapshots.delete("again")
        log = await fs.log("/repo")
        assert (log.dropped, len(log.entries)) == (1, LOG_RECORDS_MAX + 1)  # and rollback-N
        found = await fs.lineage("/repo/a")
        assert (found.maker, len(found.gaps)) == (None, 1)

    run(test)
