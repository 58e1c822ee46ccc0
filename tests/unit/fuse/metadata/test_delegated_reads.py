"""A mount that caches metadata answers as the cluster would, and learns of changes at once."""

from __future__ import annotations

import asyncio
import os
import struct
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.unit.client.loopback import Cluster, client
from tests.unit.rules import Rule

from nokv.client import AsyncClient
from nokv.errors import Delegated, NokvError, OutcomeUnknown
from nokv.server.shard.delegation_recalls import Recalls
from nokv.types import commands as c
from nokv.types.delegations import LEASE_S, QUIET_S, GetDelegation
from nokv.types.limits import MAPS_MAX
from nokv.types.reads import (
    BodyMap,
    BodyMaps,
    BytesReply,
    DirPage,
    GetAttr,
    Lookup,
    ReadDir,
    ReadLink,
)
from nokv.types.values import ACCESS_LIST, At, Attr, Caller, FileType
from nokv.wire.codec import decode_command
from nokv.wire.rpc import PollRecalls, Query, QueryReply
from nokv_fuse import values
from nokv_fuse.cluster import ROOT, Requests
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live import cache_invalidation
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata import delegated_reads
from nokv_fuse.metadata.delegated_reads import DelegatedRequests
from nokv_fuse.metadata.delegations import IDLE_NS, Delegations
from nokv_fuse.metadata.directory_cache import ENTRIES_PER_MISS
from nokv_fuse.metadata.held_directories import HeldDirectories
from nokv_fuse.metadata.listing import PAGE_PLUS
from nokv_fuse.values import Who

CALLERS = ROOT, Caller(1, 10), Caller(2, 10), Caller(3, 30, (10,)), Caller(4, 40), Caller(5, 50)
"""Root, the owner, the group twice, a user in ACLs, and another one."""

NAMES = b"a", b"b", b"c", b"d", b"e"
PATIENCE_S = 120.0


def never(*_: object) -> bool:
    return False


class World:
    """A cluster with the leader's real recalls, a mount, another client, and the test's clock."""

    def __init__(self, cluster: Cluster, fs: AsyncClient, other: AsyncClient) -> None:
        self.cluster, self.other, self.now_s = cluster, other, 100.0
        self.recalls = Recalls(cluster.machine, cluster._end_recalls, lambda: self.now_s)
        cluster.recalls = cluster.proposals.recalls = self.recalls
        self.recalls.start_leading()
        self.now_s += 10
        self.forgotten: asyncio.Queue[int] = asyncio.Queue()
        self.fs = LiveFilesystem(
            fs, delegates=True, kernel=Notifications(forget_attributes=self.forgotten.put_nowait)
        )
        self.cached: Any = self.fs.requests
        self.plain = Requests(other.core, self.cached.options)
        self.delays: Callable[[Any, Any], bool] = never
        """Chooses a read whose reply is not sent, but put into `delayed`."""
        self.delayed: asyncio.Queue[Callable[[], None]] = asyncio.Queue()
        self.is_cut = False
        """Polls are refused."""
        self._handle = cluster.nodes[0].handle
        cluster.nodes[0].handle = self.handle  # type: ignore[method-assign]

    def handle(self, call: Any, body: Any) -> None:
        if isinstance(body, PollRecalls) and self.is_cut:
            call.fail(Delegated())
        elif isinstance(body, Query):
            self.cluster.reads += 1
            try:
                version, value = self.cluster.machine.read(body.caller, body.read)
                send = partial(call.answer, QueryReply(version, value))
            except NokvError as error:
                value, send = None, partial(call.fail, error)
            if self.delays(body.read, value):
                self.delays = never
                self.delayed.put_nowait(send)
            else:
                send()
        else:
            self._handle(call, body)

    def now_ns(self) -> int:
        return int(self.now_s * 1e9)

    def wait(self, seconds: float) -> None:
        self.now_s += seconds
        self.recalls.tick()

    async def settle(self) -> None:
        """Wait until the mount has asked for its directories, and has read them."""
        while self.cached._tasks:
            await asyncio.wait(self.cached._tasks)

    async def know(self, path: str) -> At:
        """Give the kernel the names of a path, without a read of the mount."""
        node, at = self.fs.nodes.root, At()
        for name in path.encode().split(b"/"):
            attr = (await self.plain.attributes(At(at.view, at.inode, (name,), False))).attr
            node, at = self.fs.nodes.give(attr, node.id, name, 0), At(attr.view, attr.inode)
        return at

    async def delegate(self, at: At) -> None:
        for _ in range(2):
            await self.cached.attributes(at)
        await self.settle()
        assert self.cached.holds(at)


