"""`fs.restore` on random trees, with interruptions, and at its limits."""

import random
import stat
import struct
from collections import defaultdict
from contextlib import asynccontextmanager, suppress
from itertools import count

import pytest
from tests.unit.client.loopback import client, cluster
from tests.unit.server.net.test_token_auth import in_loop

from nokv.client import Restored
from nokv.client.restoring import apply, recent_writes
from nokv.client.versions import moments, recent_events
from nokv.errors import NokvError, PermissionDenied, QuotaExceeded
from nokv.state.ops.contents import copy
from nokv.types.values import ACCESS_LIST, DEFAULT_LIST, Caller

TOP = "/home/t"

ACL = struct.pack("<I" + "HHi" * 5, 2, 1, 7, -1, 2, 5, 9, 4, 0, -1, 16, 5, -1, 32, 0, -1)
"""Lets uid 9 read."""


class KilledError(Exception):
    pass


@asynccontextmanager
async def home():
    """Yield root and the owner of TOP."""
    async with (
        client(1, token="operator") as (running, root),
        running.connect(caller=Caller(7, 7)) as fs,
    ):
        await root.mkdir("/home")
        await root.chown("/home", 7, 7)
        await fs.mkdir(TOP)
        yield root, fs


async def scan(fs):
    """Return what each name shows, and its attributes."""
    shown, attrs = {}, {}
    async for _, directories, others in fs.walk("/home"):
        for _, path, _, _, attr in directories + others:
            if stat.S_ISLNK(attr.mode):
                data, xattrs = await fs.readlink(path), {}
            else:
                data = await fs.read(path) if stat.S_ISREG(attr.mode) else None
                xattrs = {name: await fs.getxattr(path, name) for name in await fs.listxattr(path)}
            shown[path], attrs[path] = (
                (stat.S_IFMT(attr.mode), data, attr.mode, attr.uid, xattrs),
                attr,
            )
    return shown, attrs


def links(attrs):
    names = defaultdict(set)
    for path, attr in attrs.items():
        names[attr.view, attr.inode].add(path)
    return {path: names[attr.view, attr.inode] for path, attr in attrs.items()}


def is_workspace(attrs, path):
    above = attrs.get(path.rpartition("/")[0])
    return attrs[path].view != (above.view if above else 0)


