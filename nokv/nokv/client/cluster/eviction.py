"""Lists the locks of all shards, and evicts a client from them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from nokv.client.cluster.calls import ask
from nokv.client.cluster.connected import ClientInfo
from nokv.client.cluster.core import Core
from nokv.client.paths import at, encode_name
from nokv.errors import NotFound, NotSupported
from nokv.types.clients import EvictClient, ListLocks, LockRow, LocksReply
from nokv.types.formats import CLIENTS_FORMAT


class LockList(NamedTuple):
    """Locks and waits, each with its whole path."""

    rows: list[LockRow]
    is_cut: bool
    """Whether a shard has more than it lists."""


async def list_locks(core: Core, path: str, client: str = "") -> LockList:
    """Return the locks at or below a path, also in directories on further shards.

    `client`: only those of the client with this id.
    """
    await _need_format(core)
    rows, is_cut, top = list[LockRow](), False, encode_name(path)
    for one in (top, *(placed.path for placed in await core.shards.below(top))):
        reply = await ask(core, core.options, ListLocks(at(one), client), LocksReply)
        for row in reply.rows:
            rows.append(replace(row, path=one.rstrip(b"/") + b"/" + row.path if row.path else one))
        is_cut |= reply.is_cut
    return LockList(rows, is_cut)


def check_evictable(client: str, connected: Sequence[ClientInfo], locks: LockList) -> None:
    """Raise unless an id belongs to a client that is connected, or that has locks."""
    if locks.rows or any(one.id == client for one in connected):
        return
    named = [one for one in connected if client in {one.host, one.machine, one.certificate}]
    old = [one for one in named if not one.id]
    if old or client == "-":
        name = old[0].certificate if old and old[0].certificate else "NAME"
        message = "a client of 0.5.0 or older has no id, so it cannot be locked out"
        raise NotSupported(message, hint=f"end its process, or run: nokv certs revoke {name}")
    if named:
        ids = ", ".join(one.id for one in named[:8])
        raise NotFound("{!r} is no id", client, hint=f"its clients are: {ids}")
    raise NotFound("no client has the id {!r}", client, hint="list them: nokv status --clients")


async def evict(core: Core, client: str) -> None:
    """End a client's sessions on all shards, and lock it out. It needs the admin secret."""
    async for there in core.shards.every():
        await _need_format(there)
        await there.propose(EvictClient(client), (), core.config.deadline_s)


async def _need_format(core: Core) -> None:
    if not await core.speaks(CLIENTS_FORMAT):
        raise NotSupported("this cluster is too old to know its clients", hint="upgrade all nodes")
