"""Changes through the gateway. Files are predicted; directories and rights have some freedom."""

from __future__ import annotations

import stat
from operator import methodcaller as calling

from hypothesis import note
from tests.merging.edits import Edit
from tests.merging.machine import SEEN
from tests.merging.together.doors import UMASK, bucket, keys_in
from tests.merging.together.editing import directories_in, files_in, free_path, paths_in, pick
from tests.merging.together.expected import attribute, put
from tests.merging.together.rights import UIDS, grants, rights_of
from tests.merging.together.settings import assert_kept
from tests.merging.together.world import World
from tests.merging.trees import Thing, Tree, is_within, parent

from nokv.errors import InvalidArgument

KINDS = ("PUT new", "PUT over", "PUT directory", "PUT over directory", "DELETE", "DELETE prefix")
WAYS = ("put", "upload", "copy")


class Client:
    """One user's requests to one bucket. A path that ends with a slash is the object `dir/`."""

    def __init__(self, world: World, user: str, top: str) -> None:
        self.world, self.user = world, "bob" if user == "bob" else "alice"
        self.top = top if top in world.buckets else world.buckets[0]

    async def apply(self, edit: Edit) -> None:
        world, top, way = self.world, self.top, pick(WAYS, edit.directory)
        free = free_path(world, top, edit.directory, edit.name)
        directory = pick(directories_in(world, top)[1:], edit.thing)
        match edit.kind:
            case "PUT new":
                await self.put(free + "/a" * (edit.thing % 3), way)
            case "PUT over" if path := pick(files_in(world, top), edit.thing):
                await self.put(path, way)
            case "PUT directory":
                await self.put(f"{directory if directory and edit.is_common else free}/")
            case "PUT over directory" if directory:
                await self.put(directory, way)
            case "DELETE" if path := pick(sorted(await self._keys()), edit.thing):
                await self.delete(path)
            case "DELETE prefix" if directory:
                await self.clear(directory, is_reversed=edit.is_common)

    async def put(self, key: str, way: str = "put") -> None:
        world, path, keys = self.world, key.rstrip("/"), await self._keys()
        old, data, paths = world.tree.get(path), world.unique() * (key == path), [path]
        call = calling("upload" if way == "upload" else "put", key, data)
        if way == "copy" and (source := pick(files_in(world, self.top), len(keys))):
            call, data, paths = (
                calling("copy", key, source),
                world.tree[source].data,
                [path, source],
            )
        mode = stat.S_IFREG | 0o666 if key == path else stat.S_IFDIR | 0o777
        tree = world.expected.made(path, UIDS[self.user], mode, data, parents=0o777, umask=UMASK)
        if old and key != path:
            tree = dict(world.tree)
        made = tree.keys() - world.tree.keys()

        def settle(after: Tree) -> None:
            if old and not old.is_dir:
                _check_replaced(old, after[path])
                tree[path] = tree[path]._replace(attributes=after[path].attributes)
                if after[path][:2] == old[:2]:  # it may keep the inode, if that has one name
                    tree[path] = old._replace(data=data)

        is_taken = key == path and any(one.startswith(f"{path}/") for one in keys)
        try:
            is_done = await self._attempt(call, paths, tree, settle)
        except InvalidArgument:
            if not (is_taken or await self._is_in_use(path)):
                raise
            return await world.confirm(world.tree)
        if is_done:
            assert not is_taken, "a PUT has deleted keys"
            world.first_attributes |= {world.tree[one].attributes for one in made}
            found = await self._keys()
            assert found - keys <= {key}, "a PUT has created another key"
            assert key in found or (old and key != path), "a PUT has not created its key"
        return None

    async def _is_in_use(self, top: str) -> bool:
        """Return whether a tree without keys has something that a PUT must not remove."""
        world, paths = self.world, paths_in(self.world, top)
        if any(
            world.expected.is_view(one) or world.tree[one].inode in world.cloned for one in paths
        ):
            return True
        if paths and world.may_be_denied(
            self.user, {one: world.tree[one] for one in (parent(top), *paths)}
        ):
            return True
        return any(path in paths for path, _ in await world.settings.find(world.tree))

    async def delete(self, key: str) -> None:
        world, keys = self.world, await self._keys()
        tree = put(world.tree, key, {}) if key in world.tree else dict(world.tree)

        def settle(after: Tree) -> None:
            for path in tree.keys() - after.keys():
                old = tree.pop(path)
                assert is_within(key, path), f"a DELETE has removed {path}"
                assert old[:2] in world.prefixes, f"no PUT has created the removed {path}"
                assert old.attributes in world.first_attributes, f"{path} has lost its attributes"

        if await self._attempt(calling("delete", key), [key.rstrip("/")], tree, settle):
            found = await self._keys()
            assert found <= keys, f"a DELETE has created the keys {found - keys}"
            assert found == keys - {key}, f"a DELETE has deleted the keys {keys - found}"

    async def clear(self, directory: str, *, is_reversed: bool) -> None:
        for key in sorted(await self._keys(), reverse=is_reversed):
            if is_within(key, directory):
                await self.delete(key)

    async def _keys(self) -> set[str]:
        keys = await keys_in(self.world, self.top)
        assert {key for key in keys if key[-1] != "/"} == set(files_in(self.world, self.top))
        return keys

    async def _attempt(self, call, paths: list[str], predicted: Tree, settle) -> bool:
        """Send a request. `settle` judges what is open, and completes the prediction."""
        world = self.world
        note(f"    # {self.user} through S3: {call}")

        async def send(_) -> None:
            before = await world.settings.find(world.tree)
            async with bucket(world, self.user, self.top) as s3:
                await call(s3)
            after = await world.listing()
            assert_kept(before, await world.settings.find(after))
            views = [{one.view for one in tree.values()} for tree in (world.tree, after)]
            assert views[0] == views[1], "a clone or workspace was removed"
            settle(after)
            SEEN["S3"] += 1

        return await world.attempt(self.user, paths, send, predicted)


def _check_replaced(old: Thing, new: Thing) -> None:
    owners = {attribute(old, "uid"), attribute(new, "uid")}
    assert grants(new, but=owners) <= grants(old, but=owners), "access has widened"
    if len(owners) == 1:
        assert rights_of(new) == rights_of(old), "the owner's PUT has changed who has access"
