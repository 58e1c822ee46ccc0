"""Turns the path arguments of a command into paths of the namespace.

Each argument declares its role as its `type`: READ, CHANGE or CREATE. `locate` resolves relative
paths in a mount, before the command connects, because the mount names the cluster. `expand` then
resolves patterns. A command gets absolute paths, in which a last slash still requires a directory.
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

from nokv.cli import mount_paths, output
from nokv.cli.arguments import filled
from nokv.cli.mount_paths import Place
from nokv.errors import NokvError, NotFound, ReadOnly, UsageError, quoted

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.reads import OnError, ReadHandle
    from nokv.client.versions.links import MayFollow


@dataclass(frozen=True)
class Role:
    """Argument type: a path in the namespace, and what the command does with it."""

    changes: bool
    """A read-only mount refuses the path, and `--at` does not apply to it."""
    matches: bool
    """It may be a pattern, such as `/models/*`."""
    follows: bool = False
    """The mount resolves the last name too. Otherwise a link or `.` remains, as `rm` needs it."""
    enters: bool = False
    """A link that only a mount can follow means the directory behind it."""
    warns: bool = True
    """An absolute path gets a note if it is that of a local mount."""
    takes_local: bool = False
    """It accepts an absolute path in a local mount, unless the namespace has the mount point."""
    keeps_links: bool = False
    """With `follows`: the mount's links remain, because they may be new. See `follow_links`."""

    def __call__(self, text: str) -> Operand:
        """Return the operand for a word of the command line."""
        return Operand(new_path(text), self)

    def but(self, **fields: bool) -> Role:
        """Return the role with some other fields."""
        return replace(self, **fields)


READ: Final = Role(changes=False, matches=True)
CHANGE: Final = Role(changes=True, matches=True)
CREATE: Final = Role(changes=True, matches=False)
READ_PAST: Final = READ.but(follows=True, takes_local=True, keeps_links=True)
RESTORE: Final = READ_PAST.but(changes=True)


class Operand(str):  # noqa: SLOT000 - a str cannot have slots for its role
    """A path that has a role."""

    role: Role

    def __new__(cls, text: str, role: Role) -> Self:
        """Return the text with its role."""
        operand = super().__new__(cls, text)
        operand.role = role
        return operand


def new_path(text: str) -> str:
    """Argument type: a path that is never relative. Merges repeated slashes.

    Shells complete arguments of this type. It accepts `nokv:///path` too; other text remains as it
    is.
    """
    is_path = filled(text).startswith(("/", "nokv:///"))
    return re.sub("//+", "/", text.removeprefix("nokv:")) if is_path else text


def add_path(
    parser: argparse.ArgumentParser,
    name: str,
    role: Role,
    text: str,
    nargs: str | None = None,
    metavar: str = "PATH",
) -> None:
    """Add a path argument with its role and help."""
    parser.add_argument(name, nargs=nargs, type=role, metavar=metavar, help=text)


def _operands(options: argparse.Namespace) -> Iterator[tuple[str, list[str], bool]]:
    """Yield the options that have operands: the name, the values, and whether it takes several."""
    for name, value in list(vars(options).items()):
        values = value if isinstance(value, list) else [value]
        if any(isinstance(one, Operand) for one in values):
            yield name, values, values is value


# ---------------------------------------------------------------- relative paths


def locate(options: argparse.Namespace) -> None:
    """Replace the relative operands with paths of the namespace. Outside of mounts, they remain.

    The command then uses the mount's cluster.

    Raises:
        UsageError: a path is in a snapshot or leaves the present mount, or two paths are in
            different clusters.
        ReadOnly: the command would change a path of a read-only mount.
    """
    live, past = cache(mount_paths.find), cache(mount_paths.find_as_written)
    options.from_mounts = getattr(options, "from_mounts", set())

    def located(word: str) -> str:
        if not isinstance(word, Operand):
            return word
        is_past = getattr(options, "at", None) and not (word.role.changes or word.role.follows)
        return Operand(_locate(options, word, past if is_past else live), word.role)

    for name, values, is_list in _operands(options):
        found = [located(one) for one in values]
        setattr(options, name, found if is_list else found[0])


