"""Who may use the console: the holder of the printed link, or visitors with tokens."""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final

from nokv.client import AsyncClient
from nokv.errors import TokenRefused
from nokv.serving.token_clients import TokenClients

SESSION_S: Final = 12 * 3600.0

SESSIONS_MAX: Final = 4096
SESSIONS_PER_SECRET_MAX: Final = 32
"""Further sessions end the oldest one."""


class Access:
    """The sessions of browsers. A cookie has only a random number, never a token.

    `clients` is the client of the user who started the console, or else those of the visitors.
    """

    def __init__(self, clients: AsyncClient | TokenClients) -> None:
        self._clients = clients
        self.is_shared: Final = isinstance(clients, TokenClients)
        self.key: Final = secrets.token_urlsafe(24)
        """The secret of the printed link. A shared console ignores it."""
        self._sessions: dict[bytes, tuple[str, float]] = {}
        """Hash of a cookie -> its secret and its end, the oldest first."""

    async def sign_in(self, secret: str) -> str:
        """Return the cookie of a new session. Raises Forbidden for a wrong secret."""
        secret = secret.strip("\ufeff \t\r\n")
        # Without a secret, a client would connect with the rights of this process.
        if not re.fullmatch(r"[!-~]{1,256}", secret):
            raise TokenRefused("this is not a token")
        if not self.is_shared and not secrets.compare_digest(secret, self.key):
            raise TokenRefused("this link is not that of the running console")
        async with self._using(secret) as client:
            if client.core.caller.token:  # it may have ended since the client connected
                await client.statfs()
        same = [key for key, (one, _) in self._sessions.items() if one == secret]
        if len(same) >= SESSIONS_PER_SECRET_MAX or len(self._sessions) >= SESSIONS_MAX:
            del self._sessions[next(iter(same or self._sessions))]
        cookie = secrets.token_urlsafe(32)
        self._sessions[_hash(cookie)] = secret, time.monotonic() + SESSION_S
        return cookie

    def sign_out(self, cookie: str) -> None:
        """End a session."""
        self._sessions.pop(_hash(cookie), None)

    def client(self, cookie: str) -> AbstractAsyncContextManager[AsyncClient] | None:
        """Return the client of a session for a block; None if there is no such session."""
        secret, end_s = self._sessions.get(_hash(cookie), ("", 0.0))
        return self._using(secret) if secret and time.monotonic() < end_s else None

    def _using(self, secret: str) -> AbstractAsyncContextManager[AsyncClient]:
        clients = self._clients
        return clients.using(secret) if isinstance(clients, TokenClients) else nullcontext(clients)


def _hash(cookie: str) -> bytes:
    return hashlib.sha256(cookie.encode()).digest()
