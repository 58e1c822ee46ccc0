"""`space` divides exactly the bytes of the bucket, and names what retains them."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.client.loopback import cluster
from tests.unit.server.worker.rewriting import SIZE, on_volume

from nokv.errors import NotSupported
from nokv.state.reads import holds
from nokv.types.commands import EndBackup
from nokv.types.gc import GetPendingDrops, PendingDropsReply, Why


@pytest.fixture(autouse=True, params=[1, 1000])
def _page(request, monkeypatch):
    monkeypatch.setattr(holds, "PAGE_MAX", request.param)


async def space(volume):
    """Return live, retained and dead, and (size, exclusive) by retainer, all in units of SIZE."""
    async with volume.connect() as fs:
        found = await fs.space()
    assert found.stored_bytes == await volume.stored()
    retainers = {
        one.name or one.kind: (one.size_bytes / SIZE, one.exclusive_bytes / SIZE)
        for one in found.retainers
    }
    return *(size / SIZE for size in found[1:4]), retainers


def test_snapshots_backups_and_the_trash():
    async def test(volume):
        assert await space(volume) == (20, 0, 0, {})
        async with volume.connect() as fs:
            await fs.unlink("/set/00")
            await fs.mkdir("/notes")
            await fs.snapshots.create("/notes", "notes")
            await fs.unlink("/set/01")
            await fs.write_bytes("/own", bytes(3 * SIZE))
            number = await volume.backup("nightly")
            await fs.unlink("/set/02")
            await fs.trash.put("/own")
            found = (await fs.space()).retainers
            assert [(one.command, "/notes" in one.note) for one in found] == [
                ("nokv backup delete nightly", False),
                ("nokv trash empty", False),
                ("nokv snapshot delete notes", True),
            ]
        retainers = {"nightly": (5, 0), "trash": (3, 0), "notes": (2, 0)}  # it has the snapshot
        assert await space(volume) == (17, 5, 1, retainers)
        volume.end_backup(number)
        await volume.collect()
        assert await space(volume) == (17, 5, 1, {"trash": (3, 3), "notes": (2, 2)})

    on_volume(test)


def test_shared_bytes_count_once_and_cut_ones_are_dead():
    async def test(volume):
        async with volume.connect() as fs:
            await fs.write_bytes("/inline", b"not in the bucket")
            for path in ("/own", "/cut", "/patched"):
                await fs.write_bytes(path, bytes(3 * SIZE))
            await fs.copy("/own", "/copy")
            await fs.copy("/set/00", "/packed")
            await fs.truncate("/cut", SIZE)
            await fs.patch("/patched", 0, bytes(3 * SIZE))
            await fs.patch("/patched", 2**30, bytes(SIZE))
            assert await space(volume) == (28, 0, 5, {})
            await fs.unlink("/patched")
            await fs.remove_tree("/set")
        assert await space(volume) == (5, 0, 28, {})
        volume.running.reap()
        assert await space(volume) == (5, 0, 28, {})

    on_volume(test)


def test_inherited_files_are_live():
    async def test(volume):
        async with volume.connect() as fs:
            await fs.write_bytes("/set/own", bytes(SIZE))
            await fs.workspaces.convert("/set")
            await fs.unlink("/set/00")
        for _ in range(2):
            assert await space(volume) == (20, 1, 0, {"/set": (1, 1)})
            await volume.collect()

    on_volume(test)


def test_a_snapshot_retains_a_whole_pack_that_no_file_has():
    async def test(volume):
        await volume.thin()
        async with volume.connect() as fs:
            await fs.snapshots.create("/", "root")
            await volume.rewriter.run_now()
            assert [one.note for one in (await fs.space()).retainers] == [""]
        assert await space(volume) == (2, 20, 0, {"root": (20, 20)})

    on_volume(test)


@pytest.mark.parametrize("kind", ["clone", "private", "rolled back twice"])
def test_a_clone_retains_a_sparse_pack_and_has_a_command_that_fits(kind):
    async def test(volume):
        await volume.thin()
        async with volume.connect() as fs:
            if kind == "clone":
                await fs.clone("/set", path := "/clone", keep_base=True)
            elif kind == "private":
                path = (await fs.runs.start("/set", "r")).copy
            else:
                for name in "ab":
                    await fs.snapshots.create(path := "/set", name)
                    await fs.rollback(path, name)
                for snapshot in await fs.snapshots.list():
                    await fs.snapshots.delete(snapshot.name)
        await volume.collect()
        await volume.collect()
        async with volume.connect() as fs:
            (one,) = (await fs.space()).retainers
        assert await space(volume) == (2, 18, 0, {path: (18, 18)})
        start = "nokv run --discard r" if kind == "private" else f"nokv cp -a {path} "
        assert one.command.startswith(start)
        assert ("nokv rm" in one.note) == (kind == "clone")
        assert "nokv workspace create" in one.note

    on_volume(test)


def test_the_drop_queue_agrees_about_a_deleted_backup():
    async def test(volume):
        async def ended():
            rows = (await volume.read(GetPendingDrops(), PendingDropsReply)).rows
            return {one.is_ended for row in rows for one in row.reasons if one.why == Why.BACKUP}

        number = await volume.backup("b")
        await volume.thin(())
        assert await ended() == {False}
        volume.running.internal(EndBackup(number, release=False))
        assert (await ended(), await space(volume)) == ({True}, (0, 0, 20, {}))

    on_volume(test)


def test_an_old_cluster_is_not_asked():
    async def main():
        async with cluster(1, state_format=18) as running, running.connect() as fs:
            with pytest.raises(NotSupported):
                await fs.space()

    asyncio.run(main())
