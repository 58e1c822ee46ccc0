"""Programs of two mounts, and what they did: the history that `promises` judges.

A program is a text such as `open f append; append aa; close`. Files consist of words of two equal
letters, or are a number. `write` replaces the first word, and `append` adds one.
`fill` adds filler, which reads leave out, so it is for files of one word that nobody appends to.
"""

from __future__ import annotations

import asyncio
import errno
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from tests.schedules import moves
from tests.schedules.cluster import MemoryCluster, Moment

from nokv.errors import NotFound, Stale
from nokv.types.locks import LockKind
from nokv.types.reads import GetAttr
from nokv.types.values import At, Caller
from nokv_fuse.kernel.notifications import Notifications
from nokv_fuse.live.filesystem import LiveFilesystem
from nokv_fuse.values import FOPEN_DIRECT_IO, FOPEN_KEEP_CACHE, Changes, Lock, Who

NEVER = Moment(1 << 60, 1 << 60)
FLAGS = {"append": os.O_APPEND, "truncate": os.O_TRUNC, "create": os.O_CREAT, "": 0}
FILLER = b"." * 20_000
"""close(2) publishes this much inline. Twice as much does not fit the reply to a lookup."""


@dataclass
class Change:
    """Something that a program changed: bytes of a file, or what a name leads to."""

    of: int | str
    """An inode, or a name."""
    mount: int
    begun: Moment
    put: str | int
    """What was written, or the inode of a name; empty or 0 for a removal."""
    is_append: bool = False
    done: Moment = NEVER
    """When programs of the same mount had to see it."""
    stored: Moment = NEVER
    """When all had to see it."""


@dataclass
class Look:
    """What a program saw of a file or name."""

    of: int | str
    mount: int
    since: Moment
    """When it last had to see the newest state."""
    done: Moment = NEVER
    saw: str | int = 0


