"""A program opens and reads a path that is replaced between any two of its requests."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from tests.schedules import moves
from tests.unit.client.loopback import Cluster, client
from tests.unit.fuse.calls import ROOT, close, make, run
from tests.unit.fuse.writeback.programs import Program, mounted

from nokv.client import AsyncClient
from nokv.client.inner import checked
from nokv.errors import NoAttribute, PermissionDenied, Stale
from nokv.types.values import ACCESS_LIST
from nokv_fuse.files import reservations
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.metadata import lookup
from nokv_fuse.values import Changes, Who

READER = Who(1000, 1000, 7, is_squashed=True)
PIECE_BYTES = 20_000

MODES: dict[str, dict[str, Any]] = {
    "plain": {"write_back": False},
    "write-back": {},
    "uncached": {"write_back": False, "valid_s": 0.0},
    "cached": {"write_back": False, "delegates": True},
}
QUICK_MODES = ["plain", "write-back", "uncached", pytest.param("cached", marks=pytest.mark.long)]


@pytest.fixture(autouse=True)
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let nothing expire on a busy machine."""
    monkeypatch.setattr(lookup, "OPEN_S", 600.0)
    monkeypatch.setattr(lookup, "RETRY_S", 600.0)
    monkeypatch.setattr(reservations, "RETRY_S", 600.0)


class Race:
    """Reads `f` as the kernel does, and calls `disturb` in the gaps between all requests."""

    def __init__(self, reader: Program, disturb: Callable[[], Awaitable[None]]) -> None:
        self._reader, self._disturb = reader, disturb
        self.quiet = 0
        """How many further gaps pass without a disturbance."""
        look_up = reader.live.requests.look_up

        async def late_reply(*args: Any, **named: Any) -> Any:
            reply = await look_up(*args, **named)
            if args[3].uid == READER.uid:
                await self._gap()
            return reply

        reader.live.requests.look_up = late_reply

    async def _gap(self) -> None:
        self.quiet -= 1
        if self.quiet < 0:
            await self._disturb()

    async def _open(self) -> tuple[int, int]:
        fs = self._reader.fs
        entry = await fs.lookup(READER, 1, b"f")
        await self._gap()
        if not entry.valid_s:
            await fs.getattr(READER, entry.node, None)
            await self._gap()
        with suppress(NoAttribute):
            await fs.getxattr(READER, entry.node, ACCESS_LIST)
        return entry.node, (await fs.open(READER, entry.node, os.O_RDONLY)).handle

    async def read(self) -> bytes:
        try:
            node, handle = await self._open()
        except Stale:
            node, handle = await self._open()
        await self._gap()
        size, data = (await self._reader.attr(node)).size, await self._reader.read(handle)
        await self._reader.close(handle)
        assert len(data) == size
        return data


def on_mounts(
    mode: str, mounts: int, test: Callable[[AsyncClient, Program, Program], Awaitable[None]]
) -> None:
    """Run a test with a client, a writer and a reader. No file may be open after FORGET."""

    async def main() -> None:
        async with client(1) as (cluster, fs), cluster.connect() as other:
            await other.workspaces.create("/w")
            async with (
                mounted(fs, "/w", **MODES[mode]) as reader,
                mounted(other, "/w", write_back=False) as second,
            ):
                await test(other, reader if mounts == 1 else second, reader)
                await reader.sync()
                for node in list(reader.live.nodes):
                    reader.fs.forget(node.id, node.lookups)
                assert not reader.live.table.files

    asyncio.run(main())


def replace_in_every_gap(mode: str, mounts: int, pieces: int) -> None:
    async def test(_: AsyncClient, writer: Program, reader: Program) -> None:
        versions: list[bytes] = []

        async def replace() -> None:
            piece, handle = os.urandom(PIECE_BYTES), await writer.create("new")
            for number in range(pieces):
                await writer.write(handle, number * PIECE_BYTES, piece)
                if pieces > 1:
                    await writer.fs.fsync(handle)
            await writer.close(handle)
            await writer.rename("new", "f")
            versions.append(piece * pieces)

        await replace()
        race = Race(reader, replace)
        for race.quiet in count():
            del versions[:-1]
            assert await race.read() in versions
            if race.quiet >= 0:
                break

    on_mounts(mode, mounts, test)


