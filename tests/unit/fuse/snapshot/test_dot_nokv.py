"""The directory `.nokv`, through the binding: the kernel's side is a sequence of requests."""

from __future__ import annotations

import asyncio
import errno
import os
import struct
from collections.abc import Awaitable, Callable

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT, names

from nokv.client import AsyncClient
from nokv.client.cluster.options import Options
from nokv.client.paths import components
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.cluster import Requests
from nokv_fuse.kernel.protocol import HEADER, Opcode
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.live.mount_root import find_top
from nokv_fuse.snapshot.dot_nokv import LIST, SnapshotDirectory
from nokv_fuse.values import Who

NUMBER = struct.Struct("<Q")


class Kernel:
    """Sends one request at a time."""

    def __init__(self, binding_to: LiveFilesystem, snapshots: SnapshotDirectory) -> None:
        self.binding = Binding(binding_to, self.take, snapshots)
        self.reply: asyncio.Future[tuple[bytes, int]]
        self.sent = 0

    def take(self, _: int, data: bytes, code: int) -> bool:
        self.reply.set_result((data, code))
        return True

    def send(self, opcode: int, node: int, body: bytes) -> None:
        self.sent += 1
        header = HEADER.pack(HEADER.size + len(body), opcode, self.sent, node, 0, 0, 1, 0, 0)
        self.binding.receive(memoryview(header + body))

    async def ask(self, opcode: int, node: int, body: bytes) -> bytes:
        self.reply = asyncio.get_running_loop().create_future()
        self.send(opcode, node, body)
        data, code = await self.reply
        if code:
            raise OSError(code, os.strerror(code))
        return data

    async def walk(self, path: bytes) -> int:
        """Return the node of a path."""
        node = 1
        for name in path.split(b"/"):
            (node,) = NUMBER.unpack_from(await self.ask(Opcode.LOOKUP, node, name + b"\0"))
        return node

    async def read(self, path: bytes) -> bytes:
        node = await self.walk(path)
        (handle,) = NUMBER.unpack_from(await self.ask(Opcode.OPEN, node, bytes(8)))
        request = struct.pack("<QQIIQII", handle, 0, 4096, 0, 0, 0, 0)
        data = await self.ask(Opcode.READ, node, request)
        await self.ask(Opcode.RELEASE, node, struct.pack("<QIIQ", handle, 0, 0, 0))
        return data


Test = Callable[[AsyncClient, LiveFilesystem, SnapshotDirectory, Kernel], Awaitable[None]]


def run(test: Test) -> None:
    """Run a test with a mount of /a. Snapshots: `top` of /a, `below` of /a/d, `other` of /b."""

    async def main() -> None:
        async with client(1) as (_, fs):
            await fs.mkdir("/a/d", parents=True)
            await fs.mkdir("/b")
            await fs.write_bytes("/a/d/f", b"old")
            for path, name in (("/a", "top"), ("/a/d", "below"), ("/b", "other")):
                await fs.snapshots.create(path, name)
            await fs.write_bytes("/a/d/f", b"new")
            top = await find_top(Requests(fs.core, Options(60.0)), components("/a/"))
            live = LiveFilesystem(fs, top)
            snapshots = SnapshotDirectory(fs, live, live)
            kernel = Kernel(live, snapshots)
            await test(fs, live, snapshots, kernel)
            await kernel.binding.finish()
            await live.close()

    asyncio.run(main())


def test_snapshots_are_directories() -> None:
    async def test(
        client: AsyncClient, live: LiveFilesystem, snapshots: SnapshotDirectory, kernel: Kernel
    ) -> None:
        assert await kernel.read(b".nokv/snapshots/top/d/f") == b"old"
        assert await kernel.read(b".nokv/snapshots/below/f") == b"old"
        assert await kernel.read(b"d/f") == b"new"
        assert await names(live) == [b".", b"..", b"d"]
        handle = (await snapshots.opendir(ROOT, LIST)).handle
        found = [one.name for one in await snapshots.readdir(handle, 2, plus=False)]
        assert found == [b"below", b"top"]
        for opcode in (Opcode.READDIR, Opcode.READDIRPLUS):
            request = struct.pack("<QQIIQI4x", handle, 0, 4096, 0, 0, 0)
            assert b"below" in await kernel.ask(opcode, LIST, request)
        await client.snapshots.delete("top")
        for absent in (
            b"snapshots/top",
            b"snapshots/other",
            b"snapshots/\xff",
            b"snapshots/?",
            b"x",
        ):
            with pytest.raises(FileNotFoundError):
                await kernel.walk(b".nokv/" + absent)

    run(test)


