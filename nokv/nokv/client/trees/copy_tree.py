"""`copy_tree`: copy within the namespace, without copying data."""

from __future__ import annotations

import asyncio
import posixpath
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final

from nokv.client.cluster.calls import ask, change
from nokv.client.entries import copied_mode, is_same
from nokv.client.files.publish_plan import BATCH_LEVELS
from nokv.client.files.umask import umask_in
from nokv.client.paths import at as address
from nokv.client.paths import encode_name
from nokv.client.trees.attributes import attributes_of, copy_attributes
from nokv.client.trees.namespace_target import PARALLEL, IntoNamespace, Writer
from nokv.client.trees.outcomes import UNDECIDED, Item, Report, item_list
from nokv.client.trees.overwrite_rules import Rules, refuse_same_names
from nokv.client.trees.walk import Lister, OnStart, listed
from nokv.concurrency.tasks import all_or_none
from nokv.errors import NokvError, NotSupported, Remedy
from nokv.types.commands import Atomic, InnerOp, VersionIs
from nokv.types.copies import Copy, CopyMode
from nokv.types.limits import PREDICATES_MAX
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At, Attr

BATCH_BYTES: Final = 64 << 20
"""The most that several files of one command may have. The leader counts each of their objects."""


class CopyTree(IntoNamespace):
    """Copies trees in batches. The cluster checks what a file replaces, as part of its copy."""

    directory_hint = Remedy.RECURSE_OR_CLONE

    def __init__(
        self,
        shown: Lister,
        snapshot: str | None,
        fs: Writer,
        rules: Rules,
        report: Report,
        need_same_way: Callable[[str], Awaitable[None]] | None = None,
    ) -> None:
        """`need_same_way` raises if a path leads through a link that the snapshot did not have."""
        super().__init__(shown, fs, rules, report)
        self._shown, self._snapshot, self._need_same_way = shown, snapshot, need_same_way
        self._made = item_list()
        """Directories and links that are copied already, each after its directory."""
        self._umask = "", 0
        """The last target directory, and the umask in it."""

    async def _named(self, source: str, target: str, *, is_part: bool) -> Item:
        """Refuse to bring a name back through a link that has replaced it, or a name above it."""
        is_in_place = posixpath.normpath(source) == posixpath.normpath(target)
        if is_in_place and self._need_same_way is not None:
            is_link = self.rules.keep_links and stat.S_ISLNK((await self._shown.lstat(source)).mode)
            way = posixpath.dirname(target) if is_link else target  # a link replaces a link
            await self._need_same_way(way)
        return await super()._named(source, target, is_part=is_part)

    async def run(
        self, sources: list[str], target: str, on_start: OnStart | None, *, preserve: bool
    ) -> None:
        """Copy paths to a new path, or into a directory."""

        async def attributes(item: Item) -> None:
            await copy_attributes(self.fs.core, self._shown, item)

        async def copy(item: Item) -> None:
            how = {"replace": self.rules.replace, "follow": item.is_named}
            async with single:
                await self.fs.copy(item.source, item.target, at=self._snapshot, **how)
            if preserve:
                await attributes(item)
            self.report.add(item, "done")

        async def copy_batch(batch: Sequence[Item]) -> None:
            if len(batch) == 1 or not await self._copy_together(batch, preserve=preserve):
                await self.report.each(batch, copy, _both, min(len(batch), PARALLEL))

        single = asyncio.Semaphore(PARALLEL)
        refuse_same_names(sources)
        tree = target.endswith("/") and await self._shown.is_dir(sources[0])
        await self.plan_at(sources, target, tree=tree)
        self.start(on_start)
        await self.report.each_batch(_batches(self.files), copy_batch, _both, PARALLEL)
        if preserve:  # inner directories first, because the mode of an outer one may close them
            await self.report.each(reversed(self._made), attributes, _both, 1)

    async def _copy_together(self, batch: Sequence[Item], *, preserve: bool) -> bool:
        """Copy files with one command. Return False if it was refused, and has copied nothing."""
        core = self.fs.core
        try:
            copies = await self._copies(batch)
            ops: list[InnerOp] = [*copies, *(await self._attributes(batch) if preserve else ())]
            # Inodes and modes are those of the listing. A file may have moved or become private.
            unchanged = tuple(
                VersionIs(op.source, item.attr.version)
                for op, item in zip(copies, batch, strict=True)
                if not op.at_version
            )
            await change(core, core.options, Atomic(tuple(ops)), unchanged)
        except UNDECIDED:
            raise
        except OSError:
            return False
        for item in batch:
            self.report.add(item, "done")
        return True

    async def _copies(self, batch: Sequence[Item]) -> list[Copy]:
        core, copies = self.fs.core, list[Copy]()
        how = int(CopyMode.REPLACE if self.rules.replace else CopyMode.CREATE)
        caller = core.caller.uid, core.caller.gid
        _, version = await self._shown.locate(batch[0].source)
        for target, items in groupby(batch, _target_directory):
            parent = address(target)
            if self._umask[0] != target:
                self._umask = target, await umask_in(core, core.options, parent.path)
            umask = self._umask[1]
            for item in items:
                name, attr = encode_name(item.source.rpartition("/")[2]), item.attr
                mode = copied_mode(attr.mode, (attr.uid, attr.gid), caller) & ~umask
                copies.append(Copy(At(attr.view, attr.inode), parent, name, how, mode, version))
        return copies

    async def _attributes(self, batch: Sequence[Item]) -> list[InnerOp]:
        async def read(item: Item) -> list[InnerOp]:
            place = address(item.target, follow=False)
            return await attributes_of(
                self._shown, item.source, item.attr, place, self.fs.core.caller
            )

        async with all_or_none() as tasks:
            reads = [tasks.create_task(read(item)) for item in batch]
        return [op for one in reads for op in one.result()]

    async def items(self, top: Item) -> AsyncIterator[Item]:
        """Refuse a copy into its source. Skip the copy, in case `_is_inside` could not tell."""
        if self._snapshot is None and await self._is_inside(top.target, top.attr):
            message = f"{top.source} cannot be copied into itself"
            raise NotSupported(message, hint=Remedy.CLONE)
        plain = top._replace(source=posixpath.normpath(top.source))
        found = listed(self._shown, plain, self.report, force=self.rules.force)
        yield await anext(found)
        copy = await self.fs.stat(top.target)
        skipped: tuple[str, ...] = ()
        async for item in found:
            if is_same(item.attr, copy):
                skipped = (f"{item.source}/",)
            elif not item.source.startswith(skipped):
                yield item

    async def placed(self, item: Item, there: Attr | None) -> None:
        """Remember it for its attributes."""
        del there
        self._made.append(item._replace(is_named=False))

    async def _is_inside(self, path: str, directory: Attr) -> bool:
        """Return whether a path, which may be new, leads to a directory or below it."""
        core, path = self.fs.core, posixpath.normpath(path)
        try:
            here = await self.fs.stat(
                path if await self._shown.is_dir(path) else posixpath.dirname(path)
            )
            while not is_same(here, directory):
                request = GetAttr(At(here.view, here.inode, (b"..",)))
                reply = await ask(core, core.options, request, AttrReply)
                below, here = here, reply.attr
                if is_same(here, below):
                    return False
        except NokvError:  # a directory above is closed to the caller, or the copy will fail anyway
            return False
        return True


def _batches(files: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield the files of each command. One that the caller has named may be behind a link."""
    batch: list[Item] = []
    n_bytes = levels = 0
    for item in files:
        if item.is_named or item.attr.size > BATCH_BYTES:
            yield [item]
            continue
        if (
            len(batch) == PREDICATES_MAX
            or n_bytes + item.attr.size > BATCH_BYTES
            or levels > BATCH_LEVELS
        ):
            yield batch
            batch, n_bytes, levels = [], 0, 0
        batch.append(item)
        n_bytes += item.attr.size
        levels += 2 * item.source.count("/") + item.target.count("/")
    if batch:
        yield batch


def _target_directory(item: Item) -> str:
    return item.target.rpartition("/")[0] or "/"


def _both(item: Item) -> str:
    return f"{item.source} to {item.target}"
