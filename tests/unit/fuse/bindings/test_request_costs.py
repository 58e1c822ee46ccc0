"""What each request of the kernel costs: reads, commands, objects, and whether it needs a task."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable
from itertools import count
from types import SimpleNamespace

import pytest
from tests.unit.client.loopback import Cluster
from tests.unit.fuse.calls import ROOT, run

from nokv.client import AsyncClient
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.files import file as files
from nokv_fuse.files import quotas
from nokv_fuse.kernel import protocol
from nokv_fuse.kernel.protocol import HEADER, LAYOUTS, Opcode
from nokv_fuse.live.filesystem import LiveFilesystem

LONG_S = 600.0
"""Longer than a test takes on a busy machine."""

AT_ONCE = "at once"


@pytest.fixture(autouse=True)
def slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let no answer expire, and no publish begin by itself."""
    monkeypatch.setattr(quotas, "VALID_S", LONG_S)
    monkeypatch.setattr(quotas, "PATIENCE_S", LONG_S)
    monkeypatch.setattr(files, "PUBLISH_S", LONG_S)


class Kernel:
    """Sends the requests of system calls, one after the other, and notes what each has cost."""

    def __init__(self, cluster: Cluster, fs: LiveFilesystem) -> None:
        self._cluster = cluster
        self._binding = Binding(fs, self._take)
        self._numbers = count(1)
        self._costs: list[str] = []

    def _take(self, _: int, data: bytes, code: int) -> bool:
        self._reply.set_result((data, code))
        return True

    def costs(self) -> list[str]:
        """Return a line for each request since the last call."""
        costs, self._costs = self._costs, []
        return costs

    async def send(
        self, opcode: Opcode, node: int, *numbers: int, rest: bytes = b"", error: int = 0
    ) -> bytes:
        cluster, objects = self._cluster, self._cluster.store.inner
        reads, commands = cluster.nodes[0].reads, cluster.commands
        before = len(reads), len(commands), len(objects.names)
        body = LAYOUTS[opcode].numbers.pack(*numbers) + rest
        unique = next(self._numbers)
        header = HEADER.pack(HEADER.size + len(body), opcode, unique, node, 0, 0, 42, 0, 0)
        self._reply = asyncio.get_running_loop().create_future()
        self._binding.receive(memoryview(header + body))
        cost = [AT_ONCE] if self._reply.done() else []
        data, code = await self._reply
        assert code == error
        cost += [type(one.read).__name__ for one in reads[before[0] :]]
        cost += ["object"] * (len(objects.names) - before[2])
        cost += [type(one.op).__name__ for one in commands[before[1] :]]
        self._costs.append(f"{opcode.name}: {', '.join(cost)}")
        return data

    async def absent(self, parent: int, name: bytes) -> None:
        await self.send(Opcode.LOOKUP, parent, rest=name + b"\0", error=errno.ENOENT)

    async def mkdir(self, parent: int, name: bytes) -> int:
        await self.absent(parent, name)
        return _number(await self.send(Opcode.MKDIR, parent, 0o755, 0, rest=name + b"\0"))

    async def create(self, parent: int, name: bytes) -> tuple[int, int]:
        await self.absent(parent, name)
        data = await self.send(Opcode.CREATE, parent, os.O_WRONLY, 0o600, 0, 0, rest=name + b"\0")
        return _number(data), _number(data[len(protocol.NO_ENTRY) :])

    async def capability(self, node: int) -> None:
        name = b"security.capability\0"
        await self.send(Opcode.GETXATTR, node, 0, rest=name, error=errno.ENODATA)

    async def write(self, node: int, handle: int, offset: int, data: bytes, error: int = 0) -> None:
        numbers = handle, offset, len(data), 0, 0, os.O_WRONLY
        await self.send(Opcode.WRITE, node, *numbers, rest=data, error=error)

    async def setattr(self, node: int, fields: int) -> None:
        """Set some of these: mtime 7 s, mode 0640, owner 5:6."""
        await self.send(Opcode.SETATTR, node, fields, 0, 0, 0, 0, 7, 0, 0, 0o640, 5, 6)

    async def close(self, node: int, handle: int) -> None:
        await self.send(Opcode.FLUSH, node, handle, 0)
        await self.send(Opcode.RELEASE, node, handle, 0, 0, 0)


def _number(data: bytes) -> int:
    return int.from_bytes(data[:8], "little")


def with_kernel(test: Callable[[Kernel, AsyncClient], Awaitable[None]]) -> None:
    """Run a test with a mount that has written a file in its root already."""

    async def main(cluster: Cluster, client: AsyncClient, fs: LiveFilesystem) -> None:
        kernel = Kernel(cluster, fs)
        await fs.getattr(ROOT, 1, None)
        file = await kernel.create(1, b"first")
        await kernel.write(*file, 0, bytes(50_000))
        await kernel.close(*file)
        kernel.costs()
        await test(kernel, client)

    run(main, valid_s=LONG_S)


