"""Read-only handles: of a snapshot, and of the live tree at a pinned version."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final, Self

from msgspec.structs import replace

from nokv.client.arguments import checked
from nokv.client.cluster.calls import find_snapshot, is_time, snapshot_address
from nokv.client.cluster.confine import inside
from nokv.client.cluster.core import Core
from nokv.client.cluster.options import Options
from nokv.client.entries import Entry
from nokv.client.paths import (
    AnyPath,
    Components,
    at,
    components,
    decode_name,
    join,
    shown_path,
    without_dots,
)
from nokv.client.reads import ReadHandle
from nokv.errors import InvalidArgument, NokvError, NotFound, ReadOnly, SnapshotGone
from nokv.types.reads import PRESENT
from nokv.types.values import At, FileType
from nokv.types.views import SnapshotReply

SNAPSHOTS: Final = "/.nokv/snapshots"
_IN_SNAPSHOT: Final = re.compile(r"/+\.nokv/+snapshots/+([^/]+)")

CHANGES: Final = (
    "append",
    "bulk_create",
    "chmod",
    "chown",
    "clone",
    "copy",
    "copy_range",
    "copy_tree",
    "create",
    "link",
    "lock",
    "merge",
    "mkdir",
    "mknod",
    "move",
    "patch",
    "publish",
    "publish_tree",
    "put",
    "put_file",
    "put_files",
    "put_tree",
    "remove",
    "remove_tree",
    "removexattr",
    "rename",
    "replace",
    "restore",
    "revert",
    "rmdir",
    "rollback",
    "set_fields",
    "set_flags",
    "set_quota",
    "setxattr",
    "symlink",
    "truncate",
    "undo_merge",
    "unlink",
    "utime",
    "write_bytes",
    "write_text",
)
"""The methods that a read-only handle refuses: those that change the namespace, and `lock`."""


def refused(name: str) -> ReadOnly:
    """Return the error for a method that a read-only handle refuses."""
    return ReadOnly(f"{name}: this handle is read-only")


class ReadOnlyHandle(ReadHandle):
    """A handle with the reading methods of a client. All other methods raise ReadOnly."""


def _refuse(name: str) -> None:
    async def refuse(self: ReadOnlyHandle, *args: object, **kwargs: object) -> None:
        del self, args, kwargs
        raise refused(name)

    def refuse_at_once(self: ReadOnlyHandle, *args: object, **kwargs: object) -> None:
        del self, args, kwargs
        raise refused(name)

    is_awaited = name not in {"lock", "watch"}
    method = refuse if is_awaited else refuse_at_once
    method.__name__, method.__doc__ = name, "Raise ReadOnly."
    setattr(ReadOnlyHandle, name, method)


# Set at run time instead of defined in the class, so that type checkers report these calls.
for _name in (*CHANGES, "watch"):
    _refuse(_name)


class PinnedView(ReadOnlyHandle):
    """A read-only handle of the live tree at one version, valid inside its `pinned` block."""

    def __init__(
        self, core: Core, options: Options, placed: tuple[Components, At] | None = None
    ) -> None:
        """`placed`: the path of a placed directory and its address; None for the rest."""
        super().__init__(core, options)
        self._placed = placed

    def _with(self, options: Options) -> Self:
        return type(self)(self._core, options, self._placed)

    async def _at(self, path: AnyPath, *, follow: bool = True) -> At:
        if self._placed is None:
            return at(path, follow=follow)
        (top, base), parts = self._placed, inside(components(path), self._core.root)
        if parts[: len(top)] != top:
            message = f"{shown_path(path)} is not in {shown_path(join(top))}, which is pinned"
            raise NotFound(message, hint="pin it too: fs.pinned(path)")
        there = replace(base, path=base.path + parts[len(top) :], follow=follow)
        if root := self._core.root:
            there = replace(there, top=len(base.path) + max(0, len(root) - len(top)))
        return there

    @property
    def version(self) -> int:
        """The version that the handle reads."""
        return self._options.at_version


class SnapshotView(ReadOnlyHandle):
    """A read-only handle of a snapshot. Paths are those at the time of the snapshot.

    It has all reading methods of a client. Paths outside the snapshot's directory raise NotFound.
    `statfs` and events describe the present volume.

    Raises:
        SnapshotGone: the snapshot no longer exists.
    """

    def __init__(self, core: Core, options: Options) -> None:
        super().__init__(core, options)
        self._found: SnapshotReply | None = None
        self._base: Components = ()

    @property
    def name(self) -> str:
        """The snapshot's name."""
        return self._options.snapshot

    async def info(self) -> SnapshotReply:
        """Return the snapshot's name, path, time and lease.

        Raises:
            SnapshotGone: the snapshot does not exist.
            InvalidArgument: the handle shows a time of the history.
        """
        if self._found is None:
            options = self._options
            try:
                found = await find_snapshot(self._core, options, options.snapshot)
            except NotFound:
                message = f"snapshot {options.snapshot!r} does not exist"
                raise SnapshotGone(message) from None
            if options.at_version not in (PRESENT, found.version):
                message = f"snapshot {options.snapshot!r} was deleted and created again"
                raise SnapshotGone(message)
            return self._take(found)
        return self._found

    async def top(self) -> str:
        """Return the topmost directory that the handle shows. Raises as `info`."""
        if is_time(self.name):
            return decode_name(join(self._core.root))
        return (await self.info()).path_text

    @checked
    async def taken_ns(self, path: AnyPath) -> int:
        """Return the time of the state that the handle shows at a path, in ns since 1970."""
        return await self._taken_ns(components(path))

    async def _taken_ns(self, parts: Components) -> int:
        del parts
        return (await self.info()).created_wall_ns

    def held(self) -> AbstractAsyncContextManager[None]:
        """Keep a time of the history from expiring during a block. A snapshot has its lease."""
        return nullcontext()

    def _take(self, found: SnapshotReply) -> SnapshotReply:
        self._base = without_dots(components(found.path))
        self._options = self._options._replace(at_version=found.version, snapshot=found.name)
        self._found = found
        return found

    async def _children(
        self, base: str, skip: Callable[[NokvError, str], None]
    ) -> AsyncIterator[Entry]:
        """Let patterns pass the directories above that of the snapshot, which cannot be listed."""
        await self.info()
        parts = components(base or "/")
        if len(parts) < len(self._base) and parts == self._base[: len(parts)]:
            name = decode_name(self._base[len(parts)])
            yield Entry(name, f"{base}/{name}", FileType.DIRECTORY, 0, None)
            return
        async for entry in super()._children(base, skip):
            yield entry

    async def _at(self, path: AnyPath, *, follow: bool = True) -> At:
        found = self._found or await self.info()
        parts, base = components(path), self._base
        if parts[: len(base)] != base:
            wants_directory = parts[-1:] == (b".",)
            parts = without_dots(parts) + ((b".",) if wants_directory else ())
            if parts[: len(base)] != base:
                hint = f"the snapshot is of {shown_path(found.path)}"
                raise NotFound("{} is not in snapshot {!r}", shown_path(path), self.name, hint=hint)
        return snapshot_address(self._core, found, parts[len(base) :], follow=follow)


