"""Decide which symbolic links a restore follows.

An accident such as `ln -sf` can put a link in the place of the lost name. Following it would set
back another file.
"""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Awaitable, Callable
from pathlib import PurePosixPath

from nokv.client.cluster.calls import is_time
from nokv.client.entries import is_same
from nokv.client.paths import child
from nokv.client.readonly import SnapshotView
from nokv.client.trees.walk import Reader, look_up
from nokv.errors import NotADirectory, TooManyLinks, VersionNotPinned, quoted
from nokv.types.limits import SYMLINK_HOPS_MAX
from nokv.types.values import Attr
from nokv.types.views import SnapshotReply

MayFollow = Callable[[str, bool], Awaitable[bool]]
"""Gets the path of a link, and whether it is the last name."""


async def path_in(fs: Reader, snapshot: SnapshotReply, path: str) -> str | None:
    """Return the name of a path in a snapshot, whose directory may have been renamed; or None."""
    top = snapshot.path_text.rstrip("/")
    if f"{path}/".startswith(f"{top}/"):
        return path
    for above in (path, *map(str, PurePosixPath(path).parents)):
        if _is_top(await look_up(fs, above), snapshot):
            return top + path.removeprefix(above)
    return None


def _is_top(attr: Attr | None, snapshot: SnapshotReply) -> bool:
    return attr is not None and (attr.view, attr.inode) == (snapshot.view, snapshot.inode)


async def is_link(fs: Reader, path: str) -> bool:
    """Return whether a path is a link. The caller's next step reports a closed one."""
    try:
        attr = await look_up(fs, path, follow=False)
    except PermissionError:
        return False
    return attr is not None and stat.S_ISLNK(attr.mode)


async def follow(
    fs: Reader, path: str, may_follow: MayFollow, translate: Callable[[str], str] = str
) -> tuple[str, bool]:
    """Resolve a path up to the first link that must not be followed, and return if there is one.

    `translate` returns the path in the namespace for the absolute target of a link.
    """
    done, rest, hops = "/", _names(path), 0
    while rest:
        name = rest.pop(0)
        here = posixpath.dirname(done) if name == ".." else child(done, name)
        if not await is_link(fs, here):
            done = here
            continue
        if not await may_follow(here, not rest):
            return "/".join([here, *rest]), True
        hops += 1
        if hops > SYMLINK_HOPS_MAX:
            raise TooManyLinks("{}: too many levels of symbolic links", path)
        target = await fs.readlink(here)
        if target.startswith("/"):
            done, target = "/", translate(target)
        rest = _names(target) + rest
    return done, False


def _names(path: str) -> list[str]:
    return [name for name in path.split("/") if name not in {"", "."}]


async def is_unchanged(fs: Reader, past: SnapshotView, path: str, is_last: bool) -> bool:  # noqa: FBT001 - a MayFollow
    """Return whether a link means what its name meant in the past.

    A link on the way also counts if its name had no meaning then.
    """
    source: str | None = path
    if not is_time(past.name):
        snapshot = await past.info()
        if snapshot.path_text.startswith(f"{path}/"):
            is_older = (await fs.lstat(path)).ctime_ns <= snapshot.created_wall_ns
            return is_older or _is_top(await look_up(fs, snapshot.path_text), snapshot)
        source = await _link_in(fs, snapshot, path)
    if source is None:  # it only leads to the snapshot's directory
        return True
    try:
        was = await look_up(past, source, follow=False)
    except PermissionError, VersionNotPinned:
        was = None
    if was is None:
        return not is_last
    if stat.S_ISLNK(was.mode):
        return await past.readlink(source) == await fs.readlink(path)
    behind = await look_up(fs, path)  # the directory may have moved, and left a link
    return not is_last and behind is not None and is_same(was, behind)


async def is_original(fs: Reader, past: SnapshotView, path: str, is_last: bool) -> bool:  # noqa: FBT001 - a MayFollow
    """Like `is_unchanged`, but a last link must also be older than the past.

    So a restore that has brought back a link does not continue with its target if it is repeated.
    """
    if not await is_unchanged(fs, past, path, is_last):
        return False
    source = path if is_time(past.name) else await _link_in(fs, await past.info(), path)
    if not is_last or source is None:
        return True
    return (await past.lstat(source)).inode == (await fs.lstat(path)).inode


async def _link_in(fs: Reader, snapshot: SnapshotReply, path: str) -> str | None:
    """Return what `path_in` does, without following the last name."""
    if path == snapshot.path_text:
        return path
    above, name = posixpath.split(path)
    source = await path_in(fs, snapshot, above)
    return None if source is None else child(source, name)


async def need_same_way(fs: Reader, past: SnapshotView, directory: str) -> None:
    """Raise NotADirectory if the path of a directory leads elsewhere, because a link is new."""

    async def check(link: str, _: bool) -> bool:  # noqa: FBT001 - a MayFollow
        if not await is_unchanged(fs, past, link, is_last=False):
            message = "{} is a symbolic link to {}, but was not at that time"
            hint = f"restore {quoted(link)} itself, or give the path behind it"
            raise NotADirectory(message, link, await fs.readlink(link), hint=hint)
        return True

    await follow(fs, directory, check)
