"""Mostly dead packs are rewritten, and nobody notices."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from tests.unit.client.files.test_bodies import blocks
from tests.unit.objects.faults import flip_bit
from tests.unit.server.worker.rewriting import FILES, LEFT, SIZE, on_volume

from nokv.errors import NokvError, NoSpace
from nokv.server.worker import pack_rewriter
from nokv.state.store.families import Family
from nokv.types.commands import SetEtag
from nokv.types.space import Repack
from nokv.types.values import At


@pytest.mark.parametrize(("left", "stored"), [(0, 0), (1, 1), (9, 9), (10, 20)])
def test_at_most_twice_the_live_bytes_remain(left, stored):
    async def test(volume):
        names = list(FILES)[::2][:left]
        await volume.thin(names)
        await volume.rewriter.run_now()
        assert await volume.collect() == stored
        await volume.check(names)
        await volume.thin(names[:1])
        await volume.rewriter.run_now()
        assert await volume.collect() == min(1, left)
        await volume.check(names[:1])

    on_volume(test)


def test_nobody_notices():
    async def test(volume):
        async def seen():
            events = [one async for one in fs.events()]
            return events, await fs.stat("/set"), await fs.stat(path), await fs.history(path)

        await volume.thin()
        path = "/set/03"
        async with volume.connect() as fs:
            tagging = SetEtag(At(path=(b"set", b"03")), "0" * 32)
            await (await fs.core.session(20.0)).stream.submit(tagging, timeout_s=20.0)
            assert (await fs.stat(path)).etag
            await fs.snapshots.create("/set", "before")
            clone = (await fs.runs.start("/set")).copy
            await fs.write_bytes(f"{clone}/11", b"changed")
            before = await seen()
            await volume.rewriter.run_now()
            assert volume.rewriter.packs == 1
            assert await seen() == before
            assert not [one async for one in fs.diff("/set", "before")]
        assert await volume.collect() == 22
        async with volume.connect() as fs:
            assert await fs.at("before").read_bytes(path) == FILES["03"]
            assert await fs.read_bytes(f"{clone}/03") == FILES["03"]
            await fs.merge(clone, "/set")
            assert await fs.read_bytes("/set/11") == b"changed"

    on_volume(test)


def test_an_open_reader_keeps_the_old_pack():
    async def test(volume):
        await volume.thin()
        async with volume.connect() as fs, fs.open("/set/03") as file:
            await volume.rewriter.run_now()
            assert await volume.collect() == 22
            assert await file.read() == FILES["03"]
        assert await volume.collect() == 2

    on_volume(test)


def test_copies_patched_files_and_the_trash_move_and_still_share():
    async def test(volume):
        await volume.thin()
        async with volume.connect() as fs:
            await fs.workspaces.create("/team")
            await fs.copy("/set/03", "/team/copy")
            await fs.patch("/team/copy", 10, b"x")
            entry = await fs.trash.put("/set/11")
        await volume.rewriter.run_now()
        assert await volume.collect() == 2
        async with volume.connect() as fs:
            await fs.trash.restore(entry)
            assert await fs.read_bytes("/team/copy") == FILES["03"][:10] + b"x" + FILES["03"][11:]
        await volume.check()

    on_volume(test)


def test_a_pack_with_more_files_than_one_command_moves_remains(monkeypatch):
    async def test(volume):
        await volume.thin()
        await volume.rewriter.run_now()
        assert await volume.collect() == 20

    monkeypatch.setattr(pack_rewriter, "REPACK_MAX", 1)
    on_volume(test)


def test_space_returns_while_backups_overlap_and_files_keep_being_removed():
    async def test(volume):
        stored, last = [], await volume.backup("first")
        for left in (6, 5, 4):
            await volume.thin(list(FILES)[:left])
            await volume.rewriter.run_now()
            stored.append(await volume.collect())
            older, last = last, await volume.backup(f"with-{left}")
            volume.end_backup(older)
        assert stored == [20, 25, 5]
        await volume.check(list(FILES)[:4])

    on_volume(test)


def test_a_pack_that_a_clone_retains_is_rewritten_after_its_removal():
    async def test(volume):
        async def stored():
            for _ in range(3):
                volume.now_s += pack_rewriter.CLONES_S
                await volume.rewriter.run_if_due(0)
            return await volume.collect()

        await volume.thin()
        async with volume.connect() as fs:
            await fs.clone("/set", "/clone", keep_base=True)
        assert (await stored(), await stored(), volume.surveys) == (20, 20, 1)
        async with volume.connect() as fs:
            await fs.remove_tree("/clone")
        await stored()
        assert await stored() == 2
        await volume.check()

    on_volume(test)


def test_the_worker_surveys_only_after_holds_of_packs_have_ended():
    async def test(volume):
        async def surveys(ticks=5):
            before = volume.surveys
            for _ in range(ticks):
                volume.now_s += 1
                await volume.rewriter.run_if_due(volume.collector.shared_rows)
            return volume.surveys - before

        assert await surveys() == 1
        async with volume.connect() as fs:
            for _ in range(2):
                await fs.write_bytes("/own", bytes(SIZE))
            await fs.unlink("/own")
            await fs.snapshots.create("/set", "all")
        assert (await volume.collect(), await surveys()) == (20, 0)
        for left in (9, 6, 2):
            await volume.thin(list(FILES)[:left])
            assert not await surveys(1), "removals go on"
        assert (await surveys(), await volume.collect(), await surveys()) == (1, 20, 0)
        async with volume.connect() as fs:
            await fs.snapshots.delete("all")
        await volume.collect()
        volume.running.refuse = lambda one: NoSpace() if isinstance(one.op, Repack) else None
        with pytest.raises(NoSpace):
            await surveys()
        volume.running.refuse = lambda _: None
        await surveys()
        assert (await volume.collect(), await surveys(), await surveys()) == (2, 1, 0)

    on_volume(test)


@pytest.mark.allow_logs("cannot be rewritten|checksum")
def test_damage_is_reported_and_gets_no_new_checksum():
    async def test(volume):
        await volume.thin()
        (name,) = blocks(volume.running)
        await flip_bit(volume.running.store.inner, name, 3 * SIZE)
        async with volume.connect() as fs:
            await fs.publish("/other", dict.fromkeys("abc", bytes(SIZE)))
            await fs.unlink("/other/a")
            await fs.unlink("/other/b")
        await volume.rewriter.run_now()
        assert name in volume.rewriter.problem
        assert await volume.collect() == 21

    on_volume(test)


def test_a_damaged_map_stops_no_survey_and_keeps_its_pack():
    async def test(volume):
        await volume.thin()
        await volume.collect()
        kv = volume.running.machine._kv
        key, value = next(kv.scan(Family.CHUNK, b"", b"\xff"))
        kv.write(Family.CHUNK, [(key, value[:-8] + bytes(8))])
        await volume.rewriter.run_now()
        kv.write(Family.CHUNK, [(key, value)])
        assert await volume.collect() == 21
        await volume.check()

    on_volume(test)


class _Stopping:
    """A store that stops before and after its transfers."""

    def __init__(self, store, stop):
        self._store, self._stop = store, stop

    def __getattr__(self, name):
        call = getattr(self._store, name)

        async def stopped(*arguments, **named):
            await self._stop(f"before {name}")
            value = await call(*arguments, **named)
            await self._stop(f"after {name}")
            return value

        return stopped if name in ("get", "put") else call

    async def delete(self, _names):
        return {}  # a killed process cleans nothing up


@pytest.mark.long(keep=4)
@pytest.mark.allow_logs("session .* has ended")
@pytest.mark.parametrize("fate", ["killed", "deposed", "overwritten", "removed"])
@pytest.mark.parametrize("step", ["before get", "before put", "after put", "publish", "sent"])
def test_at_every_step(step, fate):
    async def test(volume):
        reached, go_on = asyncio.Event(), asyncio.Event()

        async def stop(name):
            if name == step:
                reached.set()
                await go_on.wait()

        await volume.thin()
        running, left = volume.running, {"overwritten": LEFT[1:], "removed": ()}.get(fate, LEFT)
        first = volume.new_rewriter(store=_Stopping(running.store, stop), fault_point=stop)
        task = asyncio.create_task(first.run_now())
        await reached.wait()
        if fate == "killed":
            for session, _ in list(running.machine.live_sessions()):
                running.expire(session)
            task.cancel()
        elif fate == "deposed":
            await volume.rewriter.run_now()
        elif fate == "removed":
            await volume.thin(())
        else:
            async with volume.connect() as fs:
                await fs.patch("/set/03", 0, FILES["00"])
        await volume.collect()
        await volume.check(left)
        go_on.set()
        with suppress(*(asyncio.CancelledError, NokvError) if fate == "killed" else ()):
            await task
        await volume.rewriter.run_now()
        assert await volume.collect() == {"overwritten": 3, "removed": 0}.get(fate, 2)
        await volume.check(left)
        if fate == "overwritten":
            async with volume.connect() as fs:
                assert await fs.read_bytes("/set/03") == FILES["00"]

    on_volume(test)
