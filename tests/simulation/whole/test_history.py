"""Earlier moments, drills and repairs of continuous backup, on whole nodes in simulated time."""

import asyncio
from collections import Counter
from contextlib import closing

import msgspec
import pytest
from tests.simulation.whole.cluster import Clock
from tests.simulation.whole.stream_scene import main, run

from nokv.backup.continuous import damage
from nokv.backup.continuous.catalog import LATEST, choose
from nokv.backup.continuous.replay import Replay
from nokv.backup.format import mark_of, place
from nokv.client.cluster.continuous_backup import flush, set_keep, set_switch, stream_status
from nokv.client.shell.move_between_shards import move_data
from nokv.errors import BackupGone, ObjectStoreDenied, ObjectUnreadable, Unavailable
from nokv.kv.lmdb_store import LmdbKV
from nokv.server.shard import service
from nokv.server.worker import continuous_backup
from nokv.state.machine import StateMachine
from nokv.state.ops.gc import retention
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.reads import GetUsage
from nokv.types.streams import COMPLETE, Retention
from nokv.types.values import At, Caller

S = 10**9
BODY = b"x" * 50_000


def now_ns(scene):
    return scene.leader.port.machine.counters.wall_ns


def blocks(scene):
    return {name for name in scene.store.names if name.startswith("blocks/")}


def restored_bytes(scene, shard=0):
    with closing(LmdbKV(scene.folder / str(shard))) as kv:
        return StateMachine(kv).read(Caller(), GetUsage(At()))[1].bytes


async def earliest_ns(scene):
    await flush(scene.fs.core, check=True)
    return (await stream_status(scene.fs.core)).upkeep.earliest_ns


async def each_moment_of_the_window_is_restorable(scene):
    continuous_backup.REPLAY_MIN_S, continuous_backup.IMAGE_PAUSE_S = 0.0, 3.0
    fs, cluster, sizes = scene.fs, scene.cluster, {}
    await set_keep(fs.core, 12 * S)
    for turn in range(18):
        await fs.write_bytes("/a", BODY + b"x" * turn)
        sizes[now_ns(scene)] = len(BODY) + turn
        if turn == 0:
            await fs.snapshots.create("/", "old")
        elif turn == 5:
            cluster.kill(leader := cluster.leader_or(1))
            cluster.start(leader)
        elif turn == 14:
            await fs.snapshots.delete("old")
        await asyncio.sleep(2)
    before_ns = await earliest_ns(scene)
    await set_keep(fs.core, 3600 * S)
    await asyncio.sleep(5)
    since_ns = await earliest_ns(scene)
    assert before_ns - 2 * S <= since_ns < max(sizes) - 7 * S
    for moment in (one for one in sizes if one >= since_ns):
        await scene.verify(until_ns=moment)
        assert restored_bytes(scene) == sizes[moment]
    assert len(blocks(scene)) < 10
    assert len((await scene.listing()).images) <= 4
    with pytest.raises(BackupGone):
        await scene.verify(until_ns=min(sizes))


async def a_drill_retains_exactly_its_files(scene):
    fs = scene.fs
    await fs.mkdir("/d")
    for name in ("/d/cloned", "/in-snapshot", "/shared"):
        await fs.write_bytes(name, BODY)
    await fs.snapshots.create("/", "old")
    await fs.unlink("/in-snapshot")
    await fs.clone("/d", "/clone")
    await fs.unlink("/d/cloned")
    needed = blocks(scene)
    await fs.write_bytes("/removed", BODY)
    await fs.unlink("/removed")
    await flush(fs.core, check=True)
    replay = Replay(
        scene.store, await choose(scene.store, LATEST), lambda _: scene.folder / "drill"
    )
    await replay.catch_up()
    mark = mark_of(place(replay.head), "d" * 32)
    await scene.store.put(mark, msgspec.json.encode(replay.mark()))
    await fs.copy("/shared", "/copy")
    await fs.snapshots.delete("old")
    await fs.remove_tree("/clone")
    await fs.write_bytes("/later", BODY)
    for name in ("/shared", "/copy", "/later"):
        await fs.unlink(name)
    await asyncio.sleep(130)
    assert blocks(scene) == needed
    await scene.store.delete([mark])
    await asyncio.sleep(130)
    assert not blocks(scene)
    prefix = keys.ENDED_PIN_PREFIX
    assert not [*scene.leader.kv.scan(Family.META, prefix, keys.after_prefix(prefix))]


