"""The simulated object store."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from tests.simulation.whole.loop import CLIENTS, Loop
from tests.simulation.whole.repeatable import WALL_S

from nokv.errors import ObjectStoreDenied, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.interface import LIST_NAMES_MAX, Data, ObjectInfo, Page
from nokv.objects.stores.memory import MemoryStore

T = TypeVar("T")


class Store(MemoryStore):
    """An object store behind a network. Some calls fail, before or after they took effect."""

    def __init__(self, loop: Loop, rng: random.Random) -> None:
        super().__init__(lambda: int((WALL_S + loop.now_s) * 1e9))
        self.is_away = False
        self.is_refusing = False
        """Whether it denies all writes and deletions."""
        self.refused_deletions = 0.0
        """The part of the objects that a deletion reports as not deleted."""
        self.on_put: Callable[[str, bytes], None] = lambda _name, _data: None
        self.on_delete: Callable[[Sequence[str]], None] = lambda _: None
        self._loop = loop
        self._rng = rng
        self._errors = rng.choice([0.0, 0.0, 0.01, 0.1])
        self._usual_s = 10 ** rng.uniform(-3, -1.4)

    async def copy(self) -> MemoryStore:
        """Return the objects as they are now, in a store without faults."""
        copy = MemoryStore(self._now_ns)
        for name in self.names:
            await copy.put(name, await super().get(name))
        return copy

    async def _call(self, work: Callable[..., Awaitable[T]], *arguments: object) -> T:
        """Do it on the store's machine, which goes on while the client is paused."""

        async def serve() -> T:
            await self._travel()
            result = await work(*arguments)
            await self._travel()
            return result

        return await self._loop.start(CLIENTS, serve())

    async def _travel(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, 2) * self._usual_s)
        if self.is_away or self._rng.random() < self._errors:
            raise ObjectStoreUnavailable("the network of the store failed")

    async def put(self, name: str, data: Data) -> None:
        await self._call(self._put, name, data)

    async def _put(self, name: str, data: Data) -> None:
        if self.is_refusing:
            raise ObjectStoreDenied(f"put {name}: access denied")
        self.on_put(name, bytes(data))
        await super().put(name, data)

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        return await self._call(super().get, name, offset, length)

    async def head(self, name: str) -> ObjectInfo:
        return await self._call(super().head, name)

    async def list(self, prefix: str, after: str = "", limit: int = LIST_NAMES_MAX) -> Page:
        return await self._call(super().list, prefix, after, limit)

    async def delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        return await self._call(self._delete, names)

    async def _delete(self, names: Sequence[str]) -> dict[str, ObjectStoreError]:
        part = 1.0 if self.is_refusing else self.refused_deletions
        refused = [name for name in names if part and self._rng.random() < part]
        deleted = [name for name in names if name not in refused]
        self.on_delete(deleted)
        await super().delete(deleted)
        return {name: ObjectStoreDenied(f"delete {name}: access denied") for name in refused}
