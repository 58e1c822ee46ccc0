"""A holder changes its directories, while commands, results, replies and polls arrive in any order.

After each step, all that its memory would answer must be what the state machine answers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from random import Random
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.unit.rules import Rule
from tests.unit.state.shard import Shard

from nokv.errors import Delegated, NokvError, NotFound
from nokv.types import commands as c
from nokv.types.delegations import Delegate, EndRecalls, GetDelegation
from nokv.types.reads import BodyMap, GetAttr, ReadDir
from nokv.types.values import At, ChunkMap, Extent
from nokv.wire.rpc import RecallsReply
from nokv_fuse.metadata import held_directories, own_changes
from nokv_fuse.metadata.delegations import Delegations
from nokv_fuse.metadata.directory_cache import DirectoryCache
from nokv_fuse.metadata.held_directories import INODE, HeldDirectories
from nokv_fuse.metadata.nodes import Nodes
from nokv_fuse.metadata.own_changes import OwnChanges

HOLDER = 7
NAMES = b"a", b"b"


class World:
    """Each activity is a generator that yields while its message is in flight."""

    def __init__(self, seed: int) -> None:
        self.random, self.shard, self.nodes = Random(seed), Shard(), Nodes(At(), 0)
        self.cache = DirectoryCache(self.random.choice((4000, 1 << 20, 1 << 20)))
        self.delegations = Delegations(HOLDER, 100, self.cache.drop)
        self.held = HeldDirectories(self.delegations, self.cache)
        self.own = OwnChanges(self.held, self.nodes)
        self.has_lease, self.answers = True, 0
        self.shard.mkdir("d")
        self.shard.create("d/a")
        self.walk()

    def walk(self) -> None:
        self.directories, self.files = [self.nodes.root], []
        for directory in self.directories:
            for one in self.shard.read(ReadDir(directory.at, plus=True)).entries:
                node = self.nodes.give(one.attr, directory.id, one.name, 0)
                (self.directories if node.is_directory else self.files).append(node)

    def draw(self) -> c.Op:
        one = self.random.choice
        name, other = ((one(self.directories).at, one(NAMES)) for _ in "12")
        file, offset = one(self.files or self.directories).at, one((0, 0, 5))
        chunks = (ChunkMap(0, (), (Extent(offset, 2, data=self.random.randbytes(2)),)),)
        publish = c.Publish(file, b"", c.PublishMode.PATCH, 0, offset + 2, 0, chunks)
        return one(
            (
                *(c.Create(*name, 0o644), c.Mkdir(*name, 0o755), c.Link(file, *name)),
                *(c.Unlink(*name), c.Rmdir(*name), c.SetAttr(file, size=offset)),
                *(c.Rename(*name, *other, flags) for flags in (0, 0, c.RenameFlag.EXCHANGE)),
                *(publish, c.Atomic((publish, c.SetAttr(file, uid=offset)))),
                c.SetAttr(one((file, name[0])), mode=self.random.randrange(0o777)),
                c.SetXattr(one((file, name[0])), b"user.k", b"v"),
            )
        )

    def apply(self, op: c.Op, own=None):
        """Run a command. The holder polls for its recalls, or loses its lease."""
        while True:
            [result] = self.shard.entry(replace(self.shard.command(op), own=own))
            if result.code != Delegated.code:
                return result
            self.has_lease = False
            if self.random.random() < 0.5:
                self.poll()
            self.shard.do(EndRecalls(tuple(self.shard.machine.delegations.recalls)))

    def poll(self) -> None:
        machine = self.shard.machine
        places = machine.delegations.recalled_after(self.delegations.cursor, HOLDER)
        self.held.note_changes((*place, INODE) for place in places or ())
        self.delegations.polled(RecallsReply(machine.version, places and tuple(places)), 0)
        self.has_lease = True

    def command(self, op: c.Op | None = None) -> Iterator[None]:
        change = self.own.begin(op := op or self.draw())
        yield
        result = self.apply(op, change and change.own)
        yield
        if change is not None:
            self.own.end(change, result, has_lease=self.has_lease)

    def foreign(self) -> Iterator[None]:
        self.apply(self.draw())
        yield

    def read(self, node=None) -> Iterator[None]:
        """Ask for a directory, or read all of one that is held."""
        node, held, sent = node or self.random.choice(self.directories), self.held, self.held.tick
        at, grant = node.at, self.delegations.granted(node.at)
        if grant is None:
            grant = self.delegations.begin(at, self.nodes.path(node) or at)
            yield
            self.shard.do(Delegate(at.view, at.inode, HOLDER))
            reply = self.shard.read(GetDelegation(grant.path, HOLDER))
            yield
            held.confirm(grant, reply, 1, sent)
            return
        if grant.is_loading:
            return
        grant.is_loading = True
        self.cache.begin_order(at)
        page = self.shard.read(ReadDir(at, plus=True))
        maps = {one: self.map_of(one.attr) for one in page.entries if one.attr.size}
        yield
        grant.is_loading = False
        for one in page.entries:
            if held.keep_entry(grant, one.name, one, sent) and one in maps:
                self.cache.keep_map(at, one.attr, maps[one])
        if held.accepts(grant, sent):
            self.cache.end_order(at)
            held.keep_directory(grant, page.directory, sent)

    def map_of(self, attr):
        return self.shard.read(BodyMap(At(attr.view, attr.inode), 0, attr.size)).chunks

    def find(self, at: At):
        with suppress(NokvError):
            return replace(self.shard.read(GetAttr(at)), is_original=False)

    def check(self, at: At) -> None:
        held, found = self.held, self.find(at)
        if (grant := held.settled(at)) is None:
            return
        assert found
        assert self.find(grant.path) == found
        assert grant.attr is None or grant.attr.mode == found.attr.mode
        assert held.directory(at) in (None, found)
        if (order := held.order(at)) is not None:
            listed = tuple(held.listed(at, name, plus=False) for name in order)
            assert listed == self.shard.read(ReadDir(at)).entries
        for name in NAMES:
            found = self.find(replace(at, path=(name,)))
            try:
                known = held.named(at, name)
            except NotFound:
                assert found is None
                continue
            assert known in (None, found)
            self.answers += known is not None
            if known and (chunks := self.cache.whole_map(at, known.attr)):
                assert chunks == {one.index: one.chunk for one in self.map_of(known.attr)}

    def run(self) -> None:
        random, running = self.random, []
        overlap, foreign = random.choice((2, 4, 6)), random.choice((0, 1, 4))
        for _ in range(300):
            if random.randrange(overlap) >= len(running):
                [kind] = random.choices((self.command, self.read, self.foreign), (10, 8, foreign))
                running.append(kind())
            try:  # old messages remain in flight for long
                next(one := random.choice((running[-1], random.choice(running))))
            except StopIteration, NokvError:
                running.remove(one)
                self.walk()
            if random.random() < 0.1:
                self.poll()
            self.check_all()

    def check_all(self) -> None:
        for at in self.delegations.below(At()) if self.has_lease else ():
            self.check(at)


def play(seed: int) -> int:
    with mock.patch.object(held_directories, "CHANGED_MAX", 100 if seed % 4 else 3):
        (world := World(seed)).run()
    return world.answers


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("first", range(0, 500, 10))
def test_memory_answers_as_the_cluster(first: int) -> None:
    assert sum(map(play, range(first, first + 10))) > 100


@pytest.mark.parametrize("by", ["recall", "gap", "result", "command", "mkdir"])
def test_a_command_is_overtaken(by: str) -> None:
    """These orders are too rare for random steps."""
    world = World(0)
    world.poll()
    for node in world.directories * 2:
        list(world.read(node))
    top, inner = (one.at for one in world.directories)
    op = c.Mkdir(top, b"a", 0o755) if by == "mkdir" else c.Rename(inner, b"a", top, b"a")
    next(first := world.command(op))
    replacing = [c.Unlink(inner, b"a"), c.Create(inner, b"a", 0o644)]
    if by == "mkdir":
        next(first)
        world.apply(c.Create(At(path=(b"a",)), b"a", 0o644))
    for one in replacing * (by != "mkdir"):
        if by in {"recall", "gap"}:
            with mock.patch.object(world, "poll"):
                world.apply(one)
        else:
            list(islice(world.command(one), 2 if by == "command" else 3))
    if by != "gap":
        world.poll()
    list(first)
    world.poll()
    world.check_all()


H, O = HeldDirectories, OwnChanges  # noqa: E741
RULES = {
    "pending name": (H.named, "key_of(at, name) in self.pending", "False", 0),
    "pending file": (H._file, "key_of(entry) in self.pending", "False", 0),
    "pending directory": (H.settled, "key_of(grant.at) in self.pending", "False", 0),
    "pending listing": (H.order, "key_of(at, LISTING) in self.pending", "False", 0),
    "pending times": (H.directory, "key_of(at, LISTING) not in self.pending", "True", 0),
    "crossed name": (H.keep_entry, "self.has_changed(key_of(at, name), sent)", "False", 28),
    "crossed file": (H.accepts_file, "self.has_changed(key_of(attr), sent)", "False", 0),
    "crossed mode": (H.keep_directory, "self.has_changed(key_of(attr), sent)", "False", 9),
    "crossed times": (H.keep_directory, "key_of(attr, LISTING)", "None", 0),
    "replies from before": (H.accepts, "grant.emptied", "0", 95),
    "forgotten changes": (H.accepts, "self._forgotten", "0", 40),
    "evicted names": (DirectoryCache.end_order, ".is_requested", " is not _UNKNOWN", 49),
    "old map": (DirectoryCache.drop_inode, "index = 0", "index = 1", 0),
    "returned": (O.end, "delegations.end(At(*place))", "pass", 2),
    "rename without effect": (O.end, "value == Done()", "False", 2),
    "grants of the sending": (O.end, "held.accepts(grant, change.sent)", "True", 83),
    "both grants": (O.end, "len(grants) == len(change.own.kept)", "True", "recall"),
    "overtaken by a command": (O.end, "key_of(*name) in held.pending", "0", "command"),
    "rename needs a lease": (O.end, "has_lease and change.moved", "change.moved", "gap"),
    "overtaken mkdir": (O._take_new, "held.has_changed(key, change.sent)", "False", "mkdir"),
    "holes": (own_changes._hole_bytes, "written == attr.size", "True", 0),
}
"""Each with a seed or an order that needs it."""


@pytest.mark.planted("cached mount", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    *edit, case = RULES[rule]
    test = play if isinstance(case, int) else test_a_command_is_overtaken
    Rule(*edit, partial(test, case)).check_is_needed()
