"""Bring an index up to date, and ask it.

A question opens the database and reads the events since the stored cursor. Then it lists the
directories and reads the files that they name. The answer is exact if nothing that was read is
newer than the cursor; otherwise another round follows. All work on the database runs in threads.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import sqlite3
import sys
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from nokv.agent.index.contents import GONE, Content, read_contents
from nokv.agent.index.fields.formats import Rules, bytes_max, extract
from nokv.agent.index.fields.values import Extracted
from nokv.agent.index.store import Read, Store, Wanted, read_progress
from nokv.client import SnapshotView
from nokv.client.inner import (
    FIELDS,
    AnyPath,
    Core,
    ReadHandle,
    at,
    decode_name,
    encode_name,
    expect,
    query_version,
)
from nokv.concurrency.tasks import shielded
from nokv.errors import (
    ConfigError,
    CrossesShard,
    CursorTooOld,
    IndexBuilding,
    InvalidArgument,
    NoAttribute,
    NokvError,
    NotADirectory,
    NotSupported,
    PermissionDenied,
)
from nokv.progress import report_step
from nokv.types.formats import BELOW_FORMAT
from nokv.types.limits import PAGE_MAX
from nokv.types.reads import (
    Access,
    AttrReply,
    BytesReply,
    DirPage,
    EventsReply,
    GetAttr,
    GetXattr,
    ReadEventsBelow,
    ReadValue,
    ScanDir,
    SeenInode,
)
from nokv.types.reads import Read as Request
from nokv.types.shards import Placed, shard_of
from nokv.types.tokens import FindScopes, ScopesReply
from nokv.types.values import At, FileType, ScopeKind

T = TypeVar("T")

PATIENCE_S: Final = 20.0
"""How long a question waits for the index."""

LEADER_S: Final = 5.0
"""How long it then waits for a leader, before it blames the cluster."""

DEADLINE_S: Final = 5.0
"""How long a question may take once the index is up to date."""

ROUNDS_MAX: Final = 50
"""Then a file that changes all the time is shown newer than the others.

