"""A client with access to its internals, for faults at named points and checks afterwards."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from nokv.client.cluster.core import ClientConfig, Core, own_caller
from nokv.client.cluster.node_routing import Router, parse_cluster
from nokv.client.fs import AsyncClient
from nokv.errors import NokvError, Unavailable
from nokv.types.commands import Command
from nokv.types.results import Result
from nokv.wire.codec import decode_command, result_codec
from nokv.wire.rpc import Propose, ResultsReply, Status, StatusReply
from nokv.wire.tls import connect_context

LOOP_TURNS: Final = 16
"""More iterations of the event loop than a command needs from its submission to the socket."""


class Sent(NamedTuple):
    """A command that was sent."""

    data: bytes
    command: Command


class Harness:
    """A client with its core."""

    def __init__(self, core: Core) -> None:
        self.core: Final = core
        self.fs: Final = AsyncClient(core, core.options)

    async def newest_command(self) -> Sent:
        """Return the newest command of the session without an outcome.

        At the fault point `sent`, this is the command that was just sent.
        """
        session = self.core.session_now
        assert session is not None, "something was sent"
        data = session.stream.open_commands()[-1]
        return Sent(data, decode_command(data))

    async def leader_status(self) -> StatusReply | None:
        """Return the leader's status after it proposed all earlier commands; None without a leader.

        A node handles the frames of a connection in order.
        """
        for _ in range(LOOP_TURNS):
            await asyncio.sleep(0)
        connection = self.core.router.leader
        if connection is None:
            return None
        try:
            reply = await connection.call(Status(), timeout_s=1.0)
        except NokvError:
            return None
        return reply if isinstance(reply, StatusReply) and reply.role == "leader" else None

    async def send_again(self, data: bytes) -> Result:
        """Send an encoded command to the leader again, like a client that lost the answer.

        Raises:
            Unavailable: no leader answered.
        """
        connection = await self.core.router.find_leader(10.0)
        reply = await connection.call(Propose((data,)), timeout_s=10.0)
        if not isinstance(reply, ResultsReply) or reply.outcomes[0].error is not None:
            message = f"a retry was answered with {reply}"
            raise Unavailable(message)
        return result_codec.decode(reply.outcomes[0].result)


@asynccontextmanager
async def harness(
    cluster: str,
    *,
    config: ClientConfig | None = None,
    fault_point: Callable[[str], Awaitable[None]] | None = None,
) -> AsyncIterator[Harness]:
    """Connect a client for the duration of a block."""
    config = config or ClientConfig()
    router = Router(parse_cluster(cluster), agent=config.agent, tls=connect_context())
    core = Core(router, config, own_caller(), fault_point=fault_point)
    try:
        await core.start()
        yield Harness(core)
    finally:
        await core.close()
