"""A new copy equals its checkout, whatever has happened to earlier starts."""

import asyncio
import os
import queue
import random
import shutil
import stat
import threading
import time
from contextlib import suppress

import pytest
from tests.unit.client.loopback import client

import nokv
from nokv.client.versions.checkouts import scan, update
from nokv.client.versions.checkouts.workspace import Workspace
from nokv.errors import NokvError, SourceChanged
from nokv.local.cluster import LocalCluster
from nokv.server.worker.expired_checkouts import KEPT_NS
from nokv.server.worker.expired_copies import PrivateCopies
from nokv.types.values import Caller

USER = Caller(1000, 1000)
PATHS = ["a", "b", "a/a", "a/b", "a/a/a", "b/a", "a.b", "b/\udcff \n", ".git/a"]


@pytest.fixture
def top(tmp_path):
    (tmp_path / "top/.git").mkdir(parents=True)
    (tmp_path / "top/.git/HEAD").touch()
    return tmp_path / "top"


def edit(rng, top):
    path, other = (top / one for one in rng.sample(PATHS, 2))
    kind = rng.choice(
        ["write"] * 3 + ["hide"] * 2 + ["link", "fifo", "remove", "move", "mode", "touch"]
    )
    with suppress(OSError):
        if kind == "hide":  # only the ctime shows it
            for file in [top / one for one in PATHS if (top / one).is_file()][:2]:
                before = file.stat()
                file.write_bytes(rng.randbytes(before.st_size))
                os.utime(file, ns=(0, before.st_mtime_ns))
        elif kind == "touch":
            os.utime(path, ns=(0, rng.randrange(10**9)), follow_symlinks=False)
        elif kind == "move":
            path.rename(other)
        elif kind == "mode":
            path.chmod(rng.choice([0o700, 0o777]))
        else:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            path.unlink(missing_ok=True)
            path.parent.mkdir(parents=True, exist_ok=True)
        if kind == "write":
            path.write_bytes(rng.randbytes(rng.choice([0, 5, 5, 5000, 140_000])))
        elif kind == "link":
            path.symlink_to(rng.choice("ab"))
        elif kind == "fifo":
            os.mkfifo(path)


def local(path):
    found = path.lstat()
    if stat.S_ISDIR(found.st_mode):
        below = (one for one in path.iterdir() if not stat.S_ISFIFO(one.lstat().st_mode))
        return found.st_mode, {one.name: local(one) for one in below}
    if path.is_symlink():
        return str(path.readlink())
    return found.st_mode, found.st_mtime_ns, hash(path.read_bytes())


async def stored(fs, path):
    found = await fs.lstat(path)
    if stat.S_ISDIR(found.mode):
        return found.mode, {
            one: await stored(fs, f"{path}/{one}") for one in await fs.listdir(path)
        }
    if stat.S_ISLNK(found.mode):
        return await fs.readlink(path)
    return found.mode, found.mtime_ns, hash(await fs.read_bytes(path))


async def reserve(fs):
    await fs.mkdir("/.nokv")
    await fs.chmod("/.nokv", 0o1777)


async def age(cluster, fs, run):
    """Let a week pass for a workspace. Return whether it remains."""
    root, worker = run.path.partition("/files/")[0], PrivateCopies(cluster.operator)
    await fs.utime(root, mtime_ns=time.time_ns() - KEPT_NS - 10**9)
    await worker.remove()
    await worker.remove()
    return await fs.exists(root)


class Killed(Exception):
    pass


class World:
    def __init__(self, rng, top, cluster, fs, monkeypatch):
        self.rng, self.top, self.cluster, self.fs, self.patch = rng, top, cluster, fs, monkeypatch
        self.copies = {}

    def edit(self):
        for _ in range(self.rng.randrange(6)):
            edit(self.rng, self.top)

    async def start(self):
        async with self.cluster.connect(caller=USER) as fs:
            self.last = run = await fs.runs.start_checkout(self.top)
        self.copies[run] = local(self.top)[1]
        assert (await stored(self.fs, run.copy))[1] == self.copies[run]

    async def disturbed(self, disturb):
        """Start a copy, and call `disturb` before one of its changes."""
        left = self.rng.randrange(1, 7)

        def counting(method):
            async def call(*arguments):
                nonlocal left
                if not (left := left - 1):
                    await disturb(fs)
                return await method(*arguments)

            return call

        with self.patch.context() as patch:
            for name in "change", "publish":
                patch.setattr(Workspace, name, counting(getattr(Workspace, name)))
            async with self.cluster.connect(caller=USER) as fs:
                await fs.runs.discard((await fs.runs.start_checkout(self.top)).name)

    async def killed(self):
        async def kill(_):
            raise Killed

        with suppress(Killed):
            await self.disturbed(kill)

    async def edited_meanwhile(self):
        await self.disturbed(lambda _: asyncio.to_thread(self.edit))

    async def overtaken(self):
        async def overtake(fs):
            self.cluster.expire(await fs.session_id())
            with suppress(NokvError):  # it notices that, and goes on in a new session
                await fs.utime("/.nokv")
            self.edit()
            await self.start()

        with suppress(NokvError):
            await self.disturbed(overtake)

    async def restored(self):
        """Take the workspace back to the middle of an update, as a backup could."""
        await self.start()
        root, names = self.last.path.partition("/files/")[0], []

        async def back_up(_):
            names.append(name := self.rng.randbytes(4).hex())
            await self.fs.snapshots.create(root, name=name)

        self.edit()
        await self.disturbed(back_up)
        for name in names:
            await self.fs.rollback(root, name)

    async def removed(self):
        await self.fs.remove_tree("/.nokv/checkout-1000", missing_ok=True)

    async def moved(self):
        self.top = self.top.rename(self.top.with_name(self.rng.choice(["top", "other"])))


