"""Counts the requests that the clients of this process send to nodes and signers."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from nokv.wire.codec import decode_command
from nokv.wire.connection import RpcConnection
from nokv.wire.rpc import ObjectReply, Propose, Query, RequestBody, ResponseBody

PROXIED: Final = "proxied bytes"


@contextmanager
def counting() -> Iterator[Counter[str]]:
    """Count requests by the type of their read, commands or body, and PROXIED."""
    counts, lock, original = Counter[str](), threading.Lock(), RpcConnection._send  # noqa: SLF001

    def answered(answer: asyncio.Future[ResponseBody]) -> None:
        reply = None if answer.cancelled() or answer.exception() else answer.result()
        if isinstance(reply, ObjectReply) and reply.data:
            with lock:
                counts[PROXIED] += len(reply.data)

    def send(
        connection: RpcConnection, body: RequestBody, deadline: float
    ) -> asyncio.Future[ResponseBody]:
        parts: list[object] = [body.read if isinstance(body, Query) else body]
        if isinstance(body, Propose):
            parts = [decode_command(one).op for one in body.commands]
        with lock:
            counts.update(type(one).__name__ for one in parts)
        answer = original(connection, body, deadline)
        answer.add_done_callback(answered)
        return answer

    with patch.object(RpcConnection, "_send", send):
        yield counts
