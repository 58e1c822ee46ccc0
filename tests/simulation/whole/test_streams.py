"""Continuous backup on whole nodes, in simulated time."""

import asyncio

import pytest
from tests.simulation.whole.stream_scene import main, run

from nokv.client.cluster.continuous_backup import flush
from nokv.errors import BackupDamaged
from nokv.server.worker import continuous_backup


async def a_failure_stops_the_collector_and_an_image_closes_the_gap(scene):
    await scene.fs.write_bytes("/a", bytes(50_000))
    (block,) = (name for name in scene.store.names if name.startswith("blocks/"))
    await asyncio.sleep(5)
    assert await scene.has_all()
    scene.deny_streams()
    await scene.fs.unlink("/a")
    for number in range(100):
        await scene.fs.write_bytes(f"/{number}", b"x" * 1000)
    await asyncio.sleep(32)
    assert not await scene.has_all()
    status = scene.leader.service.status()
    assert status.counters["backup_lag_seconds"] > 30
    assert "streams/" in status.warning
    assert scene.leader.group.status().first_index > (await scene.listing()).end().last + 1
    del scene.store.put
    await asyncio.sleep(5)
    assert await scene.has_all()
    assert block not in scene.store.names
    assert not scene.leader.service.status().warning


async def an_idle_client_causes_no_objects_and_deleted_data_leaves(scene):
    async def has_secret():
        bucket = await scene.bucket()
        return b"secret" in b"".join([await bucket.get(name) for name in bucket.names])

    await scene.fs.write_bytes("/a", b"secret")
    await scene.fs.unlink("/a")
    await asyncio.sleep(30)
    before = scene.store.names
    await asyncio.sleep(90)
    assert scene.store.names == before
    assert await has_secret()
    continuous_backup.IMAGE_AGE_NS = 30 * 10**9
    await asyncio.sleep(65)
    assert not await has_secret()


async def two_images_remain_and_one_may_be_damaged(scene):
    continuous_backup.REPLAY_MIN_S, continuous_backup.IMAGE_PAUSE_S = 0.0, 5.0
    seen = set()
    for number in range(20):
        await scene.fs.mkdir(f"/{number}")
        await asyncio.sleep(1)
        seen.update((await scene.listing()).images)
    assert 3 <= len(seen) <= 6
    continuous_backup.REPLAY_MIN_S = 100.0
    await asyncio.sleep(5)
    await scene.fs.mkdir("/last")
    await flush(scene.fs.core)
    listing, bucket = await scene.listing(), await scene.bucket()
    older, newer = listing.images
    assert listing.segments[0].last > older.last
    await bucket.delete(newer.parts)
    await bucket.put(newer.parts[0], b"damaged")
    assert await scene.has_all(bucket)
    assert (await scene.verify(bucket)).damaged
    await bucket.delete([listing.segments[0].name])
    with pytest.raises(BackupDamaged):
        await scene.verify(bucket)


async def the_bucket_is_restorable_at_each_deletion_while_leaders_change(scene):
    continuous_backup.REPLAY_MIN_S, continuous_backup.IMAGE_PAUSE_S = 0.0, 1.0
    cluster, delete, buckets = scene.cluster, scene.store.delete, []

    async def watched(names):
        failed = await delete(names)
        buckets.append(await scene.bucket())
        return failed

    scene.store.delete = watched
    for turn in range(6):
        leader = cluster.leader_or(1)
        harm, heal = (cluster.kill, cluster.start) if turn % 2 else (cluster.pause, cluster.resume)
        for change in (harm, heal):
            change(leader)
            for size in range(50_000, 50_008):
                await scene.fs.write_bytes("/a", b"x" * size)
                await asyncio.sleep(0.4)
    await asyncio.sleep(5)
    assert await scene.has_all()
    reached = [(await scene.verify(one)).reached[0].index for one in buckets[:]]
    assert len(reached) > 10
    assert reached == sorted(reached)


async def a_reader_that_pruning_overtakes_lists_again(scene):
    continuous_backup.REPLAY_MIN_S, continuous_backup.IMAGE_PAUSE_S = 0.0, 1.0
    get, (first,) = scene.store.get, (await scene.listing()).images

    async def late(name, *arguments):
        while name in first.parts and name in scene.store.names:
            await scene.fs.utime("/")
            await asyncio.sleep(1)
        return await get(name, *arguments)

    scene.store.get = late
    found = await scene.verify(scene.store)
    assert found.reached[0].index > first.last
    assert not found.damaged


LONG = [
    an_idle_client_causes_no_objects_and_deleted_data_leaves,
    two_images_remain_and_one_may_be_damaged,
    a_reader_that_pruning_overtakes_lists_again,
    a_failure_stops_the_collector_and_an_image_closes_the_gap,
]


@pytest.mark.parametrize(
    "scenario",
    [
        the_bucket_is_restorable_at_each_deletion_while_leaders_change,
        *(pytest.param(one, marks=pytest.mark.long) for one in LONG),
    ],
)
def test_stream(scenario, tmp_path):
    done = run("test_streams", scenario, tmp_path)
    assert not done.returncode, done.stderr


if __name__ == "__main__":
    main(globals())
