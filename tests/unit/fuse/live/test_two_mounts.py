"""Two mounts of one cluster: what one closes, the other one opens."""

from __future__ import annotations

import asyncio
import os
import random
import time

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.calls import ROOT, close, write

from nokv.errors import NotFound, Stale
from nokv.types.values import FileType
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import Changes, Entry

NAMES = (b"a", b"b", b"c")
STEPS = ("read", "read", "write", "append", "new", "rename", "remove", "hold")


def until_s(entry: Entry) -> float:
    """Return until when the kernel may use the name of an entry."""
    return time.monotonic() + (entry.valid_s if entry.name_s is None else entry.name_s)


class Kernel:
    """The kernel in front of one mount: it uses names that it knows, and looks up again once."""

    def __init__(self, operations: LiveFilesystem) -> None:
        self.fs = operations
        self.known: dict[bytes, tuple[int, float]] = {}
        """Nodes, and until when they may be used."""
        self.held: dict[bytes, tuple[int, int]] = {}
        """Files that stay open, with the inode that they had."""

    async def open(self, name: bytes, flags: int) -> tuple[int, int]:
        """Return (node, handle)."""
        for _ in range(2):
            node, end_s = self.known.get(name, (0, 0.0))
            if end_s <= time.monotonic():
                node = await self.look_up(name)
            try:
                return node, (await self.fs.open(ROOT, node, flags)).handle
            except Stale:
                del self.known[name]
        raise AssertionError(f"{name!r} is stale twice")

    async def look_up(self, name: bytes) -> int:
        self.known.pop(name, None)
        entry = await self.fs.lookup(ROOT, 1, name)
        self.known[name] = entry.node, until_s(entry)
        return entry.node

    async def read(self, name: bytes) -> bytes:
        _, handle = await self.open(name, os.O_RDONLY)
        at_once = self.fs.read_at_once(handle, 0, 1 << 20)
        data = await self.fs.read(handle, 0, 1 << 20)
        assert at_once in (None, data)
        await close(self.fs, handle)
        return data


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("seed", range(4))
def test_what_one_mount_closes_the_other_one_opens(seed: int) -> None:
    async def main() -> None:
        async with client(1) as (cluster, one), cluster.connect() as other:
            kernels = [Kernel(LiveFilesystem(fs)) for fs in (one, other)]
            rng = random.Random(seed)
            expected: dict[bytes, bytes] = {}
            for _ in range(250):
                kernel, name = rng.choice(kernels), rng.choice(NAMES)
                fs, data, new = kernel.fs, expected.get(name), rng.randbytes(rng.choice((9, 6000)))
                if data is None:
                    with pytest.raises(NotFound):
                        await kernel.look_up(name)
                    entry, opened = await fs.create(ROOT, 1, name, 0o644, 0, os.O_RDWR | os.O_EXCL)
                    await write(fs, opened.handle, 0, new)
                    await close(fs, opened.handle)
                    expected[name] = new
                    kernel.known[name] = entry.node, until_s(entry)
                    continue
                match rng.choice(STEPS):
                    case "read":
                        assert await kernel.read(name) == data
                    case "write":
                        _, handle = await kernel.open(name, os.O_RDWR)
                        offset = rng.randrange(len(data) + 1)
                        await write(fs, handle, offset, new)
                        await close(fs, handle)
                        expected[name] = data[:offset] + new + data[offset + len(new) :]
                    case "append":
                        _, handle = await kernel.open(name, os.O_WRONLY | os.O_APPEND)
                        await write(fs, handle, 0, new, append=True)
                        await close(fs, handle)
                        expected[name] = data + new
                    case "new":
                        _, handle = await kernel.open(name, os.O_WRONLY | os.O_TRUNC)
                        await write(fs, handle, 0, new)
                        await close(fs, handle)
                        expected[name] = new
                    case "rename":
                        target = rng.choice(NAMES)
                        await fs.rename(ROOT, 1, name, 1, target, 0)
                        del expected[name]
                        expected[target] = data
                        kernel.known.pop(name, None)
                        kernel.known.pop(target, None)
                    case "remove":
                        await fs.unlink(ROOT, 1, name)
                        del expected[name]
                        kernel.known.pop(name, None)
                    case "hold":
                        if name in kernel.held:
                            node, handle = kernel.held.pop(name)
                            attr = (await fs.getattr(ROOT, node, handle)).attr
                            if attr.nlink and await kernel.look_up(name) == node:
                                assert await fs.read(handle, 0, 1 << 20) == data
                            await close(fs, handle)
                        else:
                            kernel.held[name] = await kernel.open(name, os.O_RDONLY)
            for kernel in kernels:
                for name, data in expected.items():
                    assert await kernel.read(name) == data
                await kernel.fs.close()

    asyncio.run(main())


