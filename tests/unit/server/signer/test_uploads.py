"""How a signer counts the uploads that a token has not published."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from nokv.errors import QuotaExceeded, UploadRefused
from nokv.objects.layout import ObjectName
from nokv.server.signer.uploads import OBJECT_COST_MIN, SESSIONS_MIN, Uploads
from nokv.types.reads import ListSessions, SessionReply, SessionsReply
from nokv.types.tokens import NAMED_OBJECT, ListNamed, NamedReply

TOKEN, GRACE_S = 7, 900.0


class World:
    """A shard that returns one range of published uploads at a time."""

    def __init__(self, objects_max: int) -> None:
        self.now_s, self.reads = 0.0, 0
        self.session = SessionReply(0, True, 1, 1, 0, 1, 100, 0, 0, 0, 0, token=TOKEN)
        self.uploads = Uploads(
            self.read, self.named, objects_max * OBJECT_COST_MIN, GRACE_S, self.time
        )

    def time(self) -> float:
        return self.now_s

    async def read(self, _shard: int, request: ListSessions) -> SessionsReply:
        self.reads += 1
        ranges = [one for one in self.session.consumed if one[1] > request.above]
        number = request.after + (not request.above)
        session = replace(self.session, session=number, consumed=tuple(ranges[:1]))
        return SessionsReply((session,), False, 0, ranges[0][1] if ranges[1:] else 0)

    async def named(self, _shard: int, request: ListNamed) -> NamedReply:
        """Each publish has named one object."""
        return NamedReply(((request.first, NAMED_OBJECT.pack(0, 0, 0, 1)),))

    async def put(self, upload: int, session: int = 1) -> None:
        await self.uploads.allow(TOKEN, ObjectName("0" * 32, 0, session, upload, 0, 0, 0), 1)


def test_requests_of_one_turn_share_a_read() -> None:
    async def run() -> None:
        world = World(16)
        await asyncio.gather(*(world.put(upload) for upload in range(1, 17)))
        assert world.reads == 1

    asyncio.run(run())


def test_no_upload_reads_all_sessions_of_its_token() -> None:
    async def run() -> None:
        world = World(1000)
        for session in range(1, 100):
            world.reads = 0
            await world.put(1, session)
            assert world.reads <= 4

    asyncio.run(run())


def test_a_published_upload_is_found_on_a_later_page() -> None:
    async def run() -> None:
        world = World(16)
        await world.put(1)
        world.session = replace(world.session, consumed=((2, 2), (4, 5), (7, 7)))
        await world.put(6)
        with pytest.raises(UploadRefused):
            await world.put(7)

    asyncio.run(run())


def test_objects_that_a_publish_leaves_out_count_until_they_are_collected() -> None:
    async def run() -> None:
        world = World(4)
        for upload in (1, 1, 2, 2):
            await world.put(upload)
        world.session = replace(world.session, consumed=((1, 2),))
        await world.put(3)
        await world.put(3)
        for watermark in (1, 1, 3):
            world.session = replace(world.session, watermark=watermark)
            with pytest.raises(QuotaExceeded):
                await world.put(3)
            world.now_s += GRACE_S
        await world.put(3)

    asyncio.run(run())


def test_abandoned_uploads_count_for_the_grace() -> None:
    async def run() -> None:
        world = World(2)
        await world.put(1)
        await world.put(2)
        world.session = replace(world.session, watermark=3, consumed=((2, 2),))
        await world.put(3)
        world.now_s = GRACE_S - 1
        with pytest.raises(QuotaExceeded):
            await world.put(4)
        world.now_s = GRACE_S
        await world.put(4)

    asyncio.run(run())


def test_sessions_that_have_published_are_forgotten() -> None:
    async def run() -> None:
        world = World(1000)
        for number in range(1, 100):
            await world.put(number, session=number)
            world.session = replace(world.session, consumed=((1, number),))
        assert len(world.uploads._accounts[TOKEN].sessions) <= SESSIONS_MIN + 1

    asyncio.run(run())