def _locate(options: argparse.Namespace, word: Operand, find: Callable[[str], Place | None]) -> str:
    role, text = word.role, str(word)
    if text.startswith("/") and role.follows:
        with suppress(OSError):  # the present mount publishes what programs have written
            mount_paths.await_mount(options)
            find(".")
    if text.startswith("/") and role.takes_local and not getattr(options, "mounted_cluster", ""):
        _, options.mounted_cluster = mount_paths.entrance(text)
    if text.startswith("/") or ("://" in text and not role.follows):  # such as a citation
        return text
    mount_paths.await_mount(options)
    return _in_mount(options, text, role, find)


def _in_mount(
    options: argparse.Namespace, text: str, role: Role, find: Callable[[str], Place | None]
) -> str:
    """Return the path in the namespace for a local one."""
    if role.keeps_links:
        with suppress(UsageError):  # for `..` after a link; `find` repeats any other error
            if written := mount_paths.find_as_written(text):
                find = {text: written}.get
    place, last = (find(text), "") if role.follows else _split(text, role, find)
    if place is None:
        if mount_paths.present_cluster():
            hint = "give the absolute path in the namespace; copy local files with nokv put and get"
            raise UsageError(f"{text} leads out of the mount", hint=hint)
        return text
    if place.is_read_only and role.changes:
        hint = "to change it nevertheless, give the absolute path in the namespace"
        raise ReadOnly(f"{text} is in a read-only mount", hint=hint)
    if getattr(options, "cluster_id", place.cluster_id) != place.cluster_id:
        raise UsageError(f"{text} is in another cluster", hint="name paths of one cluster")
    options.cluster_id = place.cluster_id
    options.cluster = options.cluster or os.environ.get("NOKV_CLUSTER", "") or place.cluster
    options.from_mounts.add(place.path)
    if last == "." and not Path(text).is_dir():  # a link of this machine to a file
        if role.changes:
            hint = f"give the path in the namespace: {quoted(place.path)}"
            raise UsageError(f"{text} is not in a mount, but leads into one", hint=hint)
        return place.path
    return f"{place.path.rstrip('/')}/{last}" if last else place.path


def _split(text: str, role: Role, find: Callable[[str], Place | None]) -> tuple[Place | None, str]:
    """Return the place of a path's directory, and its last name as it was typed."""
    above, name = os.path.split(text.rstrip("/"))
    if name == "**" and set(above.split("/")) <= {"", ".", "..", "**"}:
        name = "**/*"  # as in bash, it does not match the directory itself
    is_local = mount_paths.has_local_target(text.rstrip("/"))
    is_entered = is_local and (text.endswith("/") or (role.enters and Path(text).is_dir()))
    try:
        place = None if name in {".", ".."} or is_entered else find(above or ".")
    except UsageError:
        if os.path.islink(text) or not os.path.isdir(text):  # noqa: PTH112, PTH114 - ESTALE
            raise
        place = None  # it may be a private copy
    if place is None:  # it may be the mount itself, or a link into it
        return find(text), "."
    if is_local:
        output.note(f"commands cannot follow the link {text}: its target is a path of this machine")
    return place, f"{name}/" if text.endswith("/") else name


# ---------------------------------------------------------------- patterns and snapshots


async def expand(
    fs: AsyncClient, options: argparse.Namespace, onerror: OnError, stack: AsyncExitStack
) -> None:
    """Replace the operands with the plain paths that they match, in the state of `--at`.

    `stack` holds that state, if it is a time of the history.
    """
    from nokv.client.shell import globs

    shown: ReadHandle = fs
    top, times, is_local = "", set[int](), dict[str, bool]()
    if at := getattr(options, "at", None):
        shown = snapshot = fs.at(at)
        options.at = snapshot.name
        await stack.enter_async_context(snapshot.held())
        with suppress(NotFound):  # the command reports it
            top = await snapshot.top()
    for name, values, is_list in _operands(options):
        found: list[str] = []
        for word in values:
            path, role = str(word), word.role if isinstance(word, Operand) else CREATE
            if role.takes_local and path not in options.from_mounts:
                path = await _if_local(fs, options, path, role, is_local)
            if top and not role.changes and path.startswith("/"):
                path = await globs.enter(fs, path, top)
            if role.warns and not found:
                await note_mounted(shown, path)
            matches = await globs.expand(shown, path, onerror) if role.matches else [path]
            is_missed = not (matches or getattr(options, "force", False))
            if is_missed and re.search(r"[*?].*/[^/]", path, re.DOTALL):
                output.note(f"nothing matches {path}")  # the error names only the first wildcard
            if len(matches) > 1 and not is_list:
                message = f"{path} matches {len(matches)} paths, but only one is allowed"
                raise UsageError(message, hint="give one of them")
            found += matches or [path]
            if at and at.startswith("@") and not role.changes:
                with suppress(NokvError):  # the command reports it
                    times.add(await snapshot.taken_ns(found[-1]))
        setattr(options, name, found if is_list else found[0])
    for wall_ns in sorted(times):
        note_time(wall_ns)


