"""Send requests to presigned URLs, which obstore cannot do.

Import this module at its first use, because aiohttp takes a fifth of a second.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple

import aiohttp
from aiohttp.abc import AbstractStreamWriter
from yarl import URL

from nokv.objects.interface import OBJECT_BYTES_MAX, Data
from nokv.objects.s3.settings import proxy_for, tls_context

CONNECT_TIMEOUT_S: Final = 3.0
REUSED_BYTES_MIN: Final = 256 * 1024
REUSED_MAX: Final = 20
"""Large buffers that are kept for further bodies: enough for a stream that reads ahead."""
REUSE_S: Final = 1.0
"""How often they are given up."""


class Answer(NamedTuple):
    """A server's answer."""

    status: int
    headers: Mapping[str, str]
    """Ask for their names in lower case."""
    body: Data
    """Empty if it has no length, or is larger than an object."""

    def is_range_of(self, size: int) -> bool:
        """Return whether the body is a part of an object of this size."""
        has_size = self.headers.get("content-range", "").endswith(f"/{size}")
        return self.status == 206 and has_size and len(self.body) > 0


class _Buffers:
    """Reuses large buffers, because the page faults of new ones cost as much as receiving."""

    def __init__(self) -> None:
        self._kept: list[bytearray] = []

    def take(self, length: int) -> memoryview:
        """Return a buffer with any contents. It is free again when no view of it is left."""
        if length < REUSED_BYTES_MIN:
            return memoryview(bytearray(length))
        for buffer in self._kept:
            if len(buffer) == length:
                with suppress(BufferError):  # a view prevents a change of size
                    buffer.append(buffer.pop())
                    return memoryview(buffer)
        if not self._kept:
            asyncio.get_running_loop().call_later(REUSE_S, self._kept.clear)
        self._kept[:] = [*self._kept[1 - REUSED_MAX :], bytearray(length)]
        return memoryview(self._kept[-1])


class _Body(aiohttp.Payload):
    """Bytes that are sent without a copy. aiohttp's own class warns of more than 1 MiB."""

    _autoclose = True

    @property
    def size(self) -> int:
        return len(self._value)

    async def write(self, writer: AbstractStreamWriter) -> None:
        await writer.write(self._value)

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        return str(self._value, encoding, errors)


class Connector(aiohttp.TCPConnector):
    """A pool of connections that a forked child may drop."""

    def __del__(self, _warnings: object = None) -> None:
        """Leave the connections alone: in a forked child, they are the parent's."""


class HttpClient:
    """The connections to the hosts of one server. It follows no redirect.

    Create it in a thread, because it reads the system's certificates. Use it from one event loop.

    Args:
        url: any URL of the server.
        authorities: further certificates to trust, as PEM.
        reuse: whether a connection serves several requests.
        connect_s: the limit for the start of a connection.
        uses_proxy: whether the variables for proxies apply.
    """

    _session: aiohttp.ClientSession | None = None

    def __init__(
        self,
        url: str,
        authorities: bytes = b"",
        *,
        reuse: bool = True,
        connect_s: float = CONNECT_TIMEOUT_S,
        uses_proxy: bool = True,
    ) -> None:
        self._timeout = aiohttp.ClientTimeout(connect=connect_s)
        self._reuse = reuse
        self._tls = tls_context(authorities) if url.startswith("https:") else None
        self._proxy_for = lru_cache(proxy_for if uses_proxy else lambda _: "")
        self._buffers = _Buffers()

    async def send(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        data: Data | AsyncIterator[bytes] = b"",
        *,
        unsized: bool = False,
    ) -> Answer:
        """Send a request that may be repeated. Headers that differ only in case are both sent.

        With `unsized`, it also reads a body without a length, up to the size of an object.

        Raises:
            OSError: there is no answer. The message does not contain the URL.
        """
        self._session = self._session or aiohttp.ClientSession(
            connector=Connector(ssl=self._tls or True, limit=0, force_close=not self._reuse),
            timeout=self._timeout,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type"),
            auto_decompress=False,
            read_bufsize=OBJECT_BYTES_MAX,
        )
        address = URL(url, encoded=True)
        origin = f"{address.scheme}://{address.raw_authority}"
        if self._session.closed:
            message = "the client is closed"
            raise ConnectionError(message)
        try:
            async with self._session.request(
                method,
                address,
                headers=[(name.lower(), value) for name, value in headers.items()],
                data=data if isinstance(data, AsyncIterator) else _Body(data) if data else None,
                proxy=self._proxy_for(origin) or None,
                allow_redirects=False,
            ) as answer:
                if unsized:
                    return Answer(answer.status, answer.headers, await _read_start(answer))
                length, filled = answer.content_length or 0, 0
                body = self._buffers.take(length if length <= OBJECT_BYTES_MAX else 0)
                while filled < len(body) and (chunk := (await answer.content.readchunk())[0]):
                    body[filled : filled + len(chunk)] = chunk
                    filled += len(chunk)
                return Answer(answer.status, answer.headers, body[:filled])
        except aiohttp.ClientConnectorError as error:
            raise ConnectionError(str(error)) from None
        except (aiohttp.ClientError, aiohttp.http.HttpProcessingError) as error:
            raise ConnectionError(type(error).__name__) from None

    def __del__(self) -> None:
        """Keep aiohttp from complaining, because a program need not close its client."""
        if self._session is not None:
            self._session.detach()

    async def close(self) -> None:
        """Close the connections."""
        if self._session is not None:
            await self._session.close()


async def _read_start(answer: aiohttp.ClientResponse) -> bytes:
    try:
        return await answer.content.readexactly(OBJECT_BYTES_MAX)
    except asyncio.IncompleteReadError as end:
        return end.partial
