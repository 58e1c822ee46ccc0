"""Clients for agents that send an access token, so that each has only its own rights."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from nokv.client import AsyncClient
from nokv.errors import NokvError, Overloaded, TokenRefused
from nokv.types.reads import StatFs, StatFsReply
from nokv.types.tokens import hash_secret

CLIENTS_MAX: Final = 256
"""Tokens in use at a time."""

IDLE_S: Final = 120.0
"""How long the client of a token remains open without a request. It exceeds any request's time."""

Connect = Callable[[str], Awaitable[AsyncClient]]
"""Connects to the cluster with a token."""


class TokenClients:
    """One client for each token that was used lately."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._clients: dict[bytes, tuple[asyncio.Future[AsyncClient], float]] = {}
        """Hash of a token -> its client and its last use, the oldest first."""

    async def client(self, secret: str) -> AsyncClient:
        """Return the client of a token that the cluster accepts now.

        Raises:
            TokenRefused: the token is unknown or has ended.
            Overloaded, Unavailable: too many tokens are in use, or the cluster does not answer.
        """
        await self.close(time.monotonic() - IDLE_S)
        key = hash_secret(secret)
        if key not in self._clients and len(self._clients) >= CLIENTS_MAX:
            message = f"{CLIENTS_MAX} tokens are in use on this server"
            raise Overloaded(message, hint="try again later, or start another server")
        known = self._clients.pop(key, None)
        opening = asyncio.ensure_future(self._connect(secret)) if known is None else known[0]
        self._clients[key] = opening, time.monotonic()
        try:
            client = await asyncio.shield(opening)
            await client.core.read(StatFs(), StatFsReply)
        except NokvError as error:
            is_over = isinstance(error, TokenRefused) or opening.exception() is not None
            if is_over and self._clients.get(key, (None,))[0] is opening:
                await self._close(key)
            raise
        return client

    async def close(self, used_before_s: float = float("inf")) -> None:
        """Close the clients that were last used before a time; by default all."""
        while self._clients:
            key, (_, used_s) = next(iter(self._clients.items()))
            if used_s >= used_before_s:
                return
            await self._close(key)

    async def _close(self, key: bytes) -> None:
        opening, _ = self._clients.pop(key)
        with suppress(NokvError):
            await (await opening).close()
