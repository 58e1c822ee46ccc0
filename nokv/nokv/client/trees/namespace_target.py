"""The namespace as the target of a copy, a move or a link."""

# ruff: noqa: D102 - the methods of the protocols are described where they are defined
from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from typing import Protocol

from nokv.client.cluster.calls import change
from nokv.client.cluster.core import Core
from nokv.client.entries import file_type, is_same
from nokv.client.files.upload import FileInfo
from nokv.client.paths import at, encode_name, hidden_name, split
from nokv.client.trees.outcomes import Item, Report
from nokv.client.trees.overwrite_rules import Rules
from nokv.client.trees.walk import Reader, TreeCopy, look_up
from nokv.errors import (
    InvalidArgument,
    NotADirectory,
    NotFound,
    PermissionDenied,
    Remedy,
    TooManyLinks,
)
from nokv.objects.transfer.upload import Progress
from nokv.types.commands import Atomic, InnerOp, Link, Rename, Symlink, Unlink
from nokv.types.reads import DirPage
from nokv.types.values import At, Attr, FileType

PARALLEL = 8
"""Files copied in parallel."""


class Writer(Reader, Protocol):
    """The methods of `AsyncClient` that a copy needs."""

    @property
    def core(self) -> Core: ...
    async def mkdir(
        self, path: str, mode: int = ..., *, parents: bool = ..., exist_ok: bool = ...
    ) -> Attr: ...
    async def read_page(self, path: str, after: bytes, limit: int) -> DirPage: ...
    async def symlink(self, target: str, path: str) -> Attr: ...
    async def copy(
        self, source: str, target: str, *, at: str | None, replace: bool, follow: bool
    ) -> FileInfo: ...
    async def put_file(
        self, local: str, path: str, *, if_absent: bool, keep_times: bool, progress: Progress | None
    ) -> FileInfo: ...
    async def put_files(
        self, files: Sequence[tuple[str, str]], *, if_absent: bool, keep_times: bool
    ) -> list[FileInfo]: ...


class IntoNamespace(TreeCopy):
    """Creates the directories and links of `put_tree` and `copy_tree`."""

    def __init__(self, source: Reader, fs: Writer, rules: Rules, report: Report) -> None:
        super().__init__(source, fs, rules, report)
        self.fs = fs

    async def plan_at(self, sources: Sequence[str], target: str, *, tree: bool) -> None:
        """Walk the sources to a new path, or into a directory. `tree`: the first is a directory."""
        into = await is_target_directory(self.fs, target, len(sources), tree=tree)
        await self.plan(sources, re.sub(r"(/\.?)+$", "/", target) if into else target, into=into)

    async def make_directory(self, item: Item) -> None:
        """Let the owner fill the directory, whatever the mode of its source is."""
        await self.fs.mkdir(item.target, item.attr.mode & 0o7777 | 0o700)

    async def make_link(self, item: Item, text: str, *, replace: bool) -> None:
        """Create a link, unless it would replace the file that it leads to."""
        if replace:
            await replace_name(self.fs, item.target, text, symbolic=True)
        else:
            await self.fs.symlink(text, item.target)


async def is_target_directory(fs: Reader, target: str, sources: int, *, tree: bool = False) -> bool:
    """Return whether `target` is an existing directory, so that the sources go into it.

    `tree`: the only source is a directory, so a new target may end with a slash.

    Raises:
        NotADirectory: the target is not a directory, but several sources or a slash require one.
    """
    attr = await look_up(fs, target)
    into = attr is not None and file_type(attr) == FileType.DIRECTORY
    if not into and (sources > 1 or (target.endswith("/") and not tree)):
        raise NotADirectory("{} is not a directory", target, hint=Remedy.CREATE_DIRECTORY)
    return into


async def replace_name(fs: Writer, path: str, target: str, *, symbolic: bool) -> None:
    """Replace a file or link with a link to `target`, in one change, as which quotas count it."""
    if symbolic and target:
        absolute = posixpath.join(posixpath.dirname(path), target)
        await refuse_own_target(fs, posixpath.normpath(absolute), path)
    above, name = split(path)
    parent, aside = At(path=above), hidden_name()
    ops: tuple[InnerOp, ...] = (Symlink(parent, aside, encode_name(target)),)
    if not symbolic:  # a rename between two names of the same file would do nothing
        ops = (Link(at(target, follow=False), parent, aside), Unlink(parent, name))
    op = Atomic((*ops, Rename(parent, aside, parent, name)))
    await change(fs.core, fs.core.options, op)


async def refuse_own_target(fs: Reader, target: str, path: str) -> None:
    """Raise InvalidArgument if a link to `target` would replace the file that it leads to."""
    try:
        found, there = await fs.stat(target), await fs.lstat(path)
    except NotFound, NotADirectory, PermissionDenied, TooManyLinks:
        return
    if is_same(found, there):
        message = f"the link would replace {path}, which is the file that it leads to"
        raise InvalidArgument(message, hint="choose another name for the link")
