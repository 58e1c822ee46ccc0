"""`get_tree`: copy from the namespace to this machine."""

# ruff: noqa: D102 - the methods of the protocols are described where they are defined
from __future__ import annotations

import asyncio
import errno
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace as changed

from nokv.client.entries import is_same
from nokv.client.paths import AnyPath, basename
from nokv.client.scratch import in_pages
from nokv.client.trees.local_files import LocalFiles
from nokv.client.trees.outcomes import Item, Report, item_list
from nokv.client.trees.overwrite_rules import Rules, refuse_same_names
from nokv.client.trees.walk import Lister, OnStart, TreeCopy, listed, look_up
from nokv.errors import NotADirectory, NotFound, Remedy, Stale, UsageError
from nokv.objects.transfer.upload import Progress
from nokv.types.values import Attr, FileType


class Source(Lister, Protocol):
    """The methods of `ReadHandle` that a download needs."""

    def get_files(
        self, files: Sequence[tuple[AnyPath, str]], *, progress: Progress | None
    ) -> AsyncGenerator[tuple[AnyPath, Attr | OSError]]: ...


class GetTree(TreeCopy):
    """Downloads trees. Directories that it creates get their mode and times at the end."""

    is_local = True
    directory_hint = Remedy.RECURSE

    def __init__(self, fs: Source, rules: Rules, report: Report) -> None:
        super().__init__(fs, LocalFiles(), rules, report)
        self._fs = fs
        self._needs_directory = False
        self._tops: list[Item] = []
        """The directories that the caller has named, as they were at the start."""
        self._opened = item_list()
        """Directories that are writable while they are filled, with their final modes."""

    async def run(
        self, paths: list[str], local: str, on_start: OnStart | None, progress: Progress | None
    ) -> None:
        """Copy paths to a new local path, or into a local directory."""
        refuse_same_names(paths)
        target, into = self._place(local, len(paths))
        try:
            await self.plan(paths, target, into=into)
            self.start(on_start)
            for page in in_pages(self.files):
                if self.report.stopped_by:
                    self.report.fail(page, self.report.stopped_by, "")
                else:
                    await self._download(page, progress)
        finally:
            # Inner directories first, because writing into a directory changes its times.
            for item in reversed(self._opened):
                try:
                    Path(item.target).chmod(stat.S_IMODE(item.attr.mode))  # noqa: ASYNC240 - also when cancelled
                    os.utime(item.target, ns=(item.attr.atime_ns, item.attr.mtime_ns))
                except OSError as error:
                    self.report.add(item, "failed", error)
        for top in self._tops:
            now = await look_up(self._fs, top.source)
            if now is not None and not is_same(top.attr, now):
                message = "{} was replaced meanwhile, so the copy may mix old and new files"
                self.report.add(top, "failed", Stale(message, top.source, hint=Remedy.GET_AGAIN))

    def _place(self, local: str, sources: int) -> tuple[str, bool]:
        """Return the target, and whether it is an existing directory."""
        base = Path(local)
        if base.is_dir():
            return str(base.resolve() if base.is_symlink() else base), True
        self._needs_directory = local.endswith("/")
        if sources > 1 or (self._needs_directory and not self.rules.recursive):
            raise UsageError(f"{local} is not a local directory", hint="create it first: mkdir")
        if not os.path.lexists(base.parent):
            message = f"the local directory {base.parent} does not exist"
            raise NotFound(message, hint="the last argument is the local target, such as .")
        return str(base), False

    def name_of(self, source: str) -> str:
        """Give the root a name too."""
        return super().name_of(source) if basename(source) else "root"

    async def take(self, item: Item) -> bool:
        """Write local paths as `Path` does, because errors show them."""
        return await super().take(item._replace(target=str(Path(item.target))))

    async def items(self, top: Item) -> AsyncIterator[Item]:
        """List everything first: through a mount, the copy may lie inside its source."""
        self._tops.append(top)
        found = item_list()
        async for item in listed(self._fs, top, self.report, force=self.rules.force):
            found.append(item)
        for page in in_pages(found):
            await asyncio.sleep(0)  # nothing else in the plan waits, and the client has other work
            for item in page:
                yield item

    async def make_directory(self, item: Item) -> None:
        """Create it with the mode of its source, so that the kernel applies the umask."""
        Path(item.target).mkdir(item.attr.mode & 0o777)  # noqa: ASYNC240 - quick

    async def placed(self, item: Item, there: Attr | None) -> None:
        """Open a new directory. As rsync(1), an update also opens a write-protected copy."""
        if item.file_type != FileType.DIRECTORY:
            return
        if there is not None:
            is_protected = not (item.attr.mode | there.mode) & stat.S_IWUSR
            if not (self.rules.update and is_protected and there.uid == os.geteuid()):
                return
        mode = stat.S_IMODE((await self.target.stat(item.target)).mode)
        Path(item.target).chmod(mode | 0o700)  # noqa: ASYNC240 - quick
        self._opened.append(item._replace(attr=changed(item.attr, mode=stat.S_IFDIR | mode)))

    async def make_link(self, item: Item, text: str, *, replace: bool) -> None:
        """Create a link, unless it would replace the file that it leads to."""
        try:
            (_replace_with_link if replace else Path.symlink_to)(Path(item.target), text)
        except OSError as error:
            error.filename = item.target
            del error.filename2  # None would be printed
            raise

    async def add_file(self, item: Item) -> None:
        """Look at the target at once, which costs little here."""
        if item.is_named and self._needs_directory:
            message = "{} is a file, and {}/ is not a local directory"
            raise NotADirectory(message, item.source, item.target)
        is_checked = self.rules.update if item.is_named else item.file_type == FileType.REGULAR
        if not is_checked or await self.is_needed(item, follow=item.is_named):
            await super().add_file(item)

    async def _download(self, page: list[Item], progress: Progress | None) -> None:
        left = {item.target: item for item in page}
        files = [(item, item.target) for item in left.values()]
        async with aclosing(self._fs.get_files(files, progress=progress)) as results:
            async for item, found in results:
                assert isinstance(item, Item)
                del left[item.target]
                if isinstance(found, BrokenPipeError):
                    raise found
                if isinstance(found, OSError):
                    self.report.fail([item], found, item.source)
                else:
                    self.report.add(item, "done")
                if self.report.stopped_by:
                    self.report.fail(left.values(), self.report.stopped_by, "")
                    return


def _replace_with_link(local: Path, text: str) -> None:
    aside = local.with_name(f".nokv-{os.urandom(8).hex()}")
    try:
        aside.symlink_to(text)
        if os.path.exists(aside) and os.path.samestat(aside.stat(), local.lstat()):  # noqa: PTH110 - never raises
            raise FileExistsError(errno.EEXIST, "The link would replace the file that it leads to")
        aside.replace(local)
    except OSError:
        aside.unlink(missing_ok=True)
        raise
