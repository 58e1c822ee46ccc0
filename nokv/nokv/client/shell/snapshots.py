"""Restore parts of snapshots, which a rollback refuses, and keep states in snapshots."""

from __future__ import annotations

import os
import posixpath
import stat
from pathlib import PurePosixPath

from nokv.client.fs import AsyncClient
from nokv.client.paths import at, child, decode_name, plain_path, split
from nokv.client.shell.names import make_parents
from nokv.client.trees.outcomes import OnOutcome
from nokv.client.trees.walk import look_up
from nokv.client.versions.snapshots import LEASE_S
from nokv.client.versions.stored_imports import StoredImports
from nokv.errors import NotFound
from nokv.types.formats import TRASH_FORMAT
from nokv.types.views import SnapshotReply


async def path_in(fs: AsyncClient, snapshot: SnapshotReply, path: str) -> str | None:
    """Return the name of a path in a snapshot, whose directory may have been renamed; or None."""
    top = snapshot.path_text.rstrip("/")
    if f"{path}/".startswith(f"{top}/"):
        return path
    for above in map(str, PurePosixPath(path).parents):
        attr = await look_up(fs, above)
        if attr is not None and (attr.view, attr.inode) == (snapshot.view, snapshot.inode):
            return top + path.removeprefix(above)
    return None


async def restore_part(fs: AsyncClient, path: str, snapshot: str, on_outcome: OnOutcome) -> None:
    """Copy a path back from a snapshot, file by file, and report the outcome of each.

    Its present contents go to the trash first. A directory keeps its quota and its snapshots.

    Raises:
        NotFound: the snapshot does not have the path; nothing was changed.
    """
    past, path = fs.at(snapshot), decode_name(plain_path(path))
    split(path)  # refuses the root
    was = await path_in(fs, shown := await past.info(), path)
    if was is None:
        raise NotFound(
            f"{snapshot} does not have {path}", hint=f"it has the directory {shown.path_text}"
        )
    old, now = await past.lstat(was), await look_up(fs, path, follow=False)
    is_refilled = now is not None and stat.S_ISDIR(now.mode) and stat.S_ISDIR(old.mode)
    changed = path if is_refilled else posixpath.dirname(path)
    while (attr := await look_up(fs, changed)) is None:
        changed = posixpath.dirname(changed)
    is_protected = attr.uid == fs.core.caller.uid != 0 and not attr.mode & stat.S_IWUSR
    if is_protected:
        await fs.chmod(changed, stat.S_IMODE(attr.mode) | stat.S_IWUSR)
    try:
        async with StoredImports(fs.core, fs.core.options, at(changed), changed).kept():
            await make_parents(fs, path)
            for one in (
                [child(path, name) for name in await fs.listdir(path)] if is_refilled else [path]
            ):
                await fs.trash.put(one, missing_ok=True)
            if now is None and was == shown.path_text:
                await fs.clone(was, path, at=snapshot)
                return
            source = child(was, ".") if is_refilled else was
            await fs.copy_tree(
                source,
                path,
                at=snapshot,
                preserve=True,
                keep_links=True,
                force=True,
                on_outcome=on_outcome,
            )
    finally:
        if is_protected and not is_refilled:  # otherwise it has the mode in the snapshot now
            await fs.chmod(changed, stat.S_IMODE(attr.mode))


async def extend(fs: AsyncClient, name: str) -> None:
    """Renew a snapshot for the default time, unless that would shorten its lease or end a hold."""
    left_s = (await fs.snapshots.get(name)).left_s
    if left_s is not None and left_s <= LEASE_S:
        await fs.snapshots.renew(name)


async def keep_replaced(fs: AsyncClient, path: str, entries: int) -> tuple[bool, str]:
    """Return whether a publish can move the entries of a directory to the trash.

    If the cluster is too old for that, keep them in a snapshot, and return its name too.
    """
    if (trash := await fs.core.speaks(TRASH_FORMAT)) or not entries:
        return trash, ""
    name = f"replaced-{os.urandom(4).hex()}"
    await fs.snapshots.create(path, name)
    return False, name
