"""Verifies the spans of tokens (`nokv.objects.spans`), with bytes from the cache of nginx."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import aiohttp
from aiohttp import web

from nokv.errors import ObjectCorrupt
from nokv.objects.layout import verify
from nokv.objects.spans import span_sum
from nokv.types.limits import SUM_BYTES

READS_MAX: Final = 128
SPAN_BYTES_MAX: Final = 2 * SUM_BYTES
FORWARDED: Final = ("x-shape", "x-admit", "x-refill")


class Verifier:
    """Reads from nginx through the socket at `path`, on which nginx checks no tickets."""

    def __init__(self, path: str) -> None:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.UnixConnector(path, limit=READS_MAX), auto_decompress=False
        )

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()

    async def answer(self, request: web.BaseRequest) -> web.Response:
        """Return a range, followed by its checksum. `access.js` has checked it, and `x-shape`."""
        start, last = map(int, request.headers["range"].removeprefix("bytes=").split("-"))
        if last - start >= SPAN_BYTES_MAX:
            return web.Response(status=HTTPStatus.SEE_OTHER)
        object_bytes, sums = request.headers["x-shape"].split(":")
        low = start - start % SUM_BYTES
        high = min(last - last % SUM_BYTES + SUM_BYTES, int(object_bytes))
        headers = {one: request.headers[one] for one in FORWARDED if one in request.headers}
        headers["range"] = f"bytes={low}-{high - 1}"
        name = request.path[1:]
        try:
            async with self._session.get(
                f"http://nginx/{name}", headers=headers, allow_redirects=False
            ) as found:
                data = await found.read()
            if found.status != HTTPStatus.PARTIAL_CONTENT:
                reason = data if found.content_type == "text/plain" and not found.ok else b""
                return web.Response(status=found.status, body=reason, content_type="text/plain")
            if len(data) != high - low:
                raise ObjectCorrupt(f"{name} is cut off")
            verify(name, data, low // SUM_BYTES, bytes.fromhex(sums))
        except ObjectCorrupt, aiohttp.ClientError:  # an empty answer makes the client refill it
            return web.Response(status=HTTPStatus.PARTIAL_CONTENT)
        span = data[start - low : last + 1 - low]
        return web.Response(
            status=HTTPStatus.PARTIAL_CONTENT,
            body=span + span_sum(name, start, span),
            headers={"x-cache": found.headers.get("x-cache", "")},
        )