def run(test: Callable[..., Awaitable[None]], *arguments: Any) -> None:
    async def main() -> None:
        async with client(1) as (cluster, fs), cluster.connect() as other:
            await fs.session_id()
            world = World(cluster, fs, other)
            timeouts = {"LEASE_S": PATIENCE_S, "PAUSE_S": PATIENCE_S}  # for a busy machine
            with mock.patch.multiple(delegated_reads, boot_ns=world.now_ns, **timeouts):
                try:
                    await asyncio.wait_for(test(world, *arguments), PATIENCE_S)
                finally:
                    await world.fs.close()

    asyncio.run(main())


def with_world(test: Callable[[World], Awaitable[None]]) -> Callable[[], None]:
    return lambda: run(test)


# ---------------------------------------------------------------- equal answers


async def answer(requests: Requests, ask: Callable[[Requests], Awaitable[Any]]) -> object:
    """Return an answer without what only the cluster knows, or the class of the error."""
    try:
        value = await ask(requests)
    except OSError as error:
        return type(error)
    if isinstance(value, tuple):
        reply, body = value
        return reply.attr, reply.access, reply.moved, reply.hole_bytes, body and contents(body)
    if isinstance(value, DirPage):
        entries = [replace(one, attr=covered(one.attr), hole_bytes=0) for one in value.entries]
        return replace(value, entries=entries, after=value.more and value.after)
    if isinstance(value, BytesReply):
        return value
    return contents(value) if hasattr(value, "close") else (value.attr, value.hole_bytes)


def covered(attr: Attr | None) -> Attr | None:
    return attr if attr and attr.mode >> 12 != FileType.DIRECTORY and attr.nlink == 1 else None


def contents(body: Any) -> object:
    body.close()
    return body.attr, body.chunks


async def compare(world: World, callers: tuple[Caller, ...] = CALLERS) -> int:
    """Ask the mount and the cluster about everything. Return the number of the mount's reads."""
    nodes, reads, todo = world.fs.nodes, 0, [(world.fs.nodes.root, ())]

    async def same(ask: Callable[[Requests], Awaitable[Any]]) -> None:
        nonlocal reads
        before = world.cluster.reads
        got = await answer(world.cached, ask)
        reads += world.cluster.reads - before
        assert got == await answer(world.plain, ask)

    for directory, names in todo:
        path, at = nodes.path(directory), directory.at
        for one in (await world.plain.read(ReadDir(at, plus=True), DirPage)).entries:
            assert one.attr is not None
            node = nodes.give(one.attr, directory.id, one.name, 0)
            await same(lambda r, node=node: r.attributes(node.at))
            if one.file_type == FileType.DIRECTORY:
                todo.append((node, (*names, one.name)))
            elif one.file_type == FileType.SYMLINK:
                await same(lambda r, node=node: r.read(ReadLink(node.at), BytesReply))
            else:
                await same(lambda r, node=node: r.body(node.at))
        for name in NAMES:
            whole = At(path=(*names, name), follow=False)
            await same(lambda r, whole=whole: r.attributes(whole))
        for caller in callers:
            for request in (ReadDir(at, plus=True), ReadDir(at, b"a", 2)):
                await same(partial(call, "read", request, DirPage, caller))
            for name in NAMES:
                await same(partial(call, "look_up", at, name, path, caller))
    await world.settle()
    return reads


def call(method: str, *arguments: Any) -> Any:
    return getattr(arguments[-1], method)(*arguments[:-1])


def access_list(mode: int, named: int) -> bytes:
    """Return one that gives uid 4 its own permissions."""
    entries = (
        (1, mode >> 6, -1),
        (2, named, 4),
        (4, mode >> 3 & 7, -1),
        (16, 7, -1),
        (32, mode & 7, -1),
    )
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in entries)


