"""Random changes to a directory, made through the SDK."""

from __future__ import annotations

import itertools
import stat
from contextlib import suppress
from typing import NamedTuple

from hypothesis import strategies as st
from tests.merging.trees import Tree

from nokv import errors
from nokv.client import AsyncClient

NAMES = "abc"
PLAIN = (
    *("write", "write", "create", "create", "mkdir", "mkdir", "move", "move", "move", "remove"),
    *("remove", "replace", "replace", "back up", "link", "link", "symlink", "append", "patch"),
    *("rewrite", "chmod", "chown", "setxattr", "removexattr", "touch", "exchange", "trash"),
    *("restore", "republish", "remove tree", "remove tree"),
)
VIEWS = ("workspace", "clone", "snapshot", "rollback", "roll back now")
REFUSALS = (
    errors.AlreadyExists,
    errors.CrossesView,
    errors.InvalidArgument,
    errors.IsADirectory,
    errors.NoAttribute,
    errors.NotADirectory,
    errors.NotEmpty,
    errors.NotFound,
)


class Edit(NamedTuple):
    """A change that fits any tree: the numbers choose among the paths that it has."""

    kind: str
    thing: int
    directory: int
    name: str
    is_common: bool
    """Write bytes that other files may have too."""


def edits(kinds: tuple[str, ...]) -> st.SearchStrategy[Edit]:
    def edit(kind: str, number: int) -> Edit:
        return Edit(kind, number % 11, number % 7, NAMES[number % 3], number % 4 == 1)

    return st.builds(edit, st.sampled_from(kinds), st.integers(0, 11 * 7 * 3 * 4 - 1))


def rivals(theirs: list[Edit]) -> list[Edit]:
    """Return edits that take some of the same new names. By chance, that is too rare."""
    return [one for one in theirs if one.kind in ("create", "mkdir", "symlink") and one.thing % 2]


class Editor:
    def __init__(self, fs: AsyncClient) -> None:
        self._fs = fs
        self._numbers = itertools.count()
        self._trashed: dict[str, list] = {}
        self._snapshots: dict[str, tuple[str, str]] = {}

    def unique(self) -> bytes:
        """Return new contents. Every third is too long to be kept inline."""
        number = next(self._numbers)
        return b"<%d>" % number * (1 if number % 3 else 20)

    async def apply(self, top: str, tree: Tree, edit: Edit) -> str:
        """Make a change and describe it. Return "" if it does not fit the tree."""
        paths = {f"{top}/{path}".rstrip("/"): tree[path] for path in sorted(tree)}
        directories = [path for path, thing in paths.items() if thing.is_dir]
        match edit.kind:
            case "write" | "append" | "patch" | "rewrite":
                fitting = [path for path, thing in paths.items() if thing.kind == stat.S_IFREG]
            case "replace" | "back up" | "link":
                fitting = [path for path, thing in paths.items() if not thing.is_dir]
            case "chmod" | "setxattr" | "removexattr":
                fitting = [path for path, thing in paths.items() if thing.kind != stat.S_IFLNK]
            case "move" | "remove" | "exchange" | "trash":
                fitting = list(paths)[1:]
            case "clone" | "republish" | "remove tree" | "roll back now":
                fitting = directories[1:]
            case "snapshot":
                fitting = directories
            case _:
                fitting = list(paths)
        if not fitting:
            return ""
        path = fitting[edit.thing % len(fitting)]
        place = f"{directories[edit.directory % len(directories)]}/{edit.name}"
        if edit.kind == "create" and await self._fs.is_symlink(place):
            return ""
        data = b"common" if edit.is_common else self.unique()
        if edit.kind == "rewrite":
            data = paths[path].data
        with suppress(*REFUSALS):
            await self._apply(top, edit, path, place, data)
            return f"{edit.kind}: {path} {place} {data[:8]!r}"
        return ""

    async def _apply(self, top: str, edit: Edit, path: str, place: str, data: bytes) -> None:
        fs = self._fs
        match edit.kind:
            case "write":
                await fs.write_bytes(path, data)
            case "create":
                await fs.write_bytes(place, data)
            case "append":
                await fs.append(path, data)
            case "patch" | "rewrite":  # the file loses its SHA-256
                await fs.patch(path, 0, data)
            case "replace":
                await fs.write_bytes(f"{path}.new", data)
                await fs.rename(f"{path}.new", path)
            case "back up":
                await fs.rename(path, f"{path}~")
                await fs.write_bytes(path, data)
            case "republish":
                await fs.publish(path, {edit.name: data}, "replace")
            case "mkdir":
                await fs.mkdir(place)
            case "move" | "exchange":
                await fs.rename(path, place, exchange=edit.kind == "exchange")
            case "remove" | "remove tree":
                await (fs.remove_tree if stat.S_ISDIR((await fs.lstat(path)).mode) else fs.unlink)(
                    path
                )
            case "link":
                await fs.link(path, place)
            case "symlink":
                await fs.symlink(data, place)
            case "chmod":
                await fs.chmod(path, (0o700, 0o750)[edit.directory % 2])
            case "chown":
                await fs.chown(path, 1000 + edit.directory % 2, follow=False)
            case "touch":
                await fs.utime(path, mtime_ns=edit.directory, follow=False)
            case "setxattr":
                await fs.setxattr(path, f"user.{edit.directory % 2}", data)
            case "removexattr":
                await fs.removexattr(path, f"user.{edit.directory % 2}")
            case "trash":
                self._trashed.setdefault(top, []).append(await fs.trash.put(path))
            case "restore" if self._trashed.get(top):
                await fs.trash.restore(self._trashed[top].pop(), None if edit.is_common else place)
            case "workspace":
                await fs.workspaces.create(place)
            case "clone":
                await fs.clone(path, place)
            case "snapshot" | "roll back now":
                self._snapshots[top] = path, f"own-{next(self._numbers)}"
                await fs.snapshots.create(*self._snapshots[top])
                if edit.kind == "roll back now":
                    await fs.rollback(*self._snapshots[top])
            case "rollback" if top in self._snapshots:
                await fs.rollback(*self._snapshots[top])
