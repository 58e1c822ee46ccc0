"""How a process of shard 0 reads tokens and the record of the admin secrets, linearizably."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from nokv.errors import NokvError, NotReady
from nokv.server.shard.error_mapping import read_error
from nokv.server.shard.machine import MachinePort
from nokv.types.tokens import GetTokens, TokensReply
from nokv.types.values import Caller
from nokv.wire.codec import expect
from nokv_replication import Group, ReadOutcome, ReplicationError

_ROOT: Final = Caller()


async def read_tokens(group: Group, port: MachinePort, ids: tuple[int, ...]) -> TokensReply:
    """Read tokens (`nokv.server.net.token_auth.Ask`)."""

    def read() -> TokensReply | None:
        if port.origin is not None and not port.origin.ready:
            return None
        return expect(port.machine.read(_ROOT, GetTokens(ids))[1], TokensReply)

    if (reply := await read_confirmed(group, read)) is None:
        raise NotReady("the restored volume has not revoked its tokens yet")
    return reply


async def read_confirmed[V](group: Group, read: Callable[[], V]) -> V:
    """Call `read` once the state has all that was committed before. Raises NokvError."""
    answer: asyncio.Future[V | NokvError] = asyncio.get_running_loop().create_future()

    def confirmed(outcome: ReadOutcome) -> None:
        if answer.done():
            return
        answer.set_result(read_error(outcome) if isinstance(outcome, ReplicationError) else read())

    group.read_index(confirmed)
    if isinstance(reply := await answer, NokvError):
        raise reply
    return reply