async def change(fs: AsyncClient, random: Random, paths: list[str], *, grows: bool) -> None:
    old, mode = random.choice(paths), random.randrange(0o1000)
    new = f"{random.choice(['', '', *paths])}/{random.choice(NAMES).decode()}"
    making = (
        lambda: fs.mkdir(new),
        lambda: fs.write_bytes(new, random.randbytes(random.choice((0, 9, 5000)))),
        lambda: fs.write_bytes(new, b"small"),
        lambda: fs.symlink(old, new),
        lambda: fs.link(old, new),
    )
    others = (lambda: fs.rename(old, new), lambda: fs.remove_tree(old), lambda: fs.truncate(old, 7))
    with suppress(OSError):
        await random.choice(making if grows else making + others * 2)()
        paths.append(new)
        await fs.chown(new, 1, 10)
        await fs.chmod(new, mode)
        if random.random() < 0.3:
            await fs.setxattr(new, ACCESS_LIST, access_list(mode, random.randrange(8)))


async def equal_answers(world: World, seed: int) -> None:
    random, paths = Random(seed), ["/a", "/a/b"]
    await world.other.mkdir("/a/b", parents=True)
    for _ in range(25):
        await change(world.other, random, paths, grows=True)
    for _ in range(2):
        await compare(world, (ROOT,))
        await compare(world)
        for _ in range(6):
            await change(world.other, random, paths, grows=False)
        await compare(world, (ROOT,))
        world.wait(QUIET_S)
    assert world.cached.hits > 50


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("seed", range(20))
def test_each_answer_is_that_of_the_cluster(seed: int) -> None:
    run(equal_answers, seed)


async def small_tree(world: World) -> None:
    await world.other.mkdir("/a")
    await world.other.write_bytes("/a/b", bytes(5000))
    await world.other.symlink("b", "/a/c")


async def warm(world: World) -> None:
    for _ in range(2):
        await compare(world, (ROOT,))


@with_world
async def test_a_warm_pass_sends_no_read(world: World) -> None:
    await small_tree(world)
    await warm(world)
    assert await compare(world) == 0


@with_world
async def test_permissions(world: World) -> None:
    await small_tree(world)
    await world.other.write_bytes("/b", b"1")
    for name, mode in (("/a", 0o451), ("/a/b", 0o426), ("/b", 0o640)):
        await world.other.chown(name, 1, 10)
        await world.other.chmod(name, mode)
    await world.other.setxattr("/b", ACCESS_LIST, access_list(0o644, 0))
    await warm(world)
    await compare(world)


@with_world
async def test_a_file_with_two_names_changes_without_a_recall_of_each(world: World) -> None:
    await small_tree(world)
    await world.other.link("/a/b", "/b")
    await warm(world)
    await world.other.chmod("/b", 0o600)
    assert len(world.cluster.machine.delegations.rows) == 1
    await compare(world, (ROOT,))


@with_world
async def test_a_moved_directory_is_noticed_at_its_old_path(world: World) -> None:
    await small_tree(world)
    at = await world.know("a")
    await warm(world)
    reply, _ = await world.cached.look_up(at, b"b", At(path=(b"old",), follow=False), ROOT)
    assert reply.moved


# ---------------------------------------------------------------- leases and crossing replies


@with_world
async def test_without_a_lease_memory_does_not_answer(world: World) -> None:
    await small_tree(world)
    await warm(world)
    world.is_cut = True
    world.wait(2 * LEASE_S)
    await world.other.write_bytes("/a/b", b"new")
    assert not world.cached.holds(await world.know("a"))
    await compare(world, (ROOT,))


@with_world
async def test_a_read_goes_on_if_the_mount_stood_still_before_its_poll(world: World) -> None:
    resuming = asyncio.create_task(world.cached._resume())
    await asyncio.sleep(0)
    world.wait(IDLE_NS / 1e9 + 1)
    for _ in range(5):
        await asyncio.sleep(0)
    assert resuming.done()


@with_world
async def test_a_closed_mount_delays_nobody(world: World) -> None:
    await small_tree(world)
    await warm(world)
    await world.cached.close()
    assert world.recalls.holders == 0


FILE = At(path=(b"d", b"f"), follow=False)
CROSSING: dict[str, tuple[type, Callable[[Any, dict[str, At]], Awaitable[object]]]] = {
    "grant": (GetDelegation, lambda r, at: r.attributes(at["d"])),
    "name": (Lookup, lambda r, at: r.look_up(at["d"], b"f", None, ROOT)),
    "absent name": (Lookup, lambda r, at: r.look_up(at["d"], b"absent", None, ROOT)),
    "path": (GetAttr, lambda r, _: r.attributes(FILE)),
    "map": (BodyMap, lambda r, at: r.body(at["d/f"])),
    "link": (ReadLink, lambda r, at: r.read(ReadLink(at["d/l"]), BytesReply)),
    "listing": (ReadDir, lambda r, at: r.read(ReadDir(at["d"]), DirPage)),
    "maps": (BodyMaps, lambda r, at: r.read(ReadDir(at["d"]), DirPage)),
}
"""The read whose reply is late, and what causes it."""


