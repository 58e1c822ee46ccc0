"""Repeated opens need no task while nothing has changed, and first listings need no commit."""

from __future__ import annotations

import os
from collections.abc import Awaitable
from unittest import mock

import pytest
from tests.unit.fuse.bindings.test_request_costs import Kernel
from tests.unit.fuse.metadata.test_delegated_reads import World, small_tree, warm, with_world
from tests.unit.rules import Rule

from nokv.types.delegations import LEASE_S, QUIET_S
from nokv.types.reads import DirPage, ReadDir
from nokv.types.values import At
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.cluster import ROOT
from nokv_fuse.kernel.protocol import Opcode
from nokv_fuse.live.open_create import Opening
from nokv_fuse.metadata import lookup
from nokv_fuse.metadata.delegated_reads import DelegatedRequests
from nokv_fuse.metadata.delegations import NOTED_MAX
from nokv_fuse.metadata.first_listings import POSTPONED_MAX, WALK_NS, FirstListings
from nokv_fuse.values import Who

WHO, USER = Who(0, 0, 42), Who(7, 7, 42)


@pytest.fixture(autouse=True)
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no name expire, and no file that waits for its OPEN."""
    monkeypatch.setattr(lookup, "OPEN_S", 600)
    monkeypatch.setattr(lookup, "RETRY_S", 600)
    monkeypatch.setattr("nokv_fuse.metadata.cache.SLACK_NS", 600 * 10**9)


async def read_once(world: World) -> tuple[int, int]:
    """Return the nodes of /a and /a/b, which the mount has in memory."""
    await small_tree(world)
    await warm(world)
    directory = (await world.fs.lookup(WHO, 1, b"a")).node
    file = (await world.fs.lookup(WHO, directory, b"b")).node
    await world.fs.release((await world.fs.open(WHO, file, os.O_RDONLY)).handle, 0)
    return directory, file


async def read_again(kernel: Kernel, directory: int, file: int) -> None:
    await kernel.send(Opcode.OPENDIR, directory, os.O_RDONLY, 0)
    await kernel.send(Opcode.LOOKUP, directory, rest=b"b\0")
    await kernel.send(Opcode.OPEN, file, os.O_RDONLY, 0)


@with_world
async def test_a_repeated_open_is_answered_at_once(world: World) -> None:
    directory, file = await read_once(world)
    await read_again(kernel := Kernel(world.cluster, world.fs), directory, file)
    (listing,), (handle,) = world.fs.listings, world.fs.table.handles
    assert await world.fs.read(handle, 0, 9000) == bytes(5000)
    names = [one.name for one in await world.fs.readdir(listing, 0, plus=True)]
    assert names == [b".", b"..", b"b", b"c"]
    await kernel.close(file, handle)
    await kernel.send(Opcode.RELEASEDIR, directory, listing, 0, 0, 0)
    assert {one.split(": ")[1] for one in kernel.costs()} == {"at once"}
    assert world.fs.listings == world.fs.table.files == {}


@with_world
async def test_a_refused_reply_leaves_nothing_open(world: World) -> None:
    directory, file = await read_once(world)
    kernel = Kernel(world.cluster, world.fs)
    kernel._binding = Binding(world.fs, lambda *reply: not kernel._take(*reply))
    await read_again(kernel, directory, file)
    assert {one.split(": ")[1] for one in kernel.costs()} == {"at once"}
    assert world.fs.listings == world.fs.table.files == {}


def is_slow(world: World, who: Who, directory: int) -> bool:
    return not (
        world.fs.lookup_at_once(who, directory, b"b") or world.fs.opendir_at_once(who, directory)
    )


@with_world
async def test_they_need_a_lease(world: World) -> None:
    directory, _ = await read_once(world)
    world.is_cut = True
    world.wait(2 * LEASE_S)
    assert is_slow(world, WHO, directory)


@with_world
async def test_a_moved_directory_takes_the_slow_path(world: World) -> None:
    directory, file = await read_once(world)
    assert world.fs.lookup_at_once(WHO, directory, b"b")
    world.fs.moves.add(world.fs.nodes.get(directory))
    assert is_slow(world, WHO, directory)
    assert world.fs.open_at_once(WHO, file, os.O_RDONLY) is None


@with_world
async def test_a_changed_file_takes_the_slow_path(world: World) -> None:
    directory, file = await read_once(world)
    await world.other.truncate("/a/b", 6000)
    assert is_slow(world, WHO, directory)
    world.wait(QUIET_S)
    await warm(world)
    assert world.fs.lookup_at_once(WHO, directory, b"b") is None
    await world.fs.lookup(WHO, directory, b"b")
    for flags in os.O_WRONLY, os.O_RDWR, os.O_RDONLY | os.O_TRUNC:
        assert world.fs.open_at_once(WHO, file, flags) is None


@with_world
async def test_they_need_the_permissions(world: World) -> None:
    directory, file = await read_once(world)
    for mode, file_mode in (0o700, 0o644), (0o711, 0o600):
        await world.other.chmod("/a", mode)
        await world.other.chmod("/a/b", file_mode)
        world.wait(QUIET_S)
        await warm(world)
        await world.fs.lookup(WHO, 1, b"a")
        await world.fs.lookup(WHO, directory, b"b")
        assert is_slow(world, USER, directory)
        assert world.fs.open_at_once(USER, file, os.O_RDONLY) is None


@with_world
async def test_a_first_listing_asks_for_its_delegation_afterwards(world: World) -> None:
    await small_tree(world)
    at = await world.know("a")
    later: list[Awaitable[None]] = []
    with mock.patch.object(world.cached, "_start", later.append):
        await world.cached.read(ReadDir(at), DirPage)
        for _ in range(3):
            await world.cached.look_up(at, b"b", None, ROOT, with_map=False)
    assert len(world.cached.delegations) == 0
    (work,) = later
    await work
    assert world.cached.holds(at)


@with_world
async def test_an_open_asks_during_a_first_listing(world: World) -> None:
    await small_tree(world)
    at = await world.know("a")
    await world.cached.read(ReadDir(at), DirPage)
    file = await world.fs.lookup(WHO, directory := world.fs.nodes.of(at).id, b"b")
    await world.fs.open(WHO, file.node, os.O_RDONLY)
    await world.fs.lookup(WHO, directory, b"b")
    assert world.cached.delegations.get(at)


def test_only_first_listings_postpone_and_all_is_bounded() -> None:
    listings = FirstListings()
    listings.listed(At(), 0)
    listings.listed(At(), WALK_NS)
    assert not listings.postpone(At(), WALK_NS)
    for inode in range(2 * NOTED_MAX):
        listings.listed(At(1, inode), WALK_NS)
        assert listings.postpone(At(1, inode), WALK_NS)
    assert len(listings.postponed) == POSTPONED_MAX
    assert len(listings._listed) <= NOTED_MAX


R = DelegatedRequests
RULES = {
    "search needs x": Rule(R.file_at_once, "os.X_OK", "0", test_they_need_the_permissions),
    "listing needs r": Rule(R.page_at_once, "os.R_OK", "0", test_they_need_the_permissions),
    "moves": Rule(
        lookup.Lookups.is_plain,
        "self.moves.above(*nodes)",
        "False",
        test_a_moved_directory_takes_the_slow_path,
    ),
    "only readers": Rule(
        Opening.open_at_once, " | os.O_TRUNC", "", test_a_changed_file_takes_the_slow_path
    ),
}


@pytest.mark.planted("cached mount", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()
