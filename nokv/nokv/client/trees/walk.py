"""The walk that copies trees. Its subclasses know where to read and where to write.

It creates the directories and links, parents first, and collects the files. The files of all
sources are then copied together, so that small ones share requests.
"""

# ruff: noqa: D102 - the methods of the protocols are described where they are defined
from __future__ import annotations

import posixpath
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from typing import ClassVar, Protocol

from nokv.client.entries import SKIPPED, Entry, attr_of, file_type
from nokv.client.incomplete_mark import incomplete
from nokv.client.paths import AnyPath, basename, child
from nokv.client.trees.outcomes import Item, Outcome, Report, item_list
from nokv.client.trees.overwrite_rules import Rules, decide, link_in_the_way
from nokv.errors import (
    AlreadyExists,
    IsADirectory,
    NoSpace,
    NotADirectory,
    NotFound,
    NotPermitted,
    NotSupported,
    Remedy,
    SnapshotGone,
    VersionNotPinned,
)
from nokv.progress import report_count
from nokv.types.values import At, Attr, FileType

OnStart = Callable[[int, int], object]
"""Called with the number of files to transfer and their bytes, before the first one."""


class Reader(Protocol):
    """Looks up paths of one side of a copy: a `ReadHandle`, or `LocalFiles`."""

    async def stat(self, path: str) -> Attr: ...
    async def lstat(self, path: str) -> Attr: ...
    async def readlink(self, path: str) -> str: ...


class Lister(Reader, Protocol):
    """The namespace as a source: a `ReadHandle`."""

    async def locate(self, path: str) -> tuple[At, int]: ...
    async def is_dir(self, path: str) -> bool: ...
    async def is_incomplete(self, path: str) -> bool: ...
    async def listxattr(self, path: AnyPath) -> list[str]: ...
    async def getxattr(self, path: AnyPath, name: str) -> bytes: ...
    def scandir(self, path: str) -> AsyncIterator[Entry]: ...


async def look_up(fs: Reader, path: str, *, follow: bool = True) -> Attr | None:
    """Return the attributes of a path, or None if it does not exist."""
    try:
        return await (fs.stat(path) if follow else fs.lstat(path))
    except FileNotFoundError, NotADirectoryError:
        return None


async def listed(
    fs: Lister, top: Item, report: Report | None, *, force: bool = False
) -> AsyncIterator[Item]:
    """Yield a name and everything below it, each directory just before its entries.

    With `report`, leave out the directories below that have disappeared or cannot be read.
    Without `force`, an incomplete directory cannot be read.
    """
    if top.file_type != FileType.DIRECTORY:
        yield top
        return
    waiting, views = item_list(), set[int]()
    waiting.append(top)
    while waiting:
        directory, below = waiting.pop(), item_list()
        try:
            if not force and directory.attr.view not in views:
                if await fs.is_incomplete(directory.source):
                    raise incomplete(directory.source, "copy it with nokv cp or get, and --force")
                views.add(directory.attr.view)
            entries = fs.scandir(directory.source)
            entry = await anext(entries, None)
            yield directory
            while entry is not None:
                item = Item(entry.path, child(directory.target, entry.name), attr_of(entry))
                if entry.is_dir():
                    below.append(item)
                else:
                    yield item
                entry = await anext(entries, None)
        except (NotFound, NotADirectory, NotPermitted, VersionNotPinned, *SKIPPED) as error:
            if report is None or directory is top or isinstance(error, SnapshotGone):
                raise
            if isinstance(error, (NotPermitted, VersionNotPinned, *SKIPPED)):
                report.add(directory, "failed", error, directory.source)
        waiting.extend(reversed(below))


