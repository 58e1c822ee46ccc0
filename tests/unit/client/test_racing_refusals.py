"""A call of several requests gives no refusal that was never true."""

import asyncio

import pytest
from tests.unit.client.loopback import client

from nokv.client.copying import move_between_views
from nokv.client.files import publish
from nokv.errors import AlreadyExists, PredicateFailed


def test_a_publish_reports_a_taken_path_that_is_removed_meanwhile(monkeypatch):
    async def main():
        async with client() as (_, fs):

            async def remove_first(job, there, hint=publish._Job._hint):
                await fs.rmdir("/taken")
                return await hint(job, there)

            monkeypatch.setattr(publish._Job, "_hint", remove_first)
            await fs.mkdir("/taken")
            with pytest.raises(AlreadyExists):
                await fs.publish("/taken", {"a": b""})

    asyncio.run(main())


@pytest.mark.parametrize("races", [1, move_between_views.TRIES])
@pytest.mark.parametrize("passing", [("/ws/other", "/ws/file"), ("/from", "/away")])
def test_a_move_between_views_outlasts_a_change_that_is_undone(passing, races, monkeypatch):
    async def main():
        async with client() as (_, fs):
            left = iter(range(races, 0, -1))

            async def race(*arguments, recreate=move_between_views._recreate):
                if not next(left, 0):
                    return await recreate(*arguments)
                await fs.rename(*passing)
                try:
                    return await recreate(*arguments)
                finally:
                    await fs.rename(*reversed(passing))

            monkeypatch.setattr(move_between_views, "_recreate", race)
            await fs.workspaces.create("/ws")
            await fs.write_bytes("/ws/other", b"")
            await fs.publish("/from", {"file": b"moved"})
            if races == 1:
                await fs.rename("/from/file", "/ws/file")
            else:
                with pytest.raises(PredicateFailed):
                    await fs.rename("/from/file", "/ws/file")
            assert await fs.read("/ws/file" if races == 1 else "/from/file") == b"moved"

    asyncio.run(main())