class Walker:
    """The kernel's walk through directories: each name is valid for a while."""

    def __init__(self, operations: LiveFilesystem) -> None:
        self.fs = operations
        self.known: dict[tuple[int, bytes], tuple[int, float]] = {}

    async def step(self, parent: int, name: bytes, *, again: bool) -> int:
        node, end_s = self.known.pop((parent, name), (0, 0.0))
        if again or end_s <= time.monotonic():
            entry = await self.fs.lookup(ROOT, parent, name)
            node, end_s = entry.node, until_s(entry)
            if entry.attr.mode >> 12 == FileType.DIRECTORY:  # it has one name in the kernel
                self.known = {at: to for at, to in self.known.items() if to[0] != node}
        self.known[parent, name] = node, end_s
        return node

    async def read(self, *path: bytes) -> bytes:
        for again in (False, True):
            try:
                node = 1
                for name in path:
                    node = await self.step(node, name, again=again)
                handle = (await self.fs.open(ROOT, node, os.O_RDONLY)).handle
            except Stale:
                continue
            data = await self.fs.read(handle, 0, 99)
            await close(self.fs, handle)
            return data
        raise AssertionError(f"{path} is stale twice")


@pytest.mark.parametrize("seed", range(3))
def test_files_below_directories_that_others_rename(seed: int) -> None:
    async def main() -> None:
        async with client(1) as (_, fs):
            walker, rng = Walker(LiveFilesystem(fs)), random.Random(seed)
            tree = {"a": {"x": b"0"}, "b": {"x": b"1"}, "c": {"x": b"2"}}
            for name, files in tree.items():
                await fs.mkdir(f"/{name}")
                await fs.write_bytes(f"/{name}/x", files["x"])
            for number in range(150):
                one, other = rng.sample(sorted(tree), 2)
                match rng.choice(("read", "read", "swap", "replace", "move", "new")):
                    case "read":
                        name = rng.choice(sorted(tree[one]))
                        assert await walker.read(one.encode(), name.encode()) == tree[one][name]
                    case "new":
                        name = f"n{number}"
                        await fs.write_bytes(f"/{one}/{name}", b"new")
                        tree[one][name] = b"new"
                    case "swap":
                        await fs.rename(f"/{one}", f"/{other}", exchange=True)
                        tree[one], tree[other] = tree[other], tree[one]
                    case "replace":
                        await fs.write_bytes("/new", b"%d" % number)
                        await fs.rename("/new", f"/{one}/x")
                        tree[one]["x"] = b"%d" % number
                    case "move":
                        await fs.rename(f"/{one}/x", f"/{other}/x", exchange=True)
                        tree[one]["x"], tree[other]["x"] = tree[other]["x"], tree[one]["x"]
            await walker.fs.close()

    asyncio.run(main())


@pytest.mark.parametrize("how", ["replaced", "moved", "exchanged", "removed"])
def test_a_link_that_leads_elsewhere_is_looked_up_again(how: str) -> None:
    """The kernel may still know the old link for a second."""

    async def main() -> None:
        async with client(1) as (cluster, one), cluster.connect() as fs:
            here = LiveFilesystem(one)
            await fs.symlink("old", "/now")
            await fs.symlink("new", "/next")
            node = (await here.lookup(ROOT, 1, b"now")).node
            assert await here.readlink(ROOT, node) == b"old"
            if how == "moved":
                await fs.rename("/now", "/before")
            if how == "removed":
                await fs.unlink("/now")
            else:
                await fs.rename("/next", "/now", exchange=how == "exchanged")
            with pytest.raises(Stale):
                await here.readlink(ROOT, node)
            if how == "removed":
                with pytest.raises(NotFound):
                    await here.lookup(ROOT, 1, b"now")
            else:
                node = (await here.lookup(ROOT, 1, b"now")).node
                await fs.rename("/now", "/later")  # the kernel does not look it up a third time
                assert await here.readlink(ROOT, node) == b"new"
            await here.close()

    asyncio.run(main())


def test_a_truncation_reaches_the_open_file_of_the_other_mount() -> None:
    async def main() -> None:
        async with client(1) as (cluster, one), cluster.connect() as other:
            here, there = LiveFilesystem(one, valid_s=0.0), LiveFilesystem(other)
            entry, opened = await here.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR)
            await write(here, opened.handle, 0, b"0123456789")
            await here.fsync(opened.handle)
            node = (await there.lookup(ROOT, 1, b"f")).node
            await there.setattr(ROOT, node, Changes(size=4), None)
            assert (await here.getattr(ROOT, entry.node, opened.handle)).attr.size == 4
            assert await here.read(opened.handle, 0, 99) == b"0123"
            for fs in (here, there):
                await fs.close()

    asyncio.run(main())


def test_a_truncation_removes_what_the_other_mount_has_just_stored() -> None:
    async def main() -> None:
        async with client(1) as (cluster, one), cluster.connect() as other:
            here = LiveFilesystem(one)
            entry, opened = await here.create(ROOT, 1, b"f", 0o644, 0, os.O_RDWR)
            await here.fsync(opened.handle)
            await other.write_bytes("/f", b"0123456789")
            await here.setattr(ROOT, entry.node, Changes(size=0), opened.handle)
            await write(here, opened.handle, 0, b"abc")
            await close(here, opened.handle)
            assert await other.read_bytes("/f") == b"abc"
            await here.close()

    asyncio.run(main())
