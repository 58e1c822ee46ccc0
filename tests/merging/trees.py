"""Deep copies of directories, as plain dictionaries."""

from __future__ import annotations

import stat
from typing import NamedTuple

from nokv.client import AsyncClient
from nokv.types.values import Attr


class Thing(NamedTuple):
    """An inode under one of its names."""

    view: int
    inode: int
    kind: int
    data: bytes
    """The contents of a file, or the target of a symbolic link."""
    attributes: tuple[tuple[str, object], ...]
    mtime_ns: int

    @property
    def is_dir(self) -> bool:
        return self.kind == stat.S_IFDIR


Tree = dict[str, Thing]
"""By relative path, each directory before its contents. The top directory is ""."""

Ignored = frozenset[str]
"""Names that a merge leaves out at any depth."""

Shown = dict[str, tuple[int, bytes, tuple[tuple[str, object], ...], tuple[str, ...]]]
"""A tree without numbers and times: type, contents, attributes and all names of each path."""


def parent(path: str) -> str:
    return path.rpartition("/")[0]


def last(path: str) -> str:
    return path.rpartition("/")[2]


def is_within(path: str, top: str) -> bool:
    return not top or f"{path}/".startswith(f"{top}/")


def views(tree: Tree) -> set[str]:
    """Return the paths of the nested views."""
    return {path for path, thing in tree.items() if thing.view != tree[parent(path)].view}


def without(tree: Tree, ignored: Ignored) -> Tree:
    return {path: one for path, one in tree.items() if ignored.isdisjoint(path.split("/"))}


def shown(tree: Tree) -> Shown:
    names: dict[tuple[int, int], list[str]] = {}
    for path in sorted(tree):
        names.setdefault(tree[path][:2], []).append(path)
    return {
        path: (thing.kind, thing.data, thing.attributes, tuple(names[thing[:2]]))
        for path, thing in tree.items()
    }


class Copier:
    """Reads trees, and each version of an inode only once."""

    def __init__(self, fs: AsyncClient) -> None:
        self._fs = fs
        self._known: dict[Attr, Thing] = {}

    async def copy(self, top: str) -> Tree:
        tree = {"": await self._thing(top, await self._fs.stat(top))}
        waiting = [top]
        while waiting:
            async for entry in self._fs.scandir(waiting.pop()):
                assert entry.attr is not None
                tree[entry.path[len(top) + 1 :]] = await self._thing(entry.path, entry.attr)
                if entry.is_dir() and entry.attr.children:
                    waiting.append(entry.path)
        return tree

    async def _thing(self, path: str, attr: Attr) -> Thing:
        if attr not in self._known:
            fs, kind = self._fs, stat.S_IFMT(attr.mode)
            attributes: dict[str, object] = {"mode": stat.S_IMODE(attr.mode), "uid": attr.uid}
            if kind == stat.S_IFLNK:
                data = (await fs.readlink(path)).encode()
            else:
                data = await fs.read_bytes(path) if attr.size else b""
                for name in await fs.listxattr(path):
                    attributes[name] = await fs.getxattr(path, name)
            pairs = tuple(sorted(attributes.items()))
            self._known[attr] = Thing(attr.view, attr.inode, kind, data, pairs, attr.mtime_ns)
        return self._known[attr]


async def look(fs: AsyncClient, top: str) -> Shown:
    return shown(await Copier(fs).copy(top))
