"""The system calls of one program. Each one records what it has changed and seen."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count

from tests.simulation.whole.mounts import layout, limits
from tests.simulation.whole.mounts.dentries import Thread
from tests.simulation.whole.mounts.inodes import Inode, Key
from tests.simulation.whole.mounts.kernel import File
from tests.simulation.whole.mounts.machine import THREADS, Machine
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import (
    CELL_BYTES,
    SOME,
    Call,
    Cells,
    Change,
    Hold,
    Look,
    PastLook,
    Record,
    cells_of,
    new_cells,
)

from nokv_fuse.kernel.protocol import Opcode
from nokv_fuse.metadata.lookup import OPEN_S
from nokv_fuse.snapshot.times import name_of, seconds_of

UNKNOWN = {errno.EIO, errno.ENOTCONN, errno.EACCES}
"""After these errors, a change may have happened."""
KEPT_S = 1.05
"""With write-back, the kernel keeps names and attributes for a second."""
FLAGS = ("O_WRONLY", "O_RDWR", "O_APPEND", "O_CREAT", "O_EXCL", "O_TRUNC")
NAMING = ("rename", "rmdir", "link")
ALL_BYTES = 1 << 16
OWN_CELLS_MAX = 6

log = logging.getLogger("simulation")
_pids = count(1)


@dataclass(eq=False)
class Descriptor:
    file: File
    path: str
    opened_s: float
    returned_s: float
    current_s: float
    """It must show all that was stored by then: at the open, or at the last lock."""
    unsynced: list[Change] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)
    calls: list[Call] = field(default_factory=list)
    """Its open and its close."""

    @property
    def key(self) -> Key:
        return self.file.inode.key


class Program:
    """Paths begin at `top`, or with `./` at the working directory. Positions count cells."""

    def __init__(self, machine: Machine, record: Record, top: str) -> None:
        self.machine = machine
        self._kernel = machine.kernel
        self._record = record
        self._top = top
        self._now_s = asyncio.get_running_loop().time
        self._thread = Thread(next(_pids), machine.kernel.dentries.root)
        self._thread.cwd.users += 1
        THREADS[self._thread.pid] = self._thread
        self._name = f"{machine.client}p{self._thread.pid}"
        self._writes = count(1)
        self._open: list[Descriptor] = []

    def _path(self, path: str) -> str:
        if path.startswith("."):
            return path.removeprefix("./")
        return f"{self._top}/{path}".rstrip("/") or "/"

    @contextmanager
    def _call(self, text: str, opened: Descriptor | None = None) -> Iterator[Call]:
        now_s = self._now_s()
        call = Call(self.machine.client, f"{self._name}: {text}", now_s, since_s=now_s)
        self._record.calls.append(call)
        self._thread.walked, self._thread.tried, self._thread.changing_s = [], [], 0.0
        if opened is not None:
            call.text += f" {opened.path} {opened.key}"
            call.since_s, call.places = opened.opened_s, [opened.key]
        elif " ." in text and self._thread.cwd.key is not None:
            call.places = [(self._thread.cwd.key, b".")]
        log.debug("begins %s", call.text)
        try:
            yield call
        except OSError as error:
            call.error = error
            raise
        finally:
            call.done_s, call.changes_names = self._now_s(), text.startswith(NAMING)
            self._note_walk(call)
            log.info("%s", call)

    def _note_walk(self, call: Call) -> None:
        is_wrong = call.error is not None and call.error.errno in {errno.ESTALE, *UNKNOWN}
        call.places += [(one.key, name) for one, name in self._thread.tried if one.key]
        for directory, name, inode in () if is_wrong else self._thread.walked:
            if directory.key is not None and (inode is None or inode.key is not None):
                self._saw(call, (directory.key, name), 0, (inode and inode.key,))

    def _saw(self, call: Call, place: object, start: int, cells: Cells, node: int = 0) -> None:
        since_s = call.begun_s - KEPT_S * call.client.writes_back
        self._record.looks.append(Look(call, place, since_s, start, cells, node, self._now_s()))

    def _change(self, call: Call, place: object, **what: object) -> Change:
        change = Change(call, place, self._thread.changing_s, self._thread.turn, **what)
        self._record.changes.append(change)
        return change

    def _last_place(self, back: int = 1) -> tuple[Key, bytes]:
        directory, name, _ = self._thread.walked[-back]
        return directory.key, name

    # ------------------------------------------------------------ names

    async def stat(self, path: str, since_s: float = 0.0) -> None:
        """`since_s`: a scan of the directory has begun then, whose page may answer."""
        looks = len(self._record.looks)
        try:
            with self._call(f"stat {path}") as call:
                inode, size = await self._kernel.stat(self._thread, self._path(path))
                if not inode.is_directory:
                    self._saw_size(call, inode, size)
        finally:
            for look in self._record.looks[looks:] if since_s else ():
                if look.call is call:
                    look.since_s = min(look.since_s, since_s)

    def _saw_size(self, call: Call, inode: Inode, size: int) -> None:
        call.text += f" = {size / CELL_BYTES:g}"
        cells = (SOME if not size % CELL_BYTES else b"a part", None) if size else (None,)
        self._saw(call, inode.key, -(-size // CELL_BYTES) + 1 - len(cells), cells, inode.node)

    async def chdir(self, path: str) -> None:
        with self._call(f"chdir {path}"):
            await self._kernel.chdir(self._thread, self._path(path))

    async def listdir(self, path: str, universe: tuple[str, ...]) -> list[str]:
        """`universe` has the names whose absence is judged too."""
        with self._call(f"listdir {path}") as call:
            directory, names = await self._kernel.listdir(self._thread, self._path(path))
            call.text += f" = {b' '.join(names).decode()}"
            for name in sorted({*names, *map(str.encode, universe)}) if directory.key else ():
                found = (SOME,) * names.count(name) or (None,)
                self._saw(call, (directory.key, name), 0, found)
        return [name.decode() for name in names]

    @contextmanager
    def _adding(self, call: Call, made: list[Inode]) -> Iterator[None]:
        """Enclose a call that may add its last name. The block adds the inode to `made`."""
        try:
            yield
        except OSError as error:
            if self._is_creating():
                if error.errno in UNKNOWN:
                    self._change(call, self._last_place(), cells=(SOME,))
                elif error.errno == errno.EEXIST:
                    self._saw(call, self._last_place(), 0, (SOME,))
            raise
        if self._is_creating():
            self._synced(call, self._change(call, self._last_place(), cells=(made[0].key,)))

    def _is_creating(self) -> bool:
        return bool(self._thread.changing_s) and self._thread.walked[-1][2] is None

    def _synced(self, call: Call, *changes: Change) -> None:
        """Note that changes of names are stored, unless the mount writes back."""
        for change in changes:
            change.closed_s = self._now_s()
            change.synced_by = None if call.client.writes_back else call

    async def mkdir(self, path: str) -> None:
        made: list[Inode] = []
        with self._call(f"mkdir {path}") as call, self._adding(call, made):
            made.append(await self._kernel.mkdir(self._thread, self._path(path)))

    async def link(self, source: str, path: str) -> None:
        made: list[Inode] = []
        paths = self._path(source), self._path(path)
        with self._call(f"link {source} {path}") as call, self._adding(call, made):
            made.append(await self._kernel.link(self._thread, *paths))

    async def remove(self, path: str, opcode: Opcode) -> None:
        with self._call(f"{opcode.name.lower()} {path}") as call:
            try:
                await self._kernel.remove(self._thread, self._path(path), opcode)
            except OSError as error:
                if self._thread.changing_s and error.errno in UNKNOWN:
                    self._change(call, self._last_place(), cut=0)
                raise
            self._synced(call, self._change(call, self._last_place(), cut=0))

    async def rename(self, source: str, target: str) -> None:
        def note() -> tuple[Change, Change]:
            old, moved = self._last_place(2), self._thread.walked[-2][2].key
            added = self._change(call, self._last_place(), cells=(moved,), source=old)
            return added, self._change(call, old, cut=0, source=added.place)

        with self._call(f"rename {source} {target}") as call:
            try:
                await self._kernel.rename(self._thread, self._path(source), self._path(target))
            except OSError as error:
                if self._thread.changing_s and error.errno in UNKNOWN:
                    note()
                raise
            if self._thread.changing_s:
                self._synced(call, *note())
                self._flushed(call, self._thread.walked[-2][2].key)

    def _flushed(self, call: Call, key: Key) -> None:
        """Note that a file has got a new name, under which others take it for complete."""
        for one in () if call.client.writes_back else self._record.changes:
            if (one.call.client, one.place) == (
                call.client,
                key,
            ) and one.call.done_s < call.begun_s:
                one.flushed_by = one.flushed_by or call

    # ------------------------------------------------------------ files

    async def open(self, path: str, flags: int) -> Descriptor:
        how = "|".join(name for name in FLAGS if flags & getattr(os, name)) or "O_RDONLY"
        made: list[Inode] = []
        with self._call(f"open {path} {how}") as call:
            try:
                with self._adding(call, made):
                    file = await self._kernel.open(self._thread, self._path(path), flags)
                    made.append(file.inode)
            except OSError as error:
                may_have_cut = self._thread.changing_s and error.errno in UNKNOWN
                if may_have_cut and (inode := self._thread.walked[-1][2]) is not None:
                    self._change(call, inode.key, node=inode.node, cut=0)
                    call.places.append(inode.key)
                raise
            call.text += f" = {file.inode.key}"
            opened = Descriptor(file, path, call.begun_s, self._now_s(), call.begun_s)
            if flags & os.O_TRUNC:
                opened.unsynced.append(self._change(call, opened.key, node=file.inode.node, cut=0))
            return self._opened(call, opened)

    def _opened(self, call: Call, opened: Descriptor) -> Descriptor:
        self._open.append(opened)
        opened.calls.append(call)
        if opened.file.flags & os.O_ACCMODE != os.O_RDONLY:
            self._record.writers.append((call.client, opened.key, opened.calls))
        return opened

    async def reopen(self, old: Descriptor, flags: int) -> Descriptor:
        """Open a file again through its descriptor. The mount may use a lookup just before."""
        with self._call("reopen", old) as call:
            file = await self._kernel.reopen(self._thread, old.file.inode, flags)
            opened = Descriptor(file, old.path, call.begun_s, self._now_s(), call.begun_s - OPEN_S)
            return self._opened(call, opened)

    async def fstat(self, opened: Descriptor) -> None:
        with self._call("fstat", opened) as call:
            inode = opened.file.inode
            self._saw_size(call, inode, await self._kernel.dentries.getattr(self._thread, inode))
            look = self._record.looks[-1]
            look.since_s, look.opened_s = opened.current_s, opened.returned_s

    async def read(self, opened: Descriptor, start: int, number: int) -> None:
        with self._call(f"read {start}+{number}", opened) as call:
            span = start * CELL_BYTES, number * CELL_BYTES
            cells = cells_of(await self._kernel.read(self._thread, opened.file, *span))
            call.text += f" = {len(cells)}"
            cells += (None,) * (len(cells) < number)
            look = Look(call, opened.key, opened.current_s, start, cells, opened.file.inode.node)
            look.opened_s, look.has_appends = opened.returned_s, opened.file.is_direct
            look.is_read = True
            self._record.looks.append(look)

    @contextmanager
    def _changing(self, call: Call, opened: Descriptor, **what: object) -> Iterator[None]:
        try:
            yield
        finally:
            change = self._change(call, opened.key, node=opened.file.inode.node, **what)
            change.holds = tuple(hold for one in self._open for hold in one.holds)
        opened.unsynced.append(change)

    async def write(self, opened: Descriptor, start: int, number: int) -> None:
        label = f"{self._name}w{next(self._writes)}"
        cells, offset = new_cells(label, number), start * CELL_BYTES
        appends = opened.file.flags & os.O_APPEND
        if not appends and offset % limits.CHUNK + number * CELL_BYTES > limits.CHUNK:
            reach(Event.WRITE_CROSSES_CHUNKS)
        with (
            self._call(f"write {label} {'end' if appends else start}+{number}", opened) as call,
            self._changing(call, opened, start=None if appends else start, cells=cells),
        ):
            await self._kernel.write(self._thread, opened.file, offset, b"".join(cells))

    def claim(self, cells: list[int]) -> list[int]:
        """Return the cells of the mapped file that its mount may change. Take some of these."""
        owners, client = self._record.mapped_by, self.machine.client
        if list(owners.values()).count(client) < OWN_CELLS_MAX:
            owners |= {one: client for one in cells if one not in owners}
        return [one for one, owner in owners.items() if owner is client]

    async def store(self, opened: Descriptor, start: int) -> None:
        """Change a cell through a shared mapping."""
        label = f"{self._name}w{next(self._writes)}"
        cells = new_cells(label, 1)
        with self._call(f"store {label} {start}", opened) as call:
            await self._kernel.store(self._thread, opened.file, start * CELL_BYTES, cells[0])
            node = opened.file.inode.node
            opened.unsynced.append(
                self._change(call, opened.key, node=node, start=start, cells=cells)
            )

    async def truncate(self, opened: Descriptor, size: int) -> None:
        with self._call(f"truncate {size}", opened) as call, self._changing(call, opened, cut=size):
            await self._kernel.truncate(self._thread, opened.file, size * CELL_BYTES)

    @contextmanager
    def _syncing(self, call: Call, opened: Descriptor, *, is_close: bool = False) -> Iterator[None]:
        """Enclose a call whose success promises that the changes are stored."""
        changes, opened.unsynced = opened.unsynced, []
        promised = changes
        if call.client.writes_back:  # A sync commits all earlier changes, and a close nothing.
            own = (one for one in self._record.changes if one.call.client is call.client)
            earlier = [one for one in own if one.closed_s < call.begun_s]
            promised = [] if is_close else earlier + changes
        try:
            yield
        except OSError as error:
            if changes and error.errno != errno.ENOTCONN:
                reach(Event.SYNC_FAILED)
            raise
        for change in changes:
            change.closed_s = self._now_s()
        for change in promised:
            change.synced_by = change.synced_by or call

    async def fsync(self, opened: Descriptor) -> None:
        with self._call("fsync", opened) as call, self._syncing(call, opened):
            await self._kernel.fsync(self._thread, opened.file)

    async def close(self, opened: Descriptor, shared_s: float = 0.0) -> None:
        self._open.remove(opened)
        with self._call("close", opened) as call, self._syncing(call, opened, is_close=True):
            opened.calls.append(call)
            for hold in opened.holds:
                hold.unlock = call
            error, release = await self._kernel.close(self._thread, opened.file, shared_s)
            self._ended([one for one in opened.holds if one.span is not None])
            flocks = [one for one in opened.holds if one.span is None]
            release.add_done_callback(lambda _: self._ended(flocks))
            if error is not None:
                raise error

    # ------------------------------------------------------------ locks

    async def lock(
        self,
        opened: Descriptor,
        span: tuple[int, int] | None,
        *,
        is_exclusive: bool,
        wait: bool,
        alarm_s: float = 0.0,
    ) -> None:
        kind = fcntl.F_WRLCK if is_exclusive else fcntl.F_RDLCK
        text = f"lock {span or 'flock'} {'exclusive' if is_exclusive else 'shared'}{' wait' * wait}"
        with self._call(text, opened) as call:
            hold = Hold(
                call, self, opened.key, span, is_exclusive, is_alone=opened.path == layout.SHM
            )
            self._record.holds.append(hold)
            try:
                await self._kernel.lock(
                    self._thread, opened.file, kind, _bytes(span), wait=wait, alarm_s=alarm_s
                )
            except OSError as error:
                if error.errno == errno.EINTR:
                    reach(Event.LOCK_INTERRUPTED)
                if error.errno in UNKNOWN:
                    opened.holds.append(hold)
                else:
                    self._ended([hold])
                raise
            opened.current_s = hold.granted_s = self._now_s()
            opened.holds.append(hold)

    async def unlock(self, opened: Descriptor, span: tuple[int, int] | None) -> None:
        holds = [one for one in opened.holds if span is None or one.overlaps(span)]
        with self._call(f"unlock {span or 'flock'}", opened) as call:
            for hold in holds:
                hold.unlock = call
                opened.holds.remove(hold)
                for rest in hold.without(span):
                    opened.holds.append(rest)
                    self._record.holds.append(rest)
            try:
                await self._kernel.lock(self._thread, opened.file, fcntl.F_UNLCK, _bytes(span))
            finally:
                self._ended(holds)
            for change in opened.unsynced:
                change.flushed_by = change.flushed_by or call

    def _ended(self, holds: list[Hold]) -> None:
        for hold in holds:
            hold.ended_s = self._now_s()

    # ------------------------------------------------------------ the past

    async def list_snapshots(self) -> list[str]:
        with self._call("listdir /.nokv/snapshots"):
            _, names = await self._kernel.listdir(self._thread, "/.nokv/snapshots")
        return [name.decode() for name in names]

    async def list_times(self) -> list[int]:
        """Return the seconds of the history."""
        with self._call("listdir /.nokv/history") as call:
            _, names = await self._kernel.listdir(self._thread, "/.nokv/history")
        seconds = [seconds_of(name) for name in names]
        if not self._top:  # Other directories have other times.
            self._record.listed_times.append((call, set(seconds)))
        return seconds

    async def read_past(self, when: str | int, path: str, pause_s: float) -> None:
        """Read a file of a snapshot, or of a second of the history, a while after its open."""
        if isinstance(when, str):
            tree = f"/.nokv/snapshots/{when}"
        else:
            tree = f"/.nokv/history/{name_of(when).decode()}{self._top}"
        with self._call(f"read {tree}/{path} after {pause_s:.1f} s") as call:
            look = PastLook(call, when, path)
            self._record.past_looks.append(look)
            file = await self._kernel.open(self._thread, f"{tree}/{path}", os.O_RDONLY)
            look.opened_s, call.pause_s = self._now_s(), pause_s
            try:
                await asyncio.sleep(pause_s)
                look.cells = cells_of(await self._kernel.read(self._thread, file, 0, ALL_BYTES))
                reach(Event.SNAPSHOT_READ if isinstance(when, str) else Event.HISTORY_READ)
            finally:
                await self._kernel.close(self._thread, file)


def _bytes(span: tuple[int, int] | None) -> tuple[int, int] | None:
    return span and (span[0] * CELL_BYTES, span[1] * CELL_BYTES)