async def each_moment_has_a_file_that_moves_between_unequal_clocks(scene):
    fs, cluster = scene.fs, scene.cluster
    await set_keep(fs.core, 3600 * S)
    await cluster.place("/far")
    for (_, shard), part in cluster.parts.items():
        clock = Clock(cluster._loop, 8 * S * shard)
        part.group._leadership._clock = clock
    await fs.write_bytes("/a", BODY)
    await asyncio.sleep(10)
    first_ns = Clock(cluster._loop, 0).wall_ns()
    await flush(fs.core)
    before = scene.store.names
    await move_data(fs, "/a", "/far/a", replace=False)
    await flush(fs.core)
    for moment in range(first_ns, first_ns + 15 * S, S):
        await scene.verify(until_ns=moment)
        assert restored_bytes(scene, 0) + restored_bytes(scene, 1) >= len(BODY), "a file is missing"
    assert restored_bytes(scene, 0) < len(BODY)
    mirror = await scene.bucket()
    await mirror.delete([one for one in {*mirror.names} - {*before} if "/0001/" in one])
    assert (await scene.verify(mirror)).behind
    assert not (await scene.verify(mirror, COMPLETE)).behind


async def the_complete_moment_is_just_before_the_first_object_that_a_mirror_lacks(scene):
    continuous_backup.REPLAY_MIN_S, continuous_backup.IMAGE_PAUSE_S = 0.0, 3.0
    await set_keep(scene.fs.core, 3600 * S)
    for turn in range(20):
        if turn:
            await scene.fs.truncate("/a", 0)
        await scene.fs.write_bytes("/a", BODY + b"x" * turn)
        await asyncio.sleep(1)
    await flush(scene.fs.core)
    mirror, written = await scene.bucket(), sorted(blocks(scene))
    await mirror.delete([*written[2:4], *written[6:]])
    await scene.verify(mirror, COMPLETE)
    assert restored_bytes(scene) == len(BODY) + 5


async def damage_is_reported_and_repaired_and_earlier_moments_remain(scene):
    fs, store = scene.fs, scene.store
    await set_keep(fs.core, 3600 * S)
    await fs.write_bytes("/a", BODY)
    moment = now_ns(scene)
    await fs.unlink("/a")
    await flush(fs.core)
    harms = (lambda data: data[:-1] + bytes([data[-1] ^ 1])), (lambda data: data[:-1]), None
    for kind, harm in [
        (kind, harm) for kind in ("/log-", "/image-", "/switches/") for harm in harms
    ]:
        await fs.write_bytes("/b", BODY + b"%d" % now_ns(scene))
        await flush(fs.core)
        data = await store.get(name := max(one for one in store.names if kind in one))
        await store.delete([name])
        if harm:
            await store.put(name, harm(data))
        await (asyncio.sleep(130) if harm is harms[0] else flush(fs.core, check=True))
        assert not (await scene.verify()).damaged
        assert await scene.has_all()
        assert not scene.leader.service.status().warning
    await scene.verify(until_ns=moment)
    assert restored_bytes(scene) == len(BODY)
    await store.delete([one for one in store.names if "/image-" in one])
    scene.deny_streams()
    with pytest.raises(Unavailable):
        await flush(fs.core, check=True)
    assert scene.leader.service.counters()["backup_failing"]


async def the_history_outlasts_the_loss_of_its_keep_objects(scene):
    continuous_backup.REPLAY_MIN_S, fs = 0.0, scene.fs
    await set_keep(fs.core, 3600 * S)
    await fs.write_bytes("/a", BODY)
    moment = now_ns(scene)
    for _ in range(4):
        await fs.append("/a", b"x")
        await asyncio.sleep(5)
    await scene.store.delete([one for one in scene.store.names if "/keep-" in one])
    await flush(fs.core, check=True)
    scene.cluster.kill(leader := scene.cluster.leader_or(1))
    scene.cluster.start(leader)
    since_ns = await earliest_ns(scene)
    await scene.verify(until_ns=moment)
    assert since_ns <= moment


async def an_image_is_read_although_many_segments_follow_it(scene):
    damage.NEW_OBJECTS, fs, store = 2, scene.fs, scene.store
    await flush(fs.core, check=True)
    await store.delete([max(one for one in store.names if "/image-" in one)])
    await flush(fs.core, check=True)
    data = await store.get(name := max(one for one in store.names if "/image-" in one))
    await store.delete([name])
    await store.put(name, data[:-1] + bytes([data[-1] ^ 1]))
    for turn in range(3):
        await fs.mkdir(f"/{turn}")
        await flush(fs.core)
    await flush(fs.core, check=True)
    assert not (await scene.verify()).damaged


async def an_archived_image_is_replaced_and_remains(scene):
    async def refuse(name, *arguments):
        if name in archived:
            raise ObjectUnreadable(name)
        return await get(name, *arguments)

    archived = (await scene.listing()).images[-1].parts
    get, scene.store.get = scene.store.get, refuse
    await asyncio.sleep(130)
    assert await scene.has_all(scene.store)
    assert (await scene.listing()).images[-2].parts == archived


