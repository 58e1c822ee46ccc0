"""The grants of a confined command, and how users write them."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes, urlsplit

from nokv.errors import InvalidArgument
from nokv.wire.address import parse_address
from nokv_fuse.sandbox.conversations import parse_folder
from nokv_fuse.sandbox.destinations import Endpoint


class Upstream(NamedTuple):
    """A company's HTTP proxy."""

    endpoint: Endpoint
    login: str = ""
    """The user and password, encoded for basic authentication."""


class Published(NamedTuple):
    """A port of the sandbox, and its port on the machine's loopback; 0 for any free one."""

    inside: int
    outside: int


class Grants(NamedTuple):
    """Each field is an option of `nokv run`, and a key in the file of grants."""

    read: Sequence[str] = ()
    home: str | None = None
    env: Sequence[str] = ()
    allow: Sequence[Endpoint] = ()
    proxy: Upstream | None = None
    publish: Sequence[Published] = ()
    conversations: Sequence[str] = ()

    def plus(self, more: Grants) -> Grants:
        """Return the grants of both. `more` decides where only one value is possible."""
        return Grants(
            [*self.read, *more.read],
            more.home or self.home,
            [*self.env, *more.env],
            [*self.allow, *more.allow],
            more.proxy or self.proxy,
            list({one.inside: one for one in (*self.publish, *more.publish)}.values()),
            [*self.conversations, *more.conversations],
        )


def _parse_endpoint(text: str) -> Endpoint:
    """Parse a value of `--allow`, or raise ValueError."""
    with suppress(InvalidArgument):
        host, port = parse_address(text.lower())
        if port and not {"/", "*"} & set(host):
            return host, port
    raise ValueError(f"expected HOST:PORT, such as localhost:8000, got {text!r}")


def _parse_upstream(text: str) -> Upstream:
    """Parse a value of `--proxy`, or raise ValueError. The error omits it, for its password."""
    with suppress(ValueError):
        url = urlsplit(text if "://" in text else f"http://{text}")
        if url.scheme == "http" and url.hostname and url.port and url.path in {"", "/"}:
            login = unquote_to_bytes(f"{url.username}:{url.password or ''}" if url.username else "")
            host = url.hostname.encode("idna").decode()
            return Upstream((host, url.port), b64encode(login).decode())
    raise ValueError("expected http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")


def _parse_published(text: str) -> Published:
    """Parse a value of `--publish`, or raise ValueError."""
    if found := re.fullmatch(r"(?:([0-9]{1,5}):)?([0-9]{1,5})", text):
        ports = Published(int(found[2]), int(found[1] or found[2]))
        if ports.inside and max(ports) < 1 << 16:
            return ports
    raise ValueError(f"expected PORT or OUTSIDE:INSIDE, such as 5173 or 8080:5173, got {text!r}")


PARSERS: Final[dict[str, Callable[[str], object]]] = {
    "allow": _parse_endpoint,
    "proxy": _parse_upstream,
    "publish": _parse_published,
    "conversations": parse_folder,
}
