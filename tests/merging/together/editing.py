"""Changes of names and files, each with its prediction."""

from __future__ import annotations

import stat
from operator import methodcaller as calling

from hypothesis import note
from tests.merging.edits import Edit
from tests.merging.together.expected import below, files, having, put
from tests.merging.together.rights import ACCESS, ACLS, DEFAULT, UIDS, rights_of
from tests.merging.together.world import World
from tests.merging.trees import is_within, parent

from nokv.client.inner import move as mv

KINDS = (
    *("create", "create", "create", "write", "write", "mkdir", "mkdir", "move", "move", "remove"),
    *("remove", "replace", "link", "symlink", "append", "chmod", "chown", "setxattr", "exchange"),
    *("workspace", "clone", "republish"),
)
FILE, DIRECTORY = stat.S_IFREG | 0o664, stat.S_IFDIR | 0o775
NAMES_MAX = 40
"""Beyond this, nothing is cloned or imported into the tree."""


def pick(some, number: int):
    return list(some)[number % len(some)] if some else None


def paths_in(world: World, top: str) -> list[str]:
    return [path for path in world.tree if is_within(path, top)]


def directories_in(world: World, top: str) -> list[str]:
    return [path for path in paths_in(world, top) if world.tree[path].is_dir]


def files_in(world: World, top: str) -> list[str]:
    return [path for path in files(world.tree) if is_within(path, top)]


def free_path(world: World, top: str, number: int, name: str = "c") -> str:
    path = f"{pick(directories_in(world, top), number)}/{name}"
    while path in world.tree:
        path += name
    return path


async def create(world: World, user: str, path: str) -> bool:
    data = world.unique()
    tree = world.expected.made(path, UIDS[user], FILE, data)
    return await world.attempt(user, [path], calling("write_bytes", path, data, mode=0o664), tree)


async def move(world: World, user: str, path: str, place: str) -> None:
    tree = world.tree
    if not is_within(place, path):
        part = world.expected.moved(below(tree, path), tree[parent(path)].view, place, UIDS[user])
        tree = put(put(tree, path, {}), place, part)
        await world.attempt(user, [path, place], lambda fs: mv(fs, path, place), tree)


async def set_acl(world: World, user: str, path: str, number: int) -> None:
    old, value = world.tree[path], pick(ACLS, number)
    name = DEFAULT if old.is_dir and number % 2 else ACCESS
    tree = world.expected.changed(having(old, mode=rights_of(old).with_acl(name, value)))
    await world.attempt(user, [path], calling("setxattr", path, name, value), tree)


async def apply(world: World, user: str, top: str, edit: Edit) -> None:
    """Make a change below `top`, if it fits the tree."""
    expected, tree, uid = world.expected, world.tree, UIDS[user]
    place, inner = free_path(world, top, edit.directory, edit.name), paths_in(world, top)[1:]
    match edit.kind:
        case "write" | "append" | "replace" | "link":
            fitting = files_in(world, top)
        case "chmod" | "chown" | "setxattr" | "setfacl":
            fitting = [path for path in inner if tree[path].kind != stat.S_IFLNK]
        case "move" | "remove" | "exchange":
            fitting = inner
        case "clone" | "republish":
            fitting = directories_in(world, top)[1:]
        case _:
            fitting = [place]
    if not fitting:
        return
    path, other, data = pick(fitting, edit.thing), pick(fitting, edit.directory), world.unique()
    note(f"    # {user}: {edit.kind} {path} {other if edit.kind == 'exchange' else place}")
    old = tree.get(path)

    async def attempt(call, predicted, by: str = user) -> None:
        await world.attempt(by, [path, place, other], call, predicted)

    match edit.kind:
        case "create":
            await create(world, user, path)
        case "replace":
            if await create(world, user, place):
                await move(world, user, place, path)
        case "move":
            await move(world, user, path, place)
        case "write":
            new = old._replace(data=data)
            await attempt(calling("write_bytes", path, data), expected.changed(new))
        case "append":
            new = old._replace(data=old.data + b"\n")
            await attempt(calling("append", path, b"\n"), expected.changed(new))
        case "chmod":
            mode = (0o700, 0o755)[edit.directory % 2]
            new = having(old, mode=rights_of(old).with_mode(mode))
            await attempt(calling("chmod", path, mode), expected.changed(new))
        case "setfacl":
            await set_acl(world, user, path, edit.directory)
        case "chown":
            new = having(old, uid=uid)
            await attempt(calling("chown", path, uid), expected.changed(new), "root")
        case "setxattr":
            new = having(old, **{"user.x": data})
            await attempt(calling("setxattr", path, "user.x", data), expected.changed(new))
        case "mkdir":
            await attempt(calling("mkdir", path, 0o775), expected.made(path, uid, DIRECTORY))
        case "symlink":
            predicted = expected.made(path, uid, stat.S_IFLNK | 0o777, data)
            await attempt(calling("symlink", data, path), predicted)
        case "workspace":
            new = expected.new(tree[parent(path)], uid, DIRECTORY)._replace(
                view=expected.new_view()
            )
            await attempt(lambda fs: fs.workspaces.create(path, 0o775), tree | {path: new})
        case "republish":
            new = expected.new(tree[parent(path)], uid, DIRECTORY)._replace(
                attributes=old.attributes
            )
            part = {"": new, edit.name: expected.new(new, uid, stat.S_IFREG | 0o644, data)}
            call = calling("publish", path, {edit.name: data}, "replace")
            await attempt(call, put(tree, path, part))
        case "remove":
            call = calling("remove_tree" if old.is_dir else "unlink", path)
            await attempt(call, put(tree, path, {}))
        case "link" if old.view == tree[parent(place)].view:
            await attempt(calling("link", path, place), tree | {place: old})
        case "clone" if len(tree) < NAMES_MAX:
            part = expected.copy(expected.save(path))
            await attempt(calling("clone", path, place), put(tree, place, part))
            world.cloned.add(old.inode)
        case "exchange" if tree[parent(path)].view == tree[parent(other)].view:
            if not is_within(path, other) and not is_within(other, path):
                predicted = put(put(tree, path, below(tree, other)), other, below(tree, path))
                await attempt(calling("rename", path, other, exchange=True), predicted)