@pytest.mark.parametrize("pieces", [1, 2], ids=["inline", "large map"])
@pytest.mark.parametrize("mounts", [1, 2])
@pytest.mark.parametrize("mode", QUICK_MODES)
def test_a_reader_gets_a_whole_current_file(mode: str, mounts: int, pieces: int) -> None:
    replace_in_every_gap(mode, mounts, pieces)


@pytest.mark.parametrize("mode", QUICK_MODES)
def test_a_slow_reader_on_the_same_mount(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookup, "OPEN_S", 0.0)
    replace_in_every_gap(mode, 1, 1)


@pytest.mark.long
@pytest.mark.parametrize("move", ["inline", "compact", "repack"])
@pytest.mark.parametrize("mounts", [1, 2])
@pytest.mark.parametrize("mode", MODES)
def test_a_file_is_moved_right_before_it_is_replaced(mode: str, mounts: int, move: str) -> None:
    async def test(fs: AsyncClient, writer: Program, reader: Program) -> None:
        data = os.urandom(PIECE_BYTES)

        async def replace() -> None:
            if move == "repack":
                await moves.write_packed(fs, "/w/new", data)
            else:
                await writer.put("new", data)
            await writer.rename("new", "f")
            await writer.sync()

        async def disturb() -> None:
            await writer.live.table.shared.inline.finish()
            if move != "inline":
                checked(await getattr(moves, move)(fs, "/w/f"))
            await reader.stat("f")
            await replace()

        await replace()
        race = Race(reader, disturb)
        for race.quiet in count():
            assert await race.read() == data
            if race.quiet >= 0:
                break

    on_mounts(mode, mounts, test)


def test_a_reader_has_its_map_while_the_writer_still_has_the_file_open() -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        entry, writer = await make(fs, b"f", b"text", os.O_WRONLY)
        await fs.flush(writer, 0)
        reader = (await fs.open(READER, entry.node, os.O_RDONLY)).handle
        await other.unlink("/f")
        assert await fs.read(reader, 0, 9) == b"text"

    run(test)


def test_write_back_opens_no_file_that_a_direct_change_has_just_removed() -> None:
    async def test(_: AsyncClient, writer: Program, reader: Program) -> None:
        await writer.put("f", b"old")
        await writer.put("new", b"new")
        node, live = await reader.find("f"), writer.live
        async with writer.journal.paused():
            await live.rename(ROOT, 1, b"new", 1, b"f", 0)
            opening = asyncio.create_task(reader.fs.open(READER, node, os.O_RDONLY))
            reading = asyncio.create_task(reader.get("f"))
            await live.requests.count()  # both run meanwhile
        with pytest.raises(Stale):  # the kernel repeats an open, but no read
            await opening
        assert await reading == b"new"

    on_mounts("write-back", 1, test)


async def repeated_lookup(other: AsyncClient, fs: LiveFilesystem, mode: int = 0o644) -> int:
    """Return the node of `f` that the kernel finds after ESTALE from GETATTR."""
    for name in "fgh":
        await other.write_bytes(f"/{name}", name.encode())
    await other.chmod("/g", mode)
    old = (await fs.lookup(READER, 1, b"f")).node
    await other.rename("/g", "/f")
    with pytest.raises(Stale):
        await fs.getattr(READER, old, None)
    return (await fs.lookup(READER, 1, b"f")).node


