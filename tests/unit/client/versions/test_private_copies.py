"""Private copies of a directory, and what becomes of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from tests.cluster.builds import released_before
from tests.unit.client.loopback import client, cluster

from nokv.client import AsyncClient
from nokv.client.paths import at
from nokv.errors import (
    AlreadyExists,
    Immutable,
    InvalidArgument,
    LockHeld,
    NotEmpty,
    NotFound,
    NotPermitted,
    PredicateFailed,
    QuotaExceeded,
    Remedy,
)
from nokv.types.commands import DelegateWrites
from nokv.types.formats import WRITE_BACK_FORMAT
from nokv.types.values import Caller, InodeFlag

ALICE = Caller(1000, 1000)


def run(test: Callable[[AsyncClient, AsyncClient], Awaitable[None]]) -> None:
    """Run a test with the clients of Alice, whose is /home/a, and of root."""

    async def main() -> None:
        async with client(caller=ALICE) as (running, alice), running.connect() as root:
            await root.mkdir("/.nokv", 0o1777)
            await root.mkdir("/home/a/d", parents=True)
            for path in ("/home/a", "/home/a/d"):
                await root.chown(path, ALICE.uid, ALICE.gid)
            await alice.write_bytes("/home/a/f", b"old")
            await alice.write_bytes("/home/a/d/g", b"g")
            await test(alice, root)

    asyncio.run(main())


async def changes(found: object) -> list[tuple[str, str]]:
    return [(one.kind, one.path) async for one in found]


def test_the_snapshot_of_a_copy_cannot_be_deleted() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        started = await alice.runs.start("/home/a")
        for fs in (alice, root):
            with pytest.raises(NotEmpty):
                await fs.snapshots.delete(started.snapshot)
        for name in ("run-7-best", "run-01000-1", "run-1000-..", f"run-{10**30}-1"):
            await alice.snapshots.create("/home/a", name)
            await alice.snapshots.delete(name)
        assert [one.name for one in await alice.runs.list()] == ["1"]

    run(test)


def test_a_copy_that_was_removed_by_hand_keeps_its_name() -> None:
    async def test(alice: AsyncClient, _: AsyncClient) -> None:
        await alice.remove_tree((await alice.runs.start("/home/a")).copy)
        with pytest.raises(AlreadyExists):
            await alice.runs.start("/home/a", "1")
        await alice.runs.start("/home/a/d")
        assert [(one.name, one.path) for one in await alice.runs.list()] == [("2", "/home/a/d")]
        await alice.runs.discard("1")
        await alice.runs.start("/home/a", "1")

    run(test)


def test_the_trash_of_a_copy_does_not_return_to_the_next_one() -> None:
    async def test(alice: AsyncClient, _: AsyncClient) -> None:
        entry = await alice.trash.put(f"{(await alice.runs.start('/home/a')).copy}/f")
        await alice.runs.accept("1")
        other = await alice.runs.start("/home/a/d")
        with pytest.raises(NotFound):
            await alice.trash.restore(entry)
        assert await alice.listdir(other.copy) == ["g"]
        await alice.trash.restore(entry, "/home/a/f")
        await alice.snapshots.renew(other.snapshot, hold=True)
        await alice.runs.renew(other.name)
        assert (await alice.runs.get(other.name)).left_s is None

    run(test)


def test_a_copy_is_accepted_and_that_is_undone() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        started = await alice.runs.start("/home/a")
        assert (started.name, started.path) == ("1", "/home/a")
        await alice.write_bytes(f"{started.copy}/f", b"newer")
        await alice.rename(f"{started.copy}/d/g", f"{started.copy}/g")
        assert await changes(alice.runs.diff("1")) == [("M", "f"), ("R", "g")]
        assert await alice.read_bytes("/home/a/f") == b"old"
        undo = await alice.runs.accept("1")
        assert await alice.read_bytes("/home/a/f") == b"newer"
        assert await alice.runs.list() == ()
        await alice.rollback("/home/a", undo)
        assert await alice.read_bytes("/home/a/f") == b"old"
        assert [one.automatic for one in await root.snapshots.list()] == [True, True]

    run(test)


def test_of_two_copies_one_is_accepted() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        del root
        one, two = await alice.runs.start("/home/a"), await alice.runs.start("/home/a", "second")
        assert [found.name for found in await alice.runs.list()] == ["1", "second"]
        with pytest.raises(AlreadyExists):
            await alice.runs.start("/home/a", "second")
        for copy in (one, two):
            await alice.write_bytes(f"{copy.copy}/f", copy.name.encode())
        await alice.runs.accept("1")
        with pytest.raises(PredicateFailed):
            await alice.runs.accept("second")
        assert await changes(alice.runs.conflicts("second")) == [("M", "f")]
        assert await alice.read_bytes("/home/a/f") == b"1"
        await alice.runs.discard("second")
        assert await alice.runs.list() == ()
        assert not await alice.exists(two.copy)

    run(test)


def test_what_the_owner_may_not_see_counts() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        await root.mkdir("/home/a/closed", 0o700)
        await alice.runs.start("/home/a")
        await root.write_bytes("/home/a/closed/x", b"x")
        assert await changes(alice.runs.conflicts("1")) == []
        with pytest.raises(PredicateFailed):
            await alice.runs.accept("1")

    run(test)


def test_a_renamed_original_is_named() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        copy = await alice.runs.start("/home/a")
        await alice.write_bytes(f"{copy.copy}/new", b"")
        await root.rename("/home/a", "/home/b")
        with pytest.raises(NotFound):
            await alice.runs.accept("1")
        await alice.runs.accept("1", "/home/b")
        assert await alice.exists("/home/b/new")

    run(test)


def test_a_copy_of_an_earlier_state() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        await root.snapshots.create("/home", "above")
        with pytest.raises(NotFound):
            await alice.runs.start("/home/a", at="above")
        await alice.snapshots.create("/home/a", "before")
        copy = await alice.runs.start("/home/a", at="before")
        assert await changes(alice.runs.diff("1")) == []
        await alice.write_bytes("/home/a/f", b"since")
        assert await alice.read_bytes(f"{copy.copy}/f") == b"old"
        with pytest.raises(PredicateFailed):  # it would undo what was written since
            await alice.runs.accept("1")

    run(test)


def test_the_quota_of_the_original_holds() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        copy = await alice.runs.start("/home/a")
        await alice.write_bytes(f"{copy.copy}/large", bytes(1000))
        await root.set_quota("/home", size_bytes=500)
        with pytest.raises(QuotaExceeded):
            await alice.runs.accept("1")
        assert await alice.exists(f"{copy.copy}/large")

    run(test)


def test_whose_directory_can_be_copied() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        with pytest.raises(NotPermitted):
            await alice.runs.start("/home")
        with pytest.raises(InvalidArgument):
            await root.runs.start("/")
        with pytest.raises(InvalidArgument):
            await alice.runs.start("/home/a", "a/b")
        with pytest.raises(NotFound):
            await alice.runs.get("none")

    run(test)


@pytest.mark.parametrize("decision", ["accept", "discard"])
def test_no_decision_ends_a_copy_in_which_a_command_works(decision: str) -> None:
    async def test(alice: AsyncClient, _: AsyncClient) -> None:
        started = await alice.runs.start("/home/a")
        decide = getattr(alice.runs, decision)
        async with alice.lock(started.copy, shared=True):  # as `nokv run` does
            await alice.write_bytes(f"{started.copy}/f", b"half")
            with pytest.raises(LockHeld):
                await decide(started.name)
            assert await alice.read("/home/a/f") == b"old"
            await alice.write_bytes(f"{started.copy}/f", b"whole")
        await alice.chmod(started.copy, 0o500 if decision == "accept" else 0)
        await decide(started.name)
        assert await alice.read("/home/a/f") == (b"whole" if decision == "accept" else b"old")
        assert await alice.runs.list() == ()

    run(test)


def test_a_refused_copy_is_free_for_commands_and_can_be_discarded() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        await root.set_flags("/home/a/d/g", InodeFlag.IMMUTABLE)
        started = await alice.runs.start("/home/a")
        with pytest.raises(Immutable):
            await alice.runs.accept(started.name)
        async with alice.lock(started.copy, shared=True, timeout_s=0):
            pass
        await alice.runs.discard(started.name)
        assert not await alice.exists(started.copy)

    run(test)


def test_an_incomplete_copy_needs_force() -> None:
    async def test(alice: AsyncClient, root: AsyncClient) -> None:
        copy = await alice.runs.start("/home/a")
        await alice.write_bytes(f"{copy.copy}/f", b"new")
        await root.core.propose(DelegateWrites(at(copy.copy), 0), (), 20)
        assert not await alice.runs.is_incomplete(copy.name)
        await root.close()
        assert await alice.runs.is_incomplete(copy.name)
        assert await alice.workspaces.is_incomplete(f"{copy.copy}/d")
        with pytest.raises(NotPermitted) as refusal:
            await alice.runs.accept(copy.name)
        assert refusal.value.remedy is Remedy.FORCE_ACCEPT
        assert await alice.read_bytes("/home/a/f") == b"old"
        await alice.runs.accept(copy.name, force=True)
        assert await alice.read_bytes("/home/a/f") == b"new"
        assert not await alice.workspaces.is_incomplete("/home/a")

    run(test)


@pytest.mark.parametrize("released", released_before(WRITE_BACK_FORMAT))
def test_released_formats_have_nothing_incomplete(released: int) -> None:
    async def main() -> None:
        async with cluster(1, state_format=released) as running, running.connect() as fs:
            await fs.workspaces.create("/w")
            assert not await fs.workspaces.is_incomplete("/w")
            if released > 1:
                await fs.mkdir("/.nokv", 0o1777)
                copy = await fs.runs.start("/w")
                assert not await fs.runs.is_incomplete(copy.name)
                await fs.runs.accept(copy.name, force=True)
                assert all(not getattr(one.op, "force", False) for one in running.commands)

    asyncio.run(main())