async def disturb(fs, rng):
    """Try a random change. Sizes and times are often equal although the contents differ."""
    walked = [one async for one in fs.walk(TOP)]
    new = f"{rng.choice(walked)[0]}/{rng.choice('abcd')}"
    old = rng.choice([one.path for _, inner, files in walked for one in inner + files] or [new])
    data = rng.choice([b"x", b"y"]) * rng.choice([1, 5000])

    async def patch():
        await fs.patch(old, 0, data[:1])
        await fs.utime(old, mtime_ns=5)

    changes = {
        lambda: fs.write_bytes(new, data, mtime_ns=5): 5,
        patch: 4,
        lambda: fs.link(old, new): 6,
        lambda: fs.mkdir(new): 4,
        lambda: fs.workspaces.create(new): 1,
        lambda: fs.symlink(rng.choice(["/no/a", "/no/b"]), new): 1,
        lambda: fs.mknod(new, stat.S_IFIFO | 0o600): 1,
        lambda: fs.rename(old, new): 3,
        lambda: fs.rename(old, new, exchange=True): 2,
        lambda: fs.setxattr(old, rng.choice([ACCESS_LIST, DEFAULT_LIST]), ACL): 3,
        lambda: fs.unlink(old): 2,
        lambda: fs.remove_tree(old): 1,
        lambda: fs.chmod(old, rng.choice([0o555, 0o700, 0o2775])): 2,
        lambda: fs.setxattr(old, f"user.{rng.choice('ab')}", data[:1]): 2,
    }
    with suppress(NokvError):
        await rng.choices(list(changes), list(changes.values()))[0]()


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("seed", range(100))
@in_loop
async def test_random_trees(seed, monkeypatch):
    rng, only_missing, change = random.Random(seed), seed % 3 == 2, apply.change
    async with home() as (root, user):
        fs = root if seed % 4 == 3 else user
        for _ in range(60):
            await disturb(user, rng)
        if seed % 2:
            await user.snapshots.create("/home", at := "then")
        else:
            await moments.set_history(root.core, is_on=True)
            await moments.record_now(root.core)
            at = "@now"
        then, then_attrs = await scan(fs)
        usage = await fs.usage("/home")
        for _ in range(rng.choice([5, 40])):
            await disturb(user, rng)
        if seed % 7 == 6:
            await user.remove_tree(TOP)
        before, before_attrs = await scan(fs)
        if not only_missing:
            await root.set_quota("/home", size_bytes=usage.bytes or None)
        calls, failed = count(1), set()

        async def dying(*args):
            result = await change(*args)
            if next(calls) in deaths:
                raise KilledError
            return result

        def note(outcome):
            if outcome.error:
                assert only_missing, outcome
                failed.add(outcome.target)

        deaths = rng.sample(range(1, 12), 2)
        monkeypatch.setattr(apply, "change", dying)
        for _ in range(3):
            with suppress(KilledError):
                await fs.restore(TOP, at, only_missing=only_missing, on_outcome=note)
                break
            between, _ = await scan(fs)
            for path in then.keys() & before.keys():
                assert between[path] in (then[path], before[path])

        after, attrs = await scan(fs)
        if only_missing:
            assert all(then[path][0] == stat.S_IFDIR != before[path][0] for path in failed)
            blocked = tuple(f"{path}/" for path in failed)
            assert (
                after == {p: one for p, one in then.items() if not p.startswith(blocked)} | before
            )
            assert all(attrs[path].inode == attr.inode for path, attr in before_attrs.items())
            assert not await fs.trash.list()
        else:
            assert after == then
            assert all(attrs[path].mtime_ns == attr.mtime_ns for path, attr in then_attrs.items())
            trashed = tuple(f"{row.path_text}/" for row in await fs.trash.list())
            for path, attr in before_attrs.items():
                if path not in then or before[path][:2] != then[path][:2]:
                    assert f"{path}/".startswith(trashed)
                elif stat.S_ISDIR(attr.mode) or attr.inode == then_attrs[path].inode:
                    assert (attrs[path].view, attrs[path].inode) == (attr.view, attr.inode)
        for path in after.keys() - before.keys():
            assert is_workspace(attrs, path) == is_workspace(then_attrs, path)
        if not only_missing:  # no link crosses the border of a workspace that was made since
            for path, names in links(then_attrs).items():
                near = {one for one in names if attrs[one].view == attrs[path].view}
                assert links(attrs)[path] == near
        again = await fs.restore(TOP, at, only_missing=only_missing, on_outcome=note)
        assert (again, (await scan(fs))[1]) == (Restored(), attrs)


@pytest.mark.parametrize("state_format", [1, 25])
@in_loop
async def test_a_released_format(state_format):
    async with cluster(1, state_format=state_format) as running, running.connect() as fs:
        await fs.publish("/home", {"d/f": b"old", "d/e/g": b"g"})
        await fs.snapshots.create("/home", "then")
        then, _ = await scan(fs)
        await fs.write_bytes("/home/d/f", b"new")
        await fs.remove_tree("/home/d/e")
        assert await fs.restore("/home", "then", on_recent=str) == Restored(added=2, replaced=1)
        assert (await scan(fs))[0] == then
        assert not (await fs.timeline("/home")).is_on


@in_loop
async def test_only_recent_writes_below_the_directory_are_reported(monkeypatch):
    monkeypatch.setattr(recent_events, "WINDOW", 3)
    async with home() as (_, fs):
        for path in (f"{TOP}/log", f"{TOP}/gone", *(f"/home/{n}" for n in range(10))):
            await fs.write_bytes(path, b"1")
        await fs.unlink(f"{TOP}/gone")
        seen = []
        for recent_s in (300, 0):
            monkeypatch.setattr(recent_writes, "RECENT_S", recent_s)
            await recent_writes.report_recent(fs.core, fs.core.options, TOP, seen.append)
        assert seen == [(1, (f"{TOP}/log",))]


