"""Changes through fsspec, each with its prediction."""

from __future__ import annotations

import stat
from operator import methodcaller as calling

from hypothesis import note
from tests.merging.edits import Edit
from tests.merging.machine import SEEN
from tests.merging.together.doors import with_fsspec
from tests.merging.together.editing import files_in, free_path, paths_in, pick
from tests.merging.together.expected import below, put
from tests.merging.together.rights import UIDS
from tests.merging.together.settings import assert_kept
from tests.merging.together.world import World
from tests.merging.trees import Tree, is_within, last, parent

KINDS = ("fsspec new", "fsspec over", "fsspec mv", "fsspec rm")
WAYS = ("pipe", "open", "transaction", "copy")


class Client:
    """One user's calls below one directory."""

    def __init__(self, world: World, user: str, top: str) -> None:
        self.world, self.user, self.top = world, user, top

    async def apply(self, edit: Edit) -> None:
        world, top, way = self.world, self.top, pick(WAYS, edit.directory)
        free = free_path(world, top, edit.directory, edit.name)
        path = pick(paths_in(world, top)[1:], edit.thing)
        match edit.kind:
            case "fsspec new":
                await self.put(free + "/a" * (edit.thing % 3), way)
            case "fsspec over" if file := pick(files_in(world, top), edit.thing):
                await self.put(file, way)
            case "fsspec mv" if path and not is_within(free, path):
                await self._attempt(
                    calling("mv", path, free), [path, free], self._moved(path, free)
                )
            case "fsspec rm" if path:
                await self._remove(path)

    async def put(self, path: str, way: str = "pipe") -> None:
        world, data, source = self.world, self.world.unique(), path
        if old := world.tree.get(path):
            if way == "copy":
                others = [one for one in files_in(world, self.top) if world.tree[one] != old]
                source = pick(others, len(world.tree)) or path
                data = data if source == path else world.tree[source].data
            tree = world.expected.changed(old._replace(data=data))
        else:
            mode = stat.S_IFREG | 0o644
            tree = world.expected.made(path, UIDS[self.user], mode, data, parents=0o755)

        def write(fs) -> None:
            if source != path:
                fs.cp_file(source, path)
            elif way == "open":
                with fs.open(path, "wb") as file:
                    file.write(data)
            elif way == "transaction":
                with fs.transaction:
                    fs.pipe(path, data)
            else:
                fs.pipe(path, data)

        way = way if parent(path) in world.tree else "transaction"  # a refusal leaves no parents
        await self._attempt(write, [path, source], tree)

    async def clear(self, directory: str, *, is_reversed: bool) -> None:
        for path in sorted(self.world.tree, reverse=is_reversed):
            if parent(path) == directory:
                await self._remove(path)

    async def move_into(self, directory: str) -> None:
        """Write a file in a new directory, and then move the contents of that into place."""
        world = self.world
        source = free_path(world, parent(directory), 0, "t")
        place = free_path(world, directory, 0)
        await self.put(path := f"{source}/{last(place)}")
        if path in world.tree:
            before = await world.settings.find(world.tree)
            tree = put(self._moved(path, place), source, {})

            def move(fs) -> None:
                fs.mv(f"{source}/", directory)
                tree[directory] = tree[directory]._replace(inode=fs.info(directory)["ino"])

            await self._attempt(move, [source, directory], tree)
            assert_kept(before, await world.settings.find(world.tree))

    def _moved(self, path: str, place: str) -> Tree:
        tree, uid = self.world.tree, UIDS[self.user]
        part = self.world.expected.moved(below(tree, path), tree[parent(path)].view, place, uid)
        return put(put(tree, path, {}), place, part)

    async def _remove(self, path: str) -> None:
        call = calling("rm", path, recursive=True)
        await self._attempt(call, [path], put(self.world.tree, path, {}))

    async def _attempt(self, call, paths: list[str], predicted: Tree) -> None:
        note(f"    # {self.user} through fsspec: {call} {paths}")
        attempt = self.world.attempt(self.user, paths, lambda fs: with_fsspec(fs, call), predicted)
        SEEN["fsspec"] += await attempt
