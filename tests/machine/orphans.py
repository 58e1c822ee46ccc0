"""The sweep deletes the objects that crashed clients have left, and no others.

A client may crash between an upload and its publish. So the bucket here has an object for each
upload number that was leased. The product's collector decides which of them are orphans.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from nokv.objects.layout import ObjectName, format_name, parse_name
from nokv.objects.stores.memory import MemoryStore
from nokv.server.worker.garbage_collector import Collector
from nokv_model.core.sessions import Session

if TYPE_CHECKING:
    from tests.machine.world import World

VOLUME = "0" * 32

Upload = tuple[int, int]
"""(session, upload number)."""


def compare_orphans(world: World, grace_ns: int) -> None:
    """Compare what a sweep would delete with the uploads that can never be published."""
    state = world.model.state
    sessions = state.sessions.values()
    leased = {(one.number, upload) for one in sessions for upload in range(1, one.next_upload)}
    found = asyncio.run(_sweep(world, leased, grace_ns))
    before_ns = world.cluster_ns - grace_ns
    dead = {(one.number, upload) for one in sessions for upload in _abandoned(one, before_ns)}
    assert found <= dead, f"uploads swept too early: {found - dead}"
    assert dead <= found, f"orphans that remain: {dead - found}"
    world.swept |= found
    published = {(one.session, one.upload) for one in state.objects} & world.swept
    assert not published, f"uploads published after their sweep: {published}"


def _abandoned(session: Session, before_ns: int) -> set[int]:
    """Return the uploads that a session has given up before a time."""
    since_ns = session.died_cluster_ns if session.died else session.abandoned_cluster_ns
    end = session.next_upload if session.died else session.watermark
    return set(range(1, end)) - session.consumed if since_ns < before_ns else set()


class _Node:
    def __init__(self, world: World) -> None:
        self._world = world

    async def read(self, request, _kind):
        return self._world.ask(request)


async def _sweep(world: World, uploads: set[Upload], grace_ns: int) -> set[Upload]:
    store = MemoryStore()
    for upload in uploads:
        await store.put(format_name(ObjectName(VOLUME, 0, *upload, 0, 0, 0)), b"x")
    collector = Collector(_Node(world), store, volume=VOLUME, grace_ns=grace_ns)
    names = [parse_name(orphan.info.name) async for orphan in collector.find_orphans()]
    return {(name.session, name.upload) for name in names}