def test_an_empty_file_and_other_names() -> None:
    async def test(kernel: Kernel, _: AsyncClient) -> None:
        await kernel.close(*await kernel.create(1, b"f"))
        await kernel.send(Opcode.GETATTR, 1, 0, 0)
        await kernel.mkdir(1, b"d")
        await kernel.absent(1, b"g")
        await kernel.send(Opcode.RENAME, 1, 1, rest=b"f\0g\0")
        await kernel.send(Opcode.UNLINK, 1, rest=b"g\0")
        await kernel.send(Opcode.GETATTR, 1, 0, 0)
        assert kernel.costs() == [
            *("LOOKUP: Lookup", "CREATE: Create", "FLUSH: at once", "RELEASE: at once"),
            "GETATTR: at once",
            *("LOOKUP: Lookup", "MKDIR: Mkdir"),
            *("LOOKUP: Lookup", "RENAME: Rename"),
            "UNLINK: Unlink",
            "GETATTR: at once",
        ]

    with_kernel(test)


@pytest.mark.parametrize(
    ("size", "stored"), [(2000, "Atomic"), (9000, "Atomic"), (40_000, "object, Atomic")]
)
def test_a_file_of_tar(size: int, stored: str) -> None:
    async def test(kernel: Kernel, client: AsyncClient) -> None:
        node, handle = await kernel.create(1, b"f")
        await kernel.capability(node)
        await kernel.write(node, handle, 0, b"a" * size)
        await kernel.write(node, handle, size, b"b" * size)
        await kernel.setattr(node, protocol.FATTR_MTIME)
        await kernel.capability(node)
        await kernel.setattr(node, protocol.FATTR_UID | protocol.FATTR_GID)
        await kernel.setattr(node, protocol.FATTR_MODE)
        await kernel.close(node, handle)
        costs = kernel.costs()
        assert len(costs) == 11
        waiting = [one for one in costs if not one.endswith(AT_ONCE)]
        assert waiting == ["LOOKUP: Lookup", "CREATE: Create", f"FLUSH: {stored}"]
        attr = await client.stat("/f")
        assert (attr.mode, attr.uid, attr.gid, attr.mtime_ns) == (0o100640, 5, 6, 7 * 10**9)
        assert await client.read_bytes("/f") == b"a" * size + b"b" * size

    with_kernel(test)


def test_a_file_of_git() -> None:
    async def test(kernel: Kernel, _: AsyncClient) -> None:
        await kernel.absent(1, b"f")
        node, handle = await kernel.create(1, b"f")
        await kernel.capability(node)
        await kernel.write(node, handle, 0, b"text")
        await kernel.send(Opcode.GETATTR, node, protocol.GETATTR_HANDLE, handle)
        await kernel.close(node, handle)
        waiting = [one for one in kernel.costs() if not one.endswith(AT_ONCE)]
        assert waiting == ["LOOKUP: Lookup", "LOOKUP: Lookup", "CREATE: Create", "FLUSH: Publish"]

    with_kernel(test)


def test_a_write_asks_only_for_the_quotas_that_are_not_known() -> None:
    async def test(kernel: Kernel, _: AsyncClient) -> None:
        above = await kernel.mkdir(await kernel.mkdir(1, b"a"), b"b")
        for name in (b"c", b"d"):
            file = await kernel.create(await kernel.mkdir(above, name), b"f")
            await kernel.write(*file, 0, b"one")
            await kernel.write(*file, 3, b"two")
        assert [one for one in kernel.costs() if one.startswith("WRITE")] == [
            *("WRITE: GetQuota, GetQuota, GetQuota", "WRITE: at once"),
            *("WRITE: GetQuota", "WRITE: at once"),
        ]

    with_kernel(test)


@pytest.mark.allow_logs("were lost")
@pytest.mark.parametrize("limited", ["/a", "/a/new"])
def test_a_write_in_a_new_directory_fails_at_a_full_quota(limited: str) -> None:
    async def test(kernel: Kernel, client: AsyncClient) -> None:
        above = await kernel.mkdir(1, b"a")
        await client.set_quota("/a", size_bytes=100 if limited == "/a" else 1000)
        await kernel.write(*await kernel.create(above, b"f"), 0, bytes(60))
        directory = await kernel.mkdir(above, b"new")
        if limited != "/a":
            await client.set_quota(limited, size_bytes=40)
        file = await kernel.create(directory, b"f")
        await kernel.write(*file, 0, bytes(30))
        await kernel.write(*file, 30, bytes(80), errno.EDQUOT)
        assert (await client.stat("/a/new/f")).size == 30

    with_kernel(test)


def test_an_old_answer_about_a_quota_above_is_not_prolonged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = [0.0]

    async def test(kernel: Kernel, _: AsyncClient) -> None:
        now_s[0] += LONG_S - 1
        file = await kernel.create(await kernel.mkdir(1, b"d"), b"f")
        await kernel.write(*file, 0, b"one")
        now_s[0] += 2
        await kernel.write(*file, 3, b"two")
        assert kernel.costs()[-2:] == ["WRITE: GetQuota", "WRITE: GetQuota"]

    monkeypatch.setattr(quotas, "time", SimpleNamespace(monotonic=lambda: now_s[0]))
    with_kernel(test)
