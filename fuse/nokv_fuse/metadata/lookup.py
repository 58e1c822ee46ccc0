"""Looks up names, and opens files by the names that the kernel knows.

An open(2) must see the file that has the name now, and all that another machine has published. For
that, one read is enough:

- The kernel gets a file's name without a lifetime, so it sends LOOKUP right before each OPEN. The
  reply of the cluster contains the file's map, which OPEN then uses, once.
- If files are looked up again and again but not opened, their lookups read no maps, and may use a
  page of the directory. OPEN then reads each name that the kernel may have used by its whole path.

If a name leads elsewhere, ESTALE makes the kernel look the path up again. It does that only once.
So the thread's next open succeeds with whatever its lookup found, even if that has been removed:
see `files/removals.py` and `files/reservations.py`.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Container
from contextlib import suppress
from typing import Final

from nokv.client.inner import OpenBody, expect
from nokv.errors import InvalidArgument, IsADirectory, NotFound, PermissionDenied, Stale
from nokv.types.formats import MAPS_FORMAT, NAME_LEASES_FORMAT
from nokv.types.limits import NAME_BYTES_MAX
from nokv.types.reads import AttrReply, BytesReply, DirPage, ReadDir, ReadLink
from nokv.types.values import At, Attr, Caller, FileType
from nokv_fuse.cluster import ELSEWHERE, ROOT, Requests
from nokv_fuse.metadata.cache import IN_ORDER, THREADS_MAX, Cache, Found, remember
from nokv_fuse.metadata.listing import PAGE_PLUS, Listing
from nokv_fuse.metadata.moves import Moves
from nokv_fuse.metadata.new_paths import NewPaths
from nokv_fuse.metadata.nodes import Name, Node, Nodes
from nokv_fuse.values import FOREVER_S, SENT_NS, Who, access_of

OPEN_S: Final = 0.05
"""How soon OPEN follows the LOOKUP of the same open(2). An O_PATH descriptor is opened through
/proc/self/fd without another LOOKUP, so an older answer may be outdated."""

RETRY_S: Final = 1.0
"""The same after ESTALE, when the open must succeed."""

LINK_ATTEMPTS: Final = 16
"""How often a repeated call looks up a symbolic link that is replaced before its target is read."""


class Lookups:
    """Resolves names, and revalidates them before an open."""

    def __init__(
        self,
        requests: Requests,
        nodes: Nodes,
        cache: Cache,
        open_files: Container[int],
        new_paths: NewPaths,
    ) -> None:
        self._open_files = open_files
        self._requests = requests
        self._nodes = nodes
        self._cache = cache
        self._timers: dict[int, asyncio.TimerHandle] = {}
        """For each thread whose file the cache keeps: drops it if no OPEN follows."""
        self._retries: dict[int, float] = {}
        """Threads whose last call got the error of `stale`, and until when they may repeat it."""
        self._repeats: dict[int, float] = {}
        """The same, but also after ESTALE from LOOKUP, GETATTR and GETXATTR. Such a call may not be
        an open, so the thread's next OPEN still checks its names."""
        self.moves: Final = Moves(requests, nodes, cache, new_paths, self.expect_repeat)
        self.doubted: Final[dict[int, Node]] = {}
        """For each thread, the result of its last lookup if a wrong path may have led to it."""

    # ------------------------------------------------------------ names

    async def look_up(self, who: Who, caller: Caller, directory: Node, name: bytes) -> Found:
        """Return the inode of a name.

        Raises:
            Stale: the kernel has to look up the directory again, because it was removed, or because
                it is elsewhere now, and only the directory at its old path has the name.
        """
        self._drop(who.pid)
        self.doubted.pop(who.pid, None)
        await self.moves.outwait(who.pid, directory)
        try:
            return await self._find(who, caller, directory, name)
        except OSError as error:
            self.call_ended(who.pid)
            if isinstance(error, Stale):
                await self._need_at_path(caller, directory, name)
                self.expect_repeat(who.pid)
            elif isinstance(error, NotFound) and self.moves.may_mislead(who.pid, directory):
                await self._check_absent(who, caller, directory, name)
            raise

    async def _find(self, who: Who, caller: Caller, directory: Node, name: bytes) -> Found:
        is_repeated = who.pid in self._retries or self.is_repeating(who.pid)
        opens = self._will_open(who, directory, name)
        if not opens and self._cache.is_scanning(who):
            at = self.moves.path(directory) or directory.at
            listed = await self.scan(who, caller, directory, at, name)
            if listed is not None and self._is_usable(listed):
                return Found(listed.attr, listed.hole_bytes)
        self._cache.drop_page(who)
        reply, body = await self._ask(caller, directory, name, opens=opens)
        if self.is_overtaken(reply.attr):
            if body is not None:
                body.close()
            reply, body = await self._ask(caller, directory, name, opens=opens)
        for _ in range(LINK_ATTEMPTS if is_repeated else 0):
            if reply.attr.mode >> 12 != FileType.SYMLINK:
                break
            with suppress(Stale):
                read = ReadLink(At(reply.attr.view, reply.attr.inode))
                link = await self._requests.read(read, BytesReply, caller)
                return Found(reply.attr, target=link.data)
            reply, body = await self._ask(caller, directory, name, opens=opens)
        attr = reply.attr
        if body is not None:
            return Found(attr, reply.hole_bytes, body, reply.access)
        if is_repeated and attr.mode >> 12 == FileType.REGULAR:
            # By name, because the inode of the reply may have been replaced already.
            at = At(directory.view, directory.inode, (name,), follow=False)
            with suppress(IsADirectory, InvalidArgument, Stale):
                body = await self._requests.body(at)
                hole_bytes = (
                    reply.hole_bytes if body.attr == attr else body.size - body.stored_bytes
                )
                return Found(body.attr, hole_bytes, body, access_of(body.attr, caller))
        return Found(attr, reply.hole_bytes, is_leased=reply.is_leased)

    async def _ask(
        self, caller: Caller, directory: Node, name: bytes, *, opens: bool
    ) -> tuple[AttrReply, OpenBody | None]:
        requests, path = self._requests, self.moves.path(directory)
        if requests.core.router.format < MAPS_FORMAT:
            await self.moves.find(directory)
        known = self._nodes.named(directory.id, name)
        lease = known is not None and known.is_directory and leases_names(requests, self._cache)
        try:
            reply, body = await requests.look_up(
                directory.at, name, path, caller, with_map=opens, lease=lease
            )
        except Stale:
            if path is None:
                raise
        else:
            if not reply.moved:
                return reply, body
        await self.moves.find(directory)
        return await requests.look_up(directory.at, name, None, caller, with_map=opens)

    def is_overtaken(self, attr: Attr) -> bool:
        """Return whether a program has stored and closed a file while this reply was late.

        Its writes may have returned before the request began, so the caller must ask again.
        """
        node = self._nodes.of(attr)
        if node is None or node.is_directory or node.id in self._open_files:
            return False
        return attr.version < node.version

    def _is_usable(self, found: AttrReply) -> bool:
        """Return whether a page may answer. Only LOOKUP checks the path of some inodes."""
        if (node := self._nodes.of(found.attr)) is None:
            return True
        is_unchecked = node.id in self._open_files or node.target is not None
        return node.is_current(found.attr) and not is_unchecked

    def on_page(self, who: Who, directory: Node, name: bytes) -> AttrReply | None:
        """Return what `look_up` would, if the caller's page has it."""
        cache, now_ns = self._cache, time.monotonic_ns()
        if not cache.is_on_page(who, directory, name, now_ns) or self.moves.above(directory):
            return None
        scan = cache.scan(who)
        found = cache.scanned(scan, name, self._requests.commands)
        if found is None or self._will_open(who, directory, name) or not self._is_usable(found):
            return None
        cache.advance(scan, directory, name, now_ns)
        return found

    def is_plain(self, thread: int, *nodes: Node) -> bool:
        """Return whether a call repeats no other one, and no move may have misled it."""
        return not (
            self.is_retrying(thread) or self.is_repeating(thread) or self.moves.above(*nodes)
        )

    def file_at_once(
        self, who: Who, caller: Caller, directory: Node, name: bytes, node: Node
    ) -> Found | None:
        """Do `look_up` for a closed file that has not changed, if memory has it and its map."""
        if node.id in self._open_files or node.is_retired or who.pid in self._retries:
            return None
        if not (self.is_plain(who.pid, directory, node) and self._will_open(who, directory, name)):
            return None
        known = self._requests.file_at_once(directory.at, name, self.moves.path(directory), caller)
        if known is None:
            return None
        reply, body = known
        if not node.is_of(reply.attr) or reply.attr.version != node.version:
            body.close()
            return None
        self.doubted.pop(who.pid, None)
        self._cache.drop_page(who)
        return Found(reply.attr, reply.hole_bytes, body, reply.access)

    async def _check_absent(self, who: Who, caller: Caller, directory: Node, name: bytes) -> None:
        """Raise Stale if a moved directory lacks a name that the one at its old path has."""
        if any(one.is_displaced and self.has_name(one) for one in self.moves.above(directory)):
            await self._need_at_path(caller, directory, name)
            if (known := self._nodes.named(directory.id, name)) is None:
                await self.moves.check(who.pid, directory, whole=True)
            else:  # the kernel ignores the error for a name that it knows, and asks again
                self._nodes.lose(known, (directory.id, name))

    async def _need_at_path(self, caller: Caller, directory: Node, name: bytes) -> None:
        """Raise NotFound if the replacement of a directory does not have the name either.

        mkdir(2), link(2) and others give up after ESTALE from their LOOKUP. They try again only
        after ESTALE from their own request.
        """
        place = self._nodes.place((directory.id, name))
        if place is None or directory.is_top or self._requests.options.at_version:
            return
        try:
            top, path = place
            await self._requests.attributes(At(top.view, top.inode, path, follow=False), caller)
        except NotFound:
            raise
        except OSError:  # the next lookup finds out what that means
            return

    def _will_open(self, who: Who, directory: Node, name: bytes) -> bool:
        """Return whether the thread probably opens what it looks up."""
        thread = who.pid
        if thread in self._retries or self.is_repeating(thread):
            return True
        if not thread:  # all threads outside of the mount's PID namespace have this number
            return False
        node = self._nodes.named(directory.id, name)
        return self._cache.expects_open(who, node, time.monotonic_ns())

    def keep(self, who: Who, node: Node, found: Found) -> None:
        """Keep a file for the OPEN that probably follows."""
        if found.attr.mode >> 12 == FileType.REGULAR:
            self._cache.looked_up(who, node, time.monotonic_ns())
        if found.body is None and not found.is_reserved:
            return
        self._drop(who.pid)
        if len(self._timers) >= THREADS_MAX:
            self._drop(next(iter(self._timers)))
        soon_s = RETRY_S if who.pid in self._retries else OPEN_S
        self._timers[who.pid] = asyncio.get_running_loop().call_later(soon_s, self._drop, who.pid)
        self._cache.keep_found(who, found)

    def _drop(self, thread: int) -> None:
        if thread in self._timers:
            self._timers.pop(thread).cancel()
            if (body := self._cache.drop_found(thread).body) is not None:
                body.close()

    async def scan(
        self,
        who: Who,
        caller: Caller,
        directory: Node,
        at: At,
        name: bytes,
        in_order: int = IN_ORDER,
    ) -> AttrReply | None:
        """Return the attributes of a name from a page of its directory, which was found at `at`."""
        cache, requests, now_ns = self._cache, self._requests, time.monotonic_ns()
        scan = cache.scan(who)
        if wanted := cache.advance(scan, directory, name, now_ns, in_order):
            asked, commands = cache.ask(directory, now_ns), requests.commands
            request = ReadDir(at, _before(name), min(wanted, PAGE_PLUS), plus=True)
            with suppress(OSError):  # the lookup finds out what that means for the caller
                page = await requests.read(request, DirPage, caller)
                cache.keep_page(scan, asked, page, commands)
        return cache.scanned(scan, name, requests.commands)

    # ------------------------------------------------------------ files and directories

    async def open(
        self, who: Who, caller: Caller, node: Node, *, is_open: bool, is_retry: bool
    ) -> Found | None:
        """Return the file that the kernel opens, with its contents unless it is reserved.

        `is_retry`: the call has got ESTALE before, and its own lookup has found the file.
        Return None if the file has no name any more, and is open already or was Stale.

        Raises:
            Stale: a name leads elsewhere. The kernel has to look it up again.
        """
        await self._check_moves(who.pid, node)
        if (found := self.take(who, node)) is not None:
            return found
        names = [] if is_retry else self._names(node)
        if who.uid and len(names) == 1 and (found := await self._open_as(caller, node, names[0])):
            return found
        body = await self._checked(who.pid, node, names)
        if body is None and not is_open and not is_retry:
            raise self.stale(who.pid)
        return None if body is None else Found(body.attr, body=body)

    def take(self, who: Who, node: Node) -> Found | None:
        """Note an OPEN, and return the file that `keep` has kept for it."""
        self._requests.note_open()
        if (found := self._cache.take_found(who, node)) is not None:
            self._timers.pop(who.pid).cancel()
        self.call_ended(who.pid)
        return found

    async def _open_as(self, caller: Caller, node: Node, at: At) -> Found | None:
        """Open a file with a lookup, which also returns the permissions of an ordinary user.

        Return None for all that other reads have to find out. The user may be unable to search a
        directory above, and still have got into one below it.
        """
        directory = At(at.view, at.inode, at.path[:-1])
        with suppress(OSError):
            reply, body = await self._requests.look_up(directory, at.path[-1], None, caller)
            if body is not None and node.is_of(reply.attr):
                return Found(reply.attr, reply.hole_bytes, body, reply.access)
            if body is not None:
                body.close()
        return None

    async def _checked(self, thread: int, node: Node, names: list[At]) -> OpenBody | None:
        for at in names[1:]:
            await self._check(thread, node, at)
        if not names:
            with suppress(Stale):
                return await self._requests.body(node.at)
            return None
        try:
            body = await self._requests.body(names[0])
        except ELSEWHERE:
            raise await self._misled(thread, node) from None
        if not node.is_of(body.attr):
            body.close()
            raise await self._misled(thread, node)
        return body

    async def open_directory(self, who: Who, caller: Caller, node: Node) -> tuple[Listing, bool]:
        """Return a directory, and whether the caller is known to have the permission to list it.

        The read that checks its name also gets its first entries. Raises as `open`.
        """
        is_retry = self.is_retrying(who.pid)  # the next line may wait for longer than RETRY_S
        await self._check_moves(who.pid, node)
        listing = Listing(self._requests, node)
        asked, commands = self._cache.ask(node, time.monotonic_ns()), self._requests.commands
        names = [] if is_retry else self._names(node)
        self.call_ended(who.pid)
        if not names:
            return listing, not who.uid
        is_allowed = True
        try:
            try:
                page = await listing.begin(names[0], caller)
            except PermissionDenied:  # perhaps for a directory above, which does not matter
                page, is_allowed = await listing.begin(names[0], ROOT), False
        except ELSEWHERE:
            raise await self._misled(who.pid, node) from None
        if not node.is_of(page.directory):
            raise await self._misled(who.pid, node)
        if (access_of(page.directory, caller) or 0) & os.X_OK:
            self._cache.opened(who, asked, page, commands)
        return listing, is_allowed

    def directory_at_once(self, who: Who, caller: Caller, node: Node) -> Listing | None:
        """Do `open_directory` if memory has the names, and the caller may list them."""
        if not self.is_plain(who.pid, node) or not (names := self._names(node)):
            return None
        listing, asked = Listing(self._requests, node), self._cache.ask(node, time.monotonic_ns())
        page = listing.begin_at_once(names[0], caller)
        if page is None or not node.is_of(page.directory):
            return None
        self.call_ended(who.pid)
        if (access_of(page.directory, caller) or 0) & os.X_OK:
            self._cache.opened(who, asked, page, self._requests.commands)
        return listing

    async def read_link(self, who: Who, caller: Caller, node: Node) -> bytes:
        """Return the target of a symbolic link. Raises as `open`."""
        left_s = self._retries.get(who.pid, 0.0) - time.monotonic()
        await self._check_moves(who.pid, node)
        if is_retry := left_s > 0:  # an OPEN may follow, which must succeed too
            remember(self._retries, who.pid, time.monotonic() + min(left_s, OPEN_S))
        if node.target is not None and not node.links:
            return node.target
        names = [] if is_retry else self._names(node)
        reading = self._requests.read(ReadLink(node.at), BytesReply, caller)
        checks = (self._check(who.pid, node, at) for at in names)
        target, *elsewhere = await asyncio.gather(reading, *checks, return_exceptions=True)
        for error in (*elsewhere, target):
            if isinstance(error, Stale):
                self.expect_repeat(who.pid)
            if isinstance(error, BaseException):
                raise error
        return expect(target, BytesReply).data

    def has_name(self, node: Node) -> bool:
        """Return whether the kernel may have found the inode of its request by a name."""
        since_ns = SENT_NS.get(time.monotonic_ns()) - self._cache.used_ns
        return any(given_ns >= since_ns for given_ns in node.names.values())

    async def outdated_names(self, node: Node) -> list[Name]:
        """Return the names on the paths to a file that the kernel may use, but that are wrong."""
        since_ns, on_paths = time.monotonic_ns() - self._cache.used_ns, {node}
        for parent, _ in node.names:
            if (directory := self._nodes.known(parent)) is not None:
                on_paths.update(self._nodes.directories(directory))
        given = [
            (At(above.view, above.inode, (name,), follow=False), one.at, (parent, name))
            for one in on_paths
            for (parent, name), given_ns in one.names.items()
            if given_ns >= since_ns and not one.is_top and (above := self._nodes.known(parent))
        ]
        return [name for at, inode, name in given if not await self._requests.find(at, inode)]

    def _names(self, node: Node) -> list[At]:
        """Return the whole paths of the names that the kernel may have used."""
        if self._requests.options.at_version:  # a snapshot never changes
            return []
        return self._nodes.paths(node, SENT_NS.get(time.monotonic_ns()) - self._cache.used_ns)

    async def _check(self, thread: int, node: Node, at: At) -> None:
        try:
            attr = (await self._requests.attributes(at)).attr
        except ELSEWHERE:
            raise await self._misled(thread, node) from None
        if not node.is_of(attr):
            raise await self._misled(thread, node)

    async def _check_moves(self, thread: int, node: Node) -> None:
        if self.moves.may_mislead(thread, node) and not self.is_retrying(thread):
            raise await self._misled(thread, node)
        await self.moves.outwait(thread, node)

    async def _misled(self, thread: int, node: Node) -> Stale:
        """Return the error of `stale`, which also counts for all moves above the node."""
        await self.moves.find(*self._nodes.directories(node)[:1])
        self.moves.trust(thread, *self.moves.above(node))
        return self.stale(thread)

    def stale(self, thread: int) -> Stale:
        """Return the error that makes the kernel look the path up again.

        The stale name remains known, because the kernel may have used another one, and may still
        use this one until it expires.
        """
        remember(self._retries, thread, time.monotonic() + RETRY_S)
        self.expect_repeat(thread)
        return Stale("the name leads to another file now")

    def expect_repeat(self, thread: int) -> None:
        """Note that a request gets ESTALE, so that the lookups of its thread reserve their file."""
        remember(self._repeats, thread, time.monotonic() + RETRY_S)

    def is_repeating(self, thread: int) -> bool:
        """Return whether a further ESTALE would probably reach the program."""
        return thread in self._repeats and time.monotonic() < self._repeats[thread]

    def call_ended(self, thread: int) -> None:
        """Forget that a thread got ESTALE."""
        self._retries.pop(thread, None)
        self._repeats.pop(thread, None)

    def is_retrying(self, thread: int) -> bool:
        """Return whether a thread repeats a call that got the error of `stale`."""
        return time.monotonic() < self._retries.get(thread, 0.0)


def leases_names(requests: Requests, cache: Cache) -> bool:
    """Return whether the kernel may keep the name of a directory only under a lease."""
    return 0 < cache.valid_s < FOREVER_S and requests.core.router.format >= NAME_LEASES_FORMAT


def _before(name: bytes) -> bytes:
    """Return the last possible name before this one."""
    if name[-1] == 1:
        return name[:-1]
    return (name[:-1] + bytes((name[-1] - 1,))).ljust(NAME_BYTES_MAX, b"\xff")
