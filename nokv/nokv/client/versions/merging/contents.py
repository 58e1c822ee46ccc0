"""Compare and merge the contents of files. The methods raise Missing."""

from __future__ import annotations

import asyncio
import stat
import tempfile
from collections.abc import Awaitable
from pathlib import Path
from typing import Final

from nokv.client.files.damage import KnownDamage
from nokv.client.files.read import read_at
from nokv.client.files.same_bytes import StoredFile, have_same_chunks, same_by_attributes
from nokv.client.versions.merging.loading import Loader
from nokv.client.versions.merging.states import Item
from nokv.errors import (
    ImportedObjectChanged,
    NotSupported,
    ObjectCorrupt,
    ObjectMissing,
    ObjectUnreadable,
    PermissionDenied,
    ResultTooLarge,
)
from nokv.types.formats import SAFE_MERGE_FORMAT
from nokv.types.merges import CompareFiles, FilesCompared
from nokv.types.reads import BytesReply, GetXattr

TEXT_BYTES_MAX: Final = 16 * 1024 * 1024
"""Larger files are not merged by lines."""

TEXTS_BYTES_MAX: Final = 1024 * 1024 * 1024
"""All files that one merge makes by lines. They are kept in memory."""


class Contents:
    """The contents of the files of one merge."""

    def __init__(self, loader: Loader) -> None:
        self._loader = loader
        self._text_bytes = 0
        self._damage = KnownDamage(loader.core)

    def repairs(self, source: Item, target: Item) -> bool:
        """Whether the source has written the contents of a damaged file of the target again."""
        a, b = source.node, target.node
        if not a.sha256 or a.sha256 != b.sha256 or a.generation == b.generation:
            return False
        key = "repairs", source.at, target.at, target.version
        return self._loader.fact(key, lambda: self._is_only_damaged(target, source))

    async def _is_only_damaged(self, one: Item, other: Item) -> bool:
        def is_damaged(item: Item) -> Awaitable[bool]:
            return self._damage.affects(self._loader.options(item.version), item.at, item.node.size)

        return await is_damaged(one) and not await is_damaged(other)

    def are_equal(self, one: Item, other: Item) -> bool:
        """Whether two inodes have the same type and contents. All directories count as equal."""
        a, b = one.node, other.node
        if stat.S_IFMT(a.mode) != stat.S_IFMT(b.mode):
            return False
        if not stat.S_ISREG(a.mode):
            return (a.target, a.rdev) == (b.target, b.rdev)
        if (known := same_by_attributes(a, b)) is not None:
            return known
        if a.imported and b.imported:  # an older object may be gone, so its bytes are not read
            return a.imported == b.imported
        key = frozenset({(a.inode, a.generation), (b.inode, b.generation)})
        return self._loader.fact(key, lambda: self._have_same_bytes(one, other))

    async def _have_same_bytes(self, one: Item, other: Item) -> bool:
        left, right = (
            StoredFile(self._loader.core, self._loader.options(item.version), item.at)
            for item in (one, other)
        )
        try:
            return await have_same_chunks(left, right, one.node.size)
        except PermissionDenied:
            return await self._have_same_maps(one, other)
        except ImportedObjectChanged, ObjectUnreadable:  # at worst, a conflict
            return False
        except ObjectCorrupt, ObjectMissing:
            older, newer = sorted((one, other), key=lambda item: item.node.generation)
            if await self._is_only_damaged(older, newer):
                return False
            raise

    async def _have_same_maps(self, one: Item, other: Item) -> bool:
        """Let a node compare files that the caller may not read. An update may have copied one."""
        if not await self._loader.core.speaks(SAFE_MERGE_FORMAT):
            return False
        first = 0
        while True:
            read = CompareFiles(one.at, one.version, other.at, other.version, first)
            try:
                page = await self._loader.ask(read, one.version, FilesCompared)
            except PermissionDenied:
                return False
            if not (first := page.next_chunk):
                return page.is_same

    async def _read(self, item: Item, offset: int, length: int) -> bytes:
        options = self._loader.options(item.version)
        return (await read_at(self._loader.core, options, item.at, offset, length))[1]

    def beginning(self, item: Item, length: int) -> bytes:
        """Return the first bytes of a file; nothing if they cannot be read."""

        async def read() -> bytes:
            try:
                return await self._read(item, 0, length)
            except PermissionDenied, ImportedObjectChanged, ObjectUnreadable:
                return b""

        return self._loader.fact((item.at, item.version, length), read)

    def xattr(self, item: Item, name: bytes) -> bytes:
        """Return the value of an extended attribute."""
        read = GetXattr(item.at, name, item.version)
        return self._loader.fact(
            read, lambda: self._loader.ask(read, item.version, BytesReply)
        ).data

    def readable_xattr(self, item: Item, name: bytes) -> bytes:
        """Return the same, or nothing if the caller may not read the inode."""
        request = GetXattr(item.at, name, item.version)

        async def read() -> bytes:
            try:
                return (await self._loader.ask(request, item.version, BytesReply)).data
            except PermissionDenied:
                return b""

        return self._loader.fact((request, "readable"), read)

    def merged_lines(self, base: Item, source: Item, target: Item) -> bytes | None:
        """Return a text with the changes of both sides; None if they overlap or it is no text."""
        items = target, base, source
        if not all(
            stat.S_ISREG(one.node.mode) and one.node.size <= TEXT_BYTES_MAX for one in items
        ):
            return None
        return self._loader.fact((target.key, base.key, source.key), lambda: self._merge(items))

    async def _merge(self, items: tuple[Item, ...]) -> bytes | None:
        texts = [await self._read(one, 0, TEXT_BYTES_MAX) for one in items]
        if any(b"\0" in text for text in texts):
            return None
        merged = await _merge_file(texts)
        self._text_bytes += len(merged or b"")
        if self._text_bytes > TEXTS_BYTES_MAX:
            message = f"the files to merge by lines have over {TEXTS_BYTES_MAX} bytes"
            raise ResultTooLarge(message, hint="leave some out with --ignore")
        return merged


async def _merge_file(texts: list[bytes]) -> bytes | None:
    """Return what `git merge-file` makes of target, base and source; None for a conflict."""
    names = "target", "base", "source"
    with tempfile.TemporaryDirectory(prefix="nokv-merge-") as directory:
        for name, text in zip(names, texts, strict=True):
            Path(directory, name).write_bytes(text)  # noqa: ASYNC240 - small, and no sync
        try:
            git = await asyncio.create_subprocess_exec(
                *("git", "merge-file", "--stdout", *names),
                cwd=directory,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )
        except FileNotFoundError:
            message = "merging text by lines needs the program git"
            raise NotSupported(message, hint="install git") from None
        merged, errors = await git.communicate()
    if git.returncode not in range(128):  # up to 127, it counts conflicts
        message = f"git merge-file failed: {errors.decode(errors='replace').strip()}"
        raise NotSupported(message)
    return None if git.returncode else merged
