"""The reading methods of a client: stat, listings, events and file contents."""

from __future__ import annotations

import os
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Sequence,
)
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from nokv.client.arguments import Encoding, checked, checked_methods
from nokv.client.cluster.calls import (
    HALF_DONE,
    ask,
    change,
    count_volume,
    find_snapshot,
    is_time,
    on_its_shard,
    with_placed,
)
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import SKIPPED, Entry, entry_of, file_type, has_magic, matcher
from nokv.client.files import cache_warming, download, read_many
from nokv.client.files import read as bodies
from nokv.client.files.file_objects import (
    AsyncReader,
    AsyncTextReader,
    AsyncTextWriter,
    AsyncWriter,
    Opening,
)
from nokv.client.files.foreign_origins import Origin, origins_of
from nokv.client.incomplete_mark import write_back_of
from nokv.client.paths import (
    AnyPath,
    Paths,
    at,
    components,
    decode_name,
    encode_name,
    shown_path,
    texts,
)
from nokv.client.scratch import Spool
from nokv.client.trees.get_tree import GetTree
from nokv.client.trees.outcomes import OnOutcome, reporting
from nokv.client.trees.overwrite_rules import Rules
from nokv.client.trees.walk import OnStart
from nokv.client.watch import WINDOW_BYTES, Watch
from nokv.errors import (
    InvalidArgument,
    NokvError,
    NotADirectory,
    NotFound,
    NotSupported,
    PermissionDenied,
    ReadOnly,
    Stale,
    TooManyLinks,
)
from nokv.objects.transfer.upload import Progress
from nokv.paging import Pages
from nokv.types.commands import Op, Predicate
from nokv.types.formats import BELOW_FORMAT
from nokv.types.limits import PAGE_MAX
from nokv.types.reads import (
    PRESENT,
    Access,
    AttrReply,
    BytesReply,
    DirPage,
    Event,
    EventsReply,
    GetAttr,
    GetUsage,
    GetXattr,
    ListXattr,
    NamesReply,
    Read,
    ReadDir,
    ReadEvents,
    ReadEventsBelow,
    ReadLink,
    StatFsReply,
    UsageReply,
    VolumeReply,
)
from nokv.types.results import Result
from nokv.types.values import At, Attr, FileType
from nokv.wire.rpc import Consistency

if TYPE_CHECKING:
    from typing import Self

T = TypeVar("T")


PAGE = 1024
"""Entries that a listing requests at a time."""


OnError = Callable[[NokvError], object]

_MISSING = (NotFound, NotADirectory, TooManyLinks)