def test_a_late_open_crosses_a_rename_of_this_mount(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        node, look_up = await repeated_lookup(other, fs), fs.requests.look_up
        fs.lookups._drop(READER.pid)

        async def overtaken(*args: Any) -> Any:
            await fs.rename(ROOT, 1, b"h", 1, b"f", 0)
            return await look_up(*args)

        monkeypatch.setattr(fs.requests, "look_up", overtaken)
        handle = (await fs.open(READER, node, os.O_RDONLY)).handle
        assert await fs.read(handle, 0, 9) == b"g"
        await close(fs, handle)

    run(test, valid_s=600.0)


def test_a_repeated_open_succeeds_however_long_its_thread_stalls(monkeypatch) -> None:
    for module, name in (lookup, "OPEN_S"), (reservations, "RETRY_S"):
        monkeypatch.setattr(module, name, 0.0)

    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        node = await repeated_lookup(other, fs)
        await other.rename("/h", "/f")
        handle = (await fs.open(READER, node, os.O_RDONLY)).handle
        assert await fs.read(handle, 0, 9) == b"g"

    run(test)


def test_an_open_after_a_repeated_stat_still_checks_its_name() -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        node = await repeated_lookup(other, fs)
        fs.lookups.call_ended(READER.pid)  # as after a second
        assert (await fs.lookup(READER, 1, b"f")).node == node
        fs.lookups._drop(READER.pid)
        await other.rename("/h", "/f")
        with pytest.raises(Stale):
            await fs.open(READER, node, os.O_RDONLY)

    run(test, valid_s=600.0)


def test_a_repeated_open_needs_the_permission() -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        node = await repeated_lookup(other, fs, 0o600)
        await other.unlink("/f")
        assert not fs.table.files
        with pytest.raises(PermissionDenied):
            await fs.open(READER, node, os.O_RDONLY)

    run(test)


@pytest.mark.parametrize("end", ["time", "lookup"])
def test_a_reservation_ends_without_an_open(end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if end == "time":
        monkeypatch.setattr(reservations.Reservations, "_follows", lambda *_: False)
        monkeypatch.setattr(reservations, "RETRY_S", 0.0)

    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        node = await repeated_lookup(other, fs)
        fs.forget(node, 1)
        assert node in fs.table.files
        await other.mkdir("/d")
        if end == "lookup":
            await fs.lookup(READER, 1, b"d")
        assert (fs.table.files, fs.nodes.known(node)) == ({}, None)

    run(test)


CHANGES = [Changes(mode=0o600), Changes(uid=5), Changes(mtime_ns=5), Changes(size=0)]


@pytest.mark.parametrize("changes", CHANGES)
@pytest.mark.parametrize("is_open", [False, True])
def test_a_change_succeeds_although_each_file_that_it_finds_is_replaced(changes, *, is_open):
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        async def attempt() -> None:
            node = (await fs.lookup(ROOT, 1, b"f")).node
            if is_open:
                await fs.open(READER, node, os.O_RDONLY)
            await other.write_bytes("/new", b"new")
            await other.rename("/new", "/f")
            last.append(await other.stat("/f"))
            await fs.setattr(ROOT, node, changes, None)

        last = []
        await other.write_bytes("/f", b"old")
        try:
            await attempt()
        except Stale:
            await attempt()
        assert await other.stat("/f") == last[-1]

    run(test)


@pytest.mark.parametrize("who", [Who(0, 0, 0), READER])
def test_a_repeated_change_fails_if_its_lookup_or_its_permission_is_unsure(who: Who) -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"old")
        fs.lookups.expect_repeat(who.pid)
        node = (await fs.lookup(who, 1, b"f")).node
        await other.unlink("/f")
        with pytest.raises(Stale):
            await fs.setattr(who, node, Changes(mode=0o600), None)

    run(test)


@pytest.mark.parametrize("place", ["another name", "the trash"])
def test_a_change_never_skips_a_file_that_lives_on(place: str) -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        await other.write_bytes("/f", b"old")
        node = (await fs.lookup(ROOT, 1, b"f")).node
        await (other.trash.put("/f") if place == "the trash" else other.rename("/f", "/g"))
        with pytest.raises(Stale):
            await fs.setattr(ROOT, node, Changes(mode=0o600), None)

    run(test)


def test_a_repeated_call_follows_a_link_that_is_replaced_again() -> None:
    async def test(_: Cluster, other: AsyncClient, fs: LiveFilesystem) -> None:
        async def point_to(target: str) -> None:
            await other.symlink(target, "/new")
            await other.rename("/new", "/latest")

        await point_to("one")
        first = await fs.lookup(READER, 1, b"latest")
        await point_to("two")
        with pytest.raises(Stale):
            await fs.readlink(READER, first.node)
        second = await fs.lookup(READER, 1, b"latest")
        assert second.name_s == (await fs.lookup(ROOT, 1, b"latest")).name_s == 0
        await point_to("three")
        assert await fs.readlink(READER, second.node) == b"two"

    run(test)