As many again may follow, until nothing is replaced or removed while it is read.
"""

LISTINGS: Final = 16
"""Pages of directories that are read together."""

FILES: Final = 4096
"""Names whose fields are looked for together."""

FILES_AT_ONCE: Final = 256
BYTES_AT_ONCE: Final = 32 * 1024 * 1024
"""Files that are read together."""

LOCK_S: Final = (0.001, 0.1)
"""First and longest pause before looking again whether another question has released the lock."""

IDLE_MAX: Final = 4
"""Databases that a client keeps open between questions."""

_SHOWN: Final = (ScopeKind.READ, ScopeKind.WRITE)

_STEPS: Final = 10_000
"""Instructions of SQLite after which the deadline is checked."""

_idle: Final[weakref.WeakKeyDictionary[Core, dict[Path, Store]]] = weakref.WeakKeyDictionary()
"""Databases that no question uses now."""


class Tree(NamedTuple):
    """The state that a question sees."""

    db: sqlite3.Connection
    numbers: tuple[int, ...]
    """Of the tree, then those of the placed directories in it."""
    node: int
    """The directory that was asked about."""

    @property
    def is_shown(self) -> str:
        """The end of an SQL condition that a tree is one of them."""
        return f"IN ({', '.join(map(str, self.numbers))})"


class Index:
    """The files that one user may read below a directory, in a database on this machine.

    Args:
        core: the client.
        fs: reads the present or a snapshot.
        root: the directory.
        path: the database.
        rules: how to read files by their names.
    """

    def __init__(
        self, core: Core, fs: ReadHandle, root: AnyPath, path: Path, rules: Rules = ()
    ) -> None:
        self._core = core
        self._fs = fs
        self._options = core.options
        self._root = root
        self.path = path
        self._rules = rules
        self._placed: list[Placed] = []
        """The directories on other shards, and a token's scopes. Each has a tree of its own, with
        the events there."""
        self._newest = 0
        """The newest version among everything that was read since the cursor."""

    async def ask(self, question: Callable[[Tree], T]) -> T:
        """Return the answer to a question, which runs in a thread and sees one state.

        Raises:
            IndexBuilding: the index needs more time. The work continues in the background.
            Unavailable: the cluster has no leader.
            InvalidArgument: the question takes too long.
        """
        await self._choose_shard()
        work = asyncio.ensure_future(self._answer(question))
        try:
            done, _ = await asyncio.wait({work}, timeout=PATIENCE_S)
        except asyncio.CancelledError:
            work.cancel()
            raise
        if done:
            return await work
        self._core.spawn(work)
        await self._core.router.find_leader(LEADER_S)  # it may be waiting for the cluster instead
        left = await in_thread(read_progress, self.path)
        message = (
            f"the index of {os.fsdecode(self._root)} has {left.names} names so far;"
            f" {left.directories_left} directories and {left.files_left} files are left to read"
        )
        raise IndexBuilding(message)

    async def build(self) -> None:
        """Bring the index up to date, however long that takes."""
        await self._choose_shard()
        await self._answer(lambda _: None)

    async def _choose_shard(self) -> None:
        """Find the shard that has the directory, and those of the placed directories below it."""
        shards = self._core.shards
        if isinstance(self._fs, SnapshotView):  # it shows one shard
            self._core = await shards.core(shard_of((await self._fs.info()).version))
            return
        path = encode_name(os.fspath(self._root))
        self._placed = [*await shards.below(path), *await _scopes_below(self._core, path)]
        if self._core.router.sharded and not self._placed:
            shard, _ = await shards.find(at(self._root))
            self._core = await shards.core(shard)

    async def _answer(self, question: Callable[[Tree], T]) -> T:
        if not await self._core.speaks(BELOW_FORMAT):
            message = "the cluster is too old for an index"
            raise NotSupported(message, hint="upgrade all nodes")
        try:
            return await self._try(question)
        except sqlite3.DatabaseError:  # damaged, or of another version: it is only a cache
            await in_thread(delete, self.path)
        try:
            return await self._try(question)
        except sqlite3.DatabaseError as error:
            message = f"{self.path}: {error}"
            raise ConfigError(message, hint="free some space, or set XDG_CACHE_HOME") from None

    async def _try(self, question: Callable[[Tree], T]) -> T:
        root, at_version = await self._fs.locate(self._root)
        snapshot = self._fs.name if isinstance(self._fs, SnapshotView) else ""
        self._options = self._options._replace(at_version=at_version, snapshot=snapshot)
        async with _locked(self.path) as unlock:
            store, known = await in_thread(self._open, at_version)
            try:
                tree = await self._catch_up(store, known, root, at_version)
                parts = {}
                for one in self._placed:
                    with suppress(*GONE):  # it may be closed to this user
                        parts[one.number] = await self._catch_up_placed(store, one)
                if not at_version:
                    await in_thread(store.join, tree, parts)
                trees = tree, *parts.values()
                answer = await in_thread(_ask, store, trees, question, unlock)
            except BaseException as error:
                if isinstance(error, sqlite3.Error):
                    await in_thread(store.close)
                else:
                    self._keep(store)
                raise
        self._keep(store)
        return answer

    def _open(self, at_version: int) -> tuple[Store, tuple[int, int] | None]:
        """Return the database, and the number and cursor of a version's tree if it has one."""
        store = _idle.get(self._core, {}).pop(self.path, None)
        store = store or Store(self.path)
        try:
            store.use_rules(self._rules)
            return store, store.tree(at_version)
        except BaseException:
            store.close()
            raise

    def _keep(self, store: Store) -> None:
        """Keep the database open for the next question of this client."""
        kept = _idle.get(self._core)
        if kept is None:
            kept = _idle[self._core] = {}
            weakref.finalize(self._core, _close, kept)
        while len(kept) >= IDLE_MAX or self.path in kept:
            kept.pop(self.path if self.path in kept else next(iter(kept))).close()
        kept[self.path] = store

    async def _query(self, request: Request) -> tuple[int, ReadValue]:
        try:
            return await query_version(self._core, self._options, request)
        except NokvError as error:
            raise self._core.shards.with_full_paths(self._core.shard, error) from error.__cause__

    # ------------------------------------------------------------ rounds

    async def _catch_up_placed(self, store: Store, placed: Placed) -> int:
        """Bring the tree of a placed directory up to date and return its number."""
        shard, _ = await self._core.shards.find(at(placed.path))  # queries need to know the way
        part = Index(
            await self._core.shards.core(shard),
            *(self._fs, os.fsdecode(placed.path), self.path, self._rules),
        )
        key = -placed.number
        known = await in_thread(store.tree, key)
        return await part._catch_up(store, known, at(placed.path), key)

    async def _catch_up(
        self, store: Store, known: tuple[int, int] | None, root: At, key: int
    ) -> int:
        """Bring the tree up to date and return its number. `key`: see `Store.tree`."""
        at_version = self._options.at_version
        if known is None or at_version:
            version, value = await self._query(Access(root, 5, at_version))
            attr = expect(value, AttrReply).attr
            if attr.mode >> 12 != FileType.DIRECTORY:
                raise NotADirectory("{} is not a directory", os.fsdecode(self._root))
        if known is None:
            known = await in_thread(store.add_tree, key, at_version or version)
        tree, cursor = known
        is_complete = False
        if at_version:
            await in_thread(store.set_root, tree, SeenInode(attr, 5, 0))
        for number in range(1, 2 * ROUNDS_MAX + 1):
            self._newest = 0
            if not at_version:
                cursor, is_complete = await self._replay(store, tree, cursor, root)
            if is_complete:
                break
            await self._list(store, tree)
            await self._read(store, tree, is_late=number >= ROUNDS_MAX)
            is_whole = self._newest != sys.maxsize
            if at_version or self._newest <= cursor or (number >= ROUNDS_MAX and is_whole):
                break
        return tree

    async def _replay(self, store: Store, tree: int, cursor: int, root: At) -> tuple[int, bool]:
        """Apply all events after the cursor.

        Return the new cursor, and whether there is nothing else to read.
        """
        more, is_complete = True, False
        while more:
            try:
                version, value = await self._query(ReadEventsBelow(root, cursor, PAGE_MAX))
            except CursorTooOld:
                cursor, _ = await self._query(GetAttr(root))
                await in_thread(store.lose_events, tree, cursor)
                continue
            except PermissionDenied:
                if not self._core.caller.token:
                    raise
                # The directories above a token's scopes have no events, and only a few names.
                cursor, value = await self._query(Access(root, 5))
                top = SeenInode(expect(value, AttrReply).attr, 5, 0)
                await in_thread(store.set_root, tree, top)
                await in_thread(store.lose_events, tree, cursor)
                return cursor, False
            page = expect(value, EventsReply)
            is_complete = await in_thread(store.apply, tree, page, version)
            cursor, more = page.cursor, page.more
        return cursor, is_complete

    # ------------------------------------------------------------ listings

    async def _list(self, store: Store, tree: int) -> None:
        """List all marked directories, and those found in them."""
        after: dict[tuple[int, int, int], bytes] = {}
        count = 0
        while some := await in_thread(store.to_list, tree, LISTINGS):
            starts = [after.pop(one, b"") for one in some]
            pages = await asyncio.gather(*map(self._page, some, starts, strict=False))
            after |= {
                one: page.after for one, page in zip(some, pages, strict=True) if page and page.more
            }
            count += sum(len(page.entries) for page in pages if page)
            report_step(f"listing names: {count:,}")
            nodes = [node for node, *_ in some]
            await in_thread(store.listed, tree, list(zip(nodes, starts, pages, strict=True)))

    async def _page(self, directory: tuple[int, int, int], after: bytes) -> DirPage | None:
        _, view, inode = directory
        if any(one.number == view for one in self._placed):
            return None
        request = ScanDir(At(view, inode), after, at_version=self._options.at_version)
        try:
            page = expect((await self._query(request))[1], DirPage)
        except CrossesShard:  # a placed directory has a tree of its own
            return None
        except (*GONE, NotADirectory):
            self._newest = sys.maxsize  # the next events say how it went
            return None
        versions = [entry.attr.version for entry in page.entries if entry.attr is not None]
        self._newest = max(self._newest, page.directory.version, *versions)
        return page

    # ------------------------------------------------------------ fields

    async def _read(self, store: Store, tree: int, *, is_late: bool) -> None:
        """Read the fields of all files that need it. The next ones arrive while some are stored."""
        count = 0
        while True:
            missing = await in_thread(store.missing, tree, FILES)
            if not missing.n_names:
                return
            count += missing.n_names
            report_step(f"reading fields of files: {count:,}")
            if missing.own:
                own = await asyncio.gather(*(self._own(view, ino) for _, view, ino in missing.own))
                nodes = [node for node, *_ in missing.own]
                await in_thread(store.set_own, list(zip(nodes, own, strict=True)))
            storing: Awaitable[None] | None = None
            try:
                for some in _together(missing.files):
                    wanted = [one for one, _ in some]
                    contents = await read_contents(
                        self._core, self._options, wanted, is_late=is_late
                    )
                    self._newest = max(self._newest, *(one.version for one in contents))
                    if storing is not None:
                        await storing
                    storing = asyncio.ensure_future(in_thread(_save, store, tree, some, contents))
            finally:
                if storing is not None:
                    await storing

    async def _own(self, view: int, inode: int) -> bytes:
        """Return the fields set by hand as JSON, or no bytes if the inode has no such fields."""
        at, at_version = At(view, inode), self._options.at_version
        try:
            _, value = await self._query(GetXattr(at, FIELDS.encode(), at_version))
            _, attributes = await self._query(GetAttr(at, at_version))
        except NoAttribute:
            return b""
        except GONE:
            self._newest = sys.maxsize
            return b""
        self._newest = max(self._newest, expect(attributes, AttrReply).attr.version)
        return expect(value, BytesReply).data


