"""The directory of the namespace that a mount shows as its root."""

from __future__ import annotations

from typing import Final, NamedTuple

from nokv.client import AsyncClient
from nokv.client.inner import AnyPath, Components, Options, components, join, shown_path
from nokv.errors import NotADirectory
from nokv.types.formats import SAME_DIRECTORY_FORMAT
from nokv.types.reads import AttrReply, GetAttr
from nokv.types.values import At, Attr, FileType
from nokv.types.views import SnapshotReply
from nokv_fuse.cluster import ELSEWHERE, Requests
from nokv_fuse.values import HIDDEN


class Top(NamedTuple):
    """The root of a mount.

    Requests address it by number, so it stays the same when it is renamed. If it is replaced, as
    `publish --replace` and a rollback do, the mount continues with what is at the path then.
    """

    path: Components = ()
    """Where a replaced root is found again; empty: it cannot be replaced."""
    at: At = At()
    snapshot: SnapshotReply | None = None
    """Show this state instead of the current one."""


class Cover(NamedTuple):
    """A directory below the root of the mount that is shown instead of another one.

    It also covers the other one after a rename, and what replaces that at its path. So a program
    that works in the copy never changes the original by a path.
    """

    path: Components
    """The place, from the root of the mount."""
    original: At
    copy: Components
    """Where the copy is in the namespace."""


VOLUME: Final = Top()
"""The whole namespace."""


def options_of(snapshot: SnapshotReply | None, wait_s: float) -> Options:
    """Return the options with which requests read a snapshot; None: the current state."""
    if snapshot is None:
        return Options(wait_s)
    return Options(wait_s, at_version=snapshot.version, snapshot=snapshot.name)


async def find_top(requests: Requests, path: Components) -> Top:
    """Return the directory at a path.

    Raises:
        NotFound, NotADirectory: the path does not lead to a directory.
    """
    attr = (await requests.attributes(At(path=path))).attr
    _check_directory(attr, join(path))
    path = tuple(name for name in path if name != b".")
    return Top(path, At(attr.view, attr.inode))


async def has_replaced(requests: Requests, found: AttrReply | None) -> bool:
    """Return whether a publish, an accept or a rollback has put a directory where it is.

    Older nodes and state format 1 cannot tell, so there every directory may have.
    """
    if found is None or found.attr.mode >> 12 != FileType.DIRECTORY:
        return False
    try:  # it may be on another shard
        own = await requests.read(GetAttr(At(found.attr.view, found.attr.inode)), AttrReply)
    except ELSEWHERE:
        return True
    return not own.is_original or requests.core.router.format < SAME_DIRECTORY_FORMAT


async def was_replaced(requests: Requests, top: Top) -> bool:
    """Return whether a root that has lost its name was probably replaced, and not removed.

    A private copy counts as replaced, because an accept removes it.
    """
    for length in range(len(top.path), 0, -1):
        if await has_replaced(requests, await requests.find(At(path=top.path[:length]))):
            return True
    return top.path[:1] == (HIDDEN,)


async def find_in_snapshot(fs: AsyncClient, name: str, path: AnyPath) -> Top:
    """Return a directory as a snapshot shows it; for `/` the directory of the snapshot.

    Raises:
        SnapshotGone: there is no such snapshot.
        NotFound, NotADirectory: there is no such directory in it.
    """
    snapshot = await fs.at(name).info()
    if not components(path):
        return Top((), At(snapshot.view, snapshot.inode), snapshot)
    attr = await fs.at(name).stat(path)
    _check_directory(attr, path)
    return Top((), At(attr.view, attr.inode), snapshot)


def _check_directory(attr: Attr, path: AnyPath) -> None:
    if attr.mode >> 12 != FileType.DIRECTORY:
        raise NotADirectory("{} is not a directory", shown_path(path))