class TreeCopy(ABC):
    """One call of `put_tree`, `get_tree` or `copy_tree`."""

    is_local: ClassVar[bool] = False
    """Whether the targets are on this machine."""
    directory_hint: ClassVar[str]
    """How to copy a directory, for a caller who asked for files only."""

    def __init__(self, source: Reader, target: Reader, rules: Rules, report: Report) -> None:
        self.source, self.target, self.rules, self.report = source, target, rules, report
        self.files = item_list()
        """The files that remain to be copied."""
        self.files_bytes = 0

    @abstractmethod
    def items(self, top: Item) -> AsyncIterator[Item]:
        """Yield a directory and everything below it, parents first."""

    @abstractmethod
    async def make_directory(self, item: Item) -> None:
        """Create a directory that the copy can fill. Raise FileExistsError if the name is taken."""

    @abstractmethod
    async def make_link(self, item: Item, text: str, *, replace: bool) -> None:
        """Create a symbolic link, or replace a name with one atomically."""

    async def placed(self, item: Item, there: Attr | None) -> None:  # noqa: B027 - optional
        """Take note of a directory or link. `there`: the one that had its name before."""

    async def plan(self, sources: Sequence[str], target: str, *, into: bool) -> None:
        """Walk all sources. With `into`, each one keeps its name in the directory `target`."""
        for source in sources:
            name = self.name_of(source) if into else ""
            path = child(target, name) if into else target
            try:
                item = await self._named(source, path, is_part=bool(name))
                if item.file_type == FileType.DIRECTORY:
                    await self._walk(item)
                else:
                    await self.take(item)
            except OSError as error:
                subject = "" if isinstance(error, NotSupported) else source  # it names its path
                self.report.on_outcome(Outcome(source, path, None, "failed", error, subject))

    def name_of(self, source: str) -> str:
        """Return the name of a source in the target directory; empty to copy only its contents."""
        return "" if (name := basename(source)) in {".", ".."} else name

    async def _named(self, source: str, target: str, *, is_part: bool) -> Item:
        """Look up a source. Follow a link, unless it would be written through one in a tree."""
        is_part = is_part and self.rules.recursive
        there = await look_up(self.target, target, follow=False) if is_part else None
        is_blocked = there is not None and file_type(there) == FileType.SYMLINK
        follow = not (is_blocked or self.rules.keep_links)
        attr = await (self.source.stat(source) if follow else self.source.lstat(source))
        if file_type(attr) == FileType.DIRECTORY and not self.rules.recursive:
            raise IsADirectory("{} is a directory", source, hint=self.directory_hint)
        if is_blocked and file_type(attr) != FileType.SYMLINK:
            raise link_in_the_way(target)
        return Item(source, target, attr, is_named=file_type(attr) != FileType.SYMLINK)

    async def _walk(self, top: Item) -> None:
        failed: set[str] = set()
        async for item in self.items(top):
            # One error is enough for everything below a directory.
            is_lost = posixpath.dirname(item.target) in failed
            if is_lost or not await self.take(item):
                if item.is_named:
                    return
                if item.file_type == FileType.DIRECTORY:
                    failed.add(item.target)

    async def take(self, item: Item) -> bool:
        """Create a directory or link, or plan the copy of a file. Return False after an error."""
        is_made = item.file_type in {FileType.DIRECTORY, FileType.SYMLINK}
        try:
            await (self._make(item) if is_made else self.add_file(item))
        except OSError as error:
            if isinstance(error, NoSpace) and not is_made:  # for the list of files
                raise
            self.report.add(item, "failed", error, item.target if is_made else "")
            return False
        return True

    async def add_file(self, item: Item) -> None:
        """Plan the copy of what is neither a directory nor a link."""
        if item.file_type != FileType.REGULAR and not item.is_named:
            raise NotSupported("{} is a device, FIFO or socket", item.source, hint="it was skipped")
        self.keep(item)

    def keep(self, item: Item) -> None:
        """Add a file to `files`."""
        self.files.append(item)
        self.files_bytes += item.attr.size
        report_count("listing files", len(self.files))

    async def _make(self, item: Item) -> None:
        """Create a directory or link. Most names are free, so look only if it is taken."""
        is_link = item.file_type == FileType.SYMLINK
        text, there = await self.source.readlink(item.source) if is_link else "", None
        try:
            await (
                self.make_link(item, text, replace=False) if is_link else self.make_directory(item)
            )
        except FileExistsError:
            there = await self.target.lstat(item.target)
            verdict = decide(item.attr, there, self.rules, is_local=self.is_local)
            if verdict == "exists":
                raise
            if verdict in ("equal", "newer"):
                self.report.add(item, verdict)
                return
            was_link = file_type(there) == FileType.SYMLINK
            if is_link and not (was_link and await self.target.readlink(item.target) == text):
                await self.make_link(item, text, replace=True)
        await self.placed(item, there)
        self.report.add(item, "done")

    async def is_needed(self, item: Item, *, follow: bool) -> bool:
        """Return whether to copy a file. Raise if it must not replace its target."""
        there = await look_up(self.target, item.target, follow=follow)
        verdict = there and decide(item.attr, there, self.rules, is_local=self.is_local)
        if verdict == "exists":
            raise AlreadyExists("file exists", hint=Remedy.REPLACE)
        if verdict == "in the way":
            raise link_in_the_way(item.target)
        if there and verdict in ("equal", "newer") and not await self.repairs(item, there):
            self.report.add(item, verdict)
            return False
        return True

    async def repairs(self, item: Item, there: Attr) -> bool:
        """Return whether a file has the bytes that its damaged target should have."""
        del item, there
        return False

    def start(self, on_start: OnStart | None) -> None:
        """Announce the files."""
        if on_start is not None:
            on_start(len(self.files), self.files_bytes)
