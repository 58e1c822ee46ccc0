"""One request of a visitor: its arguments, its client, and the page that answers it."""

from __future__ import annotations

import stat
import time
from contextlib import AsyncExitStack
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Final
from urllib.parse import parse_qs, urlencode

import jinja2
from markupsafe import escape
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from nokv.client import AsyncClient, SnapshotView
from nokv.client.inner import by_folder
from nokv.console.text import marked
from nokv.errors import InvalidArgument
from nokv.types.display import duration, plural, shown, size

Reader = AsyncClient | SnapshotView

PREFIX: Final = ContextVar("prefix", default="")
"""The path below which a proxy serves the console for the present request."""


class Visit:
    """A request. Names travel in the query, where each byte survives; forms would alter them."""

    fs: AsyncClient
    """Has the rights of the visitor. It is missing until they have signed in."""

    def __init__(self, request: Request, *, is_shared: bool, is_read_only: bool) -> None:
        self.request, self.is_shared, self.is_read_only = request, is_shared, is_read_only
        self.route: str = request.scope["path"]
        if f"{self.route}/".startswith(f"{PREFIX.get()}/"):  # some proxies remove it
            self.route = self.route.removeprefix(PREFIX.get()) or "/"
        self.query = fields_of(request.scope["query_string"])
        self.form: dict[str, list[str]] = {}
        self.taken_ns = 0
        """The time of the state that the page shows, if that is from the history."""
        self.stack = AsyncExitStack()
        """Closed after the response is sent."""

    def get(self, name: str, default: str = "") -> str:
        """Return a field of the query or the form."""
        return (self.query.get(name) or self.form.get(name) or [default])[-1]

    def number(self, name: str, default: int = 0) -> int:
        """Return a field that is a whole number. Raises InvalidArgument."""
        text = self.get(name, str(default))
        if not (text.isascii() and text.isdecimal() and len(text) < 20):
            raise InvalidArgument(f"{name} must be a number, got {text[:40]!r}")
        return int(text)

    def part(self, count: int, per_page: int) -> tuple[slice, tuple[int, int]]:
        """Return the part of a list that this page shows, then its number and the last one."""
        last = max(1, -(-count // per_page))
        page = min(max(1, self.number("page")), last)
        return slice((page - 1) * per_page, page * per_page), (page, last)

    @property
    def path(self) -> str:
        """The path in the namespace that the page is about."""
        return "/" + self.get("path").strip("/")

    @property
    def reader(self) -> Reader:
        """Reads the present, or the snapshot that the visitor has chosen."""
        return self.fs.at(self.get("at")) if self.get("at") else self.fs

    @property
    def is_operator(self) -> bool:
        """Whether the visitor is root without an access token."""
        return not (self.fs.core.caller.uid or self.fs.core.caller.token)

    @property
    def who(self) -> str:
        """The visitor's name; empty before signing in."""
        if not hasattr(self, "fs"):
            return ""
        caller = self.fs.core.caller
        return caller.grant.name if caller.grant else user(caller.uid) if caller.uid else "operator"

    def but(self, route: str = "", /, **changes: object) -> str:
        """Return the URL of this page, or of another route, with some fields changed."""
        return url(route or self.route, **{**self.query, "done": None, **changes})

    def page(self, template: str, status: int = 200, /, **values: object) -> Response:
        """Return a rendered template."""
        text = _TEMPLATES.get_template(f"{template}.html").render(visit=self, **values)
        return HTMLResponse(text.encode(errors="backslashreplace"), status)


def fields_of(encoded: bytes) -> dict[str, list[str]]:
    """Return the fields of a query or form. Bytes that are not UTF-8 become surrogates."""
    return parse_qs(encoded.decode(errors="surrogateescape"), errors="surrogateescape")


def url(route: str, /, **fields: object) -> str:
    """Return the URL of a view, without the empty fields."""
    return f"{PREFIX.get()}{route}?{query_of(**fields)}".removesuffix("?")


def query_of(**fields: object) -> str:
    """Return the query of a URL, without the empty fields."""
    given = {name: value for name, value in fields.items() if value}
    return urlencode(given, doseq=True, safe="/", errors="surrogateescape")


def go(where: str) -> Response:
    """Let the browser get another page."""
    return RedirectResponse(where, 303)


def child(directory: str, name: str) -> str:
    """Return the path of a relative name."""
    return f"{directory.rstrip('/')}/{name}" if name else directory


def user(uid: int) -> str:
    """Return a user's name. The accounts of this machine may not be those of the cluster."""
    return f"uid {uid}" if uid else "root"


def _age(wall_ns: int) -> str:
    seconds = time.time() - wall_ns / 1e9
    for unit, length in (("year", 31_557_600), ("day", 86_400), ("hour", 3600), ("minute", 60)):
        if abs(seconds) >= length:
            text = plural(int(abs(seconds) // length), unit)
            return f"{text} ago" if seconds > 0 else f"in {text}"
    return "just now"


def _moment(wall_ns: int) -> str:
    try:
        return datetime.fromtimestamp(wall_ns // 10**9, UTC).isoformat()
    except ValueError, OverflowError:
        return ""


_TEMPLATES: Final = jinja2.Environment(
    loader=jinja2.PackageLoader("nokv.console"),
    autoescape=True,
    auto_reload=False,
    lstrip_blocks=True,
    undefined=jinja2.StrictUndefined,
    # No name can hide characters, or reverse the text around it.
    finalize=lambda value: marked(value) if type(value) is str else value,
)
_TEMPLATES.globals.update(url=url, child=child)
_TEMPLATES.filters.update(age=_age, moment=_moment, duration=duration, plural=plural, size=size)
_TEMPLATES.filters.update(utc=lambda wall_ns: _moment(wall_ns)[:19].replace("T", " ") + " UTC")
_TEMPLATES.filters.update(user=user, by_folder=by_folder, filemode=stat.filemode)
_TEMPLATES.filters.update(plain=lambda text: escape(shown(text)))  # where HTML allows no element
