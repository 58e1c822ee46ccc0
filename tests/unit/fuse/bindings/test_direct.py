"""Requests that overlap, fail, or lose their caller. The kernel's side is a list of replies."""

from __future__ import annotations

import asyncio
import errno

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nokv.errors import NotFound, Unavailable
from nokv.types.values import Attr
from nokv_fuse.bindings import direct as binding
from nokv_fuse.bindings.direct import Binding
from nokv_fuse.filesystem import Filesystem
from nokv_fuse.kernel.protocol import HEADER, LAYOUTS, Opcode
from nokv_fuse.values import Entry, Opened

FILE = Entry(9, 9, Attr(0, 9, 0o100644, 0, 0, 1, 0, 0, 0, 0, 1, 1), 0.0)


class Slow(Filesystem):
    """Operations that end when the test lets them."""

    def __init__(self) -> None:
        self.go = asyncio.Event()
        self.undone: list[tuple[str, int]] = []

    async def lookup(self, _who: object, _parent: int, name: bytes) -> Entry:
        if name == b"absent":
            raise NotFound("no such file")
        if name == b"broken":
            raise ZeroDivisionError
        if name == b"unreachable":
            raise Unavailable
        if name == b"odd":
            raise OSError(9999, "no errno of the kernel")
        await self.go.wait()
        return FILE

    async def create(self, *_: object) -> tuple[Entry, Opened]:
        await self.go.wait()
        return FILE, Opened(5)

    def forget(self, node: int, _: int) -> None:
        self.undone.append(("forget", node))

    async def release(self, handle: int, _: int) -> None:
        self.undone.append(("release", handle))


class Kernel:
    """Sends requests to a binding, and keeps its replies."""

    def __init__(self) -> None:
        self.operations = Slow()
        self.replies: dict[int, tuple[bytes, int]] = {}
        self.replied = asyncio.Event()
        self.waits = True
        self.binding = Binding(self.operations, self.take)

    def take(self, unique: int, data: bytes, code: int) -> bool:
        assert unique not in self.replies
        self.replies[unique] = data, code
        self.replied.set()
        return self.waits

    def send(self, unique: int, opcode: int, body: bytes, pid: int = 42) -> None:
        header = HEADER.pack(HEADER.size + len(body), opcode, unique, 1, 0, 0, pid, 0, 0)
        self.binding.receive(memoryview(header + body))

    async def finish(self) -> None:
        self.operations.go.set()
        await self.binding.finish()


def test_a_request_does_not_wait_for_another() -> None:
    async def run() -> None:
        kernel = Kernel()
        kernel.send(2, Opcode.LOOKUP, b"slow\0")
        kernel.send(4, Opcode.LOOKUP, b"absent\0")
        await asyncio.sleep(0)
        assert kernel.replies == {4: (b"", errno.ENOENT)}
        await kernel.finish()
        assert kernel.replies[2][1] == 0

    asyncio.run(run())


@pytest.mark.allow_logs("LOOKUP", "damaged")
def test_every_request_gets_a_reply() -> None:
    async def run() -> None:
        kernel = Kernel()
        kernel.send(2, Opcode.LOOKUP, b"broken\0")
        kernel.send(4, Opcode.LOOKUP, b"odd\0")
        kernel.send(6, Opcode.LOOKUP, b"no end")
        kernel.send(8, 4000, b"")
        kernel.send(10, Opcode.LOOKUP, b"unreachable\0")
        kernel.binding.receive(memoryview(b"short"))
        await kernel.finish()
        codes = {unique: code for unique, (_, code) in kernel.replies.items()}
        assert codes == {2: errno.EIO, 4: errno.EIO, 6: errno.EIO, 8: errno.ENOSYS, 10: errno.EIO}

    asyncio.run(run())


def test_a_reply_that_nobody_takes_is_undone() -> None:
    async def run() -> None:
        kernel = Kernel()
        kernel.waits = False
        kernel.send(2, Opcode.CREATE, bytes(16) + b"new\0")
        await kernel.finish()
        assert kernel.operations.undone == [("forget", 9), ("release", 5)]

    asyncio.run(run())


def test_only_a_killed_caller_is_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    killed: set[int] = set()
    monkeypatch.setattr(binding, "is_killed", killed.__contains__)
    monkeypatch.setattr(binding, "KILLED_POLL_S", 0)

    async def run() -> None:
        kernel = Kernel()
        kernel.send(2, Opcode.CREATE, bytes(16) + b"new\0", pid=42)
        kernel.send(4, Opcode.LOOKUP, b"slow\0", pid=43)
        for unique in (2, 4, 2, 6):  # a second time, and one that has ended
            kernel.send(unique + 1, Opcode.INTERRUPT, unique.to_bytes(8, "little"))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not kernel.replies
        killed.add(42)  # after the signal of a timer, for which the kernel sent the INTERRUPT
        await kernel.replied.wait()
        assert kernel.replies == {2: (b"", errno.EINTR)}
        await kernel.finish()
        assert kernel.replies[4][1] == 0
        assert kernel.operations.undone == [("forget", 9), ("release", 5)]

    asyncio.run(run())


def test_a_caller_that_is_not_visible_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(binding, "KILLED_POLL_S", 0)
    monkeypatch.setattr(binding, "UNSEEN_S", 0)

    async def run() -> None:
        kernel = Kernel()
        kernel.send(2, Opcode.LOOKUP, b"slow\0", pid=0)
        kernel.send(3, Opcode.INTERRUPT, (2).to_bytes(8, "little"))
        await kernel.replied.wait()
        assert kernel.replies == {2: (b"", errno.EINTR)}
        await kernel.finish()

    asyncio.run(run())


class Refusing(Filesystem):
    """Operations that refuse everything."""


@pytest.mark.allow_logs("damaged")
@given(st.lists(st.tuples(st.sampled_from([*LAYOUTS, 1000]), st.binary(max_size=90))))
def test_any_request_gets_one_reply(requests: list[tuple[int, bytes]]) -> None:
    async def run() -> None:
        kernel = Kernel()
        kernel.binding = Binding(Refusing(), kernel.take)
        for number, (opcode, body) in enumerate(requests):
            kernel.send(number, opcode, body)
        await kernel.binding.finish()
        without = {Opcode.FORGET, Opcode.BATCH_FORGET, Opcode.INTERRUPT}
        expected = {n for n, (opcode, _) in enumerate(requests) if opcode not in without}
        assert kernel.replies.keys() >= expected

    asyncio.run(run())
