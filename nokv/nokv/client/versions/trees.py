"""Read one side of a comparison: the present, a snapshot, or the base of a merge."""

from __future__ import annotations

import os
import struct
from collections.abc import AsyncIterator, Container
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from nokv.client.cluster.calls import snapshot_address
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.files.read import read_at
from nokv.client.paths import at as address
from nokv.client.paths import decode_name, encode_name
from nokv.client.reads import Part, ReadHandle
from nokv.client.versions.history_view import past_of
from nokv.client.versions.snapshots import Snapshots
from nokv.errors import (
    CrossesShard,
    GenerationMismatch,
    NameTooLong,
    NoAttribute,
    NotADirectory,
    NotFound,
    ObjectStoreError,
    OutsideRoot,
    Stale,
    TooManyLinks,
)
from nokv.paging import Pages
from nokv.types.diffs import Seen
from nokv.types.reads import (
    PRESENT,
    AttrReply,
    BytesReply,
    DirPage,
    GetAttr,
    GetXattr,
    ListXattr,
    NamesReply,
    ReadDir,
    ReadLink,
)
from nokv.types.shards import shard_of
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, At, Attr, FileType, InodeFlag

COMPARED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Larger files are not compared by lines."""

UNREADABLE: Final = (
    *(ValueError, PermissionError, OutsideRoot, CrossesShard, NameTooLong),
    *(GenerationMismatch, NotFound, Stale, ObjectStoreError),
)
"""The errors of a file that is out of reach, damaged or changing."""

_ACLS: Final = {ACCESS_LIST: "ACL", DEFAULT_LIST: "Default ACL"}
_TAGS: Final = {1: "user:", 2: "user:{}", 4: "group:", 8: "group:{}", 16: "mask:", 32: "other:"}


class Tree(Part):
    """A state of a directory. It reads files by inode, so renames do not matter."""

    def __init__(self, fs: ReadHandle, path: str, top: At, version: int = PRESENT) -> None:
        core, options = parts_of(fs)
        super().__init__(core, options._replace(at_version=version))
        self.path, self._top, self._version = path, top, version

    @classmethod
    async def of(cls, fs: ReadHandle, side: str) -> Tree:
        """Return a directory by its absolute path, or a snapshot by its name."""
        if side.startswith("/"):
            return cls(fs, side, address(side))
        core, options = parts_of(fs)
        found = await Snapshots(core, options).get(side)
        return cls(fs, found.path_text, snapshot_address(core, found, ()), found.version)

    @classmethod
    async def of_time(cls, fs: ReadHandle, at: str, path: str) -> Tree:
        """Return a directory at a time of its history."""
        return cls(fs, path, *await past_of(*parts_of(fs), at).locate(path))

    async def find(self, where: str | int) -> Seen | None:
        """Return the entry at a relative path or, in a pinned state, with an inode number."""
        if isinstance(where, int):
            at = At(self._top.view, where, follow=False)
        else:
            names = [encode_name(one) for one in where.split("/") if one not in {"", "."}]
            at = replace(self._top, path=(*self._top.path, *names), follow=not names)
        with suppress(NotFound, NotADirectory, Stale, TooManyLinks):
            return _seen((await self._ask(GetAttr(at, self._version), AttrReply)).attr)
        return None

    async def repository(self, root: Tree) -> str | None:
        """Return the nearest directory with `.git` at or above this one, without a final slash."""
        with suppress(*UNREADABLE):
            if await self.find(".git"):
                return self.path.rstrip("/")
            for one in reversed(["", *ancestors(self.path)]):
                if await root.find(f"{one}/.git"):
                    return one
        return None

    async def walk(
        self, path: str, top: Seen, skipped: Container[str] = ()
    ) -> AsyncIterator[tuple[str, Seen]]:
        """Yield everything below a directory, except the subtrees in `skipped`."""

        async def read(directory: Seen, after: bytes) -> DirPage:
            request = ReadDir(_at(directory), after, plus=True, at_version=self._version)
            return await self._ask(request, DirPage)

        waiting = [(path, top)]
        while waiting:
            above, directory = waiting.pop()
            async for page in Pages(partial(read, directory), b""):
                for entry in page.entries:
                    assert entry.attr is not None, "a listing with attributes has them"
                    found = f"{above}/{decode_name(entry.name)}", _seen(entry.attr)
                    if found[0] not in skipped:
                        yield found
                        if is_directory(found[1]):
                            waiting.append(found)

    async def read(self, seen: Seen, bytes_max: int = COMPARED_BYTES_MAX) -> bytes | None:
        """Return the contents of a file or link; None if too large. Raises GenerationMismatch."""
        if seen.file_type == FileType.SYMLINK:
            return (await self._ask(ReadLink(_at(seen), self._version), BytesReply)).data
        if seen.file_type != FileType.REGULAR or not seen.size:
            return b""
        if seen.size > bytes_max:
            return None
        core = await self._core.shards.core(shard_of(seen.view, seen.inode))
        attr, data = await read_at(core, self._options, _at(seen), 0, seen.size)
        if attr.generation != seen.generation:
            raise GenerationMismatch("the file has changed since the comparison")
        return data

    async def attributes(self, seen: Seen) -> dict[str, str]:
        """Return the attributes that `Seen` lacks, as labels and texts. A plain file has none."""
        at, found = _at(seen), {}
        attr = (await self._ask(GetAttr(at, self._version), AttrReply)).attr
        if attr.flags:
            found["Flags"] = str(InodeFlag(attr.flags).name).lower()
        if seen.file_type in {FileType.BLOCK, FileType.CHARACTER}:
            found["Device"] = f"{os.major(attr.rdev)}:{os.minor(attr.rdev)}"
        if attr.nlink > 1 and not is_directory(seen):
            found["Hard links"] = f"{attr.nlink} names share inode {attr.inode}"
        for name in (await self._ask(ListXattr(at, self._version), NamesReply)).names:
            label = _ACLS.get(name) or f"Extended attribute {decode_name(name)}"
            try:
                data = (await self._ask(GetXattr(at, name, self._version), BytesReply)).data
                found[label] = _acl_text(data) if name in _ACLS else f'"{decode_name(data)}"'
            except PermissionError, NoAttribute:
                found[label] = "unreadable"
        return found


async def is_in_repository(fs: ReadHandle, path: str) -> bool:
    """Return whether a directory belongs to a working tree of git."""
    return await (await Tree.of(fs, path)).repository(await Tree.of(fs, "/")) is not None


def is_directory(seen: Seen | None) -> bool:
    """Return whether a side of a change is a directory."""
    return seen is not None and seen.file_type == FileType.DIRECTORY


def ancestors(path: str) -> list[str]:
    """Return the directories above a path, the outermost first, without the top."""
    return [path[:at] for at, character in enumerate(path) if character == "/" and at]


def parts_of(fs: ReadHandle) -> tuple[Core, Options]:
    """Return what a handle reads with."""
    return fs._core, fs._options  # noqa: SLF001


def _at(seen: Seen) -> At:
    return At(seen.view, seen.inode, follow=False)


def _seen(one: Attr) -> Seen:
    kind, mode = divmod(one.mode, 0o10000)
    counts = one.size, one.generation, one.children
    return Seen(one.view, one.inode, kind, *counts, mode, one.uid, one.gid)


def _acl_text(data: bytes) -> str:
    """Return an ACL as getfacl(1) writes it."""
    return ", ".join(
        f"{_TAGS[tag].format(who)}:{'-r'[bits >> 2]}{'-w'[bits >> 1 & 1]}{'-x'[bits & 1]}"
        for tag, bits, who in struct.iter_unpack("<HHI", data[4:])
    )