class History:
    """All that programs did."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.changes: list[Change] = []
        self.looks: list[Look] = []
        self.counted = 0
        """Successful increments of a number."""
        self._cluster = cluster
        self._event = 0

    def now(self) -> Moment:
        """Return the present time."""
        self._event += 1
        return Moment(self._cluster.commands, self._event)

    def begin(self, mount: int, program: int) -> Moment:
        """Return when a step begins: right before the next request of the mount is applied.

        Nobody can tell whether it was earlier.
        """
        now = self.now()
        self._cluster.begun[program] = mount, now
        return now

    def end(self, program: int) -> None:
        """Note that a step of a program has ended."""
        self._cluster.begun.pop(program, None)


class Kernel:
    """The kernel in front of one mount, with the names and pages that it keeps."""

    def __init__(self, cluster: MemoryCluster, valid_s: float) -> None:
        self._cluster = cluster
        self.client = cluster.client()
        self.fs = LiveFilesystem(
            self.client, valid_s=valid_s, kernel=Notifications(self._invalidate)
        )
        self._names: dict[str, tuple[int, float]] = {}
        self._pages: dict[int, bytes] = {}
        self._locks: dict[int, asyncio.Lock] = {}
        """Page locks: pages are dropped after running reads."""

    def _invalidate(self, node: int) -> asyncio.Future[None]:
        return asyncio.ensure_future(self._drop(node))

    async def _drop(self, node: int) -> None:
        async with self._locks.setdefault(node, asyncio.Lock()):
            self._pages.pop(node, None)

    def exists(self, inode: int) -> bool:
        """Return whether an inode still has a name in the cluster."""
        try:
            self._cluster.state.machine.read(Caller(), GetAttr(At(inode=inode)))
        except Stale:
            return False
        return True

    def inode_at(self, name: str) -> int:
        """Return the inode that a name has in the cluster."""
        at = At(path=(name.encode(),))
        return int(self._cluster.state.machine.read(Caller(), GetAttr(at))[1].attr.inode)

    def forget(self, *names: str) -> None:
        """Forget names that were changed here."""
        for name in names:
            self._names.pop(name, None)

    async def look_up(self, who: Who, name: str) -> int:
        """Return the node of a name."""
        self._names.pop(name, None)
        entry = await self.fs.lookup(who, 1, name.encode())
        valid_s = entry.valid_s if entry.name_s is None else entry.name_s
        self._names[name] = entry.node, time.monotonic() + valid_s
        return entry.node

    async def open(self, who: Who, name: str, flags: int) -> tuple[int, int, int]:
        """Return node, handle and flags of an opened file."""
        for _ in range(2):
            node, end_s = self._names.get(name, (0, 0.0))
            try:
                if end_s <= time.monotonic():
                    node = await self.look_up(who, name)
                if not self.fs.cache.valid_s:  # to check the permissions
                    await self.fs.getattr(who, node, None)
                opened = await self.fs.open(who, node, flags)
            except Stale:
                self._names.pop(name, None)
                continue
            except NotFound:
                if not flags & os.O_CREAT:
                    raise
                entry, opened = await self.fs.create(who, 1, name.encode(), 0o644, 0, flags)
                node = entry.node
            if not opened.flags & FOPEN_KEEP_CACHE:
                await self._drop(node)
            return node, opened.handle, opened.flags
        raise Stale

    async def read(self, node: int, handle: int, flags: int) -> bytes:
        """Return the contents, from pages if there are any."""
        if flags & FOPEN_DIRECT_IO:
            return bytes(await self.fs.read(handle, 0, 99))
        async with self._locks.setdefault(node, asyncio.Lock()):
            if node not in self._pages:
                data = self.fs.read_at_once(handle, 0, 99)
                self._pages[node] = bytes(data or await self.fs.read(handle, 0, 99))
            return self._pages[node]

    async def write(self, node: int, handle: int, data: bytes, *, append: bool) -> None:
        """Write at the beginning or the end."""
        await self.fs.write(handle, 0, data, append=append, clear_set_id=False)
        pages = self._pages.pop(node, None)
        if pages is not None and not append:
            self._pages[node] = data + pages[len(data) :]

    async def truncate(self, who: Who, node: int, handle: int) -> None:
        """ftruncate(2) to no bytes."""
        await self.fs.setattr(who, node, Changes(size=0), handle)
        self._pages.pop(node, None)


class Program:
    """Runs the steps of one program, which has at most one file open."""

    def __init__(self, history: History, kernel: Kernel, mount: int, number: int) -> None:
        self._history, self._kernel, self._mount = history, kernel, mount
        self._number = number
        self._who = Who(0, 0, number)
        self._lock = Lock(LockKind.RECORD, number)
        self._inode = self._node = self._handle = self._flags = 0
        self._is_open = False
        self._begun = self._since = NEVER
        self._unstored: list[Change] = []

    async def run(self, text: str, turn: Callable[[str], Awaitable[None]]) -> int:
        """Run all steps, each at its turn. Return the error that ended the program, or 0."""
        try:
            for step in text.split("; "):
                await turn(step)
                self._begun = self._history.begin(self._mount, self._number)
                verb, *words = step.split()
                await getattr(self, verb)(*words)
                self._history.end(self._number)
        except OSError as error:
            await self._exit()
            return error.errno or errno.EIO
        return 0

    async def _exit(self) -> None:
        """Close the file after an error, so that its locks become free."""
        for one in self._unstored:  # the error may report their loss
            one.done = NEVER
        self._unstored.clear()
        if self._is_open:
            with suppress(OSError):
                await self.close()

    def _begin(self, of: int | str, put: str | int, *, is_append: bool = False) -> Change:
        change = Change(of, self._mount, self._begun, put, is_append)
        self._history.changes.append(change)
        return change

    def _done(self, change: Change) -> None:
        change.done = self._history.now()
        self._unstored.append(change)

    def _stored(self) -> None:
        now = self._history.now()
        for one in self._unstored:
            one.stored = now
        self._unstored.clear()

    async def open(self, name: str, how: str = "") -> None:
        self._since = self._begun
        look = Look(name, self._mount, self._since)
        change = None
        if how == "create":
            change = self._begin(name, 0)
        elif how == "truncate":
            change = self._begin(self._kernel.inode_at(name), "")
        try:
            opened = await self._kernel.open(self._who, name, os.O_RDWR | FLAGS[how])
        except NotFound:
            self._saw(look)
            raise
        self._node, self._handle, self._flags = opened
        self._is_open = True
        look.saw = self._inode = self._kernel.fs.nodes.get(self._node).inode
        self._saw(look)
        if change is not None:
            if how == "create":
                change.put = self._inode
                change.done = change.stored = look.done
            else:
                change.of = self._inode
                self._done(change)

    def _saw(self, look: Look) -> None:
        look.done = self._history.now()
        self._history.looks.append(look)

    async def read(self) -> str:
        look = Look(self._inode, self._mount, self._since)
        data = await self._kernel.read(self._node, self._handle, self._flags)
        look.saw = text = data.decode().rstrip(".")
        self._saw(look)
        return text

    async def write(self, word: str, *, append: bool = False) -> None:
        change = self._begin(self._inode, word, is_append=append)
        await self._kernel.write(self._node, self._handle, word.encode(), append=append)
        self._done(change)

    async def append(self, word: str) -> None:
        await self.write(word, append=True)

    async def fill(self) -> None:
        fs = self._kernel.fs
        end = fs.table.get(self._handle)[1].contents.size
        await fs.write(self._handle, end, FILLER, append=False, clear_set_id=False)

    async def truncate(self) -> None:
        cut = self._begin(self._inode, "")
        await self._kernel.truncate(self._who, self._node, self._handle)
        self._done(cut)

    async def sync(self) -> None:
        await self._kernel.fs.fsync(self._handle)
        self._stored()

    async def close(self) -> None:
        fs, self._is_open = self._kernel.fs, False
        try:
            if not fs.flush_at_once(self._handle):
                await fs.flush(self._handle, self._lock.owner)
            self._stored()
        finally:
            if not fs.release_at_once(self._handle):
                await fs.release(self._handle, self._lock.owner)

    async def lock(self) -> None:
        begun = self._begun
        await self._kernel.fs.lock(self._handle, self._lock, wait=True)
        if self._kernel.exists(self._inode):  # each machine has its own copy of a removed file
            self._since = begun

    async def unlock(self) -> None:
        await self._kernel.fs.unlock(self._handle, self._lock)
        self._stored()

    async def count(self) -> None:
        """Add 1 to the number in the file, under a lock."""
        await self.lock()
        await self.write(f"{int(await self.read()) + 1:02}")
        await self.unlock()
        self._history.counted += 1

    async def stat(self, name: str) -> None:
        await self._kernel.look_up(self._who, name)

    async def rename(self, old: str, new: str) -> None:
        inode = self._kernel.inode_at(old)
        moved, gone = self._begin(new, inode), self._begin(old, 0)
        await self._kernel.fs.rename(self._who, 1, old.encode(), 1, new.encode(), 0)
        self._kernel.forget(old, new)
        moved.done = moved.stored = gone.done = gone.stored = self._history.now()

    async def unlink(self, name: str) -> None:
        gone = self._begin(name, 0)
        await self._kernel.fs.unlink(self._who, 1, name.encode())
        self._kernel.forget(name)
        gone.done = gone.stored = self._history.now()

    async def move(self) -> None:
        """Let the mount move the files that it has published inline to the store."""
        inline = self._kernel.fs.table.shared.inline
        assert inline.is_moving
        await inline.finish()
        assert not inline._files

    async def compact(self, name: str) -> None:
        await moves.compact(self._kernel.client, f"/{name}")

    async def repack(self, name: str) -> None:
        await moves.repack(self._kernel.client, f"/{name}")

    async def later(self) -> None:
        """Some seconds have passed: the mount publishes by itself."""
        for file in list(self._kernel.fs.table.shared.dirty):
            file.start_publish()
