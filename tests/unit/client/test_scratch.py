"""Trees whose lists of files do not fit into memory. A page has four items here."""

from __future__ import annotations

import asyncio
import errno
import os
import random

import pytest
from tests.unit.client.loopback import client

from nokv.client import scratch
from nokv.errors import NoSpace, SourceChanged

FILES = {f"{n % 9}/{n:02}\udcff": bytes([n]) * (n % 3 * 4000) for n in range(45)}


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(scratch, "PAGE_ITEMS", 4)


@pytest.fixture
def tree(tmp_path):
    for name, data in FILES.items():
        (path := tmp_path / "tree" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    for number in range(9):
        (tmp_path / f"tree/link-{number}").symlink_to(f"nothing-{number}")
    return tmp_path / "tree"


def contents(top):
    return {
        str(one.relative_to(top)): one.readlink() if one.is_symlink() else one.read_bytes()
        for one in top.rglob("*")
        if not one.is_dir()
    }


def run(test, **how):
    async def main():
        async with client(1, **how) as (cluster, fs):
            await test(cluster, fs)

    asyncio.run(main())


def test_a_spool_behaves_like_a_list():
    rng, spool, model = random.Random(1), scratch.Spool(str, int), []
    for step in range(400):
        if model and rng.random() < (0.3, 0.7)[step // 100 % 2]:
            assert spool.pop() == model.pop()
        else:
            spool.append(step)
            model.append(step)
        assert (len(spool), [*spool], [*reversed(spool)]) == (len(model), model, model[::-1])
        assert len(spool._last) <= 6


def test_a_tree_passes_through_every_command(tree, tmp_path):
    async def test(cluster, fs):
        done = await fs.publish_tree(tree, "/a", "replace")
        assert [(name, one.size) for name, one in done.files.items()] == [
            (name, len(FILES[name])) for name in sorted(FILES)
        ]
        puts, again = cluster.store.calls["put"], {}
        assert not (await fs.publish_tree(tree, "/a", "replace", on_file=again.__setitem__)).files
        assert [one.sha256 for one in again.values()] == [one.sha256 for one in done.files.values()]
        assert cluster.store.calls["put"] == puts
        await fs.copy_tree("/a", "/b", preserve=True)
        await fs.get_tree("/b", tmp_path / "b")
        await fs.put_tree(tmp_path / "b", "/c", update=True)
        await fs.get_tree("/c", tmp_path / "c")

    run(test)
    assert contents(tmp_path / "c") == contents(tree)
    for name in (*FILES, "3"):
        assert (tmp_path / "b" / name).stat().st_mtime_ns == (tree / name).stat().st_mtime_ns


def test_a_change_of_a_listed_file_is_noticed(tree):
    async def change(point):
        if point == "upload":
            os.utime(tree / "1/01\udcff", ns=(1, 1))

    async def test(_, fs):
        with pytest.raises(SourceChanged):
            await fs.publish_tree(tree, "/a", "replace")

    run(test, fault_point=change)


@pytest.mark.long(keep=2)
@pytest.mark.parametrize("pages", [0, 16, 5, 20])
def test_a_full_scratch_disk_fails_once_and_loses_nothing(tree, tmp_path, monkeypatch, pages):
    room, pwrite = iter(range(pages)), os.pwrite

    def write(descriptor, *rest):
        if not os.fstat(descriptor).st_nlink and next(room, None) is None:
            raise OSError(errno.ENOSPC, "full")
        return pwrite(descriptor, *rest)

    async def test(_, fs):
        await fs.publish_tree(tree, "/a")
        before = await fs.stat("/a/0")
        monkeypatch.setattr(os, "pwrite", write)
        with pytest.raises(NoSpace):
            await fs.publish_tree(tree, "/a", "replace")
        assert await fs.stat("/a/0") == before
        outcomes = []
        await fs.copy_tree("/a", "/b", on_outcome=outcomes.append)
        await fs.get_tree("/a", tmp_path / "b", on_outcome=outcomes.append)
        await fs.put_tree(tree, "/c", on_outcome=outcomes.append)
        assert [type(one.error) for one in outcomes if one.error] == 3 * [NoSpace]

    run(test)
