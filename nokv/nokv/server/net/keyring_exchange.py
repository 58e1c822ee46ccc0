"""How a node that was down, or is new, gets the admin secrets from another member.

They cannot travel in the log, even encrypted: the holder of the old secret may have a backup.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from nokv.errors import Forbidden, NokvError
from nokv.server.keyring import Keyring
from nokv.server.net.admin_auth import AdminAuth
from nokv.types.tokens import hash_secret
from nokv.wire.codec import expect
from nokv.wire.connection import RpcConnection
from nokv.wire.identity import Identity
from nokv.wire.keyring import FetchKeyring, KeyringReply
from nokv.wire.secret import hello_with

log = logging.getLogger("nokv.shard")

ANSWER_S: Final = 2.0
PAUSE_MIN_S: Final = 0.1
PAUSE_MAX_S: Final = 5.0


def is_member(certified: Identity | None, members: Iterable[int]) -> bool:
    """Return whether a certificate of this cluster is valid for one of these nodes."""
    return certified is not None and any(certified.is_node(certified.cluster, n) for n in members)


def answer_fetch(keyring: Keyring, request: FetchKeyring) -> KeyringReply:
    """Answer a member. Raises Forbidden, so that a certificate alone gives no secret."""
    if not keyring.is_known(hash_secret(request.secret)):
        raise Forbidden("this node does not know that admin secret")
    return KeyringReply(keyring.record, keyring.settled)


async def fetch_keyring(
    keyring: Keyring, cluster: str, addresses: Iterable[str], tls: ssl.SSLContext | None
) -> Keyring:
    """Return a keyring with all that these nodes add to it now."""
    request = FetchKeyring(keyring.current)
    hello = hello_with(b"" if tls else request.secret.encode(), cluster, "nokv node")
    replies = []

    async def ask(address: str) -> None:
        with suppress(NokvError):
            connection = await RpcConnection.connect(address, hello, timeout_s=ANSWER_S, tls=tls)
            try:
                reply = await connection.call(request, timeout_s=ANSWER_S)
                replies.append(expect(reply, KeyringReply))
            finally:
                await connection.close()

    await asyncio.gather(*map(ask, addresses))
    for reply in replies:
        keyring = keyring.merged(reply.record, reply.secrets)
    return keyring


async def complete_keyring(
    admins: AdminAuth,
    cluster: str,
    others: Callable[[], Iterable[str]],
    tls: Callable[[], ssl.SSLContext | None],
) -> None:
    """Ask the other members until this node has every secret that is or was in force."""
    log.info("this node asks the others for the admin secrets that it has missed")
    pause_s = 0.0
    while not admins.keyring.is_complete:
        await asyncio.sleep(pause_s)
        found = await fetch_keyring(admins.keyring, cluster, others(), tls())
        admins.learn(found.record, found.settled)
        pause_s = min(PAUSE_MIN_S + 2 * pause_s, PAUSE_MAX_S)