async def _scopes_below(core: Core, root: bytes) -> list[Placed]:
    """Return the outermost scopes of a token below a directory, as far as they are on shard 0."""
    scopes = () if core.caller.grant is None else core.caller.grant.scopes
    own = tuple(one for one in scopes if one.kind in _SHOWN and not shard_of(one.number))
    paths = set((await core.read(FindScopes(own), ScopesReply)).places) - {b""} if own else set()
    found = []
    for path in sorted(paths):
        is_outermost = not any(path.startswith(other + b"/") for other in paths)
        if is_outermost and path.startswith(root.rstrip(b"/") + b"/"):
            view = (await core.read(GetAttr(at(path)), AttrReply)).attr.view
            found.append(Placed(view, 0, path, 0, 0, 0))
    return found


def delete(path: Path) -> None:
    """Delete an index. Processes that have it open keep their copy until their answer."""
    for ending in ("", "-wal", "-shm"):
        Path(f"{path}{ending}").unlink(missing_ok=True)


def _together(
    files: Sequence[tuple[Wanted, list[int]]],
) -> list[list[tuple[Wanted, list[int]]]]:
    """Return the files in groups that fit into memory."""
    groups: list[list[tuple[Wanted, list[int]]]] = []
    n_bytes = BYTES_AT_ONCE
    for one in files:
        if n_bytes >= BYTES_AT_ONCE or len(groups[-1]) == FILES_AT_ONCE:
            groups.append([])
            n_bytes = 0
        groups[-1].append(one)
        n_bytes += min(one[0].size, bytes_max(one[0].kind))
    return groups


