"""What clients left half-done in placing and removing is finished, and removed shards end."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
from tests.unit.server.local import VOLUME, LocalShard, V

from nokv.client.shard_placement import adding_at
from nokv.errors import AlreadyExists, NotEmpty, NotFound, Unavailable
from nokv.objects.layout import ObjectName, format_name
from nokv.objects.stores.memory import MemoryStore
from nokv.server.worker.shards import ShardKeeper
from nokv.types.commands import Create, Mkdir, Op
from nokv.types.reads import AttrReply, Lookup, Read
from nokv.types.results import Result
from nokv.types.shards import (
    AddShard,
    Displace,
    EndTree,
    ListedShard,
    ListPlaced,
    MakeTree,
    Place,
    PlacedReply,
    RemoveShard,
    ShardMember,
    tree_at,
)
from nokv.types.trash import EmptyTrash, Trash, Trashed
from nokv.types.values import At, Caller
from nokv.types.views import SnapshotCreate, SnapshotDelete, ViewMade

MEMBERS = (ShardMember(1, "127.0.0.1:1", "127.0.0.1:2"),)


class Slow(LocalShard):
    """Other work may run between any two calls."""

    def __init__(self, number: int) -> None:
        super().__init__(number=number)
        self.session = self.open_session()

    def act(self, op: Op) -> Result:
        """Run a client's command."""
        return self.do(op, self.session)

    async def read(self, request: Read, kind: type[V]) -> V:
        found = await super().read(request, kind)
        await asyncio.sleep(0)
        return found

    async def run(self, op: Op) -> Result:
        await asyncio.sleep(0)
        found = await super().run(op)
        await asyncio.sleep(0)
        return found


class World:
    """Shard 0, and the shards 1 and 2."""

    def __init__(self) -> None:
        self.shards = [Slow(number) for number in range(3)]
        self.first, self.second, _ = self.shards
        self.store = MemoryStore()
        self.dead: set[int] = set()
        self.reached: list[int] = []
        for number in (1, 2):
            self.first.act(AddShard(number, MEMBERS))
        self.keeper = ShardKeeper(self.first, self.store, VOLUME, self.reach)

    @asynccontextmanager
    async def reach(self, shard: ListedShard) -> AsyncIterator[LocalShard]:
        self.reached.append(shard.number)
        if shard.number in self.dead:
            raise Unavailable("it has no majority")
        yield self.shards[shard.number]

    def enter(self, name: bytes, shard: int = 1) -> int:
        made = self.first.act(Place(At(), name, 0o750, shard)).value
        assert isinstance(made, ViewMade)
        return made.view

    def listed(self) -> PlacedReply:
        _, found = self.first.machine.read(Caller(), ListPlaced())
        assert isinstance(found, PlacedReply)
        return found

    @property
    def placed(self) -> list[int]:
        return [one.number for one in self.listed().placed]

    def has_tree(self, number: int, shard: int = 1) -> bool:
        try:
            _, found = self.shards[shard].machine.read(Caller(), Lookup(At(), b"%d" % number))
        except NotFound:
            return False
        assert isinstance(found, AttrReply)
        assert found.attr.mode & 0o777 == 0o750
        return True

    def keep(self, times: int = 1) -> None:
        """Let passes run at once."""

        async def main() -> None:
            await asyncio.gather(*(self.keeper.keep() for _ in range(times)))

        asyncio.run(main())


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize("passes", [1, 2, 5])
def test_a_client_died_after_place(world: World, passes: int) -> None:
    numbers = [world.enter(name) for name in (b"a", b"b", b"c")]
    world.keep(passes)
    assert world.placed == numbers
    assert all(map(world.has_tree, numbers))
    # Its late command changes nothing.
    world.second.act(MakeTree(numbers[0], 0o700, 1, 1))
    assert world.has_tree(numbers[0])


@pytest.mark.parametrize("passes", [1, 2, 5])
def test_a_client_died_after_end_tree(world: World, passes: int) -> None:
    gone, kept = world.enter(b"gone"), world.enter(b"kept")
    world.keep()
    world.second.act(EndTree(gone))
    world.keep(passes)
    assert world.placed == [kept]
    assert not world.has_tree(gone)
    assert world.has_tree(kept)
    world.first.act(Displace(gone))
    with pytest.raises(NotFound):
        world.second.act(MakeTree(gone, 0o755, 0, 0))


def test_a_pass_ends_no_tree_and_changes_nothing_that_is_done(world: World) -> None:
    number = world.enter(b"v")
    world.keep()
    world.second.act(Mkdir(tree_at(number), b"d", 0o755))
    before = [shard.index for shard in world.shards]
    world.keep(3)
    assert [shard.index for shard in world.shards] == before
    with pytest.raises(NotEmpty):
        world.second.act(EndTree(number))


def test_an_entry_that_was_overtaken_goes(world: World) -> None:
    """A later directory was made first, so this one can't be made any more."""
    late, early = world.enter(b"late"), world.enter(b"early")
    world.second.act(MakeTree(early, 0o750, 0, 0))
    world.keep()
    assert world.placed == [early]
    assert not world.has_tree(late)


def test_a_shard_without_an_answer_holds_nothing_up(world: World) -> None:
    first, other = world.enter(b"a", 1), world.enter(b"b", 2)
    world.dead.add(1)
    with pytest.raises(Unavailable):
        world.keep()
    assert world.placed == [first, other]
    assert world.has_tree(other, 2)
    world.dead.clear()
    world.keep()
    assert world.has_tree(first)


def test_a_removed_shard_ends_when_nothing_is_left(world: World) -> None:
    number = world.enter(b"v")
    world.keep()
    second = world.second
    tree = tree_at(number)
    second.act(Mkdir(tree, b"d", 0o755))
    second.act(SnapshotCreate(tree, "kept", b"/v"))
    trashed = second.act(Trash(tree, b"d")).value
    assert isinstance(trashed, Trashed)
    second.act(EndTree(number))
    world.first.act(Displace(number))
    world.first.act(RemoveShard(1))

    def numbers() -> list[int]:
        world.keep()
        return [one.number for one in world.listed().shards]

    assert numbers() == [1, 2]
    second.act(EmptyTrash(((trashed.view, trashed.trash),)))
    assert numbers() == [1, 2]
    second.act(SnapshotDelete("kept"))
    name = format_name(ObjectName(VOLUME, 1, 7, 0, 0, 0, 0))
    asyncio.run(world.store.put(name, b"of an upload"))
    other = format_name(ObjectName(VOLUME, 2, 7, 0, 0, 0, 0))
    asyncio.run(world.store.put(other, b"of another shard"))
    assert numbers() == [1, 2]
    asyncio.run(world.store.delete([name]))
    assert numbers() == [2]
    world.reached.clear()
    assert numbers() == [2]
    assert world.reached == [], "idle shards are not asked"


def test_a_removed_shard_ends_unasked_only_if_it_never_served(world: World) -> None:
    above, name = adding_at(2).path
    with suppress(AlreadyExists):
        world.first.act(Mkdir(At(), above, 0o1777))
    world.first.act(Create(At(path=(above,)), name, 0o644))
    world.dead |= {1, 2}
    world.keep()
    for number in (1, 2):
        world.first.act(RemoveShard(number))
    with pytest.raises(Unavailable):
        world.keep()
    assert [one.number for one in world.listed().shards] == [1]
