"""Knows who is connected to one process, and ends the connections of revoked certificates."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, Final, Protocol

from nokv.errors import InvalidArgument, NokvError, Remedy, TokenRefused
from nokv.types.admin_secrets import AdminSecrets
from nokv.types.certificates import plain_serial
from nokv.types.clients import TEXT_CHARACTERS_MAX, ClientRecord
from nokv.types.tokens import hash_secret
from nokv.types.values import Caller
from nokv.wire.clients import ClientsReply, Connected, ListClients, parse_agent
from nokv.wire.identity import identity_of
from nokv.wire.rpc import Hello, Role
from nokv.wire.tls import chain_expires_s

CLIENTS_A_PAGE: Final = 1000

EXPIRIES_MAX: Final = 20
"""The metrics name so many certificates: those that expire first."""
REMEMBERED_S: Final = 86_400.0
"""How long they name one that is not connected, such as that of a nightly job."""

WINDOW_S: Final = 10.0
"""A rate covers the present window and the one before it."""

KEEPALIVE: Final = {
    "TCP_KEEPIDLE": 30,
    "TCP_KEEPINTVL": 10,
    "TCP_KEEPCNT": 3,
    "TCP_USER_TIMEOUT": 60_000,
}
"""Options of tcp(7) that end a connection after a silent minute, with or without unsent data."""

Certificate = tuple[str, str]
"""Name and serial number. In a revocation, an empty serial number matches all."""


class Peer(Protocol):
    """A connection (`nokv.server.net.rpc.Connection`)."""

    caller: Caller | None
    greeted: bool
    rate: Rate

    def dismiss(self, error: NokvError) -> None:
        """Send an error and close the connection."""
        ...


class Rate:
    """Counts the requests of a connection, without a timer."""

    __slots__ = ("_before", "_before_last", "_end_s", "began_s", "total")

    def __init__(self, now_s: float) -> None:
        self.began_s, self._end_s = now_s, now_s + WINDOW_S
        self.total = self._before = self._before_last = 0

    def add(self, now_s: float, requests: int = 1) -> None:
        """Count requests."""
        if now_s >= self._end_s:
            silent = (now_s - self._end_s) // WINDOW_S
            self._before_last, self._before = self.total if silent else self._before, self.total
            self._end_s += (silent + 1) * WINDOW_S
        self.total += requests

    def per_s(self, now_s: float) -> float:
        """Return the recent rate."""
        self.add(now_s, 0)
        since_s = max(self.began_s, self._end_s - 2 * WINDOW_S)
        return (self.total - self._before_last) / max(1.0, now_s - since_s)


@dataclass(frozen=True, slots=True)
class _Client:
    number: int
    host: str
    agent: str
    certificate: Certificate
    role: int
    expires_s: float | None
    digest: bytes
    """Of the secret in its hello."""


class Clients:
    """The connections of one process that have sent a hello."""

    def __init__(
        self, now_s: Callable[[], float], is_evicted: Callable[[str], bool] = lambda _: False
    ) -> None:
        self._is_evicted = is_evicted
        self.revoked: Final[set[Certificate]] = set()
        self.has_signer = False
        self._now_s = now_s
        self._all: dict[Peer, _Client] = {}
        self._numbers = count(1)
        self._last: dict[str, tuple[float, Certificate, float]] = {}
        """For names whose connections have ended: expiry, certificate, and when it was used."""

    def enter(self, peer: Peer, hello: Hello, transport: asyncio.BaseTransport | None) -> None:
        """Record a hello. Raises TokenRefused for a revoked certificate or an evicted client."""
        assert transport is not None, "a hello of a closed connection"
        shown = transport.get_extra_info("peercert")
        certificate = _certificate_of(shown)
        if _matches(certificate, self.revoked):
            raise _refusal(certificate)
        if self._is_evicted(parse_agent(hello.agent[:255]).id):
            raise _eviction()
        host = (transport.get_extra_info("peername") or ("",))[0]
        number, expires_s = next(self._numbers), chain_expires_s(shown) if shown else None
        self._last.pop(certificate[0], None)
        digest = hash_secret(hello.token.decode("utf-8", "replace"))
        self._all[peer] = _Client(
            number, host, hello.agent[:255], certificate, hello.role, expires_s, digest
        )

    def leave(self, peer: Peer) -> None:
        """Forget a connection that has ended."""
        client = self._all.pop(peer, None)
        if client is not None and client.expires_s is not None:
            self._last[client.certificate[0]] = client.expires_s, client.certificate, self._now_s()
            if len(self._last) > 2 * EXPIRIES_MAX:
                self._forget_old()

    def _forget_old(self) -> None:
        since_s = self._now_s() - REMEMBERED_S
        recent = sorted(one for one in self._last.values() if one[2] > since_s)
        valid = [one for one in recent if not _matches(one[1], self.revoked)]
        self._last = {one[1][0]: one for one in valid[:EXPIRIES_MAX]}

    def expiries(self) -> list[tuple[str, float]]:
        """Return the names of the clients' certificates that expire first, each with its time."""
        self._forget_old()
        ends: dict[str, float] = {}
        for client in self._all.values():
            if (end_s := client.expires_s) is not None:
                ends[client.certificate[0]] = min(end_s, ends.get(client.certificate[0], end_s))
        ends = {name: one[0] for name, one in self._last.items()} | ends
        of_clients = (one for one in ends.items() if not one[0].startswith("node/"))
        return sorted(of_clients, key=lambda one: (one[1], one[0]))[:EXPIRIES_MAX]

    def revoke(self, certificates: Collection[Certificate]) -> bool:
        """Refuse certificates from now on, and end their connections. Return whether any is new."""
        if new := set(certificates) - self.revoked:
            self.revoked.update(new)
            for peer, client in list(self._all.items()):
                if _matches(client.certificate, new):
                    peer.dismiss(_refusal(client.certificate))
        return bool(new)

    def evict(self, client_id: str) -> None:
        """End the connections of a client."""
        for peer, client in list(self._all.items()):
            if client_id in client.agent and parse_agent(client.agent).id == client_id:
                peer.dismiss(_eviction())

    def record(self, peer: Peer) -> ClientRecord | None:
        """Return what a session records of a connection; None if that has ended."""
        if (client := self._all.get(peer)) is None:
            return None
        agent, grant = parse_agent(client.agent), peer.caller and peer.caller.grant
        credentials = client.certificate[0][:TEXT_CHARACTERS_MAX], grant.name if grant else ""
        host = agent.host or client.host
        return ClientRecord(agent.id, host, agent.program, agent.mount, *credentials)

    def check_other(self, peer: Peer, revoked: Certificate) -> None:
        """Raise InvalidArgument if an operator would revoke the certificate that they use."""
        if revoked[0] and _matches(self._all[peer].certificate, [revoked]):
            message = "this connection uses the certificate {!r}, so it cannot revoke it"
            hint = "connect with another one; on a node, unset NOKV_TLS_* and use --config"
            raise InvalidArgument(message, revoked[0], hint=hint)

    def page(self, request: ListClients, asking: Peer, secrets: AdminSecrets) -> ClientsReply:
        """Answer `ListClients`."""
        now_s = self._now_s()
        rows = (
            _row(peer, client, now_s, secrets)
            for peer, client in self._all.items()
            if client.number > request.after
            if client.role != Role.WORKER and peer.greeted and peer is not asking
        )
        page = tuple(islice(rows, CLIENTS_A_PAGE))
        return ClientsReply(page, any(rows), len(self.revoked), self.has_signer, secrets.step)


