"""Clients for users who send an access token, so that each has only its own rights."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from nokv.client import AsyncClient
from nokv.concurrency.tasks import shielded
from nokv.errors import NokvError, Overloaded, TokenRefused
from nokv.types.reads import StatFs, StatFsReply
from nokv.types.tokens import hash_secret

CLIENTS_MAX: Final = 256
"""Tokens in use at a time."""

IDLE_S: Final = 120.0
"""How long the client of a token remains open without a request."""

Connect = Callable[[str], Awaitable[AsyncClient]]
"""Connects to the cluster with a token."""


@dataclass(slots=True)
class _Kept:
    opening: asyncio.Future[AsyncClient]
    used_s: float = 0.0
    users: int = 0


class TokenClients:
    """One client for each token that was used lately."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._clients: dict[bytes, _Kept] = {}
        """By the hash of the token."""

    async def client(self, secret: str) -> AsyncClient:
        """Return the client of a token that the cluster accepts now. It lasts for IDLE_S.

        Raises:
            TokenRefused: the token is unknown or has ended.
            Overloaded, Unavailable: too many tokens are in use, or the cluster does not answer.
        """
        async with self.using(secret) as client:
            await client.core.read(StatFs(), StatFsReply)
            return client

    @asynccontextmanager
    async def using(self, secret: str) -> AsyncIterator[AsyncClient]:
        """Keep the client of a token open during a block of any length. Raises as `client`.

        If the token has ended since its last use, only the calls of the client fail.
        """
        idle_s = time.monotonic() - IDLE_S
        for key, kept in list(self._clients.items()):
            if kept.used_s < idle_s and not kept.users:
                await self._close(key, kept)
        key = hash_secret(secret)
        if key not in self._clients:
            if len(self._clients) >= CLIENTS_MAX:
                message = f"{CLIENTS_MAX} tokens are in use on this server"
                raise Overloaded(message, hint="try again later, or start another server")
            self._clients[key] = _Kept(asyncio.ensure_future(self._connect(secret)))
        kept = self._clients[key]
        kept.users += 1
        try:
            yield await shielded(kept.opening)
        except NokvError as error:
            if isinstance(error, TokenRefused) or kept.opening.exception() is not None:
                await self._close(key, kept)
            raise
        finally:
            kept.users, kept.used_s = kept.users - 1, time.monotonic()

    async def close(self) -> None:
        """Close all clients."""
        for key, kept in list(self._clients.items()):
            await self._close(key, kept)

    async def _close(self, key: bytes, kept: _Kept) -> None:
        if self._clients.get(key) is kept:
            del self._clients[key]
            with suppress(NokvError):
                await (await kept.opening).close()
