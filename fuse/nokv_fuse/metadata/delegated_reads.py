"""The requests of a mount that caches metadata: reads of delegated directories come from memory.

Each answer is the one that the cluster would give at that moment. So the rest of the mount does not
know about this memory. Whatever is uncertain, such as an ACL, goes to the cluster.
For a whole path, memory checks only the caller's permissions for the last directory. The mount
ignores those further above in any case (`lookup.py`).
"""

from __future__ import annotations

import asyncio
import os
import secrets
from bisect import bisect_right
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, cast

from msgspec.structs import replace

from nokv.client.inner import (
    BodyView,
    Core,
    OpenBody,
    Options,
    Session,
    boot_ns,
    expect,
    open_known,
    query_version,
)
from nokv.errors import NokvError, NotFound
from nokv.types.commands import Op, Predicate
from nokv.types.delegations import LEASE_S, Delegate, DelegationReply, GetDelegation, Own
from nokv.types.formats import (
    BRIEF_LEASES_FORMAT,
    DELEGATIONS_FORMAT,
    NAME_LEASES_FORMAT,
    OWN_CHANGES_FORMAT,
)
from nokv.types.limits import MAPS_MAX
from nokv.types.reads import (
    AttrReply,
    BodyMaps,
    BodyMapsReply,
    BytesReply,
    DirPage,
    Read,
    ReadDir,
    ReadLink,
)
from nokv.types.results import Made, Result
from nokv.types.shards import shard_of
from nokv.types.values import At, Attr, Caller, FileType
from nokv.wire.rpc import RecallsReply
from nokv_fuse.cluster import ROOT, Requests
from nokv_fuse.metadata.delegations import BRIEF_NS, Delegations, Grant
from nokv_fuse.metadata.directory_cache import ENTRIES_PER_MISS, DirectoryCache, entry_of
from nokv_fuse.metadata.first_listings import FirstListings
from nokv_fuse.metadata.held_directories import INODE, HeldDirectories
from nokv_fuse.metadata.listing import read_pages
from nokv_fuse.metadata.nodes import DIRECTORY, Nodes
from nokv_fuse.metadata.own_changes import Change, OwnChanges
from nokv_fuse.values import access_of

T = TypeVar("T")

TASKS_MAX: Final = 16
"""Directories that are requested or read in the background at the same time."""

GRANT_BYTES: Final = 8192
"""Memory for each delegation that the mount may have."""

PAUSE_S: Final = 0.2
"""Between two polls that failed."""

_REGULAR: Final = int(FileType.REGULAR)


