"""Create, remove, move and link names, with the rules of mkdir(1), rm(1), mv(1) and ln(1)."""

from __future__ import annotations

import posixpath
import stat
from contextlib import suppress
from typing import Literal

from nokv.client.entries import is_same
from nokv.client.fs import AsyncClient
from nokv.client.paths import basename, child, is_root
from nokv.client.shell import move_between_shards
from nokv.client.trees.namespace_target import is_target_directory, replace_name
from nokv.client.trees.overwrite_rules import refuse_same_names
from nokv.client.trees.walk import look_up
from nokv.errors import (
    AlreadyExists,
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotFound,
    quoted,
)
from nokv.types.values import Attr


async def make_parents(fs: AsyncClient, path: str) -> None:
    """Create the missing directories above a path."""
    if above := path.rstrip("/").rpartition("/")[0]:
        await fs.mkdir(above, parents=True, exist_ok=True)


async def make_directory(fs: AsyncClient, path: str, mode: int, *, parents: bool) -> bool:
    """Create a directory. With `parents`, accept an existing one and return False."""
    if parents and is_root(path):
        return False
    try:
        await fs.mkdir(path, mode, parents=parents)
    except AlreadyExists as error:
        is_dir = await fs.is_dir(path)
        if parents and is_dir:
            return False
        error.hint = (
            "to accept an existing directory: nokv mkdir -p" if is_dir else "choose another name"
        )
        raise
    except NotFound as error:
        error.hint = "to create missing directories too: nokv mkdir -p"
        raise
    return True


async def place_directory(
    fs: AsyncClient, path: str, mode: int, shard: int, *, parents: bool
) -> bool:
    """Do the same on a shard. An existing directory is accepted only if it is placed there."""
    if parents:
        await make_parents(fs, path)
    try:
        await fs.shards.mkdir(path, shard, mode)
    except AlreadyExists:
        there = next(one for one in await fs.shards.list() if one.number == shard)
        if not parents or path.rstrip("/") not in there.placed:
            raise
        return False
    return True


async def complete_mode(fs: AsyncClient, path: str, mode: int) -> None:
    """Give a new directory the bits of `mode` that the umask took. It stays set-gid."""
    if mode & ~(made := await fs.stat(path)).mode:
        await fs.chmod(path, mode | made.mode & stat.S_ISGID)


async def remove(
    fs: AsyncClient, path: str, *, recursive: bool, trash: bool, missing_ok: bool
) -> None:
    """Remove a name, or move it to the trash. Only the trash takes directories by default."""
    with suppress(NotFound):
        if path.endswith(("/", "/.")):
            await _named(fs, path)
    if trash:
        await fs.trash.put(path, missing_ok=missing_ok)
        return
    try:
        await fs.unlink(path, missing_ok=missing_ok)
    except IsADirectory as error:
        if not recursive:
            error.hint = "remove a directory with -r"
            raise
        await fs.remove_tree(path, missing_ok=missing_ok)


async def moves_into(fs: AsyncClient, sources: list[str], target: str) -> bool:
    """Return whether the target is a directory that gets the sources under their names."""
    refuse_same_names(sources)
    tree = target.endswith("/") and await fs.is_dir(sources[0])
    return await is_target_directory(fs, target, len(sources), tree=tree)


async def move(
    fs: AsyncClient, source: str, target: str, *, into: str, replace: bool, exchange: bool
) -> Literal["file", "directory", "copy", "cleaned"]:
    """Move a name, or clean up after a killed move. Return what was renamed, or what was done.

    `into`: the directory of `target`, if the caller named that instead.
    """
    try:
        moved = await _named(fs, source)
    except NotFound:
        if any(
            [
                await move_between_shards.clean_up_move(fs, source, one)
                for one in (target, into)
                if one
            ]
        ):
            return "cleaned"
        raise
    if (there := await look_up(fs, target, follow=False)) and is_same(moved, there):
        raise InvalidArgument(f"{source} and {target} are the same file")
    is_directory = stat.S_ISDIR(moved.mode)
    if exchange:
        await fs.rename(source, target, exchange=True)
    elif is_directory and replace and await fs.is_file(target):
        raise NotADirectory("{} is not a directory, so a directory cannot replace it", target)
    elif not await move_between_shards.move(fs, source, target, replace=replace, into=into):
        return "copy"
    return "directory" if is_directory else "file"


async def _named(fs: AsyncClient, path: str) -> Attr:
    """Return the attributes of what a name stands for.

    Raises:
        InvalidArgument: the path ends with `.`, which is no name.
        NotADirectory: the path ends with a slash, and the name is not that of a directory.
    """
    if f"{path}/".endswith("/./"):
        hint = f"name the directory itself: {quoted(posixpath.normpath(path))}"
        raise InvalidArgument(f"{path} names the contents of a directory", hint=hint)
    attr = await fs.lstat(path.rstrip("/") or "/")
    if path.endswith("/") and not stat.S_ISDIR(attr.mode):
        raise NotADirectory("{} is not a directory", path, hint="omit the last slash")
    return attr


async def link_path(fs: AsyncClient, target: str, path: str, *, symbolic: bool) -> str:
    """Return the path of a new link: `path`, or a name in it if it is a directory.

    A symbolic link to a directory is not followed: `ln -s v2 /latest` replaces `/latest` itself.
    """
    if path.endswith("/"):
        await is_target_directory(fs, path, 1)  # fails unless it is one
    elif not ((attr := await look_up(fs, path, follow=False)) and stat.S_ISDIR(attr.mode)):
        return path
    if symbolic and "/" not in posixpath.normpath(target):
        message = f"{path} is a directory, and a link to {target} in it would point to itself"
        raise AlreadyExists(message, hint="choose another name, or move the directory first")
    return child(path, basename(target))


async def link(fs: AsyncClient, target: str, path: str, *, symbolic: bool, replace: bool) -> None:
    """Create a hard or symbolic link. With `replace`, it replaces a file or link atomically."""
    try:
        await (fs.symlink(target, path) if symbolic else fs.link(target, path))
    except AlreadyExists as error:
        if not replace:
            error.hint = f"replace it: nokv ln -{'s' if symbolic else ''}f"
            raise
        await replace_name(fs, path, target, symbolic=symbolic)