@checked_methods
class ReadHandle:
    """The methods that read.

    `reading_from`, `stale` and `within` return a handle with other options. It shares the client's
    connections and session.

    Methods that reach the cluster raise DeadlineExceeded or Unavailable if no node answers in time.
    All errors are classes of `nokv.errors`, and OSErrors.
    """

    def __init__(self, core: Core, options: Options) -> None:
        self._core = core
        self._options = options

    def _with(self, options: Options) -> Self:
        return type(self)(self._core, options)

    # ------------------------------------------------------------ options

    def within(self, deadline_s: float) -> Self:
        """Return a handle whose calls wait up to `deadline_s` seconds for each answer of a node.

        This does not limit the object store: see `ClientConfig.store_deadline_s`.
        """
        if not 0 < deadline_s < 1e6:
            message = f"deadline_s must be greater than 0, got {deadline_s}"
            raise InvalidArgument(message, hint="give a number of seconds, less than 1,000,000")
        return self._with(self._options._replace(deadline_s=deadline_s))

    def reading_from(self, node: int | str) -> Self:
        """Return a handle that reads from one node only, given by its number or address.

        Its reads are still linearizable.
        """
        return self._with(self._options._replace(node=self._core.router.find_node(node)))

    def stale(self, max_stale_s: float) -> Self:
        """Return a handle whose reads may be up to `max_stale_s` seconds old.

        If a node cannot tell how old its state is, the client asks another one.
        """
        if not 0 < max_stale_s < 1e6:
            message = f"max_stale_s must be greater than 0, got {max_stale_s}"
            raise InvalidArgument(message, hint="give a number of seconds, less than 1,000,000")
        return self._with(
            self._options._replace(
                consistency=Consistency.BOUNDED, max_stale_ms=max(1, int(max_stale_s * 1000))
            )
        )

    # ------------------------------------------------------------ one inode

    async def _at(self, path: AnyPath, *, follow: bool = True) -> At:
        """Return the address of a path. Snapshot handles override this to address the snapshot."""
        return at(path, follow=follow)

    async def locate(self, path: AnyPath) -> tuple[At, int]:
        """Return the address of a path, for use in predicates, and the version read.

        The version is the one that this handle reads, or 0 for the live tree. To get the version of
        the file itself, use `stat`: `VersionIs(at, attr.version)`, `GenerationIs(at,
        attr.generation)`.
        """
        return await self._at(path), self._options.at_version

    def _ask(self, read: Read, kind: type[T]) -> Awaitable[T]:
        return ask(self._core, self._options, read, kind)

    async def stat(self, path: AnyPath) -> Attr:
        """Return the attributes of a path; symbolic links are followed."""
        read = GetAttr(await self._at(path), self._options.at_version)
        return (await self._ask(read, AttrReply)).attr

    async def lstat(self, path: AnyPath) -> Attr:
        """Return the attributes of a path; a symbolic link is not followed."""
        where = await self._at(path, follow=False)
        return (await self._ask(GetAttr(where, self._options.at_version), AttrReply)).attr

    async def exists(self, path: AnyPath) -> bool:
        """Return whether `path` exists; False for a dangling symbolic link."""
        return await self._stat_or_none(path) is not None

    async def is_dir(self, path: AnyPath) -> bool:
        """Return whether `path` is a directory."""
        attr = await self._stat_or_none(path)
        return attr is not None and file_type(attr) == FileType.DIRECTORY

    async def is_file(self, path: AnyPath) -> bool:
        """Return whether `path` is a regular file."""
        attr = await self._stat_or_none(path)
        return attr is not None and file_type(attr) == FileType.REGULAR

    async def is_symlink(self, path: AnyPath) -> bool:
        """Return whether `path` is a symbolic link."""
        try:
            return file_type(await self.lstat(path)) == FileType.SYMLINK
        except _MISSING:
            return False

    async def _stat_or_none(self, path: AnyPath) -> Attr | None:
        try:
            return await self.stat(path)
        except _MISSING:
            return None

    async def access(self, path: AnyPath, mask: int = os.F_OK) -> bool:
        """Return whether the path exists and the caller has the permissions in `mask`.

        `mask` combines os.R_OK, os.W_OK and os.X_OK; os.F_OK only checks that the path exists.
        """
        try:
            if mask == os.F_OK:
                await self.stat(path)
            else:
                await self._ask(
                    Access(await self._at(path), mask, self._options.at_version), object
                )
        except (*_MISSING, PermissionDenied):
            return False
        return True

    async def readlink(self, path: AnyPath) -> str:
        """Return the target of a symbolic link."""
        where = await self._at(path, follow=False)
        return decode_name(
            (await self._ask(ReadLink(where, self._options.at_version), BytesReply)).data
        )

    async def getxattr(self, path: AnyPath, name: str | bytes) -> bytes:
        """Return the value of an extended attribute; raise NoAttribute if it is missing."""
        read = GetXattr(await self._at(path), encode_name(name), self._options.at_version)
        return (await self._ask(read, BytesReply)).data

    async def listxattr(self, path: AnyPath) -> list[str]:
        """Return the names of the extended attributes."""
        read = ListXattr(await self._at(path), self._options.at_version)
        return [decode_name(name) for name in (await self._ask(read, NamesReply)).names]

    # ------------------------------------------------------------ counts, volume, events

    async def statfs(self) -> StatFsReply:
        """Return the number of inodes and bytes in the volume, without those that are inherited.

        A clone or a rolled-back directory inherits its files, and they count there only once they
        change. To count all that a directory shows, use `usage`.

        If a shard does not answer within a second, its last known numbers are used.
        """
        return await count_volume(self._core, self._options, usage=False)

    async def usage(self, path: AnyPath = "/") -> UsageReply:
        """Return the exact number of entries and bytes below a directory, with one read.

        Directories that are placed on other shards take one more read each.
        """
        read = GetUsage(await self._at(path), self._options.at_version)
        found = await self._ask(read, UsageReply)
        if self._options.at_version != PRESENT or not self._core.router.sharded:
            return found
        above = encode_name(shown_path(path)).rstrip(b"/") + b"/"
        for number, placed in (await self._core.shards.placed()).items():
            if placed.path.startswith(above):
                with suppress(*HALF_DONE):
                    inner = await self._ask(GetUsage(At(number)), UsageReply)
                    entries, n_bytes = found.entries + inner.entries, found.bytes + inner.bytes
                    found = UsageReply(entries, n_bytes)
        return found

    @property
    def volume(self) -> VolumeReply:
        """The volume: its id, kind of store and sizes."""
        return self._core.volume

    async def read_events(
        self, cursor: int = 0, limit: int = 256, path: AnyPath | None = None
    ) -> EventsReply:
        """Return a page of the events after `cursor`, and the next cursor.

        Args:
            cursor: the `cursor` of the previous page.
            limit: the number of log entries to look at, 1 to 4,096.
            path: a directory. The reply then has only the events below it, the directory itself,
                and the present attributes of the inodes that the events name. The directory may be
                on any shard. None: all events of shard 0.

        Raises:
            CursorTooOld: the events after `cursor` were deleted; list the directory again and
                continue from there.
            NotSupported: the cluster is too old for `path`.
        """
        if path is None:
            return await self._ask(ReadEvents(cursor, limit), EventsReply)
        if not await self._core.speaks(BELOW_FORMAT):
            message = "the nodes cannot read the events of one directory yet"
            raise NotSupported(message, hint="upgrade all nodes, or watch the directory")
        read = ReadEventsBelow(await self._at(path), cursor, limit)
        return await self._ask(read, EventsReply)

    async def events(self, cursor: int = 0) -> AsyncIterator[Event]:
        """Yield the events after `cursor` up to the present, each once and in order.

        They are those of the whole volume, except directories on other shards: see `read_events`.

        Raises:
            CursorTooOld: the events after `cursor` were deleted.
        """
        async for page in Pages(self.read_events, cursor, lambda page: page.cursor):
            for event in page.events:
                yield event

    def watch(
        self,
        path: AnyPath,
        *,
        recursive: bool = True,
        since: int | None = None,
        types: Iterable[str | int] = (),
        window_bytes: int = WINDOW_BYTES,
        bookmark_s: float = 10.0,
    ) -> Watch:
        """Return a watch that streams changes to a directory or file.

        Enter it with `async with`, then iterate over it with `async for`.

        Args:
            path: the directory or file. The watch follows it if it is moved.
            recursive: watch the whole tree; otherwise only the directory's own entries.
            since: the cursor to continue after; None: start now.
            types: report only these values of `Change.kind`; empty: all.
            window_bytes: limit of the events in flight or waiting in the client.
            bookmark_s: how often, in seconds, the cursor advances while nothing changes.

        Raises:
            InvalidArgument: an argument is wrong, or the handle shows a past version.
        """
        if self._options.at_version != PRESENT:
            message = "a past version never changes, so it cannot be watched"
            raise InvalidArgument(message, hint="call watch on the client itself")
        return Watch(
            self._core,
            self._options,
            path,
            recursive=recursive,
            since=since,
            types=types,
            window_bytes=window_bytes,
            bookmark_s=bookmark_s,
        )

    # ------------------------------------------------------------ listings

    async def scandir(self, path: AnyPath = "/", *, attrs: bool = True) -> AsyncIterator[Entry]:
        """Yield the entries of a directory, ordered by the bytes of their names.

        A name that exists during the whole listing is yielded exactly once. To list one consistent
        version, use `pinned`.
        """
        shown = shown_path(path)
        async for page in Pages(partial(self.read_page, path, limit=PAGE, attrs=attrs), b""):
            for found in page.entries:
                yield entry_of(shown, found)

    async def listdir(self, path: AnyPath = "/") -> list[str]:
        """Return the names in a directory, ordered by their bytes."""
        return [entry.name async for entry in self.scandir(path, attrs=False)]

    async def read_page(
        self, path: AnyPath, after: bytes = b"", limit: int = PAGE, *, attrs: bool = True
    ) -> DirPage:
        """Return one page of a directory's entries; pass its `after` to get the next one.

        `limit` is the number of entries, 1 to 4,096.
        """
        if not 1 <= limit <= PAGE_MAX:
            message = f"limit is out of range: {limit}"
            raise InvalidArgument(message, hint=f"use 1 to {PAGE_MAX}")
        read = ReadDir(await self._at(path), after, limit, attrs, self._options.at_version)
        page = await self._ask(read, DirPage)
        return await with_placed(self._core, self._options, page) if attrs else page

    async def walk(
        self, path: AnyPath = "/", *, onerror: OnError | None = None
    ) -> AsyncIterator[tuple[str, list[Entry], list[Entry]]]:
        """Yield (path, directories, others) for each directory of a tree, like os.walk.

        The walk is top-down and does not follow symbolic links. Remove entries from the list of
        directories to skip them.

        Args:
            path: the top of the tree.
            onerror: called with the PermissionDenied of each directory below that the caller may
                not read. `filename` is its path. The walk continues with the next directory. It
                also gets the NameTooLong of a path over 4 KiB, and in a snapshot the CrossesShard
                of a placed directory. If there is no `onerror`, these two are raised.
        """
        components(path)
        waiting = [shown_path(path)]
        first = True
        while waiting:
            directory = waiting.pop()
            directories: list[Entry] = []
            others: list[Entry] = []
            try:
                async for entry in self.scandir(directory):
                    (directories if entry.is_dir() else others).append(entry)
            except (NotFound, NotADirectory, *SKIPPED) as error:
                if first:
                    raise
                if isinstance(error, SKIPPED):
                    report_skipped(error, directory, onerror)
                continue
            first = False
            yield directory, directories, others
            waiting.extend(entry.path for entry in reversed(directories))

    async def glob(
        self, pattern: str | bytes, *, onerror: OnError | None = None
    ) -> AsyncIterator[str]:
        """Yield the paths that match a pattern.

        `*`, `?` and `[...]` match within a name; `**` matches any number of directories. Wildcards
        do not match a leading dot, and `**` does not follow symbolic links. As in shells, `[!...]`
        and `[^...]` match all other characters.

        Args:
            pattern: an absolute path with wildcards.
            onerror: as in `walk`, for each directory that the pattern leads into.
        """
        parts = tuple(decode_name(part) for part in components(pattern))
        has_slash = parts[-1:] == (".",) and os.fsdecode(pattern).endswith("/")
        seen: set[str] = set()
        closed: set[str] = set()

        def skip(error: NokvError, directory: str) -> None:
            if onerror is None or directory not in closed:
                closed.add(directory)
                report_skipped(error, directory, onerror)

        levels = [self._matches("", parts, skip)]
        while levels:
            found = await anext(levels[-1], None)
            if found is None:
                levels.pop()
            elif found[1]:
                levels.append(self._matches(*found, skip))
            elif found[0] not in seen:
                seen.add(found[0])
                yield found[0].removesuffix(".") if has_slash else found[0] or "/"

    async def _matches(
        self, base: str, parts: tuple[str, ...], skip: Callable[[NokvError, str], None]
    ) -> AsyncIterator[tuple[str, tuple[str, ...]]]:
        """Match the first part of a pattern below `base`. Yield paths with the remaining parts."""
        if not parts:
            yield base, ()
            return
        part, rest = parts[0], parts[1:]
        if part == "**":
            with suppress(*SKIPPED):  # the listing reports it
                if rest or await self.is_dir(base or "/"):
                    yield base, rest
            async for entry in self._children(base, skip):
                if entry.name.startswith("."):
                    continue
                if entry.is_dir():
                    yield entry.path, parts
                elif not rest:
                    yield entry.path, ()
        elif has_magic(part):
            pattern = matcher(part)
            async for entry in self._children(base, skip):
                hidden = entry.name.startswith(".") and not part.startswith(".")
                if not hidden and pattern.match(entry.name):
                    yield entry.path, rest
        else:
            path = f"{base}/{part}"
            try:
                found = any(has_magic(one) for one in rest) or await self._named(path)
            except SKIPPED as error:
                skip(error, base or "/")
            else:
                if found:
                    yield path, rest

    async def _named(self, path: str) -> bool:
        try:
            await self.lstat(path)
        except _MISSING:
            return False
        return True

    async def _children(
        self, base: str, skip: Callable[[NokvError, str], None]
    ) -> AsyncIterator[Entry]:
        try:
            async for entry in self.scandir(base or "/", attrs=False):
                yield entry
        except _MISSING:
            pass
        except SKIPPED as error:
            skip(error, base or "/")

    # ------------------------------------------------------------ bodies

    @on_its_shard()
    async def read(self, path: AnyPath, offset: int = 0, length: int | None = None) -> bytes:
        """Return bytes of a file, checked against their checksums.

        Return `length` bytes from `offset`, fewer only at the end of the file. With `length` None,
        return everything from `offset`.

        Raises:
            ObjectCorrupt, ObjectMissing, ObjectStoreError: the message names the object.
            ResultTooLarge: the range is larger than 1 GiB; open the file instead.
        """
        where = await self._at(path)
        _, data = await bodies.read_at(self._core, self._options, where, offset, length)
        return data

    async def read_bytes(self, path: AnyPath) -> bytes:
        """Return the contents of a file. Raises the errors of `read`."""
        return await self.read(path)

    @overload
    def read_many(self, paths: Iterable[AnyPath]) -> AsyncIterator[tuple[AnyPath, bytes]]: ...
    @overload
    def read_many(
        self, paths: Iterable[AnyPath], *, return_errors: bool
    ) -> AsyncIterator[tuple[AnyPath, bytes | Exception]]: ...
    def read_many(
        self, paths: Iterable[AnyPath], *, return_errors: bool = False
    ) -> AsyncIterator[tuple[AnyPath, Any]]:
        """Yield (path, contents) of many files, in the order of `paths`.

        This is the fastest way to read many small files: the client asks a node once for a batch of
        them, and reads the next files in advance. So a file may show what it contained a little
        earlier.

        Args:
            paths: the files.
            return_errors: yield (path, error) for a file that cannot be read, and continue.

        Raises:
            The errors of `read_bytes`, which end the iteration.
        """
        return read_many.read_many(
            self._core, paths, self._locate, self.read_bytes, return_errors=return_errors
        )

    async def _locate(self, path: AnyPath) -> tuple[At, Options]:
        return await self._at(path), self._options

    async def read_text(self, path: AnyPath, encoding: Encoding = "utf-8") -> str:
        """Return the contents of a file as text."""
        return (await self.read(path)).decode(encoding)

    @on_its_shard()
    async def imported_from(self, path: AnyPath) -> tuple[Origin, ...]:
        """Return the objects of other buckets that hold bytes of a file; empty if none do."""
        return await origins_of(self._core, self._options, await self.stat(path))

    @on_its_shard()
    async def get_file(
        self,
        path: AnyPath,
        local: str | os.PathLike[str],
        *,
        progress: Progress | None = None,
    ) -> Attr:
        """Download a file to a local path, with its times and its permission bits less the umask.

        The client writes a temporary file beside `local`, verifies and syncs it, then renames it.
        An existing file keeps its owner, mode and access control list, also behind a symbolic link.
        A device, FIFO or open file (/dev/stdout) receives the bytes instead.

        Raises:
            ObjectCorrupt: the contents are damaged; `local` did not change.
            OSError: the local file cannot be written, or only root could keep its owner.
        """
        where = await self._at(path)
        return await download.get_file(self._core, self._options, where, local, progress)

    def get_files(
        self,
        files: Sequence[tuple[AnyPath, str | os.PathLike[str]]],
        *,
        progress: Progress | None = None,
    ) -> AsyncGenerator[tuple[AnyPath, Attr | OSError]]:
        """Download many files as `get_file` does, small ones much faster.

        Yield (path, attributes) of each file, or (path, error) if its download failed. The order
        may differ from that of `files`. The asynchronous client downloads while you iterate.

        Args:
            files: pairs of a path and a local path.
            progress: called with the number of bytes of each piece that was written.
        """

        async def get_one(path: AnyPath, local: read_many.Local) -> Attr:
            return await self.get_file(path, local, progress=progress)

        return read_many.get_files(self._core, files, self._locate, get_one, progress)

    async def is_incomplete(self, path: AnyPath) -> bool:
        """Return whether a path lies in a workspace that may lack changes of a write-back mount.

        In a snapshot, the answer describes the workspace when the snapshot was created.
        """
        if is_time(self._options.snapshot):  # the history does not record the mark
            return False
        if name := self._options.snapshot:
            view = (await self.stat(path)).view
            return view in (await find_snapshot(self._core, self._options, name)).incomplete
        options = self._options._replace(at_version=0)
        try:
            found = await write_back_of(self._core, options, await self._at(path))
        except NotFound, NotADirectory, Stale:
            if not self._options.at_version:
                raise
            return False  # only the pinned version has it
        return found is not None and found.is_incomplete

    async def get_tree(
        self,
        sources: Paths,
        local: str | os.PathLike[str],
        *,
        recursive: bool = True,
        update: bool = False,
        force: bool = False,
        on_start: OnStart | None = None,
        progress: Progress | None = None,
        on_outcome: OnOutcome | None = None,
    ) -> None:
        """Download files and directories like `nokv get -r`.

        Each file is written as by `get_file`. The rules and arguments are those of `put_tree`. If a
        publish replaces a source meanwhile, that directory fails with Stale at the end. A directory
        that `is_incomplete` fails with NotPermitted, unless `force` is set.
        """
        rules, paths = Rules(recursive, update=update, force=force), texts(sources)
        with reporting(on_outcome) as report:
            await GetTree(self, rules, report).run(paths, os.fspath(local), on_start, progress)

    async def warm(
        self,
        paths: Paths,
        *,
        on_start: OnStart | None = None,
        progress: Progress | None = None,
        onerror: OnError | None = None,
    ) -> int:
        """Fetch files or whole directories into the client's [caches](../guides/caches.md).

        The cache evicts its oldest contents to make room. Symbolic links in the directories are not
        followed. Return the number of files whose reads can still
        [bypass the caches](tokens.md#presigned-urls-and-proxying).

        Args:
            paths: a file or directory, or several.
            on_start: called with the number of files and the bytes that they need in the cache.
            progress: called with the number of bytes of each piece that is in the cache.
            onerror: as in `walk`, also for each file below that the caller may not read.

        Raises:
            ConfigError: the client has no disk cache and no shared one, or cannot use its folder.
            NoSpace: the files do not fit a cache.
            Unavailable: no shared cache works.
        """
        files = self._files_of(texts(paths), onerror)
        skip = partial(report_skipped, onerror=onerror)
        return await cache_warming.warm(self._core, files, self._locate, skip, on_start, progress)

    async def _files_of(
        self, paths: list[str], onerror: OnError | None
    ) -> AsyncIterator[list[str]]:
        """Yield the regular files at and below paths, in pages that stay within a directory."""
        for path in paths:
            if file_type(await self.stat(path)) != FileType.DIRECTORY:
                await self.read(path, 0, 0)  # raises if it is no file that the caller may read
                yield [path]
                continue
            waiting = Spool[str](str, str)
            waiting.append(path)
            while waiting:
                directory, files = waiting.pop(), list[str]()
                try:
                    async for entry in self.scandir(directory):
                        if entry.is_dir() or entry.is_file():
                            (files if entry.is_file() else waiting).append(entry.path)
                        if len(files) == PAGE:
                            yield files
                            files = []
                except (NotFound, NotADirectory, *SKIPPED) as error:
                    if directory == path:
                        raise
                    if isinstance(error, SKIPPED):
                        report_skipped(error, directory, onerror)
                yield files

    @overload
    def open(self, path: AnyPath, mode: Literal["rb"] = "rb") -> Opening[AsyncReader]: ...
    @overload
    def open(self, path: AnyPath, mode: Literal["r", "rt"]) -> Opening[AsyncTextReader]: ...
    @overload
    def open(self, path: AnyPath, mode: Literal["wb", "xb", "ab"]) -> Opening[AsyncWriter]: ...
    @overload
    def open(
        self, path: AnyPath, mode: Literal["w", "x", "a", "wt", "xt", "at"]
    ) -> Opening[AsyncTextWriter]: ...
    def open(
        self, path: AnyPath, mode: str = "rb"
    ) -> (
        Opening[AsyncReader]
        | Opening[AsyncTextReader]
        | Opening[AsyncWriter]
        | Opening[AsyncTextWriter]
    ):
        """Open a file: `async with fs.open(path) as f`, or `f = await fs.open(path)`.

        Modes for reading are `rb`, and `r` for UTF-8 text. The file shows one generation until it
        is closed, even if it is replaced. Text keeps its line ends. The synchronous client turns
        them into `\\n` as the builtin `open` does, unless it gets `newline=""`.

        Modes for writing are `wb` (replace), `xb` (create) and `ab` (append), and `w`, `x` and `a`
        for text. The new contents become visible all at once when the file is closed. An exception
        inside the `async with` discards them.

        Raises:
            InvalidArgument: the mode is unknown.
            ReadOnly: the handle shows a snapshot or a pinned version.
        """
        text = "b" not in mode
        kind = mode.replace("b", "").replace("t", "")
        if kind not in {"r", "w", "x", "a"} or mode not in {kind, kind + "b", kind + "t"}:
            message = f"unknown file mode {mode!r}"
            raise InvalidArgument(message, hint="use rb, wb, xb or ab; patch() overwrites a range")
        if kind == "r":
            return Opening(self._open_text(path)) if text else Opening(self._open_reader(path))
        writer = self._open_writer(path, kind)
        return Opening(_as_text(writer)) if text else Opening(writer)

    @checked
    @on_its_shard()
    async def _open_reader(self, path: AnyPath) -> AsyncReader:
        where = await self._at(path)
        body = await bodies.open_body(self._core, self._options, where)
        return AsyncReader(body, shown_path(path))

    async def _open_text(self, path: AnyPath) -> AsyncTextReader:
        return AsyncTextReader(await self._open_reader(path))

    async def _open_writer(self, path: AnyPath, kind: str) -> AsyncWriter:
        message = f"{shown_path(path)}: a read-only handle does not support mode {kind!r}"
        raise ReadOnly(message, hint="open it with the client itself")


class Part:
    """Base of `fs.snapshots`, `fs.workspaces` and `fs.trash`, which share the client's core."""

    def __init__(self, core: Core, options: Options) -> None:
        self._core = core
        self._options = options

    def _ask(self, read: Read, kind: type[T]) -> Awaitable[T]:
        return ask(self._core, self._options, read, kind)

    def _do(self, op: Op, predicates: tuple[Predicate, ...] = ()) -> Awaitable[Result]:
        return change(self._core, self._options, op, predicates)

    async def _do_in(self, shard: int, op: Op) -> Result:
        core = await self._core.shards.core(shard)
        return await core.propose(op, (), self._options.deadline_s)


async def _as_text(writer: Awaitable[AsyncWriter]) -> AsyncTextWriter:
    return AsyncTextWriter(await writer)


def report_skipped(error: NokvError, directory: str, onerror: OnError | None) -> None:
    """Pass one of SKIPPED to `onerror`. Without it, raise all but PermissionDenied."""
    if onerror is not None:
        error.filename = directory
        onerror(error)
    elif not isinstance(error, PermissionDenied):
        raise error