@pytest.mark.long(keep=1)
@pytest.mark.allow_logs("session .* has ended")
@pytest.mark.parametrize("seed", range(40))
def test_random_histories(seed, top, monkeypatch):
    async def main():
        async with client(1) as (cluster, fs):
            await reserve(fs)
            it = World(rng := random.Random(seed), top, cluster, fs, monkeypatch)
            steps = [it.start, it.killed, it.edited_meanwhile, it.overtaken] * 3
            steps += [it.restored, it.removed, it.moved]
            for step in *rng.sample(steps, len(steps)), it.start:
                it.edit()
                await step()
            for run, files in it.copies.items():
                assert (await stored(fs, run.copy))[1] == files

    asyncio.run(main())


@pytest.mark.more
def test_several_starts_at_once_on_a_real_node(top):
    async def start():
        async with nokv.connect(cluster.addresses, caller=USER) as fs:
            run = await fs.runs.start_checkout(top)
            assert (await stored(fs, run.copy))[1] == local(top)[1]
            assert run.checkout == str(top)

    async def main():
        rng = random.Random(0)
        for _ in range(8):
            for _ in range(6):
                edit(rng, top)
            await asyncio.gather(*[start() for _ in range(4)])

    with LocalCluster.start(1, history=True) as cluster:
        asyncio.run(main())


@pytest.mark.more
def test_two_changes_in_one_tick_of_the_clock(top, monkeypatch):
    def in_seconds(found):
        return found.st_mode, found.st_size, 0, found.st_ctime_ns // 10**9 * 10**9, found.st_ino

    async def main():
        async with client(1) as (_, fs):
            await reserve(fs)
            for data in b"1", b"2":
                (top / "a").write_bytes(data)
                assert await fs.read_bytes(f"{(await fs.runs.start_checkout(top)).copy}/a") == data

    for module in scan, update:
        monkeypatch.setattr(module, "stamp_of", in_seconds)
    asyncio.run(main())


def test_a_cancelled_start_closes_the_file_that_it_is_opening(top, monkeypatch):
    (top / "large").write_bytes(bytes(140_000))
    opened, may_open, open_plain = queue.Queue(), threading.Event(), update._open_plain

    async def main():
        def open_slowly(path):
            if not path.endswith(b"/large"):
                return open_plain(path)
            loop.call_soon_threadsafe(is_opening.set)
            assert may_open.wait(60)
            opened.put(file := open_plain(path))
            return file

        loop, is_opening = asyncio.get_running_loop(), asyncio.Event()
        monkeypatch.setattr(update, "_open_plain", open_slowly)
        async with client(1) as (_, fs):
            await reserve(fs)
            start = asyncio.create_task(fs.runs.start_checkout(top))
            await is_opening.wait()
            start.cancel()
            assert not (await asyncio.wait([start], timeout=0.1))[0], "it has left its thread alone"
            may_open.set()
            with pytest.raises(asyncio.CancelledError):
                await start

    asyncio.run(main())
    assert opened.get(timeout=60).closed


def test_unchanged_contents_are_not_stored_again(top, tmp_path):
    (top / "d").mkdir()
    sizes = {"d/linked": 5, "d/touched": 140_000, "d/saved": 5000, "d/edited": 140_000}
    for name, size in sizes.items():
        (top / name).write_bytes(bytes(size))

    async def inodes(fs):
        copy = (await fs.runs.start_checkout(top)).copy
        assert (await stored(fs, copy))[1] == local(top)[1]
        return {name: (await fs.stat(f"{copy}/{name}")).inode for name in sizes}

    async def main():
        async with client(1) as (_, fs):
            await reserve(fs)
            before = await inodes(fs)
            (tmp_path / "link").hardlink_to(top / "d/linked")
            (top / "d/touched").touch()
            (tmp_path / "saved").write_bytes(bytes(5000))
            (tmp_path / "saved").rename(top / "d/saved")
            (top / "d/edited").write_bytes(bytes(139_999) + b"1")
            (top / "d").chmod(0o700)
            after = await inodes(fs)
            assert [name for name in sizes if before[name] != after[name]] == ["d/edited"]

    asyncio.run(main())


def test_a_busy_repository_is_refused(top):
    async def main():
        async with client(1) as (cluster, fs):
            await reserve(fs)
            cluster.refuse = lambda _: (top / f".git/{len(cluster.commands)}").touch()
            with pytest.raises(SourceChanged):
                await fs.runs.start_checkout(top)

    asyncio.run(main())


def test_the_workspace_is_reused_until_a_week_after_its_last_copy(top):
    async def main():
        async with client(1) as (cluster, fs):
            await reserve(fs)
            runs = [await fs.runs.start_checkout(top) for _ in range(2)]
            assert len({(await fs.stat(f"{one.copy}/.git/HEAD")).inode for one in runs}) == 1
            for run in runs:
                assert await age(cluster, fs, run)
                await fs.runs.discard(run.name)
            assert not await age(cluster, fs, run)

    asyncio.run(main())
