"""Inside its scopes, a token gets of other users' files only what POSIX would give its user."""

from __future__ import annotations

import asyncio
import struct
from contextlib import asynccontextmanager

import pytest
from tests.unit.agent.reserving import cluster

from nokv import errors
from nokv.state.tree import other_owners
from nokv.types.values import ACCESS_LIST, Caller


@asynccontextmanager
async def clients(groups=(50,)):
    async with cluster() as running, running.operator() as root:
        await root.workspaces.create("/w")
        await root.chown("/w", 1000, 1000)
        made = await root.tokens.create("a", write="/w", user="1000:1000", groups=groups)
        async with running.connect(token=made.secret) as user:
            yield root, user


def judged(test):
    def run():
        async def main():
            async with clients() as (root, user):
                await test(root, user)

        asyncio.run(main())

    return run


@judged
async def test_a_closed_file_has_no_hash_and_a_closed_directory_no_sizes(root, user):
    await root.write_bytes("/w/pin", b"4711", mode=0o600)
    await root.write_bytes("/w/open", b"4711")
    await root.mkdir("/w/r", 0o744)
    await root.write_bytes("/w/r/f", b"12345")
    assert not (await user.stat("/w/pin")).sha256
    assert not (await user.link("/w/pin", "/w/second")).sha256
    hashed = [one.name async for one in user.scandir("/w") if one.attr.sha256]
    assert hashed == ["open"]
    assert [one.attr async for one in user.scandir("/w/r")] == [None]
    for count in (user.usage, user.quota):
        with pytest.raises(errors.PermissionDenied):
            await count("/w/r")


@judged
async def test_a_tree_goes_as_a_whole_only_if_each_name_could(root, user):
    ways = user.remove_tree, user.trash.put, lambda path: user.publish(path, {}, mode="replace")
    for number, remove in enumerate(ways):
        own, mates = f"/w/own{number}", f"/w/mates{number}"
        await user.mkdir(f"{own}/a/b", parents=True)
        await root.publish(f"{own}/a/b/closed", {"f": b"1"})
        with pytest.raises(errors.NotPermitted):
            await remove(own)
        await root.chmod(f"{own}/a/b/closed", 0o1777)
        with pytest.raises(errors.NotPermitted):
            await remove(own)
        await root.publish(mates, {"f": b"1"})
        await root.chown(mates, 1001, 50)
        await root.chmod(mates, 0o775)
        await remove(mates)
    await user.clone("/w/own0", "/w/copy")
    await user.remove_tree("/w/copy")


@judged
async def test_a_rollback_leaves_the_changes_of_others(root, user):
    await root.publish("/w/conf", {"rules": b"old"})
    await root.mkdir("/w/tmp", 0o1777)
    await user.workspaces.create("/w/inner")
    await user.snapshots.create("/w", "s")
    changes = (
        lambda: root.write_bytes("/w/conf/rules", b"new"),
        lambda: root.chmod("/w/conf/rules", 0o600),
        lambda: root.unlink("/w/conf/rules"),
        lambda: root.create("/w/tmp/roots"),
        lambda: root.publish("/w/inner/new", {"f": b"1"}),
    )
    for change in changes:
        await change()
        with pytest.raises(errors.NotPermitted):
            await user.rollback("/w", "s")
        await root.rollback("/w", "s")
    await user.rename("/w/conf", "/w/moved")
    await user.publish("/w/tmp/own", {"a": b"1", "b": b"2"})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(other_owners, "FOREIGN_SEARCH_MAX", 2)
        with pytest.raises(errors.ResultTooLarge):
            await user.rollback("/w", "s")
    await user.rollback("/w", "s")
    assert await user.listdir("/w") == ["conf", "inner", "tmp"]


@judged
async def test_what_root_has_trashed_from_a_closed_directory_stays_there(root, user):
    await user.create("/w/seized")
    await root.mkdir("/w/closed", mode=0o700)
    await root.rename("/w/seized", "/w/closed/seized")
    entry = await root.trash.put("/w/closed/seized")
    assert await user.trash.list() == ()
    with pytest.raises(errors.NotPermitted):
        await user.trash.restore(entry)
    await user.trash.empty()
    assert len(await root.trash.list()) == 1


@judged
async def test_w_and_x_must_be_in_one_entry(root, user):
    nobody = 2**32 - 1
    rows = (
        (1, 7, nobody),
        (4, 0, nobody),
        (8, 2, 50),
        (8, 1, 1000),
        (16, 7, nobody),
        (32, 0, nobody),
    )
    await root.mkdir("/w/d")
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *row) for row in rows)
    await root.setxattr("/w/d", ACCESS_LIST, value)
    with pytest.raises(errors.PermissionDenied):
        await user.create("/w/d/f")


def test_the_last_of_many_groups_counts():
    async def main():
        groups = tuple(range(3001, 3071))
        async with clients(groups) as (root, user):
            await root.write_bytes("/w/f", b"1", mode=0o640)
            await root.chown("/w/f", 0, 3070)
            assert await user.read("/w/f") == b"1"
        async with cluster() as running, running.connect(caller=Caller(1, 1, groups)) as user:
            assert await user.listdir("/") == []

    asyncio.run(main())