async def a_new_stream_replaces_the_old_one_only_when_it_can(scene):
    fs, store, put = scene.fs, scene.store, scene.store.put

    async def no_images(name, data):
        if "/image-" in name:
            raise ObjectStoreDenied(name)
        await put(name, data)

    async def refuse(names):
        return {name: ObjectStoreDenied(name) for name in names}

    await fs.write_bytes("/a", BODY)
    await flush(fs.core)
    old, store.put = (await scene.listing()).sizes.keys(), no_images
    await set_switch(fs.core, is_on=True)
    await asyncio.sleep(70)
    assert await scene.has_all()
    store.put, store.delete = put, refuse
    await asyncio.sleep(70)
    assert scene.leader.service.counters()["backup_failing"]
    del store.delete
    await asyncio.sleep(70)
    assert not old & {*store.names}
    assert not scene.leader.service.counters()["backup_failing"]


async def a_leader_that_hands_over_before_its_first_image_ends_its_warning(scene):
    former, put = scene.leader, scene.store.put
    scene.deny_streams()
    await set_switch(scene.fs.core, is_on=True)
    await scene.fs.write_bytes("/a", BODY)
    await asyncio.sleep(5)
    former.group.transfer(None, lambda _: None)
    await asyncio.sleep(15)
    scene.store.put = put
    await asyncio.sleep(120)
    assert scene.leader is not former
    assert await scene.has_all()
    assert not former.service.status().warning


async def a_hanging_request_is_sent_again(scene):
    async def hang(*_):
        del scene.store.put
        await asyncio.sleep(100)

    scene.store.put = hang
    await scene.fs.write_bytes("/a", b"small")
    await asyncio.sleep(6)
    assert await scene.has_all()


async def an_idle_shard_with_a_forgotten_restore_costs_less_than_two_dollars(scene):
    own, call, calls = scene.cluster.identity, scene.store._call, Counter()

    async def counted(request, *arguments):
        calls[request.__name__] += 1
        return await call(request, *arguments)

    where = f"backups/{own.volume.volume}/continuous/{own.cluster}-{0:016x}/"
    await scene.store.put(mark_of(where, "d" * 32), b'{"format":1}')
    for _ in range(10):
        await scene.fs.write_bytes("/a", BODY)
        await flush(scene.fs.core)
    await asyncio.sleep(70)
    scene.store._call = counted
    await asyncio.sleep(300)
    dollars = (0.005 * (calls["list"] + calls["put"]) + 0.0004 * calls["get"]) / 1000
    assert dollars * 30 * 86_400 / 300 < 2, calls


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "scenario",
    [
        each_moment_of_the_window_is_restorable,
        a_drill_retains_exactly_its_files,
        each_moment_has_a_file_that_moves_between_unequal_clocks,
        the_complete_moment_is_just_before_the_first_object_that_a_mirror_lacks,
        damage_is_reported_and_repaired_and_earlier_moments_remain,
        the_history_outlasts_the_loss_of_its_keep_objects,
        an_image_is_read_although_many_segments_follow_it,
        an_archived_image_is_replaced_and_remains,
        a_new_stream_replaces_the_old_one_only_when_it_can,
        a_leader_that_hands_over_before_its_first_image_ends_its_warning,
        a_hanging_request_is_sent_again,
        an_idle_shard_with_a_forgotten_restore_costs_less_than_two_dollars,
    ],
)
def test_history(scenario, tmp_path):
    done = run("test_history", scenario, tmp_path)
    assert not done.returncode, done.stderr


async def collector_ignores_keep(scene):
    continuous_backup.Retention = lambda _keep_ns, versions: Retention(0, versions)
    await each_moment_of_the_window_is_restorable(scene)


async def collector_ignores_deleted_snapshots(scene):
    retention._uses = lambda _, drop: [(drop.born, drop.death, drop.cluster_ns)]
    await each_moment_of_the_window_is_restorable(scene)


async def move_ignores_the_clocks(scene):
    service.CLOCKS_APART_NS = 0
    await each_moment_has_a_file_that_moves_between_unequal_clocks(scene)


@pytest.mark.planted("cluster", "bug")
@pytest.mark.parametrize(
    "bug",
    ["collector_ignores_keep", "collector_ignores_deleted_snapshots", "move_ignores_the_clocks"],
)
def test_a_planted_bug_loses_a_file(bug, tmp_path):
    failure = run("test_history", globals()[bug], tmp_path).stderr
    assert failure.endswith(" missing\n"), failure


if __name__ == "__main__":
    main(globals())
