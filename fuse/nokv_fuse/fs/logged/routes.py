"""Joins each operation of write-back with the ordinary one that takes its detours.

Every route pauses once without a future before it waits. So a binding can begin it without a task.
"""

from __future__ import annotations

import os
from asyncio import sleep
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import wraps
from typing import Any, ParamSpec, Protocol, TypeVar, cast

from msgspec.structs import replace

from nokv.mounts import PATH_XATTR
from nokv.types.values import At
from nokv_fuse.fs.logged.shown import Shown
from nokv_fuse.metadata.listing import PAGE
from nokv_fuse.values import Entry, Listed, Opened
from nokv_fuse.writeback.detours import Detour, Hard, Later, Outside
from nokv_fuse.writeback.image import Unknown

P = ParamSpec("P")
T = TypeVar("T")

Waits = Coroutine[Any, Any, T]
Changed = Callable[[tuple[Any, ...]], At | None]


class Routes:
    """Each method takes `now`, which answers from memory, and `usual`, the ordinary operation."""

    def __init__(self, shown: Shown) -> None:
        self._shown = shown
        self._journal = journal = shown.journal
        self._table = shown.table
        shown.table.shared.drain = lambda: journal.drain(synced=True)

    async def _attempt(
        self, now: Callable[..., T], args: tuple[Any, ...], more: dict[str, Any], *, changes: bool
    ) -> T | Hard | Outside:
        """Return the answer from memory, or the detour that the ordinary operation has to take."""
        while True:
            try:
                return now(*args, **more)
            except Detour as raised:
                detour = raised.with_traceback(None)
            await sleep(0)
            try:
                if isinstance(detour, Unknown):
                    await self._journal.load(detour, for_change=changes)
                elif isinstance(detour, Later):
                    await detour.work()
                elif isinstance(detour, Outside):
                    return detour
                else:
                    raise detour
            except Hard as hard:
                return hard.with_traceback(None)

    async def _before_read(self, detour: Hard | Outside) -> None:
        await (self._journal.drain() if type(detour) is Hard else self._journal.drain_moves())

    async def _in_order(self, work: Callable[[], Awaitable[T]], changed: At | None) -> T:
        """Run an ordinary change after all earlier ones, and commit it before all later ones.

        `changed`: the only inode that it changes; None: it may change any.
        """
        async with self._journal.paused(changed):
            try:
                return await work()
            finally:
                # Not only the dirty ones: a timer may have begun the publish.
                for file in [one for one in self._table.files.values() if one.contents.changes]:
                    error = await file.publish() if file.at.view == self._journal.view else None
                    if error is not None and file.at == changed:
                        raise error

    def node_at(self, position: int) -> Changed:
        """Return what finds the inode of an operation that has a node as this argument."""
        return lambda args: self._shown.nodes.get(args[position]).at

    def handle_at(self, position: int) -> Changed:
        """Return the same for a handle."""
        return lambda args: self._table.get(args[position])[1].at

    # ------------------------------------------------------------ the general routes

    def at_once(self, now: Callable[P, T], usual: Callable[P, T], otherwise: T) -> Callable[P, T]:
        """Return an operation that never waits, and returns `otherwise` if it would have to."""

        def route(*args: P.args, **more: P.kwargs) -> T:
            try:
                return now(*args, **more)
            except Outside:
                return usual(*args, **more)
            except Detour:
                return otherwise

        return route

    def reading(self, now: Callable[P, T], usual: Callable[P, Waits[T]]) -> Callable[P, Waits[T]]:
        """Return an operation that changes nothing."""

        @wraps(usual)
        async def route(*args: P.args, **more: P.kwargs) -> T:
            answer = await self._attempt(now, args, more, changes=False)
            if not isinstance(answer, Hard | Outside):
                return answer
            await self._before_read(answer)
            return await usual(*args, **more)

        return route

    def changing(
        self, now: Callable[P, T], usual: Callable[P, Waits[T]], changed: Changed = lambda _: None
    ) -> Callable[P, Waits[T]]:
        """Return an operation that changes something. Changes elsewhere follow the journal too."""

        @wraps(usual)
        async def route(*args: P.args, **more: P.kwargs) -> T:
            answer = await self._attempt(now, args, more, changes=True)
            if isinstance(answer, Hard):
                return await self._in_order(lambda: usual(*args, **more), changed(args))
            if isinstance(answer, Outside):
                await self._journal.drain()
                return await usual(*args, **more)
            return answer

        return route

    def after_drain(
        self, usual: Callable[P, Waits[T]], *, synced: bool = False
    ) -> Callable[P, Waits[T]]:
        """Return an ordinary operation that comes after the commit of all changes."""

        @wraps(usual)
        async def route(*args: P.args, **more: P.kwargs) -> T:
            await self._journal.drain(synced=synced)
            return await usual(*args, **more)

        return route

    def closing(
        self, now: Callable[P, None], usual: Callable[P, Waits[None]]
    ) -> Callable[P, Waits[None]]:
        """Return an operation that ends a handle. If it has locks, its publish drains."""

        @wraps(usual)
        async def route(*args: P.args, **more: P.kwargs) -> None:
            try:
                return now(*args, **more)
            except Outside:
                pass
            return await usual(*args, **more)

        return route

    def checked(self, usual: Callable[P, T]) -> Callable[P, T]:
        """Return a read of a handle's bytes that fails in the view after a loss."""
        journal = self._journal

        @wraps(usual)
        def route(*args: P.args, **more: P.kwargs) -> T:
            if journal.failure and self._table.get(cast("int", args[0]))[1].at.view == journal.view:
                journal.check()
            return usual(*args, **more)

        return route

    # ------------------------------------------------------------ routes of single operations

    def looking_up(
        self, now: Callable[P, Entry], usual: Callable[P, Waits[Entry]]
    ) -> Callable[P, Waits[Entry]]:
        """Return `lookup`. The name of a private copy lies outside of its view."""
        shown = self._shown

        @wraps(usual)
        async def outside(*args: P.args, **more: P.kwargs) -> Entry:
            entry = await usual(*args, **more)
            node = shown.nodes.get(entry.node)
            if not node.is_top:
                return entry
            try:
                await self._journal.follow(node.at)
                answer = await self._attempt(shown.getattr_at_once, (node.id,), {}, changes=False)
            except BaseException:
                shown.nodes.forget(node.id, 1)
                raise
            if isinstance(answer, Entry):
                return answer
            return replace(entry, valid_s=0.0, name_s=entry.valid_s)

        return self.reading(now, outside)

    def getting_xattr(
        self, now: Callable[P, bytes], usual: Callable[P, Waits[bytes]]
    ) -> Callable[P, Waits[bytes]]:
        """Return `getxattr`. A command that asks for its path must not wait for a recall."""
        read = self.reading(now, usual)

        @wraps(usual)
        async def route(*args: P.args, **more: P.kwargs) -> bytes:
            if PATH_XATTR.encode() not in args:
                return await read(*args, **more)
            await self._journal.drain()
            path = await usual(*args, **more)
            await self._journal.give_back()
            return path

        return route

    def listing(self, usual: Readdir) -> Readdir:
        """Return `readdir`."""

        async def route(
            handle: int, cookie: int, *, plus: bool, limit: int = PAGE
        ) -> Iterator[Listed]:
            found = await self._attempt(self._shown.whole, (handle,), {}, changes=False)
            if not isinstance(found, Hard | Outside):
                return await self._shown.readdir(found, handle, cookie, plus=plus, limit=limit)
            await self._before_read(found)
            # The journal may change an inode while its attributes are under way.
            return await usual(handle, cookie, plus=plus and type(found) is Outside, limit=limit)

        return route

    def opening(
        self, now: Callable[P, Opened], usual: Callable[P, Waits[Opened]]
    ) -> Callable[P, Waits[Opened]]:
        """Return `open`. A reader gets the map, which others could remove after the delegation."""
        read, change = self.reading(now, usual), self.changing(now, usual)

        @wraps(usual)
        async def route(*args: P.args, **more: P.kwargs) -> Opened:
            opened = await (change if cast("int", args[2]) & os.O_TRUNC else read)(*args, **more)
            handle, file = self._table.get(opened.handle)
            if handle.reads and not file.is_current():
                await sleep(0)
                await file.keep_readable()
            return opened

        return route

    def writing(
        self, now: Callable[P, int], usual: Callable[P, Waits[int]]
    ) -> Callable[P, Waits[int]]:
        """Return `write`. Outside of the view, only the publish follows the journal."""

        async def route(*args: P.args, **more: P.kwargs) -> int:
            opened, file = self._table.get(cast("int", args[0]))
            answer = await self._attempt(now, args, more, changes=True)
            if isinstance(answer, Outside):
                return await usual(*args, **more)
            if isinstance(answer, Hard):
                written = await self._in_order(lambda: usual(*args, **more), file.at)
                opened.check()
                return written
            if file.hides_bytes:  # the reply to an append tells the kernel that the file has grown
                await sleep(0)
                await file.drop_read_end()
            return answer

        return route

    def following(self, usual: Callable[[], Waits[None]]) -> Callable[[], Waits[None]]:
        """Return `follow_top`, after which the new root of the mount is written back."""
        root = self._shown.nodes.root

        async def route() -> None:
            was_delegable = root.at == self._journal.root
            await usual()
            if was_delegable:
                await self._journal.follow(root.at)

        return route

    def ending(self, usual: Callable[[], Waits[None]]) -> Callable[[], Waits[None]]:
        """Return `close`."""

        async def route() -> None:
            await self._journal.close()
            await usual()

        return route


class Readdir(Protocol):
    """The type of `Directories.readdir`."""

    async def __call__(
        self, handle: int, cookie: int, *, plus: bool, limit: int = PAGE
    ) -> Iterator[Listed]:
        """List names."""
        ...
