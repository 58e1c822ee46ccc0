"""Change modes and owners, also of whole trees, with the rules of chmod(1) and chown(1)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Final

from nokv.client.entries import entry_of
from nokv.client.fs import AsyncClient
from nokv.client.trees.outcomes import Item, OnOutcome, Report
from nokv.errors import DeadlineExceeded, NokvError, NotPermitted, Unavailable
from nokv.types.values import Attr, FileType

PARALLEL: Final = 64
"""Entries of a tree that are changed in parallel."""


async def chown(
    fs: AsyncClient, path: str, uid: int | None, gid: int | None, *, follow: bool = True
) -> None:
    """Change an owner, and explain a refusal."""
    try:
        await fs.chown(path, uid, gid, follow=follow)
    except NotPermitted:
        message = "only root can give {} to another user, and its owner to one of their own groups"
        raise NotPermitted(message, path) from None


async def chown_tree(
    fs: AsyncClient, path: str, uid: int | None, gid: int | None, on_outcome: OnOutcome
) -> None:
    """Change the owners of a tree, and report the failures. Links are changed, never followed."""

    async def change(item: Item) -> None:
        await chown(fs, item.source, uid, gid, follow=False)

    await _change_tree(fs, path, fs.lstat, change, Report(on_outcome))


async def chmod_tree(
    fs: AsyncClient, path: str, mode_of: Callable[[Attr], int], on_outcome: OnOutcome
) -> None:
    """Change the modes of a tree, and report the failures. Only a link at `path` is followed."""

    async def change(item: Item) -> None:
        if item.file_type != FileType.SYMLINK:  # it has no permissions of its own
            await fs.chmod(item.source, mode_of(item.attr))

    await _change_tree(fs, path, fs.stat, change, Report(on_outcome))


async def _change_tree(
    fs: AsyncClient,
    path: str,
    look: Callable[[str], Awaitable[Attr]],
    change: Callable[[Item], Awaitable[None]],
    report: Report,
) -> None:
    """Change each directory before it is read, because the change may open it.

    Memory use is one page of entries per level of the tree.
    """
    top = Item(path, "", await look(path))
    await change(top)
    waiting = [(top._replace(source=path.rstrip("/") or "/"), b"")]
    while waiting and top.file_type == FileType.DIRECTORY and not report.stopped_by:
        directory, after = waiting.pop()
        try:
            page = await fs.read_page(directory.source, after)
        except DeadlineExceeded, Unavailable:
            raise
        except NokvError as error:
            report.add(directory, "failed", error, directory.source)
            continue
        if page.more:
            waiting.append((directory, page.after))
        entries = (entry_of(directory.source, found) for found in page.entries)
        items = [Item(entry.path, "", entry.attr) for entry in entries if entry.attr]
        await report.each(items, change, attrgetter("source"), PARALLEL)
        waiting += [(one, b"") for one in reversed(items) if one.file_type == FileType.DIRECTORY]