class DelegatedRequests(Requests):
    """Answers reads from memory where it can, and asks for the directories that programs use."""

    def __init__(
        self,
        core: Core,
        options: Options,
        nodes: Nodes,
        directories: DirectoryCache,
        on_recall: Callable[[At, int], None] | None,
    ) -> None:
        super().__init__(core, options)
        limit = max(1, directories.limit_bytes // GRANT_BYTES)
        self.delegations: Final = Delegations(_new_holder(), limit, directories.drop)
        self._held = HeldDirectories(self.delegations, directories)
        self._own = OwnChanges(self._held, nodes)
        core.router.on_command = self._begin_command
        self._on_recall = on_recall
        """Called if others change a directory that programs use, from a version on."""
        self.hits = 0
        self._nodes = nodes
        self._directories = directories
        self._tasks: set[asyncio.Task[object]] = set()
        self._listings = FirstListings()
        self._poller: asyncio.Task[None] | None = None
        self._resumed = asyncio.Event()
        """Set when the first poll after a pause has ended."""

    async def close(self) -> None:
        """End the lease, so that no writer waits for it."""
        for task in filter(None, (*self._tasks, self._poller)):
            task.cancel()
        self._resumed.set()
        if self._poller is not None:
            with suppress(NokvError):
                last = self.delegations.poll(boot_ns(), is_last=True)
                await self.core.router.call_leader(last, PAUSE_S)

    # ------------------------------------------------------------ the lease

    def _may_answer(self) -> bool:
        if self.delegations.has_lease(boot_ns()):
            return True
        if self._poller is None:
            self._resumed.clear()
            self._poller = asyncio.get_running_loop().create_task(self._poll())
        return False

    async def _resume(self) -> bool:
        """Return whether memory may answer. After a pause, wait for one poll instead of a read."""
        if self._may_answer():
            return True
        await self._resumed.wait()
        return self._may_answer()

    async def _poll(self) -> None:
        delegations = self.delegations
        while True:
            sent_ns = boot_ns()
            poll = delegations.poll(sent_ns, may_be_brief=self._may_be_brief())
            if poll.is_last:
                self._poller = None
                self._resumed.set()
                self._start(self.core.router.call_leader(poll, LEASE_S))
                return
            try:
                reply = expect(await self.core.router.call_leader(poll, LEASE_S), RecallsReply)
            except NokvError:
                self._resumed.set()
                await asyncio.sleep(PAUSE_S)
                continue
            if poll.holder != delegations.holder:
                continue
            now_ns = boot_ns()
            self._held.note_changes((*place, INODE) for place in reply.directories or ())
            for at in delegations.polled(reply, sent_ns):
                # Recalls from before a pause are long over.
                if reply.directories and self._resumed.is_set():
                    if self._on_recall and not delegations.is_quiet(at, now_ns):
                        self._on_recall(at, poll.cursor)
                    delegations.back_off(at, now_ns)
            self._resumed.set()
            if poll.is_brief and now_ns < sent_ns + BRIEF_NS // 2:  # else too little of it is left
                self._poller = None
                return

    def _may_be_brief(self) -> bool:
        """Return whether this poll ends a pause in a crowded cluster. Watches need recalls."""
        router = self.core.router
        if self._resumed.is_set() or self._on_recall is not None:
            return False
        return router.format >= BRIEF_LEASES_FORMAT and router.patience_s > 0

    def _start(self, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            with suppress(OSError):  # the reads of programs go to the cluster, and report it
                task.result()

    # ------------------------------------------------------------ getting directories

    def _missed(self, attr: Attr | At, weight: int = 1, *, lacks_map: bool = False) -> None:
        """Count a read about a directory that memory could not answer.

        `lacks_map`: memory knew the file, but not its map, as after the mount has written it.
        """
        at, node = At(attr.view, attr.inode), self._nodes.of(attr)
        if node is None or shard_of(at.view, at.inode) or len(self._tasks) >= TASKS_MAX:
            return
        if self.core.router.format < DELEGATIONS_FORMAT:
            return
        path = at if node.is_top else self._nodes.path(node)
        grant = self.delegations.granted(at)
        if grant is not None and grant.path == path:
            grant.missed += weight
            self._load_if_worth(grant, lacks_map=lacks_map)
        elif path is not None and self.delegations.missed(at, weight, boot_ns()):
            was_empty = not self._listings.postponed
            if not self._listings.postpone(at, boot_ns()):
                self._start(self._ask(self.delegations.begin(at, path)))
            elif was_empty:
                self._start(self._ask_after_walk())

    def note_open(self) -> None:
        """End a walk, because a program that opens its files gains from delegations at once."""
        self._listings.until_ns = 0

    async def _ask_after_walk(self) -> None:
        """Ask for the postponed directories, one at a time."""
        listings, delegations, waited_ns = self._listings, self.delegations, 0
        while listings.postponed:
            while (until_ns := listings.until_ns) != waited_ns:
                await asyncio.sleep((until_ns - boot_ns()) / 1e9)
                waited_ns = until_ns
            node = self._nodes.of(at := next(iter(listings.postponed)))
            path = node and (at if node.is_top else self._nodes.path(node))
            if path and not delegations.get(at) and not delegations.is_quiet(at, boot_ns()):
                with suppress(OSError):
                    await self._ask(delegations.begin(at, path))
            del listings.postponed[at]

    async def _ask(self, grant: Grant) -> None:
        delegations, at = self.delegations, grant.at
        version = 0
        try:
            if not await self._resume():
                return
            if not delegations.is_current(grant):  # the first poll drops everything
                grant = delegations.begin(at, grant.path)
            request, sent = GetDelegation(grant.path, delegations.holder), self._held.tick
            version, reply = await query_version(self.core, self.options, request)
            if not expect(reply, DelegationReply).is_held:
                op = Delegate(at.view, at.inode, request.holder)
                await self.core.propose(op, (), self.options.deadline_s)
                version, reply = await query_version(self.core, self.options, request)
            if self._held.confirm(grant, expect(reply, DelegationReply), version, sent):
                self._load_if_worth(grant)
        finally:
            if not grant.since and delegations.is_current(grant):
                delegations.end(at)
                # A watch ends unless further refusals renew it soon.
                delegations.back_off(at, boot_ns(), doubles=self._on_recall is None)
                if version and self._on_recall:
                    self._on_recall(at, version)

    def _load_if_worth(self, grant: Grant, *, lacks_map: bool = False) -> None:
        names = self._directories.order(grant.at)
        if grant.attr is None or grant.is_loading or (names is not None and not lacks_map):
            return
        entries = grant.attr.children if names is None else len(names)
        if grant.missed * ENTRIES_PER_MISS >= entries and self._directories.has_room(entries):
            grant.is_loading, grant.missed = True, 0
            self._start(self._load(grant))

    async def _load(self, grant: Grant) -> None:
        """Read a whole directory, and the maps of its files of one chunk, while there is room."""
        at, directories, held = grant.at, self._directories, self._held
        first = held.tick
        try:
            if directories.order(at) is None:
                await self._load_names(grant, first)
            files = held.files_without_maps(at)
            while files and directories.has_room(MAPS_MAX) and held.accepts(grant, first):
                reply = await super().read(BodyMaps(tuple(files[:MAPS_MAX])), BodyMapsReply)
                del files[: len(reply.maps)]
                for found in filter(None, reply.maps):
                    if held.accepts_file(grant, found.attr, first):
                        directories.keep_map(at, found.attr, found.chunks, 0, found.next_chunk)
        finally:
            grant.is_loading = False

    async def _load_names(self, grant: Grant, sent: int) -> None:
        held = self._held
        if not held.accepts(grant, sent):
            return
        self._directories.begin_order(grant.at)
        async for page in read_pages(super().read, grant.at):
            if not held.accepts(grant, sent):
                return
            for entry in page.entries:
                held.keep_entry(grant, entry.name, entry, sent)
        self._directories.end_order(grant.at)

    def _keep_reply(self, grant: Grant | None, name: bytes, reply: AttrReply, sent: int) -> None:
        """Keep the reply about a name in the directory of `grant`, or about a held directory."""
        held, attr = self._held, reply.attr
        is_kept = grant and name and held.keep_entry(grant, name, entry_of(name, reply), sent)
        if grant and is_kept and reply.chunks is not None:
            self._directories.keep_map(grant.at, attr, reply.chunks)
        itself = self.delegations.granted(At(attr.view, attr.inode))
        if itself is not None and held.accepts(itself, sent):
            held.keep_directory(itself, attr, sent)

    # ------------------------------------------------------------ the mount's own commands

    def _begin_command(self, op: Op) -> tuple[Own, Callable[[Result | NokvError], None]] | None:
        change = self._own.begin(op) if self.core.router.format >= OWN_CHANGES_FORMAT else None
        return None if change is None else (change.own, partial(self._end_command, change))

    def _end_command(self, change: Change, outcome: Result | NokvError) -> None:
        result = outcome if isinstance(outcome, Result) else None
        self._own.end(change, result, has_lease=self.delegations.has_lease(boot_ns()))
        if isinstance(outcome, NokvError) and not outcome.refused:
            # The command may still be applied, and would then recall only other holders.
            self.delegations.restart(_new_holder())

    async def do(
        self,
        op: Op,
        caller: Caller = ROOT,
        session: Session | None = None,
        predicates: tuple[Predicate, ...] = (),
    ) -> Result:
        """Run a command. If its successors would recall its directory, do not ask for that."""
        if self.core.router.format >= OWN_CHANGES_FORMAT:
            return await super().do(op, caller, session, predicates)
        for field in ("parent", "source", "target"):
            if isinstance(at := getattr(op, field, None), At):
                self.delegations.back_off(at, boot_ns())
        result = await super().do(op, caller, session, predicates)
        if isinstance(result.value, Made) and (attr := result.value.attr).mode >> 12 == DIRECTORY:
            self.delegations.back_off(At(attr.view, attr.inode), boot_ns())
        return result

    # ------------------------------------------------------------ answers

    def holds(self, at: At) -> bool:
        """Return whether a directory is certainly where it was when it was delegated."""
        return self._held.settled(at) is not None and self._may_answer()

    async def _usable(self, at: At, caller: Caller, mask: int) -> Grant | None:
        """Return the delegation of a directory, if memory may answer this caller now."""
        if self.delegations.granted(at) is None or not (self._may_answer() or await self._resume()):
            return None
        return self._permitted(at, caller, mask)

    def _usable_at_once(self, at: At, caller: Caller, mask: int) -> Grant | None:
        """Do `_usable` if the lease is valid. Otherwise the slow path counts the use."""
        grant = self._permitted(at, caller, mask) if self.delegations.is_leased(boot_ns()) else None
        return grant if grant is not None and self._may_answer() else None

    def _permitted(self, at: At, caller: Caller, mask: int) -> Grant | None:
        grant = self._held.settled(at)
        is_open = grant and grant.attr and (access_of(grant.attr, caller) or 0) & mask == mask
        return grant if is_open else None

    def _named(self, grant: Grant, name: bytes) -> AttrReply | None:
        """Return the attributes of a name; None if they are not cached. Raises NotFound."""
        try:
            return self._held.named(grant.at, name)
        except NotFound:
            self.hits += 1
            raise

    def _open(self, grant: Grant, attr: Attr) -> OpenBody | None:
        chunks = self._directories.whole_map(grant.at, attr)
        view = None if chunks is None else BodyView(max(grant.since, attr.version), attr, chunks)
        return view and open_known(self.core, self.options, view)

    def _open_as(
        self, grant: Grant, known: AttrReply, caller: Caller
    ) -> tuple[AttrReply, OpenBody] | None:
        attr, access = known.attr, access_of(known.attr, caller)
        if access and access & os.R_OK and (body := self._open(grant, attr)) is not None:
            self.hits += 1
            return AttrReply(attr, access, hole_bytes=known.hole_bytes), body
        return None

    def file_at_once(
        self, directory: At, name: bytes, path: At | None, caller: Caller
    ) -> tuple[AttrReply, OpenBody] | None:
        """Return what `look_up` would for a file with its map, if memory has that."""
        grant = self._usable_at_once(directory, caller, os.X_OK)
        if grant is None or path not in (None, grant.path):
            return None
        try:
            known = self._held.named(grant.at, name)
        except NotFound:
            return None
        if known is None or known.attr.mode >> 12 != _REGULAR:
            return None
        return self._open_as(grant, known, caller)

    async def look_up(
        self,
        directory: At,
        name: bytes,
        path: At | None,
        caller: Caller,
        *,
        with_map: bool = True,
        lease: bool = False,
    ) -> tuple[AttrReply, OpenBody | None]:
        """Look up a name in a directory that was found at `path`."""
        grant = await self._usable(directory, caller, os.X_OK)
        if grant is not None and path not in (None, grant.path):
            grant = None
        known = None if grant is None else self._named(grant, name)
        if grant is not None and known is not None:
            attr = known.attr
            if attr.mode >> 12 == DIRECTORY and self.core.router.format >= NAME_LEASES_FORMAT:
                is_leased = self.delegations.lease_name(grant.at, name, boot_ns())
                known = replace(known, is_leased=is_leased)
            if not with_map or attr.mode >> 12 != _REGULAR:
                self.hits += 1
                return known, None
            if (opened := self._open_as(grant, known, caller)) is not None:
                return opened
        sent = self._held.tick
        try:
            reply, body = await super().look_up(
                directory, name, path, caller, with_map=with_map, lease=lease
            )
        except NotFound:
            if grant is not None:
                self._held.keep_entry(grant, name, None, sent)
            raise
        finally:
            if not directory.path:
                self._missed(directory, lacks_map=known is not None)
        self._keep_reply(grant, name, reply, sent)
        if reply.attr.mode >> 12 == DIRECTORY:
            self._missed(reply.attr)
        return reply, body

    def _name_of(self, at: At) -> tuple[At, bytes] | None:
        """Return the probable directory and name of an address."""
        if at.path:
            is_plain = at.path[-1] not in (b".", b"..") and not at.follow
            return (At(at.view, at.inode, at.path[:-1]), at.path[-1]) if is_plain else None
        node = self._nodes.of(at)
        directory = node and node.name and self._nodes.known(node.name[0])
        return (directory.at, node.name[1]) if node and node.name and directory else None

    async def _find(self, at: At, caller: Caller) -> tuple[Grant | None, bytes, AttrReply | None]:
        """Return the directory and the name of an address, and what it leads to if known."""
        place = self._name_of(at)
        grant = place and await self._usable(place[0], caller, os.X_OK if at.path else 0)
        if not place or not grant:
            return None, b"", None
        if at.path:
            return grant, place[1], self._named(grant, place[1])
        with suppress(NotFound):  # the handle may be that of a file whose name has ended
            found = self._named(grant, place[1])
            if found is not None and At(found.attr.view, found.attr.inode) == at:
                return grant, place[1], found
        return grant, b"", None

    async def attributes(self, at: At, caller: Caller = ROOT) -> AttrReply:
        """Return what an address leads to. For a directory, `is_original` is unknown."""
        grant = None if at.path else await self._usable(at, caller, 0)
        if grant is not None and (reply := self._held.directory(at)) is not None:
            self.hits += 1
            return reply
        grant, name, reply = await self._find(at, caller)
        if reply is not None:
            self.hits += 1
            return reply
        sent = self._held.tick
        reply = await super().attributes(at, caller)
        self._keep_reply(grant, name, reply, sent)
        if grant and not name and self._held.accepts_file(grant, reply.attr, sent):
            self._directories.keep_attributes(grant.at, reply.attr, reply.hole_bytes)
        attr = reply.attr
        self._missed(attr if attr.mode >> 12 == DIRECTORY else At(attr.view, attr.parent))
        return reply

    async def body(self, at: At) -> OpenBody:
        """Open the contents of a file."""
        grant, _, known = await self._find(at, ROOT)
        is_file = known is not None and known.attr.mode >> 12 == _REGULAR
        if grant and known and is_file and (body := self._open(grant, known.attr)) is not None:
            self.hits += 1
            return body
        sent = self._held.tick
        body = await super().body(at)
        if grant and body.chunks is not None and self._held.accepts_file(grant, body.attr, sent):
            self._directories.keep_attributes(grant.at, body.attr, body.size - body.stored_bytes)
            self._directories.keep_map(grant.at, body.attr, body.chunks)
        self._missed(At(body.attr.view, body.attr.parent), lacks_map=is_file)
        return body

    async def read(self, request: Read, kind: type[T], caller: Caller = ROOT) -> T:
        """Read the current state."""
        if isinstance(request, ReadDir):
            return cast("T", await self._read_dir(request, caller))
        if isinstance(request, ReadLink):
            return cast("T", await self._read_link(request, caller))
        return await super().read(request, kind, caller)

    def page_at_once(self, request: ReadDir, caller: Caller) -> DirPage | None:
        """Return what `read` would, if memory has that."""
        return self._page(self._usable_at_once(request.at, caller, os.R_OK), request)

    def _page(self, grant: Grant | None, request: ReadDir) -> DirPage | None:
        """Return a page. The times and counts of its `directory` may be outdated."""
        if grant and grant.attr and (order := self._held.order(grant.at)) is not None:
            self.hits += 1
            start = bisect_right(order, request.after)
            names = order[start : start + request.limit]
            entries = [self._held.listed(grant.at, name, plus=request.plus) for name in names]
            more, after = start + len(names) < len(order), names[-1] if names else request.after
            return DirPage(tuple(entries), more, grant.attr, after)
        return None

    async def _read_dir(self, request: ReadDir, caller: Caller) -> DirPage:
        if page := self._page(await self._usable(request.at, caller, os.R_OK), request):
            return page
        page = await super().read(request, DirPage, caller)
        if not request.after:
            self._listings.listed(At(page.directory.view, page.directory.inode), boot_ns())
        self._missed(page.directory, 1 + len(page.entries) // 4)
        return page

    async def _read_link(self, request: ReadLink, caller: Caller) -> BytesReply:
        grant, _, known = await self._find(request.at, caller)
        if grant is None or known is None or request.at.path:
            return await super().read(request, BytesReply, caller)
        link = At(known.attr.view, known.attr.inode)
        if (target := self._directories.value(grant.at, link, b"")) is not None:
            self.hits += 1
            return BytesReply(target)
        reply = await super().read(request, BytesReply, caller)
        if self.delegations.is_current(grant):
            self._directories.keep_value(grant.at, link, b"", reply.data)
        return reply


def _new_holder() -> int:
    return secrets.randbits(62) + 1
