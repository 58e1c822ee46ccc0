"""Requests and responses. Headers are Latin-1 text, so that their bytes pass unchanged."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from email.utils import mktime_tz, parsedate_tz
from typing import Any, Final
from urllib.parse import unquote_to_bytes

from nokv.gateway.protocol.documents import document
from nokv.gateway.protocol.errors import S3Error

HEAD_BYTES_MAX: Final = 32 * 1024
STALL_S: Final = 60.0
"""How long a client may send or accept no bytes of a body."""

Receive = Callable[[], Awaitable[Mapping[str, Any]]]
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


class Request:
    """A request of ASGI. A host below `domain` names the bucket; otherwise the path does."""

    def __init__(self, scope: Mapping[str, Any], receive: Receive, domain: str) -> None:
        self.method: str = scope["method"]
        self.raw_path: str = scope["raw_path"].decode("latin-1")
        self.headers: dict[str, str] = {}
        size = len(self.raw_path) + len(scope["query_string"])
        for raw_name, raw_value in scope["headers"]:
            name, value = raw_name.decode("latin-1"), raw_value.decode("latin-1")
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value
            size += len(name) + len(value)
        if size > HEAD_BYTES_MAX:
            message = f"the URL and the headers have over {HEAD_BYTES_MAX} bytes"
            raise S3Error("RequestHeaderSectionTooLarge", message)
        pairs = scope["query_string"].replace(b"+", b" ").split(b"&")
        self.query = {
            decoded(name): decoded(value)
            for name, _, value in (pair.partition(b"=") for pair in pairs if pair)
        }
        host, path = self.headers.get("host", "").partition(":")[0], decoded(scope["raw_path"])[1:]
        self.is_host_style = host.endswith(f".{domain}")
        if self.is_host_style:
            self.bucket, self.key = host.removesuffix(f".{domain}"), path
        else:
            self.bucket, _, self.key = path.partition("/")
        self.url = f"{scope.get('scheme', 'http')}://{self.headers.get('host')}{self.raw_path}"
        self.has_more = True
        """Whether a part of the body was not received yet."""
        self._receive = receive

    async def receive(self) -> bytes:
        """Return the next bytes of the body; empty at its end."""
        while self.has_more:
            try:
                async with asyncio.timeout(STALL_S):
                    message = await self._receive()
            except TimeoutError:
                raise S3Error("RequestTimeout", f"no bytes arrived for {STALL_S:g} s") from None
            if message["type"] != "http.request":
                raise S3Error("IncompleteBody", "the connection ended before the body did")
            self.has_more = message.get("more_body", False)
            if message["body"]:
                return bytes(message["body"])
        return b""

    def limit(self, name: str, most: int = 1000) -> int:
        """Return a parameter that limits the size of a page."""
        return min(number(name, self.query.get(name) or str(most)), most)


@dataclass(slots=True)
class Response:
    """An answer. `rest` yields the bytes that follow `body`."""

    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes | memoryview = b""
    rest: AsyncGenerator[memoryview] | None = None


def xml(name: str, /, *children: str, **values: str | int | None) -> Response:
    """Return a response with a document."""
    return Response(200, {"content-type": "application/xml"}, document(name, *children, **values))


def decoded(raw: bytes) -> str:
    """Return the text of a part of a URL."""
    try:
        return unquote_to_bytes(raw).decode()
    except UnicodeDecodeError:
        raise S3Error("InvalidURI", "the URL is not UTF-8") from None


def as_header(text: str) -> str:
    """Return a parameter as the value of a header."""
    if _CONTROL.search(text):
        raise S3Error("InvalidArgument", f"a header cannot contain control characters: {text!r}")
    return text.encode().decode("latin-1")


def number(name: str, text: str) -> int:
    """Return the value of a parameter or header that counts something."""
    if not re.fullmatch(r"[0-9]{1,19}", text):
        raise S3Error("InvalidArgument", f"{name} must be a number from 0 up, got {text!r}")
    return int(text)


def seconds_of(date: str) -> int | None:
    """Return the time of an HTTP date, or None if it is malformed."""
    try:
        parts = parsedate_tz(date)
        return None if parts is None else mktime_tz(parts)
    except ValueError, OverflowError:
        return None
