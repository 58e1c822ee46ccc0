"""`copy_tree`: copy within the namespace, without copying data."""

from __future__ import annotations

import posixpath
from collections.abc import AsyncIterator

from nokv.client.cluster.calls import ask
from nokv.client.entries import is_same
from nokv.client.trees.attributes import copy_attributes
from nokv.client.trees.namespace_target import PARALLEL, IntoNamespace, Writer
from nokv.client.trees.outcomes import Item, Report
from nokv.client.trees.overwrite_rules import Rules, refuse_same_names
from nokv.client.trees.walk import Lister, listed
from nokv.errors import NokvError, NotSupported, Remedy
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At, Attr


class CopyTree(IntoNamespace):
    """Copies trees file by file. The cluster checks what a file replaces, as part of its copy."""

    directory_hint = Remedy.RECURSE_OR_CLONE

    def __init__(
        self, shown: Lister, snapshot: str | None, fs: Writer, rules: Rules, report: Report
    ) -> None:
        super().__init__(shown, fs, rules, report)
        self._shown, self._snapshot = shown, snapshot
        self._made: list[Item] = []
        """Directories and links that are copied already, each after its directory."""

    async def run(self, sources: list[str], target: str, *, preserve: bool) -> None:
        """Copy paths to a new path, or into a directory."""

        async def attributes(item: Item) -> None:
            await copy_attributes(self.fs.core, self._shown, item)

        async def copy(item: Item) -> None:
            how = {"replace": self.rules.replace, "follow": item.is_named}
            await self.fs.copy(item.source, item.target, at=self._snapshot, **how)
            if preserve:
                await attributes(item)
            self.report.add(item, "done")

        refuse_same_names(sources)
        tree = target.endswith("/") and await self._shown.is_dir(sources[0])
        await self.plan_at(sources, target, tree=tree)
        await self.report.each(self.files, copy, _both, PARALLEL)
        if preserve:  # inner directories first, because the mode of an outer one may close them
            await self.report.each(reversed(self._made), attributes, _both, 1)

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


def _both(item: Item) -> str:
    return f"{item.source} to {item.target}"
