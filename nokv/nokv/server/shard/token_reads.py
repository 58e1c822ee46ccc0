"""How a process of shard 0 reads tokens, linearizably (`nokv.server.net.token_auth.Ask`)."""

from __future__ import annotations

import asyncio
from typing import Final

from nokv.errors import NokvError, NotReady
from nokv.server.shard.error_mapping import read_error
from nokv.server.shard.machine import MachinePort
from nokv.types.tokens import GetTokens, TokensReply
from nokv.types.values import Caller
from nokv.wire.codec import expect
from nokv_replication import Group, ReadOutcome, ReplicationError

_ROOT: Final = Caller()


async def read_here(group: Group, port: MachinePort, ids: tuple[int, ...]) -> TokensReply:
    """Read tokens in a process of shard 0."""
    answer: asyncio.Future[TokensReply | NokvError] = asyncio.get_running_loop().create_future()

    def confirmed(outcome: ReadOutcome) -> None:
        if answer.done():
            return
        if isinstance(outcome, ReplicationError):
            answer.set_result(read_error(outcome))
        elif port.origin is not None and not port.origin.ready:
            answer.set_result(NotReady("the restored volume has not revoked its tokens yet"))
        else:
            answer.set_result(expect(port.machine.read(_ROOT, GetTokens(ids))[1], TokensReply))

    group.read_index(confirmed)
    if isinstance(reply := await answer, NokvError):
        raise reply
    return reply
