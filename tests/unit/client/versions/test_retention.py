"""A schedule or hold on an ordinary directory warns, and its advice frees the space."""

import warnings

import pytest
from tests.unit.client.loopback import client
from tests.unit.client.versions.test_schedules import Team
from tests.unit.server.net.test_token_auth import in_loop
from tests.unit.server.worker.rewriting import FILES, on_volume

from nokv.cli.namespace.retention import retaining
from nokv.types.views import Flatten

pytestmark = pytest.mark.filterwarnings("error")


@in_loop
async def test_only_ordinary_directories_warn():
    async with client(1) as (_, fs):
        await fs.workspaces.create("/w")
        for n, (path, count) in enumerate({"/": 0, "/w": 0, "/d": 1, "/w/d": 1}.items()):
            await fs.mkdir(path, exist_ok=True)
            for call, wanted in (
                (fs.snapshots.create(path, f"leased{n}"), 0),
                (fs.snapshots.renew(f"leased{n}", hold=True), count),
                (fs.snapshots.create(path, f"held{n}", hold=True), count),
                (fs.schedules.set(path, daily=1), count),
            ):
                with warnings.catch_warnings(
                    record=True, action="always", category=UserWarning
                ) as seen:
                    await call
                assert len(seen) == wanted
        assert len([one async for one in retaining(fs)]) == 2


def test_a_conversion_frees_the_space_and_keeps_the_schedule():
    async def test(volume):
        async with volume.connect() as fs:
            await fs.publish("/notes", {"f": b"0"})
            with pytest.warns(UserWarning, match="nokv workspace convert /notes"):
                (old,) = (await fs.schedules.set("/notes", hourly=24)).snapshots
            await fs.remove_tree("/set")
        assert await volume.collect() == len(FILES)
        async with volume.connect() as fs:
            view = (await fs.workspaces.convert("/notes")).view
            assert [advice.split()[-1] async for _, advice in retaining(fs)] == [old]
            await fs.snapshots.delete(old)
            team = Team(volume.running, fs)
            await team.work(1, 2, at="/notes")
            assert (await team.states(), await team.kept()) == ([("/notes", "active")], [1, 2])
            assert not [one async for one in retaining(fs)]
        volume.running.internal(Flatten(view, 100))
        await volume.collect()
        assert await volume.collect() == 0

    on_volume(test)