async def _if_local(
    fs: AsyncClient, options: argparse.Namespace, path: str, role: Role, is_local: dict[str, bool]
) -> str:
    """Translate an absolute path that can only be local. `is_local` remembers each mount point."""
    entrance, addresses = mount_paths.entrance(path) if path.startswith("/") else ("", "")
    if entrance and entrance not in is_local:
        is_local[entrance] = not await _is_or_was(fs, entrance)
        if is_local[entrance]:
            mount_paths.await_entrance(options, entrance)
            place = mount_paths.find(entrance)
            own = (await fs.core.router.find_leader(options.timeout)).hello.cluster
            if place is not None and place.cluster_id != own:
                hint = f"add --cluster {quoted(addresses)}"
                raise UsageError(f"{path} is in a mount of another cluster", hint=hint)
    return _in_mount(options, path, role, mount_paths.find) if is_local.get(entrance) else path


async def _is_or_was(fs: AsyncClient, path: str) -> bool:
    """Return whether the caller finds a path in the namespace or in its history."""
    from nokv.client.paths import at
    from nokv.client.trees.walk import look_up
    from nokv.client.versions.moments import list_moments

    with suppress(PermissionError):
        if await look_up(fs, path, follow=False):
            return True
        states = await list_moments(fs.core, fs.core.options, at(path, follow=False))
        return any(one.attr for one in states.rows)
    return False


async def follow_links(
    fs: AsyncClient, options: argparse.Namespace, path: str, may_follow: MayFollow
) -> tuple[str, bool]:
    """Return what `links.follow` does. In a mount, an absolute target is a local path."""
    from nokv.client.versions import links

    def translate(target: str) -> str:
        if path not in options.from_mounts:
            return target
        place = mount_paths.find_as_written(target)
        if place is None or place.cluster_id != options.cluster_id:
            hint = "give the absolute path in the namespace"
            raise UsageError(f"{path} leads out of the mount", hint=hint)
        return place.path

    if not path.startswith("/"):  # the command reports it
        return path, False
    return await links.follow(fs, path, may_follow, translate)


def note_time(wall_ns: int) -> None:
    """Print which state of the history a command reads."""
    output.note(f"reading the state of {output.moment(wall_ns)}")


async def note_mounted(fs: ReadHandle, path: str) -> None:
    """Print a note if a path is that of a local mount.

    The namespace may well have a directory such as /data too. One such as /mnt/ai is probably left
    from the same mistake, so it gets the note.

    Raises:
        UsageError: the path is below the present mount, as in `nokv mkdir -p $PWD/new`.
    """
    from nokv.client.trees.walk import look_up

    top = mount_paths.mount_with(path) if path.startswith("/") else ""
    try:
        exists = top and await look_up(fs, top, follow=False)
    except NokvError:  # the command reports it
        return
    if not top or (exists and top.count("/") == 1):
        return
    text = f"{top} is a mount on this machine"
    if there := mount_paths.path_if_known(path):  # in `nokv run`, it is that of the copy
        text += f"; the path in the namespace is {there}"
    if not exists and path.rstrip("/") != top and top == mount_paths.present_mount():
        hint = f"give a relative path; if you mean it, first: nokv mkdir -p {quoted(top)}"
        raise UsageError(text, hint=hint)
    output.note(text)
