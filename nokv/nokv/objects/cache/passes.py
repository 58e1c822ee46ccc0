"""Passes, which let a client use its tickets at the shared caches for a few minutes.

    EXPIRY MAC HIDDEN

HIDDEN is the key of the client's tickets, encrypted with the signing key and MAC. So a cache needs
no admin secret, and tickets outlive a change of the signing key. That key is an object of the
volume, so a client that can read it gains nothing by making its own passes.
"""

from __future__ import annotations

import asyncio
import hmac
import math
import os
import time
from typing import Final

from nokv.errors import ObjectCorrupt, ObjectStoreUnavailable
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import CACHE_KEY_OBJECT

KEY_BYTES: Final = 32
KEY_S: Final = 5.0
"""How long signers and caches use the signing key before they read it again."""
PATIENCE_S: Final = 1.0
"""How long a pass waits for the bucket at first, if the last key can sign it instead."""


async def read_key(store: ObjectStore) -> bytes:
    """Return the signing key. Raises ObjectMissing before the first cache has started."""
    if len(key := bytes(await store.get(CACHE_KEY_OBJECT))) != KEY_BYTES:
        raise ObjectCorrupt(f"{CACHE_KEY_OBJECT} is damaged", hint="run nokv cache rotate-key")
    return key


async def replace_key(store: ObjectStore) -> None:
    """Store a new signing key, which ends all passes."""
    await store.put(CACHE_KEY_OBJECT, os.urandom(KEY_BYTES))


class Passes:
    """Makes the passes of one volume."""

    def __init__(self, store: ObjectStore, life_s: int = 300) -> None:
        self._store = store
        self._life_s = life_s
        self._key, self._read_s = b"", -math.inf
        self._patience_s = PATIENCE_S
        self._reading = asyncio.Lock()

    async def make(self, ticket_key: bytes) -> tuple[str, int]:
        """Return a pass for the tickets with this key, and its life in seconds."""
        async with self._reading:
            if time.monotonic() > self._read_s + KEY_S:
                await self._read()
        expiry = int(time.time()) + self._life_s
        mac = self._sign(f"pass {expiry} {ticket_key.hex()}").hex()
        hidden = bytes(a ^ b for a, b in zip(ticket_key, self._sign(f"mask {mac}"), strict=True))
        return f"{expiry} {mac} {hidden.hex()}", self._life_s

    async def _read(self) -> None:
        """Read the key. Keep the last one if the bucket is busy, because hits need no bucket."""
        try:
            async with asyncio.timeout(self._patience_s if self._key else None):
                self._key, self._patience_s = await read_key(self._store), PATIENCE_S
        except TimeoutError, ObjectStoreUnavailable:
            if not self._key:
                raise
            self._patience_s = min(2 * self._patience_s, 2 * KEY_S)  # the line may be slow
        self._read_s = time.monotonic()

    def _sign(self, text: str) -> bytes:
        return hmac.digest(self._key, text.encode(), "sha256")
