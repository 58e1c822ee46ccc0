"""The budget of the history, on whole nodes in simulated time.

A trainer rotates checkpoints beside a colleague's notes, evaluations clone a small directory, and
leaders die. After each hour, all states are read, and the bucket is compared with the budget.
"""

import asyncio
import random

import pytest
from tests.simulation.whole.stream_scene import main, run

from nokv.client.inner import list_retained
from nokv.client.paths import at
from nokv.client.reads import ReadHandle
from nokv.client.versions.moments import holding, list_moments, set_history
from nokv.errors import NotSupported
from nokv.state.ops.gc import give_up
from nokv.state.reads import moment_costs, removed_clones

MINUTE_S, HOUR_S, HOURS = 0.5, 30, 14
SIZE = 100_000
"""Of a checkpoint, of which two exist."""
RECENT = 2
"""So many further checkpoints may be in the last minutes, or in the grace period."""


class Job:
    def __init__(self, scene):
        self.scene, self.fs, self.random = scene, scene.fs, random.Random(1)
        self.written = {}
        """Generation -> contents."""

    async def write(self, path, size):
        data = self.random.randbytes(size)
        await self.fs.write_bytes(path, data)
        self.written[(await self.fs.stat(path)).generation] = data

    async def begin(self):
        moment_costs.BUDGET_BYTES_MIN = moment_costs.LARGE_BYTES = SIZE // 2
        await set_history(self.fs.core, is_on=True, minute_s=MINUTE_S, hour_s=HOUR_S)
        await self.fs.mkdir("/config")
        await self.write("/thesis", 9)
        await asyncio.sleep(HOUR_S)
        await self.fs.unlink("/thesis")

    async def pass_an_hour(self, hour):
        cluster = self.scene.cluster
        await self.write(f"/checkpoint-{hour % 2}", SIZE)
        await self.write("/notes", 9)
        await asyncio.sleep(self.random.uniform(0, HOUR_S / 2))
        if hour % 3 == 2:
            cluster.kill(leader := cluster.leader_or(1))
            cluster.start(leader)
        await asyncio.sleep(HOUR_S)

    async def read_history(self, path):
        """Read a file in each state. Return whether each one still has its contents."""
        core, found = self.fs.core, []
        for state in (await list_moments(core, core.options, at(path))).rows:
            if state.attr is not None:
                try:
                    data = await self.read_at(state.version, path)
                except NotSupported:
                    data = None
                assert data in {None, self.written[state.attr.generation]}, "wrong bytes"
                found.append(data is not None)
        return found

    async def read_at(self, version, path):
        options = self.fs.core.options._replace(at_version=version)
        return await ReadHandle(self.fs.core, options).read(path)

    async def check(self, others):
        """`others`: how many removed checkpoints something else than the history may retain."""
        for path in "/thesis", "/notes":
            assert set(await self.read_history(path)) == {True}, "small files are lost"
        for path in "/checkpoint-0", "/checkpoint-1":
            await self.read_history(path)
        store, space = await self.scene.bucket(), await self.fs.space()
        blocks = [name for name in store.names if name.startswith("blocks/")]
        stored = sum([len(await store.get(name)) for name in blocks])
        counted = sum(
            one.size_bytes for one in await list_retained(self.fs.core, self.fs.core.options)
        )
        budget = 2 * 2 * (SIZE + 100)
        assert stored <= space.live_bytes + budget + (RECENT + others) * SIZE, "over the budget"
        assert space.stored_bytes == stored, "gc status differs from the bucket"
        unexplained = space.retained_bytes - counted
        assert -SIZE < unexplained < (1 + others) * SIZE, "gc status differs from the budget"


async def rotated_checkpoints_stay_within_the_budget(scene):
    await (job := Job(scene)).begin()
    for hour in range(HOURS):
        await job.pass_an_hour(hour)
        await job.check(others=0)
    assert (await job.read_history("/checkpoint-0")).count(False) >= HOURS // 2


async def removed_clones_stay_within_the_budget(scene):
    await (job := Job(scene)).begin()
    for hour in range(HOURS):
        await scene.fs.clone("/config", f"/evaluation-{hour}")
        await job.pass_an_hour(hour)
        if hour:
            await scene.fs.remove_tree(f"/evaluation-{hour - 1}")
        await job.check(others=3)


async def readers_and_snapshots_keep_their_checkpoints(scene):
    await (job := Job(scene)).begin()
    fs, core = scene.fs, scene.fs.core
    await job.pass_an_hour(0)
    await fs.snapshots.create("/", "first")
    await job.pass_an_hour(1)
    second = await fs.read("/checkpoint-1")
    held = (await list_moments(core, core.options, at("/"))).rows[-1].version
    async with holding(core, core.options, at("/"), held):
        for hour in range(2, HOURS):
            await job.pass_an_hour(hour)
        assert await job.read_at(held, "/checkpoint-1") == second
    for hour in range(2):
        await job.pass_an_hour(hour)
    await job.check(others=1)
    assert await fs.at("first").read("/checkpoint-0") in job.written.values()


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    "scenario",
    [
        rotated_checkpoints_stay_within_the_budget,
        removed_clones_stay_within_the_budget,
        readers_and_snapshots_keep_their_checkpoints,
    ],
)
def test_budget(scenario, tmp_path):
    done = run("test_budget", scenario, tmp_path)
    assert not done.returncode, done.stderr


async def bodies_get_no_mark(scene):
    give_up._mark_inodes = lambda *_: None
    await rotated_checkpoints_stay_within_the_budget(scene)


async def removed_clones_are_free(scene):
    moment_costs.history_pins = lambda *_: removed_clones.HistoryPins({}, 0)
    await removed_clones_stay_within_the_budget(scene)


@pytest.mark.planted("cluster", "bug")
@pytest.mark.parametrize(
    ("bug", "finding"),
    [("bodies_get_no_mark", "wrong bytes"), ("removed_clones_are_free", " the budget")],
)
def test_a_planted_bug_is_found(bug, finding, tmp_path):
    failure = run("test_budget", globals()[bug], tmp_path).stderr
    assert failure.endswith(f"{finding}\n"), failure


if __name__ == "__main__":
    main(globals())