async def crossing(world: World, name: str) -> None:
    kind, cause = CROSSING[name]
    await world.other.mkdir("/d")
    await world.other.bulk_create("/d", [str(n) for n in range(100)])  # too many to read at once
    await world.other.write_bytes("/d/f", b"old")
    await world.other.symlink("f", "/d/l")
    at = {path: await world.know(path) for path in ("d", "d/f", "d/l")}
    if kind is GetDelegation:
        await cause(world.cached, at)
    else:
        await world.delegate(at["d"])
        await world.cached.look_up(at["d"], b"l", None, ROOT)
    world.delays = lambda read, value: (
        isinstance(read, kind)
        and getattr(value, "is_held", True)
        and getattr(read, "limit", PAGE_PLUS) == PAGE_PLUS
    )
    reading = asyncio.create_task(answer(world.cached, lambda r: cause(r, at)))
    send = await world.delayed.get()
    await world.other.write_bytes("/d/f", b"new")
    send()
    await reading
    await world.settle()
    assert not world.cached.holds(at["d"])
    assert not world.cached.holds(At(path=(b"d",)))
    assert world.cached._directories.n_bytes == 0


@pytest.mark.parametrize("name", CROSSING)
def test_a_reply_that_crosses_a_recall_is_not_kept(name: str) -> None:
    run(crossing, name)


# ---------------------------------------------------------------- the mount's own commands


@with_world
async def test_a_lone_mount_recalls_nothing(world: World) -> None:
    fs, who = world.fs, Who(0, 0, 1)
    await world.delegate(At())
    reads = world.cluster.reads
    outer = (await fs.mkdir(who, 1, b"a", 0o755, 0)).node
    inner = (await fs.mkdir(who, outer, b"b", 0o755, 0)).node
    with pytest.raises(FileNotFoundError):
        await fs.lookup(who, inner, b"c")
    await fs.symlink(who, inner, b"c", b"target")
    await fs.lookup(who, inner, b"c")
    assert world.cluster.reads == reads
    await fs.rename(who, inner, b"c", outer, b"d", 0)
    await fs.rmdir(who, outer, b"b")
    await fs.mkdir(who, outer, b"e", 0o755, 0)
    await fs.rename(who, 1, b"a", 1, b"b", 0)
    assert len(world.cluster.machine.delegations.rows) == 1
    assert world.recalls.recalls_total == 0
    await world.cached.attributes(At())
    await compare(world)


@pytest.mark.parametrize("by_name", [True, False])
def test_the_maps_of_own_files_are_read_together(by_name: bool) -> None:
    async def test(world: World) -> None:
        fs, who, files = world.fs, Who(0, 0, 1), 4 * MAPS_MAX
        await world.delegate(At())
        directory = (await fs.mkdir(who, 1, b"d", 0o755, 0)).node
        inodes = {}
        for name in (b"%d" % number for number in range(files)):
            entry, opened = await fs.create(who, directory, name, 0o644, 0, os.O_WRONLY)
            await fs.write(opened.handle, 0, name, append=False, clear_set_id=False)
            await fs.flush(opened.handle, 0)
            await fs.release(opened.handle, 0)
            inodes[name] = fs.nodes.known(entry.node).at
        at, reads = fs.nodes.known(directory).at, world.cluster.reads
        for name, inode in inodes.items():
            if by_name:
                _, body = await world.cached.look_up(at, name, None, ROOT)
            else:
                body = await world.cached.body(inode)
            assert await body.read(0, 100) == name
            body.close()
            await world.settle()
        assert world.cluster.reads - reads <= files // ENTRIES_PER_MISS + files // MAPS_MAX

    run(test)