class MountedSnapshot(SnapshotView):
    """A handle that shows a snapshot's directory at `/.nokv/snapshots/NAME`, as a mount does."""

    def _take(self, found: SnapshotReply) -> SnapshotReply:
        super()._take(found)
        self._base = components(f"{SNAPSHOTS}/{found.name}")
        return found

    async def top(self) -> str:
        """Return the path of the snapshot's directory."""
        return f"{SNAPSHOTS}/{self.name}"


def snapshot_in(path: str) -> str | None:
    """Return the name in a path `/.nokv/snapshots/NAME/...`; None for any other path."""
    found = _IN_SNAPSHOT.match(path)
    return found[1] if found else None


async def find_past(core: Core, path: str, at: str | None) -> tuple[str, str | None]:
    """Turn a path that may name a snapshot into the usual pair of a path and a snapshot."""
    if (name := choose_snapshot(path, at)) and (found := _IN_SNAPSHOT.match(path)):
        top = await SnapshotView(core, core.options._replace(snapshot=name)).top()
        path = top.rstrip("/") + path[found.end() :] or "/"
    return path, name


def choose_snapshot(path: str, at: str | None) -> str | None:
    """Return the snapshot that a path or an option names. Raises InvalidArgument if they differ."""
    name = snapshot_in(path)
    if name and at and name != at:
        raise InvalidArgument("{} is not in snapshot {!r}", path, at, hint="name only one snapshot")
    return name or at


def view_of(core: Core, options: Options, snapshot: SnapshotReply) -> SnapshotView:
    """Return a handle of a snapshot that was looked up before."""
    view = SnapshotView(core, options)
    view._take(snapshot)  # noqa: SLF001
    return view
