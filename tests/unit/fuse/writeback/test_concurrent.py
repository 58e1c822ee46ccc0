"""Programs that run side by side find what they have written, also when replies are late."""

from __future__ import annotations

import asyncio
import errno
import os
from random import Random
from typing import Any

import pytest
from tests.unit.client.loopback import client
from tests.unit.fuse.writeback.programs import Program, committed, delegation, mounted

from nokv.server.net.rpc import Call
from nokv.types.locks import LockKind
from nokv_fuse.files.memory import Memory
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.values import Changes, Lock, Who
from nokv_fuse.writeback import batch, commit_journal

SIZES = 1, 100, 5000, 70_000
TURNS = 0, 0, 3, 30
CALLS = (
    {"open": 4, "close": 2, "write": 8, "append": 6, "read": 3, "get": 3, "truncate": 2}
    | {"stat": 4, "unlink": 1, "rename": 2, "link": 1, "list": 1, "xattr": 1, "fifo": 0.3}
    | {"lock": 0.5, "sync": 0.5, "give_back": 1, "peek": 3, "log": 4, "forget": 2}
    | {"unnamed": 0.5, "allocate": 0.5}
)
"""With their weights."""


class Log:
    """A file that all programs append to and read."""

    def __init__(self) -> None:
        self.content = b""
        self._lock = asyncio.Lock()
        """The kernel's lock of the inode."""

    async def use(self, rng: Random, p: Program) -> None:
        handle = await p.open("log")
        async with self._lock:
            await p.write(handle, 0, data := rng.randbytes(rng.choice(SIZES[:3])), append=True)
            self.content += data
        least = self.content
        assert (await p.stat("log")).size >= len(least)
        assert (await p.read(handle)).startswith(least)
        await p.close(handle)


class Writer:
    """A program in its own directory, and the bytes that each name and handle must have."""

    def __init__(self, rng: Random, program: Program, directory: str, log: Log) -> None:
        self.rng, self.p, self.directory, self.log = rng, program, directory, log
        self.names: dict[str, bytearray] = {}
        self.handles: dict[int, bytearray] = {}

    async def run(self, steps: int) -> None:
        await self.p.mkdir(self.directory)
        for kind in self.rng.choices(list(CALLS), list(CALLS.values()), k=steps):
            path, new = (f"{self.directory}/{self.rng.choice('abc')}" for _ in range(2))
            if kind in ("close", "write", "append", "read", "lock", "allocate") and self.handles:
                await self.use(kind, self.rng.choice(list(self.handles)))
            elif kind == "peek":
                await self.peek()
            elif kind == "log":
                await self.log.use(self.rng, self.p)
            elif kind == "forget":
                self.p.forget()
            elif path in self.names:
                await self.call(kind, path, new)
            elif kind == "unnamed":
                await self.name_later(path)
            else:
                self.names[path] = self.handles[await self.p.create(path)] = bytearray()
            for _ in range(self.rng.choice((0, 1, 5))):
                await asyncio.sleep(0)
        for handle in self.handles:
            await self.p.close(handle)

    async def name_later(self, path: str) -> None:
        p, (parent, name) = self.p, await self.p.place(path)
        entry, opened = await p.fs.create_unnamed(p.who, parent, 0o644, 0, os.O_RDWR)
        self.names[path] = self.handles[opened.handle] = bytearray()
        await self.use("write", opened.handle)
        await p.fs.link(p.who, entry.node, parent, name)

    async def use(self, kind: str, handle: int) -> None:
        p, rng, content = self.p, self.rng, self.handles[handle]
        if kind == "close":
            del self.handles[handle]
            await p.close(handle)
        elif kind == "read":
            assert await p.read(handle) == content
        elif kind == "allocate":
            await p.fs.fallocate(handle, 0, len(content), 10)
            content += bytes(10)
        elif kind == "lock":
            await p.fs.lock(handle, lock := Lock(LockKind.FLOCK, handle), wait=False)
            await p.fs.unlock(handle, lock)
        else:
            data = rng.randbytes(rng.choice(SIZES))
            offset = len(content) if kind == "append" else rng.randint(0, len(content))
            await p.write(handle, offset, data, append=kind == "append")
            content[offset : offset + len(data)] = data

    async def call(self, kind: str, path: str, new: str) -> None:
        p, names, content = self.p, self.names, self.names[path]
        if kind == "open":
            flags = self.rng.choice((0, 0, os.O_TRUNC))
            self.handles[await p.open(path, os.O_RDWR | flags)] = content
            del content[0 if flags else len(content) :]
        elif kind == "get":
            assert await p.get(path) == content
        elif kind == "truncate":
            del content[self.rng.randint(0, len(content)) :]
            await p.set(path, Changes(size=len(content)))
        elif kind == "unlink":
            await p.unlink(path)
            del names[path]
        elif kind == "rename" and names.get(new) is not content:
            await p.rename(path, new)
            names[new] = names.pop(path)
        elif kind == "link" and new not in names:
            await p.link(path, new)
            names[new] = content
        elif kind == "list":
            assert await p.listdir(self.directory) == sorted(one[-1] for one in names)
        elif kind == "xattr":
            await p.setxattr(path, b"user.a", b"1")
        elif kind == "fifo":
            await p.mkfifo(f"{self.directory}/fifo")
            await p.unlink(f"{self.directory}/fifo")
        elif kind == "sync":
            await p.sync()
        elif kind == "give_back":
            await p.journal.give_back()
        else:
            attr = await p.stat(path)
            links = sum(one is content for one in names.values())
            assert (attr.size, attr.nlink) == (len(content), links)

    async def peek(self) -> None:
        """Read a file that another program may be changing."""
        try:
            await self.p.get(f"{self.rng.randrange(4)}/{self.rng.choice('abc')}")
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise


