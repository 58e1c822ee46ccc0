"""Let blocking parsers in a thread read the pinned states of a merge."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import CancelledError, Future
from threading import Thread
from typing import Final, TypeVar

from dulwich.lru_cache import LRUSizeCache

from nokv.client.files.read import read_at
from nokv.client.paths import decode_name
from nokv.client.versions.git.folder import is_file
from nokv.client.versions.merging.loading import PARALLEL, Missing
from nokv.client.versions.merging.states import Item, States
from nokv.concurrency.tasks import in_parallel
from nokv.errors import ResultTooLarge
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.merges import Node

T = TypeVar("T")

CACHE_BYTES: Final = 64 * 1024 * 1024

_Range = tuple[int, int, int, int]
"""(inode, generation, offset, length), which means the same bytes on all sides."""


class Reading:
    """Runs one parser at a time, and fetches for it. Nothing else may use the states meanwhile."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_cancelled = False
        self._cache: LRUSizeCache[_Range, bytes] = LRUSizeCache(
            CACHE_BYTES, compute_size=lambda data: 200 + len(data)
        )

    async def run(self, work: Callable[[], T]) -> T:
        """Call a function in its own thread. In a pool, it could block the reads that it awaits."""
        done: Future[T] = Future()
        done.set_running_or_notify_cancel()

        def call() -> None:
            try:
                done.set_result(work())
            except BaseException as error:  # noqa: BLE001 - the future has it
                done.set_exception(error)

        Thread(target=call, name="nokv-git", daemon=True).start()
        try:
            return await asyncio.wrap_future(done)
        finally:
            self._is_cancelled |= not done.done()

    def wait(self, work: Coroutine[object, object, T]) -> T:
        """In the thread: run a coroutine on the client's loop."""
        if self._is_cancelled:
            work.close()
            raise CancelledError
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def fetch(self, states: States, items: list[Item], offset: int, length: int) -> list[bytes]:
        """In the thread: return the same range of some regular files."""
        nodes, loader = [item.node for item in items], states.loader
        keys = [(one.inode, one.generation, offset, min(length, one.size)) for one in nodes]
        found = [self._cache.get(key) or b"" for key in keys]

        async def read(at: int) -> None:
            options = loader.options(items[at].version)
            _, found[at] = await read_at(loader.core, options, items[at].at, offset, length)
            self._cache[keys[at]] = found[at]

        if missed := [at for at, data in enumerate(found) if not data and nodes[at].size > offset]:
            self.wait(in_parallel(missed, read, 2 * PARALLEL))
        return found


class PinnedFolder:
    """A `Folder` on one side of a merge. It is empty unless `top` is a directory."""

    def __init__(self, reading: Reading, states: States, side: int, top: Item | None) -> None:
        self._reading, self._states, self._side, self._top = reading, states, side, top
        self.exists = top is not None and top.is_directory

    def items(self, paths: Iterable[bytes]) -> dict[bytes, Item]:
        """Return those of the paths that exist."""
        found: dict[bytes, Item | None] = dict.fromkeys(paths)
        self._each([*found], lambda path: found.update({path: self._item(path)}))
        return {path: item for path, item in found.items() if item is not None}

    def find(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """See `Folder`."""
        return {path: item.node for path, item in self.items(paths).items()}

    def listing(self, paths: Iterable[bytes]) -> dict[bytes, Node]:
        """See `Folder`."""
        found: dict[bytes, Node] = {}
        self._each([*paths], lambda path: found.update(self.entries(path)))
        return dict(sorted(found.items()))

    def entries(self, path: bytes) -> dict[bytes, Node]:
        """Return the listing of one directory. It raises Missing instead of blocking."""
        states, side, above = self._states, self._side, self._item(path)
        if above is None or not above.node.entries:
            return {}
        return {
            (path + b"/" + name if path else name): item.node
            for key in states.listing(side, above)
            if (item := states.item(side, key))
            for directory, name in item.names
            if directory == above.key
        }

    def read_many(self, paths: Iterable[bytes], limit: int) -> dict[bytes, bytes]:
        """See `Folder`."""
        files = {path: item for path, item in self.items(paths).items() if is_file(item.node)}
        contents = self._reading.fetch(self._states, [*files.values()], 0, limit)
        return dict(zip(files, contents, strict=True))

    def read(self, path: bytes, limit: int) -> bytes:
        """See `Folder`."""
        if any(is_file(node) and node.size > limit for node in self.find([path]).values()):
            raise ResultTooLarge("{} has over {} bytes", decode_name(path), limit)
        return self.read_many([path], limit).get(path, b"")

    def read_range(self, path: bytes, offset: int, length: int) -> bytes:
        """See `Folder`."""
        return self._reading.fetch(self._states, [self.items([path])[path]], offset, length)[0]

    def _each(self, paths: list[bytes], work: Callable[[bytes], object]) -> None:
        try:
            self._states.loader.need_all(paths, work)
        except Missing:
            self._reading.wait(self._states.loader.each(paths, work))

    def _item(self, path: bytes) -> Item | None:
        item = self._top
        for name in path.split(b"/") if path else ():
            is_name = name not in (b"", b".", b"..") and len(name) <= NAME_BYTES_MAX
            if item is None or not item.node.entries or not is_name:
                return None
            item = self._states.entry(self._side, item, name)
        return item
