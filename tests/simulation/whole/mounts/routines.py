"""What programs on a mount do. An error ends a routine, and the program begins another one."""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from tests.simulation.whole.mounts import layout, limits
from tests.simulation.whole.mounts.layout import CELLS_MAX, Paths
from tests.simulation.whole.mounts.program import Descriptor, Program
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import CELL_BYTES

from nokv_fuse.kernel.protocol import Opcode

WHOLE = 16 * CELLS_MAX
"""More cells than a file has."""
WEIGHTS = {
    "read": 6,
    "edit": 5,
    "save": 3,
    "append": 3,
    "follow": 2,
    "look_around": 4,
    "change_names": 4,
    "build": 2,
    "use_database": 3,
    "hold_flock": 2,
    "write_log": 1,
    "read_past": 2,
}


class Routines:
    """`long_s`: how long a file or lock is kept at times. `pause_s`: the usual time for thought."""

    def __init__(
        self, program: Program, paths: Paths, rng: random.Random, long_s: float, pause_s: float
    ) -> None:
        self._program = program
        self._paths = paths
        self._rng = rng
        self._long_s = long_s
        self._pause_s = pause_s

    async def work(self, weights: dict[str, float], stop: asyncio.Event) -> None:
        has_entered = False  # The judges know nothing above the tree.
        while self._goes_on(stop):
            with suppress(OSError):
                if not has_entered:
                    await self._program.chdir("")
                    has_entered = True
                (name,) = self._rng.choices(list(weights), list(weights.values()))
                await getattr(self, name)()
            await asyncio.sleep(self._rng.expovariate(1 / self._pause_s))

    def _goes_on(self, stop: asyncio.Event) -> bool:
        return not (stop.is_set() or self._program.machine.kernel.dentries.connection.is_aborted)

    def _thought_s(self) -> float:
        if self._rng.random() < 0.02:
            return self._rng.uniform(0.3, 1) * self._long_s
        return self._rng.choice((0, 0, 0.01, self._pause_s)) * self._rng.random()

    async def _think(self) -> None:
        await asyncio.sleep(self._thought_s())

    def _file(self) -> str:
        return f"./{self._paths.name()}" if self._rng.random() < 0.15 else self._paths.file()

    @asynccontextmanager
    async def _opened(
        self, path: str, flags: int, shared_s: float = 0.0
    ) -> AsyncIterator[Descriptor]:
        opened = await self._program.open(path, flags)
        try:
            yield opened
        finally:
            await self._program.close(opened, shared_s)

    # ------------------------------------------------------------ files

    async def read(self) -> None:
        """Read a file a few times, and keep it open now and then."""
        path = self._file()
        for _ in range(self._rng.randint(1, 4)):
            async with self._opened(path, os.O_RDONLY) as opened:
                if self._rng.random() < 0.3:
                    await self._program.read(opened, *self._paths.span())
                    await self._think()
                await self._program.read(opened, 0, WHOLE)
            await self._think()

    async def edit(self) -> None:
        """Patch, truncate, read and sync one open file. Continue after most errors."""
        program, rng = self._program, self._rng
        flags = os.O_RDWR | rng.choice((0, os.O_CREAT, os.O_CREAT, os.O_CREAT | os.O_TRUNC))
        async with self._opened(self._file(), flags) as opened:
            if rng.random() < 0.3:
                await program.fstat(opened)
            for _ in range(rng.randint(1, 8)):
                with suppress(OSError):
                    match rng.choices(("write", "read", "all", "cut", "sync"), (6, 2, 1, 1, 2))[0]:
                        case "write":
                            await program.write(opened, *self._paths.span())
                        case "read":
                            await program.read(opened, *self._paths.span())
                        case "all":
                            await program.read(opened, 0, WHOLE)
                        case "cut":
                            await program.truncate(opened, rng.choice((0, self._paths.length())))
                        case "sync":
                            await program.fsync(opened)
                await self._think()

    async def save(self) -> None:
        """Write new files, and rename each to its place, before or after the close."""
        program = self._program
        for _ in range(self._rng.choice((1, 1, 3))):
            target = self._paths.file()
            new = f"{target.rpartition('/')[0]}/{self._paths.name()}"
            with suppress(FileNotFoundError):
                await program.remove(new, Opcode.UNLINK)
            is_early = self._rng.random() < 0.3
            async with self._opened(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL) as opened:
                await program.write(opened, 0, self._paths.length())
                if is_early:
                    await program.rename(new, target)
            if not is_early and self._rng.random() < 0.7:
                await program.rename(new, target)

    async def append(self) -> None:
        program, rng = self._program, self._rng
        path = layout.LOG if rng.random() < 0.7 else self._file()
        flags = rng.choice((os.O_WRONLY, os.O_RDWR)) | os.O_APPEND | os.O_CREAT
        async with self._opened(path, flags | os.O_TRUNC * (rng.random() < 0.1)) as opened:
            for _ in range(rng.randint(1, 4)):
                await program.write(opened, 0, rng.randint(1, 5))
                if rng.random() < 0.2:
                    await program.fsync(opened)
                if flags & os.O_RDWR and rng.random() < 0.3:
                    await program.read(opened, 0, WHOLE)
                await self._think()

    async def follow(self) -> None:
        """Read a growing file again and again. Then open it once more, without its path."""
        async with self._opened(layout.LOG, os.O_RDONLY) as opened:
            for _ in range(self._rng.randint(2, 6)):
                await self._program.read(opened, 0, WHOLE)
                await asyncio.sleep(self._rng.random() * 0.6)
            again = await self._program.reopen(opened, self._rng.choice((os.O_RDONLY, os.O_WRONLY)))
            try:
                await self._program.fstat(again)
            finally:
                await self._program.close(again)

    async def use_mapping(self) -> None:
        """Change the mount's own cells of pages that other mounts change too."""
        program, rng = self._program, self._rng
        own = program.claim(rng.sample(layout.MAPPED_CELLS, 4))
        if not own or program.machine.client.writes_back:  # Write-back merges no pages.
            return
        async with self._opened(layout.MAPPED, os.O_RDWR) as opened:
            for _ in range(rng.randint(2, 12)):
                with suppress(OSError):
                    match rng.choices(("store", "write", "read", "sync"), (7, 1.5, 1, 2))[0]:
                        case "store":
                            await program.store(opened, rng.choice(own))
                        case "write":
                            await program.write(opened, rng.choice(own), 1)
                        case "read":
                            await program.read(opened, 0, WHOLE)
                        case "sync":
                            await program.fsync(opened)
                await self._think()

    async def watch(self, stop: asyncio.Event) -> None:
        """Keep some files open and only read them, until they must show the last changes."""
        rng = self._rng
        while self._goes_on(stop):
            busy = rng.choice((layout.LOG, layout.RECORDS)), self._paths.file(), self._paths.file()
            await asyncio.sleep(2 * rng.random())
            with suppress(OSError):
                async with AsyncExitStack() as stack:
                    files = []
                    for path in layout.REPLACED, layout.PATCHED, *busy:
                        with suppress(FileNotFoundError):
                            opening = self._opened(path, os.O_RDONLY)
                            files.append(await stack.enter_async_context(opening))
                    for _ in range(rng.randint(3, 10)):
                        await self._read_again(files)
                        await asyncio.sleep(1.5)
                        if stop.is_set():
                            await asyncio.sleep(limits.follow_s())
                            break
                    await self._read_again(files)

    async def _read_again(self, files: list[Descriptor]) -> None:
        """A read beyond the end would make the kernel ask for the attributes."""
        for opened in files:
            with suppress(OSError):
                await self._program.read(opened, 0, max(1, opened.file.inode.size // CELL_BYTES))

    # ------------------------------------------------------------ names

    async def look_around(self) -> None:
        program, rng, directory = self._program, self._rng, self._paths.directory()
        for _ in range(rng.randint(1, 4)):
            with suppress(FileNotFoundError):
                match rng.choices(("stat", "list", "list here", "cd", "scan"), (6, 2, 1, 2, 1))[0]:
                    case "stat":
                        await program.stat(rng.choice((directory, self._file(), self._file())))
                    case "list":
                        await program.listdir(rng.choice((directory, directory, "")), layout.NAMES)
                    case "list here":
                        await program.listdir(".", layout.NAMES)
                    case "cd":
                        await program.chdir(directory)
                    case "scan":
                        await self._scan(directory)
            await self._think()

    async def _scan(self, directory: str) -> None:
        """Do what `ls -l` does."""
        since_s = asyncio.get_running_loop().time()
        for name in await self._program.listdir(directory, layout.NAMES):
            await self._program.stat(f"{directory}/{name}", since_s)

    async def change_names(self) -> None:
        program, paths = self._program, self._paths
        kinds = {"mkdir": 6, "rmdir": 1, "unlink": 3, "rename": 3, "move": 2, "link": 1}
        match self._rng.choices(list(kinds), list(kinds.values()))[0]:
            case "mkdir":
                await program.mkdir(paths.directory())
            case "rmdir":
                await program.remove(paths.directory(), Opcode.RMDIR)
            case "unlink":
                await program.remove(self._file(), Opcode.UNLINK)
            case "rename":
                await program.rename(self._file(), self._file())
            case "move":
                await program.rename(*paths.two_directories())
            case "link":
                await program.link(self._file(), self._file())

    async def build(self) -> None:
        """Change two files without a pause, so that the changes share a batch or cross a reply."""
        program, rng, directory = self._program, self._rng, self._paths.directory()
        files = [f"{directory}/{name}" for name in self._paths.two_names()]
        for _ in range(rng.randint(4, 12)):
            one, other = rng.sample(files, 2)
            with suppress(FileNotFoundError):
                match rng.choices(("write", "rename", "unlink", "stat"), (4, 2, 1, 3))[0]:
                    case "write":
                        async with self._opened(one, os.O_WRONLY | os.O_CREAT) as opened:
                            await program.write(opened, 0, rng.randint(1, 2))
                    case "rename":
                        await program.rename(one, other)
                    case "unlink":
                        await program.remove(one, Opcode.UNLINK)
                    case "stat":
                        await program.stat(one)

    # ------------------------------------------------------------ locks

    async def _lock(self, opened: Descriptor, span: tuple[int, int] | None, **how: bool) -> None:
        wait = self._rng.random() < 0.6
        alarm_s = self._rng.choice((0.0, 0.0, 0.1, 1.0)) * wait
        await self._program.lock(opened, span, wait=wait, alarm_s=alarm_s, **how)

    async def _use_locked(self, opened: Descriptor, span: tuple[int, int], *, writes: bool) -> None:
        start, end = span
        await self._program.read(opened, start, end - start)
        for _ in range(self._rng.randint(1, 2) * writes):
            first = self._rng.randrange(start, end)
            await self._program.write(opened, first, self._rng.randint(1, end - first))
            await self._think()
        await self._think()

    async def run_job(self, own: str, stop: asyncio.Event) -> None:
        """Keep a file of `layout.JOBS` locked most of the time. Visit another one now and then."""
        while self._goes_on(stop):
            path = own if self._rng.random() < 0.9 else self._rng.choice(layout.JOBS)
            is_flocked = path.startswith(layout.FLOCKED)
            with suppress(OSError):
                await (self.hold_flock if is_flocked else self.use_database)(path)
            await asyncio.sleep(0.1)

    async def use_database(self, path: str = layout.RECORDS) -> None:
        """Run quick transactions, as SQLite does, so that the mount caches the lock."""
        rng = self._rng
        for _ in range(rng.choice((1, 1, 3))):
            shared_s = rng.choice((0, rng.random()))
            async with self._opened(path, os.O_RDWR, shared_s) as opened:
                for _ in range(rng.randint(1, 5)):
                    await self._release(opened)
                    with suppress(BlockingIOError, InterruptedError):
                        await self._transact(opened)
                if rng.random() < 0.6:  # Otherwise the close releases the locks.
                    await self._release(opened)

    async def _transact(self, opened: Descriptor) -> None:
        """Lock one slot or all. Then lock another one, upgrade the lock, or release a part."""
        program, rng = self._program, self._rng
        slot, other = rng.sample(layout.SLOTS, 2)
        writes, has_all = rng.random() < 0.5, rng.random() < 0.2
        await self._lock(opened, (0, layout.LOCKED_CELLS) if has_all else slot, is_exclusive=writes)
        await self._use_locked(opened, slot, writes=writes)
        if has_all:
            await program.unlock(opened, other)
            await self._use_locked(opened, slot, writes=writes)
        elif rng.random() < 0.3:
            second = other if writes else slot
            await program.lock(opened, second, is_exclusive=True, wait=False)
            await self._use_locked(opened, second, writes=True)

    async def _release(self, opened: Descriptor) -> None:
        while opened.holds:
            await self._program.unlock(opened, self._rng.choice(opened.holds).span)

    async def hold_flock(self, path: str = layout.FLOCKED) -> None:
        """Keep a whole file locked, often for longer than a session lives without renewals."""
        writes, whole = self._rng.random() < 0.7, (0, layout.LOCKED_CELLS)
        async with self._opened(path, os.O_RDWR) as opened:
            await self._lock(opened, None, is_exclusive=writes)
            await self._use_locked(opened, whole, writes=writes)
            if self._rng.random() < 0.25:
                await asyncio.sleep(self._long_s)
                await self._use_locked(opened, whole, writes=writes)
                reach(Event.LOCK_OUTLASTS_TTL)
            if self._rng.random() < 0.5:
                await self._program.unlock(opened, None)

    async def write_log(self) -> None:
        """Write to a `*-wal` under the locks of its `*-shm`, as SQLite does."""
        program, rng, (users, writer, *_) = self._program, self._rng, layout.SLOTS
        async with (
            self._opened(layout.SHM, os.O_RDWR) as shm,
            self._opened(layout.WAL, os.O_RDWR) as wal,
        ):
            await self._lock(shm, users, is_exclusive=False)
            for _ in range(rng.randint(1, 3)):
                await self._think()
                await self._lock(shm, writer, is_exclusive=True)
                await program.write(wal, rng.randrange(8), rng.randint(1, 12))
                await self._think()
                if rng.random() < 0.5:
                    await program.fsync(wal)
                await program.unlock(shm, writer)

    # ------------------------------------------------------------ the past

    async def read_past(self) -> None:
        program = self._program
        if found := await (
            program.list_times if self._rng.random() < 0.7 else program.list_snapshots
        )():
            when = self._rng.choice((found[0], self._rng.choice(found)))
            for path in (self._paths.file(), self._rng.choice((layout.LOG, layout.RECORDS))):
                with suppress(FileNotFoundError):
                    is_long = self._rng.random() < 0.1
                    await program.read_past(when, path, self._long_s * is_long + self._thought_s())

    # ------------------------------------------------------------ after the faults

    async def do_everything(self, own: str) -> None:
        """Make each kind of call once. No other client works meanwhile, so none may fail."""
        program, moved = self._program, f"{own}/{layout.FILES[1]}"
        await program.mkdir(own)
        path = f"{own}/{layout.FILES[0]}"
        async with self._opened(path, os.O_RDWR | os.O_CREAT | os.O_EXCL) as opened:
            await program.write(opened, 0, CELLS_MAX)
            await program.truncate(opened, CELLS_MAX // 2)
            await program.fsync(opened)
        await program.rename(path, moved)
        whole = 0, layout.LOCKED_CELLS
        for locked, span in (layout.RECORDS, whole), (layout.FLOCKED, None), (layout.SHM, whole):
            async with self._opened(locked, os.O_RDWR) as opened:
                await program.lock(opened, span, is_exclusive=True, wait=False)
                await program.read(opened, *whole)
                await program.write(opened, 0, 1)
                await program.unlock(opened, span)
        await self._read_tree("")
        await program.remove(moved, Opcode.UNLINK)
        await program.remove(own, Opcode.RMDIR)
        async with self._opened(layout.LOG, os.O_WRONLY) as opened:
            await program.fsync(opened)  # With write-back, others see the changes only now.

    async def _read_tree(self, directory: str) -> None:
        for name in await self._program.listdir(directory, layout.NAMES):
            path = f"{directory}/{name}".lstrip("/")
            if name in layout.FILES or directory == layout.FIXED:
                async with self._opened(path, os.O_RDONLY) as opened:
                    await self._program.read(opened, 0, WHOLE)
            else:
                await self._read_tree(path)