def delay(rng: Random, patch: pytest.MonkeyPatch) -> Notifications:
    """Delay the replies of the cluster, and return a kernel that is slow too."""
    answer, loop = Call.answer, asyncio.get_running_loop()

    def later(turns: int, *call: Any) -> None:
        if turns:
            loop.call_soon(later, turns - 1, *call)
        else:
            call[0](*call[1:])

    def drop(*_: object) -> asyncio.Future[None]:
        dropped = loop.create_future()
        later(rng.choice(TURNS), lambda: dropped.done() or dropped.set_result(None))
        return dropped

    patch.setattr(Call, "answer", lambda *args: later(rng.choice(TURNS), answer, *args))
    return Notifications(invalidate=drop, drop_end=drop)


async def compete(seed: int, steps: int, patch: pytest.MonkeyPatch) -> None:
    rng = Random(seed)
    patch.setattr(batch, "STEPS_MAX", rng.choice((2, 8, 256)))
    patch.setattr(commit_journal, "NUMBERS_MIN", rng.choice((2, 1024)))
    patch.setattr(commit_journal, "ITEM_BYTES", rng.choice((400, 8000)))
    patch.setattr(commit_journal, "PATIENCE_S", rng.choice((0.0, 0.1)))
    patch.setattr(commit_journal, "QUEUED_MAX", rng.choice((2, 32)))
    log = Log()
    how = {"memory": Memory(rng.choice((1 << 19, 1 << 28))), "delegates": seed % 3 == 2}
    async with client(1) as (cluster, other), cluster.connect() as fs:
        await other.workspaces.create("/w")
        await other.write_bytes("/w/log", b"")
        async with mounted(fs, "/w", kernel=delay(rng, patch), **how) as p, asyncio.timeout(60):
            writers = [Writer(Random(rng.random()), Program(p.fs), str(n), log) for n in range(4)]
            async with asyncio.TaskGroup() as group:
                for n, one in enumerate(writers):
                    one.p.who = Who(0, 0, n + 1)
                    group.create_task(one.run(steps))
        assert (p.live.memory.written_bytes, p.live.table.shared.losses) == (0, 0)
        assert not p.live.table.files
        assert not delegation(cluster, "/w").is_incomplete
        assert await other.read_bytes("/w/log") == log.content
        names = {path: content for one in writers for path, content in one.names.items()}
        assert {path for path in committed(cluster, "/w") if "/" in path} == names.keys()
        for path, content in names.items():
            assert await other.read_bytes(f"/w/{path}") == content


def run_seeds(seeds: range, steps: int = 60) -> None:
    for seed in seeds:
        print("seed", seed)
        with pytest.MonkeyPatch.context() as patch:
            asyncio.run(compete(seed, steps, patch))


@pytest.mark.parametrize("seed", range(2))
def test_concurrent_programs(seed: int) -> None:
    run_seeds(range(seed, seed + 1))


@pytest.mark.long
def test_many_concurrent_programs() -> None:
    run_seeds(range(2, 32), 100)
