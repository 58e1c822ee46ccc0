"""Receive a large range over plain HTTP directly into its buffer.

aiohttp copies each byte twice more, which costs such reads over a fifth of their speed. With TLS,
and for small ranges, the loss is smaller.
"""

from __future__ import annotations

import asyncio
import io
import socket
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from http.client import HTTPException, parse_headers
from typing import Final

from yarl import URL

HEAD_BYTES_MAX: Final = 8192
IDLE_MAX: Final = 1024


class PlainRanges:
    """Connections to one socket address, which aiohttp has reached before."""

    def __init__(self, peer: tuple[str, int], connect_s: float) -> None:
        self._peer, self._connect_s = peer, connect_s
        self._idle: list[socket.socket] = []
        self._is_closed = False

    async def get(
        self, url: URL, headers: Mapping[str, str], body: memoryview
    ) -> dict[str, str] | None:
        """Fill `body`, and return the answer's headers. None for any error or unusual answer."""
        loop, lines = asyncio.get_running_loop(), [f"{n}: {v}\r\n" for n, v in headers.items()]
        with suppress(OSError, HTTPException), ExitStack() as closing:
            if self._idle:
                sock = closing.enter_context(self._idle.pop())
            else:
                family = socket.AF_INET6 if ":" in self._peer[0] else socket.AF_INET
                sock = closing.enter_context(socket.socket(family))
                sock.settimeout(0)
                await asyncio.wait_for(loop.sock_connect(sock, self._peer), self._connect_s)
            request = f"GET {url.raw_path_qs} HTTP/1.1\r\n{''.join(lines)}\r\n"
            await loop.sock_sendall(sock, request.encode())
            first = io.BytesIO(data := await loop.sock_recv(sock, HEAD_BYTES_MAX))
            if not first.readline().startswith(b"HTTP/1.1 206") or b"\r\n\r\n" not in data:
                return None
            found = {name.lower(): value for name, value in parse_headers(first).items()}
            if found.get("content-length") != str(len(body)) or "transfer-encoding" in found:
                return None
            rest = body[first.readinto(body) :]
            while rest:
                if not (count := await loop.sock_recv_into(sock, rest)):
                    return None
                rest = rest[count:]
            if (
                not self._is_closed
                and len(self._idle) < IDLE_MAX
                and found.get("connection") != "close"
            ):
                closing.pop_all()
                self._idle.append(sock)
            return found
        return None

    def close(self) -> None:
        """Close the connections."""
        self._is_closed = True
        while self._idle:
            self._idle.pop().close()
