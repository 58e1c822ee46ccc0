"""Ask every process of every node who is connected: `Admin.clients`. This needs no leader."""

from __future__ import annotations

import asyncio
import ssl
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from nokv.client.cluster.status import look, look_at_others
from nokv.errors import BadRequest, Forbidden, InvalidArgument, NokvError
from nokv.wire.clients import ClientsReply, Connected, ListClients, parse_agent
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import SIGNER
from nokv.wire.secret import hello_with

ANSWER_S: Final = 5.0


class ClientInfo(NamedTuple):
    """The connections that have the same host, agent and credential: usually one process."""

    host: str
    """Its IP address, as the nodes see it."""
    agent: str
    """Its own description, such as `nokv-python/HOST:PID`. Nothing verifies it."""
    version: str
    """The version that it reports; empty for 0.3.0 and older."""
    certificate: str
    """The name in its certificate, `node/NUMBER` for a node's, or empty."""
    serial: str
    token: str
    """The name of its access token, or empty."""
    is_operator: bool
    """Whether it has the admin secret."""
    nodes: tuple[int, ...]
    shards: tuple[int, ...]
    connections: int
    """Including those to signers."""
    connected_s: float
    requests: int
    requests_per_s: float
    """Over the last 10 to 20 seconds. A batch of commands is one request."""
    certificate_expires_s: float | None = None
    """Seconds since the epoch. None without a certificate, or if its nodes are 0.4.0 or older."""
    has_old_secret: bool = False
    """Whether it has the admin secret that an unfinished change will end."""
    id: str = ""
    """For `nokv evict`; empty for 0.5.0 and older."""
    machine: str = ""
    """The name of its machine, as it reports it; or empty."""
    mount: str = ""
    """Its mount point, or empty."""


class ClientList(NamedTuple):
    """The clients of a cluster."""

    clients: tuple[ClientInfo, ...]
    """The busiest first."""
    missing: tuple[str, ...]
    """The processes that did not answer, each with the reason."""


@dataclass(slots=True)
class Answer:
    """The answer of one process."""

    node: int
    address: str
    shard: int
    error: str = ""
    revoked: int = 0
    secret_step: int = 0
    rows: list[Connected] = field(default_factory=list)

    @property
    def place(self) -> str:
        """The process, for a message."""
        part = "signer" if self.shard == SIGNER else f"shard {self.shard}"
        return f"node {self.node or self.address}, {part}"


async def ask_all(
    cluster: str, cluster_id: str, token: str, tls: ssl.SSLContext | None, after: int = 0
) -> list[Answer]:
    """Return the connections above a number of each shard process and running signer.

    Raises:
        Forbidden: `token` is not the admin secret.
    """
    hello, answers = hello_with(token.encode(), cluster_id, "nokv status"), list[Answer]()

    async def ask(one: Answer) -> None:
        answers.append(one)
        try:
            connection = await RpcConnection.connect(
                one.address, hello, timeout_s=ANSWER_S, tls=tls, shard=one.shard
            )
            last = await _read(connection, one.rows, after)
        except NokvError as error:
            if isinstance(error, Forbidden):
                refusals.append(error)
            is_old = isinstance(error, BadRequest)
            one.error = "it is too old to list its clients" if is_old else error.message
            return
        one.revoked, one.secret_step = last.revoked, last.secret_step
        if last.has_signer and not one.shard:
            await ask(Answer(one.node, one.address, SIGNER))

    refusals: list[Forbidden] = []
    first = await look(cluster, cluster_id, 0, token, lambda: tls)
    shards = {0: first, **await look_at_others(first, cluster_id, token, lambda: tls)}
    await asyncio.gather(
        *(
            ask(Answer(one.status.node if one.status else one.node, one.address, shard))
            for shard, nodes in shards.items()
            for one in nodes
        )
    )
    if refusals and all(one.error for one in answers):
        raise refusals[0]
    return answers


async def _read(connection: RpcConnection, rows: list[Connected], after: int) -> ClientsReply:
    """Append all pages to `rows`, close the connection, and return the last page."""
    try:
        while True:
            request = ListClients(rows[-1].number if rows else after)
            page = expect(await connection.call(request, timeout_s=ANSWER_S), ClientsReply)
            rows += page.rows
            if not page.more:
                return page
    finally:
        await connection.close()


def merged(answers: list[Answer]) -> ClientList:
    """Add up the connections of each client."""
    groups: dict[object, list[tuple[Answer, Connected]]] = defaultdict(list)
    for answer in answers:
        for row in answer.rows:
            key = row.host, row.agent, row.certificate, row.serial, row.token, row.is_operator
            groups[key].append((answer, row))
    clients = sorted(map(_client, groups.values()), key=lambda one: (-one.requests_per_s, one))
    missing = (f"{one.place}: {one.error}" for one in answers if one.error)
    return ClientList(tuple(clients), tuple(missing))


def _client(group: list[tuple[Answer, Connected]]) -> ClientInfo:
    rows = [row for _, row in group]
    first = rows[0]
    agent = parse_agent(first.agent)
    return ClientInfo(
        first.host,
        agent.text,
        agent.version,
        first.certificate,
        first.serial,
        first.token,
        first.is_operator,
        nodes=tuple(sorted({answer.node for answer, _ in group})),
        shards=tuple(sorted({answer.shard for answer, _ in group} - {SIGNER})),
        connections=len(rows),
        connected_s=round(max(row.connected_s for row in rows), 3),
        requests=sum(row.requests for row in rows),
        requests_per_s=round(sum(row.requests_per_s for row in rows), 3),
        certificate_expires_s=next((row.expires_s for row in rows if row.expires_s), None),
        has_old_secret=any(row.has_old_secret for row in rows),
        id=agent.id,
        machine=agent.host,
        mount=agent.mount,
    )


def check_certificate_name(name: str, clients: tuple[ClientInfo, ...]) -> None:
    """Raise InvalidArgument if a name means a connected client, but is not in its certificate."""
    if not name or any(one.certificate == name for one in clients):
        return
    for one in clients:
        others = one.certificate, f"client-{one.certificate}", one.host, one.token
        if name.lower() in map(str.lower, others):
            has = f"the certificate {one.certificate!r}" if one.certificate else "no certificate"
            message = f"nothing was revoked: {name!r} seems to mean a client that has {has}"
            hint = f"see nokv status --clients; to revoke exactly this name, write client/{name}"
            raise InvalidArgument(message, hint=hint)
