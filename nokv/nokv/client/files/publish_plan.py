"""The plan of a publish: its directories, links and files, and the operations to create them."""

from __future__ import annotations

import os
import stat
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

from nokv.client.paths import Components, decode_name, join, relative
from nokv.client.scratch import Spool
from nokv.errors import InvalidArgument, IsADirectory, NotFound
from nokv.objects.transfer.upload_sources import SourceLike, refuse_text
from nokv.types.commands import TIME_NOW, InnerOp, Mkdir, SetAttr, Symlink
from nokv.types.limits import BLOCK_BYTES, SUM_BYTES
from nokv.types.values import At

OP_BYTES: Final = 96
"""Upper estimate of an operation's size without its names and body map."""

PART_BYTES: Final = 56
"""Upper estimate of an object's size in a body map without its checksums."""

BATCH_LEVELS: Final = 8192
"""Limit of path components in a command that can be split, because the leader looks at each."""

OWNER_ALL: Final = 0o700
"""Added to a directory's mode while it is being filled. `finish_ops` sets the final mode."""


class PlannedFile(NamedTuple):
    """A file to publish."""

    path: Components
    """Relative to the published directory."""
    source: SourceLike
    size: int | None
    """Bytes; None if not known in advance."""
    mode: int
    mtime_ns: int = TIME_NOW
    before: os.stat_result | None = None
    """The local file's status when the plan was made."""


class PlannedDirectory(NamedTuple):
    """A directory below the published one."""

    path: Components
    mode: int
    mtime_ns: int | None = None


class PlannedLink(NamedTuple):
    """A symbolic link."""

    path: Components
    target: bytes
    mtime_ns: int | None = None


@dataclass(slots=True)
class Plan:
    """A tree to publish. Each directory comes before its entries."""

    root: PlannedDirectory
    files: list[PlannedFile] | Spool[PlannedFile] = field(default_factory=list)
    directories: Spool[PlannedDirectory] = field(
        default_factory=lambda: Spool(tuple, PlannedDirectory._make)
    )
    links: Spool[PlannedLink] = field(default_factory=lambda: Spool(tuple, PlannedLink._make))

    def paths(self) -> Iterator[Components]:
        """Yield the paths of all entries."""
        for kind in (self.directories, self.links, self.files):
            yield from (one.path for one in kind)

    def op_count(self) -> int:
        """Return the maximum number of operations for the whole plan, including its root."""
        return 2 + 2 * len(self.directories) + 3 * len(self.links) + 2 * len(self.files)

    def levels(self, depth: int) -> int:
        """Return the path components of all entries, below a directory that is `depth` deep."""
        return sum(depth + len(path) for path in self.paths())

    def estimate_bytes(self, base_bytes: int, inline_max: int) -> int:
        """Return the approximate size of all operations in bytes.

        Args:
            base_bytes: size of the published directory's path.
            inline_max: bodies up to this size are part of the operation.
        """
        total = 0
        for directory in [self.root, *self.directories]:
            total += 2 * (OP_BYTES + base_bytes + _path_bytes(directory.path))
        for link in self.links:
            total += 2 * (OP_BYTES + base_bytes + _path_bytes(link.path)) + len(link.target)
        for file in self.files:
            total += OP_BYTES + base_bytes + _path_bytes(file.path)
            total += body_bytes(file.size or 0, inline_max)
        return total


def body_bytes(size: int, inline_max: int) -> int:
    """Return the approximate size in bytes of a body's map."""
    if size <= inline_max:
        return size
    parts = -(-size // BLOCK_BYTES)
    return parts * PART_BYTES + 8 * -(-size // SUM_BYTES)


def _path_bytes(path: Components) -> int:
    return sum(len(name) + 5 for name in path)


def plan_files(files: Mapping[str, SourceLike], file_mode: int, directory_mode: int) -> Plan:
    """Return the plan for a mapping from relative paths to contents. Reads local files' status.

    Raises:
        InvalidArgument, NameTooLong: a path is invalid, a name is both a file and a directory, or a
            source is a `str`.
        NotFound, IsADirectory: a local path is missing or a directory.
    """
    plan = Plan(PlannedDirectory((), directory_mode))
    made: set[Components] = set()
    named: set[Components] = set()
    streams: set[int] = set()
    for name, source in files.items():
        path = relative(name)
        for depth in range(1, len(path)):
            if path[:depth] not in made:
                made.add(path[:depth])
                plan.directories.append(PlannedDirectory(path[:depth], directory_mode))
        if path in named:
            message = f"{name!r} appears twice"
            raise InvalidArgument(message)
        named.add(path)
        plan.files.append(_planned(path, source, file_mode))
        if isinstance(source, Iterator | AsyncIterator):
            if id(source) in streams:
                message = f"{name!r} has the stream of another file, which can be read only once"
                raise InvalidArgument(message, hint="pass its bytes, or open it twice")
            streams.add(id(source))
    both = named & made
    if both:
        message = f"{decode_name(join(min(both))[1:])!r} is both a file and a directory"
        raise InvalidArgument(message)
    return plan


def _planned(path: Components, source: SourceLike, file_mode: int) -> PlannedFile:
    if isinstance(source, bytes | bytearray | memoryview):
        return PlannedFile(path, source, memoryview(source).nbytes, file_mode)
    refuse_text(source)
    if not isinstance(source, os.PathLike):
        return PlannedFile(path, source, None, file_mode)
    try:
        found = Path(source).stat()
    except FileNotFoundError:
        message = f"local file {os.fspath(source)!r} does not exist"
        raise NotFound(message) from None
    if stat.S_ISDIR(found.st_mode):
        hint = "publish a directory with publish_tree"
        raise IsADirectory("{!r} is a local directory", os.fspath(source), hint=hint)
    return PlannedFile(path, source, found.st_size, found.st_mode & 0o777, TIME_NOW, found)


# ---------------------------------------------------------------- operations


def below(base: At, path: Components) -> At:
    """Return the address of `path` below `base`."""
    return At(base.view, base.inode, base.path + path)


def directory_op(base: At, directory: PlannedDirectory) -> Mkdir:
    """Return the command that creates a directory, with a mode that lets its owner fill it."""
    parent, name = below(base, directory.path[:-1]), directory.path[-1]
    return Mkdir(parent, name, directory.mode | OWNER_ALL)


def link_ops(base: At, link: PlannedLink) -> Iterator[InnerOp]:
    """Yield the commands that create a symbolic link with its modification time."""
    yield Symlink(below(base, link.path[:-1]), link.path[-1], link.target)
    if link.mtime_ns is not None:
        where = below(base, link.path)
        yield SetAttr(
            At(where.view, where.inode, where.path, follow=False),
            atime_ns=link.mtime_ns,
            mtime_ns=link.mtime_ns,
        )


def finish_op(base: At, directory: PlannedDirectory) -> SetAttr | None:
    """Return the command that sets a filled directory's mode and times; None if not needed."""
    late_mode = directory.mode & OWNER_ALL != OWNER_ALL
    if directory.mtime_ns is None and not late_mode:
        return None
    return SetAttr(
        below(base, directory.path),
        mode=directory.mode if late_mode else None,
        atime_ns=directory.mtime_ns,
        mtime_ns=directory.mtime_ns,
    )


def finish_ops(base: At, plan: Plan) -> Iterator[InnerOp]:
    """Yield `finish_op` of all directories, deepest first, while each can still be reached."""
    for directory in chain(reversed(plan.directories), [plan.root]):
        op = finish_op(base, directory)
        if op is not None:
            yield op