@with_world
async def test_a_command_without_an_outcome(world: World) -> None:
    await world.delegate(At())
    stream, sent = world.cached.core.session_now.stream, asyncio.Queue()
    with mock.patch.object(stream, "_deliver", lambda _, batch: sent.put_nowait(batch[0])):
        lost = stream.submit(c.Mkdir(At(), b"a", 0o755), timeout_s=PATIENCE_S)
        stream._settle(late := await sent.get(), OutcomeUnknown())
    assert lost.exception()
    world.wait(2 * LEASE_S)
    await warm(world)
    world.other.core.router.on_command = lambda _: (decode_command(late.data).own, never)
    await world.other.mkdir("/a")
    while not world.cached._may_answer():
        await world.plain.attributes(At())
    await compare(world, (ROOT,))


# ---------------------------------------------------------------- changes reach the kernel


@with_world
async def test_changes_of_others_reach_the_kernel(world: World) -> None:
    await small_tree(world)
    who = Who(0, 0, 1)
    directory = await world.fs.lookup(who, 1, b"a")
    file = await world.fs.lookup(who, directory.node, b"b")
    await world.delegate(await world.know("a"))
    for size in (1, 2):  # only the first change has a recall
        await world.other.truncate("/a/b", size)
        assert {await world.forgotten.get() for _ in "12"} == {directory.node, file.node}
        assert world.fs.lookups._cache.attributes(world.fs.nodes.get(file.node), 0) is None


@with_world
async def test_watches_are_bounded_and_end(world: World) -> None:
    remote = cache_invalidation.CacheInvalidator(world.fs.table, world.fs.lookups._cache)
    with mock.patch.multiple(cache_invalidation, WATCHES_MAX=2, WATCHED_S=0):
        remote.watch(At(0, 12345), 0)
        assert not remote._tasks
        places = []
        for name in "abc":
            await world.other.mkdir(f"/{name}")
            places.append(await world.know(name))
        for at in places * 2:
            remote.watch(at, world.cluster.machine.version)
        assert len(remote._tasks) == 2
        await asyncio.gather(*remote._tasks)
    assert not remote._until_s


def crosses(name: str) -> Callable[[], None]:
    return partial(run, crossing, name)


R = DelegatedRequests
CURRENT = "self.delegations.is_current(grant)"
NO_LEASE = test_without_a_lease_memory_does_not_answer
RULES = {
    "crossed grant": Rule(Delegations.confirm, "self.is_current(grant)", "True", crosses("grant")),
    "crossed name": Rule(HeldDirectories.accepts, CURRENT, "True", crosses("name")),
    "crossed map": Rule(
        R.body, "self._held.accepts_file(grant, body.attr, sent)", "1", crosses("map")
    ),
    "crossed link": Rule(R._read_link, CURRENT, "True", crosses("link")),
    "crossed maps": Rule(
        R._load, "held.accepts_file(grant, found.attr, first)", "1", crosses("maps")
    ),
    "unknown outcome": Rule(
        R._end_command, "not outcome.refused", "False", test_a_command_without_an_outcome
    ),
    "recall drops memory": Rule(Delegations.end, "self._drop(at)", "pass", crosses("name")),
    "answers need a lease": Rule(R._usable, "self._may_answer() or", "True or", NO_LEASE),
    "places need a lease": Rule(R.holds, " and self._may_answer()", "", NO_LEASE),
    "search needs x": Rule(R.look_up, "os.X_OK", "0", test_permissions),
    "listing needs r": Rule(R._read_dir, "os.R_OK", "0", test_permissions),
    "opening needs r": Rule(R._open_as, "access & os.R_OK", "True", test_permissions),
    "owner's bits": Rule(values.access_of, "caller.uid == attr.uid", "False", test_permissions),
    "further groups": Rule(values.access_of, "*caller.groups", "", test_permissions),
    "ACLs": Rule(values.access_of, "attr.acls &", "0 &", test_permissions),
    "files of one name": Rule(
        HeldDirectories.accepts_file,
        "is_covered and ",
        "",
        test_a_file_with_two_names_changes_without_a_recall_of_each,
    ),
    "path of the grant": Rule(
        R.look_up,
        "path not in (None, grant.path)",
        "False",
        test_a_moved_directory_is_noticed_at_its_old_path,
    ),
    "closing ends the lease": Rule(
        R.close, "self._poller is not None", "False", test_a_closed_mount_delays_nobody
    ),
    "limit of watches": Rule(
        cache_invalidation.CacheInvalidator.watch,
        ">= WATCHES_MAX",
        "< 0",
        test_watches_are_bounded_and_end,
    ),
}


@pytest.mark.planted("cached mount", "rule")
@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule: str) -> None:
    RULES[rule].check_is_needed()