def test_a_snapshot_above_shows_only_the_mounted_directory() -> None:
    async def test(
        client: AsyncClient, _: object, snapshots: SnapshotDirectory, kernel: Kernel
    ) -> None:
        await client.snapshots.create("/", "all")
        await client.rename("/a", "/moved")
        await client.snapshots.create("/", "absent")
        await client.symlink("moved", "/a")
        await client.snapshots.create("/", "link")
        assert await kernel.read(b".nokv/snapshots/all/d/f") == b"new"
        handle = (await snapshots.opendir(ROOT, LIST)).handle
        found = [one.name for one in await snapshots.readdir(handle, 2, plus=False)]
        assert found == [b"all", b"below", b"top"]
        for absent in (b"absent", b"link"):
            with pytest.raises(FileNotFoundError):
                await kernel.walk(b".nokv/snapshots/" + absent)
        listed = await client.snapshots.list("/a/d", above=True)
        assert [one.name for one in listed] == ["all", "below", "top"]
        assert [one.name for one in await client.snapshots.list("/a/d")] == ["below"]

    run(test)


def test_the_snapshots_of_a_closed_directory_are_hidden() -> None:
    async def test(
        client: AsyncClient, _: object, snapshots: SnapshotDirectory, __: object
    ) -> None:
        await client.chmod("/a/d", 0o700)
        other = Who(54321, 54321, 0)
        handle = (await snapshots.opendir(other, LIST)).handle
        assert [one.name for one in await snapshots.readdir(handle, 2, plus=False)] == [b"top"]
        with pytest.raises(FileNotFoundError):
            await snapshots.lookup(other, LIST, b"below")
        assert (await snapshots.lookup(ROOT, LIST, b"below")).valid_s == 0
        assert (await snapshots.lookup(other, LIST, b"top")).valid_s > 0

    run(test)


def test_a_name_that_would_be_hidden_is_refused() -> None:
    async def test(client: AsyncClient, live: LiveFilesystem, _: object, kernel: Kernel) -> None:
        directory = await kernel.walk(b"d")
        for opcode, node, body in (
            (Opcode.RENAME, 1, NUMBER.pack(1) + b"d\0.nokv\0"),
            (Opcode.RENAME, directory, NUMBER.pack(1) + b"f\0.nokv\0"),
            (Opcode.RMDIR, 1, b".nokv\0"),
            (Opcode.MKDIR, await kernel.walk(b".nokv"), bytes(8) + b"new\0"),
        ):
            with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
                await kernel.ask(opcode, node, body)
        await client.mkdir("/a/.nokv")
        assert await names(live) == [b".", b"..", b"d"]

    run(test)


def test_files_are_copied_between_a_snapshot_and_the_live_tree_but_not_moved() -> None:
    async def test(_: object, __: object, ___: object, kernel: Kernel) -> None:
        live, old = await kernel.walk(b"d"), await kernel.walk(b".nokv/snapshots/below")
        file = await kernel.walk(b".nokv/snapshots/below/f")
        for opcode, node, body in (
            (Opcode.RENAME, live, NUMBER.pack(old) + b"f\0g\0"),
            (Opcode.RENAME, old, NUMBER.pack(live) + b"f\0g\0"),
            (Opcode.LINK, live, NUMBER.pack(file) + b"g\0"),
        ):
            with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
                await kernel.ask(opcode, node, body)

    run(test)


def test_a_snapshot_is_closed_when_the_kernel_has_forgotten_it() -> None:
    async def test(_: object, __: object, snapshots: SnapshotDirectory, kernel: Kernel) -> None:
        nodes = [await kernel.walk(b".nokv/snapshots/top") for _ in range(2)]
        below = await kernel.walk(b".nokv/snapshots/top/d")
        assert nodes[0] == nodes[1]
        kernel.send(Opcode.FORGET, below, NUMBER.pack(1))
        kernel.send(Opcode.FORGET, nodes[0], NUMBER.pack(2))
        assert snapshots.tree(nodes[0]) is not None
        kernel.send(Opcode.FORGET, nodes[0], NUMBER.pack(1))
        assert snapshots.tree(nodes[0]) is None
        assert await kernel.walk(b".nokv/snapshots/top") != nodes[0]

    run(test)