@in_loop
async def test_closed_names_remain_and_are_reported():
    async with home() as (root, fs):
        await root.mkdir(f"{TOP}/dir", 0o700)
        for name in ("file", "moved", "dir/f"):
            await root.write_bytes(f"{TOP}/{name}", b"old", mode=0o600)
        await fs.write_bytes(f"{TOP}/own", b"own")
        await fs.snapshots.create(TOP, "then")
        await root.write_bytes(f"{TOP}/file", b"new")
        await fs.rename(f"{TOP}/moved", f"{TOP}/there")
        await fs.unlink(f"{TOP}/own")
        seen = []
        assert await fs.restore(TOP, "then", on_outcome=seen.append) == Restored(added=1)
        assert {one.target for one in seen if one.error} == {
            f"{TOP}/{name}" for name in ("file", "moved", "dir")
        }
        assert await fs.listdir(TOP) == ["dir", "file", "own", "there"]
        with pytest.raises(PermissionDenied):
            await fs.restore(TOP, "then")


@pytest.mark.parametrize("limited", ["/home", f"{TOP}/d"])
@in_loop
async def test_a_quota_refuses_before_any_change(limited):
    async with home() as (root, fs):
        await fs.publish(f"{TOP}/d", {"old": bytes(100)})
        await fs.snapshots.create(TOP, "then")
        await fs.publish(f"{TOP}/d", {"new": bytes(10)}, "replace")
        await root.set_quota(limited, size_bytes=99)
        before = await scan(fs)
        with pytest.raises(QuotaExceeded):
            await fs.restore(TOP, "then")
        assert await scan(fs) == before


@pytest.mark.parametrize("of", ["/home", f"{TOP}/d"])
@pytest.mark.parametrize("path", ["d", "d/f"])
@pytest.mark.parametrize("was_workspace", [False, True])
@in_loop
async def test_a_removed_directory_returns_as_what_it_was(of, path, was_workspace):
    async with home() as (_, fs):
        await (fs.workspaces.create if was_workspace else fs.mkdir)(f"{TOP}/d", 0o710)
        await fs.write_bytes(f"{TOP}/d/f", b"f")
        await fs.snapshots.create(of, "then")
        then, _ = await scan(fs)
        await fs.remove_tree(TOP)
        await fs.restore(f"{TOP}/{path}", "then")
        after, attrs = await scan(fs)
        assert (after, is_workspace(attrs, f"{TOP}/d")) == (then, was_workspace)


@in_loop
async def test_a_file_that_is_too_large_for_one_command(monkeypatch):
    monkeypatch.setattr(copy, "COPY_CHUNKS_MAX", 1)
    async with home() as (_, fs):
        await fs.write_bytes(f"{TOP}/f", b"old")
        await fs.patch(f"{TOP}/f", 1 << 27, b"end")
        await fs.link(f"{TOP}/f", f"{TOP}/g")
        await fs.snapshots.create(TOP, "then")
        await fs.patch(f"{TOP}/f", 1 << 27, b"new")
        assert await fs.restore(TOP, "then") == Restored(replaced=2)
        assert (await fs.read(f"{TOP}/g", 1 << 27), (await fs.stat(f"{TOP}/f")).nlink) == (
            b"end",
            2,
        )
        assert await fs.restore(TOP, "then") == Restored()


@in_loop
async def test_another_group_gains_no_rights():
    async with home() as (root, fs):
        await root.chown(TOP, 7, 3001)
        await root.chmod(TOP, 0o2771)
        await fs.snapshots.create("/home", "s")
        await fs.rmdir(TOP)
        assert await fs.restore(TOP, "s") == Restored(added=1)
        assert stat.S_IMODE((await fs.stat(TOP)).mode) == 0o711
        assert await fs.restore(TOP, "s") == Restored()
