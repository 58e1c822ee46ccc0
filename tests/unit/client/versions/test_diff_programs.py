"""A diff leads from the old tree to the new one, whatever happened in between."""

import asyncio
import random
import stat
from typing import NamedTuple

import pytest
from tests.unit.client.loopback import client

from nokv.client import AsyncClient
from nokv.errors import NokvError
from nokv.types.diffs import Changed

STEPS = 20
KINDS = [
    *("write", "write", "mkdir", "mkdir", "rename", "rename", "rename", "exchange", "link"),
    *("remove", "trash", "clone", "workspace", "snapshot", "rollback", "rollback", "replace"),
    "put aside",
]

Tree = dict[str, tuple[int, bytes]]
"""Type and contents of each relative path."""


class Change(NamedTuple):
    kind: str
    path: str
    old_path: str | None
    data: bool


@pytest.mark.long(keep=2)
@pytest.mark.seeds(5)
def test_applying_a_diff_to_the_old_tree_makes_the_new_one(seed: int) -> None:
    async def test() -> None:
        chance, story = random.Random(seed), []
        async with client() as (_, fs):
            await fs.mkdir("/w")
            trees = {}
            for state in ("one", "two", "/w"):
                for _ in range(STEPS):
                    story += await _step(fs, chance)
                trees[state] = await _tree(fs)
                if state != "/w":
                    await fs.snapshots.create("/w", state)
                story.append(f"-- {state}")
            for old, new in (("one", "two"), ("one", "/w"), ("two", "one"), ("/w", "one")):
                changes = [
                    Change(one.kind, one.path, one.old_path, bool(one.what & Changed.DATA))
                    async for one in fs.diff(old, new)
                ]
                told = "\n".join([*story, f"{old} to {new}:", *map(str, changes)])
                assert _applied(trees[old], trees[new], changes, told) == trees[new], told

    asyncio.run(test())


def _applied(old: Tree, new: Tree, changes: list[Change], told: str) -> Tree:
    """Return the old tree after the changes. Only contents that changed come from the new one."""
    deleted = {one.path for one in changes if one.kind == "D"}
    moved = {one.old_path: one.path for one in changes if one.kind == "R"}
    assert deleted <= old.keys(), told
    assert len(set(changes)) == len(changes), told
    tree: Tree = {}
    for path in old.keys() - deleted:
        above = path
        while above and above not in moved:
            above = above.rpartition("/")[0]
        there = moved[above] + path[len(above) :] if above else path
        assert there not in tree, f"two things at {there}\n{told}"
        tree[there] = old[path]
    for one in changes:
        if one.kind in "AT" or one.data:
            assert (one.kind == "A") == (one.path not in tree), f"{one}\n{told}"
            assert tree.get(one.path) != new[one.path], f"{one}, and nothing changed\n{told}"
            tree[one.path] = new[one.path]
    return tree


async def _tree(fs: AsyncClient) -> Tree:
    tree: Tree = {}
    waiting = ["/w"]
    while waiting:
        async for entry in fs.scandir(waiting.pop()):
            kind = stat.S_IFMT((await fs.stat(entry.path)).mode)
            data = await fs.read_bytes(entry.path) if kind == stat.S_IFREG else b""
            tree[entry.path.removeprefix("/w/")] = kind, data
            if kind == stat.S_IFDIR:
                waiting.append(entry.path)
    return tree


async def _step(fs: AsyncClient, chance: random.Random) -> list[str]:
    """Try a random change. Return its description, or nothing if it was refused."""
    paths = sorted(f"/w/{path}" for path in await _tree(fs))
    one, above = chance.choice([*paths, "/w/a"]), chance.choice([*paths, "/w"])
    there = chance.choice([one, f"{above}/{chance.choice('abc')}"])
    data = chance.choice([b"", b"1", b"2"])
    kind = chance.choice(KINDS)
    try:
        match kind:
            case "write":
                await fs.write_bytes(there, data)
            case "mkdir":
                await fs.mkdir(there)
            case "rename" | "exchange":
                await fs.rename(one, there, exchange=kind == "exchange")
            case "link":
                await fs.link(one, there)
            case "remove":
                await fs.remove_tree(one)
            case "trash":
                await fs.trash.put(one)
            case "clone":
                await fs.clone(one, there)
            case "put aside":
                await fs.rename(one, there)
                await fs.clone(there, one)
            case "workspace":
                await fs.workspaces.create(there)
            case "snapshot":
                await fs.snapshots.create(one, f"s{chance.randrange(1000)}")
            case "rollback":
                snapshot = chance.choice([*await fs.snapshots.list(), None])
                if snapshot is None:
                    return []
                one, there = snapshot.path.decode(), snapshot.name
                await fs.rollback(one, there)
            case "replace":
                await fs.publish(there, {"a": data, "b/c": b"1"}, "replace")
    except NokvError, OSError:
        return []
    return [f"{kind} {one} {there} {data!r}"]
