"""A client of the SDK that works in the tree of the mounts. It makes one call at a time."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

from tests.simulation.whole.mounts import layout
from tests.simulation.whole.mounts.layout import CLONES, TOP, Paths
from tests.simulation.whole.mounts.record import (
    CELL_BYTES,
    Call,
    Client,
    Hold,
    Record,
    SdkCall,
    cells_of,
    new_cells,
)

from nokv.client.fs import AsyncClient
from nokv.client.reads import ReadHandle
from nokv.errors import LockHeld, NokvError

SNAPSHOT_S = 8
"""The lease of a snapshot."""
NODE_S = 0.5
"""How long a read waits for a chosen node, which may be away."""
PAUSE_MAX_S = 60.0
"""A longer pause would count as a hang at the end of a run."""
WEIGHTS = {
    "write": 4,
    "patch": 2,
    "change_watched": 3,
    "append": 2,
    "truncate": 1,
    "publish": 2,
    "rename": 2,
    "move": 1,
    "unlink": 1,
    "remove": 0.5,
    "mkdir": 3,
    "read": 6,
    "open": 2,
    "list": 2,
    "tree": 0.5,
    "snapshot": 1,
    "clone": 0.5,
    "copy": 1,
    "past": 1.5,
    "lock": 2,
}
log = logging.getLogger("simulation")


class SdkClient:
    def __init__(
        self, client: Client, fs: AsyncClient, record: Record, paths: Paths, rng: random.Random
    ) -> None:
        self.client = client
        self.fs = fs
        self._record = record
        self._paths = paths
        self._rng = rng
        self._numbers = count(1)
        self._snapshots: list[str] = []
        """The names of its snapshots and clones."""
        self._now_s = asyncio.get_running_loop().time

    async def work(self, weights: dict[str, float], pause_s: float, stop: asyncio.Event) -> None:
        while not stop.is_set():
            (kind,) = self._rng.choices(list(weights), list(weights.values()))
            with suppress(NokvError):
                await (self._lock() if kind == "lock" else self.do(*self._choose(kind)))
            await asyncio.sleep(min(self._rng.expovariate(1 / pause_s), PAUSE_MAX_S))

    def cells(self, number: int) -> tuple[bytes, ...]:
        return new_cells(f"{self.client}w{next(self._numbers)}", number)

    def _choose(self, kind: str) -> tuple[Any, ...]:
        paths, rng = self._paths, self._rng
        match kind:
            case "write":
                return kind, paths.file(), self.cells(paths.length()), rng.random() < 0.3
            case "patch":
                start, length = paths.span()
                return kind, paths.file(), start, self.cells(length)
            case "change_watched" if rng.random() < 0.5:
                return "write", layout.REPLACED, self.cells(paths.length()), False
            case "change_watched":
                start, length = paths.span()
                return "patch", layout.PATCHED, start, self.cells(length)
            case "append":
                return kind, rng.choice((layout.LOG, paths.file())), self.cells(rng.randint(1, 5))
            case "truncate":
                return kind, paths.file(), paths.length()
            case "publish":
                files = {paths.name(): self.cells(rng.randint(3, 8)) for _ in range(5)}
                return kind, paths.directory(), files
            case "rename" | "copy":
                return kind, paths.file(), paths.file()
            case "move":
                return "rename", *paths.two_directories()
            case "unlink":
                return kind, paths.file()
            case "read":
                return kind, paths.file(), rng.choice((0, 0, 1, 2, 3))
            case "open":
                return kind, paths.file(), rng.choice((0.1, 1.0, 4.0)) * rng.random()
            case "snapshot" | "clone":
                self._snapshots.append(f"{kind}-{self.client}-{next(self._numbers)}")
                return kind, self._snapshots[-1]
            case "past" if self._snapshots:
                return kind, rng.choice(self._snapshots[-3:])
            case "tree" | "past":
                return ("tree",)
            case _:
                return kind, paths.directory()

    @contextmanager
    def _call(self, text: str) -> Iterator[Call]:
        call = Call(self.client, f"{self.client}: {text}", self._now_s(), since_s=self._now_s())
        self._record.calls.append(call)
        log.debug("begins %s", call.text)
        try:
            yield call
        except NokvError as error:
            call.error = error
            raise
        finally:
            call.done_s = self._now_s()
            log.info("%s", call)

    async def do(self, *argument: Any) -> None:
        """Make a call that `judges/sdk_calls.py` knows."""
        words = (str(one) for one in argument if not isinstance(one, tuple | dict))
        with self._call(" ".join(words)) as call:
            call.changes_names = True
            call.pause_s = argument[-1] if argument[0] == "open" else 0.0
            recorded = SdkCall(call, argument)
            self._record.sdk_calls.append(recorded)
            recorded.answer = await self._ask(argument)

    async def _ask(self, argument: tuple[Any, ...]) -> object:
        fs, (kind, *rest) = self.fs, argument
        path = f"{TOP}/{rest[0]}" if rest else TOP
        match kind, *rest[1:]:
            case "write", cells, if_absent:
                await fs.write_bytes(path, b"".join(cells), if_absent=if_absent)
            case "patch", start, cells:
                await fs.patch(path, start * CELL_BYTES, b"".join(cells))
            case "append", cells:
                await fs.append(path, b"".join(cells))
            case "truncate", size:
                await fs.truncate(path, size * CELL_BYTES)
            case "publish", files:
                await fs.publish(path, {name: b"".join(files[name]) for name in files}, "replace")
            case "rename", target:
                await fs.rename(path, f"{TOP}/{target}")
            case ("unlink",):
                await fs.unlink(path)
            case ("remove",):
                await fs.remove_tree(path)
            case ("mkdir",):
                await fs.mkdir(path)
            case "copy", target:
                await fs.copy(path, f"{TOP}/{target}")
            case ("clone",):
                await fs.clone(TOP, f"{CLONES}/{rest[0]}")
            case ("snapshot",):
                await fs.snapshots.create(TOP, rest[0], ttl_s=SNAPSHOT_S)
            case _:
                return await self._observe(kind, path, *rest)
        return None

    async def _observe(self, kind: str, path: str, *rest: Any) -> object:
        fs = self.fs
        match kind:
            case "read":
                if rest[1]:
                    fs = fs.reading_from(rest[1]).within(NODE_S)
                return list(cells_of(await fs.read_bytes(path)))
            case "open":
                async with fs.open(path) as file:
                    await asyncio.sleep(rest[1])
                    return list(cells_of(await file.read()))
            case "list":
                return sorted(await fs.listdir(path))
            case "past" if rest[0].startswith("clone"):
                return await _read_tree(fs, f"{CLONES}/{rest[0]}")
            case "past":
                return await _read_tree(fs.at(rest[0]), TOP)
            case _:
                async with fs.pinned(TOP) as pinned:
                    return await _read_tree(pinned, TOP)

    async def _lock(self) -> None:
        span = self._rng.choice((None, *layout.SLOTS))
        is_exclusive, timeout_s = self._rng.random() < 0.6, self._rng.choice((0.0, 0.5, 3.0))
        await self.hold(span, timeout_s, self._rng.random() ** 4 * 3, is_exclusive=is_exclusive)

    async def hold(
        self, span: tuple[int, int] | None, timeout_s: float, held_s: float, *, is_exclusive: bool
    ) -> None:
        path = layout.FLOCKED if span is None else layout.RECORDS
        in_bytes = span and (span[0] * CELL_BYTES, (span[1] - span[0]) * CELL_BYTES)
        lock = self.fs.lock(
            f"{TOP}/{path}", shared=not is_exclusive, span=in_bytes, timeout_s=timeout_s
        )
        text = f"{span or 'flock'} {'exclusive' if is_exclusive else 'shared'}"
        with self._call(f"lock {text}") as call:
            hold = Hold(call, self, self._record.locked[path], span, is_exclusive)
            self._record.holds.append(hold)
            try:
                await lock.acquire()
            except LockHeld:
                hold.ended_s = self._now_s()
                raise
            hold.granted_s = self._now_s()
        await asyncio.sleep(held_s)
        with self._call(f"unlock {text}") as hold.unlock:
            await lock.release()
            hold.ended_s = self._now_s()

    async def do_everything(self, own: str) -> None:
        """Make each kind of call once. No other client works meanwhile, so none may fail."""
        await self.do("publish", own, {"u": self.cells(40), "v": self.cells(4)})
        await self.do("patch", f"{own}/u", 1, self.cells(2))
        await self.do("rename", f"{own}/u", f"{own}/v")
        await self.do("tree")
        await self.do("remove", own)
        for span in None, (0, layout.LOCKED_CELLS):
            await self.hold(span, 0.0, 0.0, is_exclusive=True)


async def _read_tree(fs: ReadHandle, path: str) -> dict[str, object]:
    return {
        entry.name: await _read_tree(fs, entry.path)
        if entry.is_dir()
        else list(cells_of(await fs.read_bytes(entry.path)))
        async for entry in fs.scandir(path)
    }