def _save(
    store: Store,
    tree: int,
    files: Sequence[tuple[Wanted, list[int]]],
    contents: Sequence[Content],
) -> None:
    found = []
    for (wanted, names), content in zip(files, contents, strict=True):
        extracted = None
        if content.error:
            extracted = Extracted({}, content.error)
        elif content.generation:
            state = wanted.state if content.generation == wanted.generation else b""
            extracted = extract(wanted.kind, content.data, state)
        found.append(Read(wanted, names, content.generation, extracted))
    store.save(tree, found)


def _ask[T](
    store: Store,
    trees: tuple[int, ...],
    question: Callable[[Tree], T],
    unlock: Callable[[], None],
) -> T:
    """Answer a question on an index that is up to date."""
    store.end(trees[0])
    # This begins to read under the lock: another process may write half a round right after.
    with store.reading(trees[0]) as node:
        unlock()
        return _in_time(question, Tree(store.db, trees, node))


def _in_time[T](question: Callable[[Tree], T], tree: Tree) -> T:
    """Run a question with a deadline."""
    end = time.monotonic() + DEADLINE_S
    tree.db.set_progress_handler(lambda: time.monotonic() > end, _STEPS)
    tree.db.text_factory = decode_name  # names need not be UTF-8
    try:
        return question(tree)
    except sqlite3.OperationalError as error:
        if re.search("too many|too large|at most|overflow", str(error)):
            message = f"the question is too large: {error}"
            raise InvalidArgument(message, hint="use fewer fields and conditions") from None
        if "interrupted" not in str(error):
            raise
        message = f"the question takes more than {DEADLINE_S:g} s"
        raise InvalidArgument(message, hint="ask about a directory below, or less") from None
    finally:
        tree.db.set_progress_handler(None, 0)
        tree.db.text_factory = str


def _close(stores: dict[Path, Store]) -> None:
    for store in stores.values():
        store.close()


@asynccontextmanager
async def _locked(path: Path) -> AsyncIterator[Callable[[], None]]:
    """Keep other processes and questions from changing the database.

    The block gets a function that ends this early.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = os.open(f"{path}.lock", os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    os.utime(lock)  # for `delete_unused`
    pause_s, longest_s = LOCK_S
    try:
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                await asyncio.sleep(pause_s)
                pause_s = min(1.5 * pause_s, longest_s)
        yield lambda: fcntl.flock(lock, fcntl.LOCK_UN)
    finally:
        os.close(lock)


async def in_thread[**P, T](call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a call in a thread. If this is cancelled, wait for its end: it uses the database."""
    work = asyncio.ensure_future(asyncio.to_thread(call, *args, **kwargs))
    try:
        return await shielded(work)
    except asyncio.CancelledError:
        await asyncio.wait({work})
        raise