def keep_alive(transport: asyncio.BaseTransport) -> None:
    """Let the kernel end a connection whose machine has vanished, as in a power cut."""
    if (sock := transport.get_extra_info("socket")) is not None:
        with suppress(OSError):  # it has ended already
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in KEEPALIVE.items():
                if hasattr(socket, name):  # macOS lacks some
                    sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _row(peer: Peer, client: _Client, now_s: float, secrets: AdminSecrets) -> Connected:
    grant = None if peer.caller is None else peer.caller.grant
    return Connected(
        client.number,
        client.host,
        client.agent,
        *client.certificate,
        token="" if grant is None else grant.name,
        is_operator=client.role == Role.ADMIN,
        connected_s=now_s - peer.rate.began_s,
        requests=peer.rate.total,
        requests_per_s=peer.rate.per_s(now_s),
        expires_s=client.expires_s,
        has_old_secret=bool(secrets.pending) and client.digest == secrets.digests[-1],
    )


def _certificate_of(certificate: Mapping[str, Any] | None) -> Certificate:
    """Return name and serial number. A node's name has a slash, so no revocation matches it."""
    if not certificate:
        return "", ""
    _, kind, name = identity_of(certificate)
    return f"node/{name}" if kind == "node" else name, plain_serial(certificate["serialNumber"])


def _matches(certificate: Certificate, revoked: Collection[Certificate]) -> bool:
    return certificate in revoked or (certificate[0], "") in revoked


def _refusal(certificate: Certificate) -> TokenRefused:
    return TokenRefused(
        f"the certificate {certificate[0]!r} was revoked", hint=Remedy.NEW_CERTIFICATE
    )


def _eviction() -> TokenRefused:
    return TokenRefused("the operator has evicted this client", hint=Remedy.RESTART)
