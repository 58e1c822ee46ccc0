"""The ASGI application: the routes, and the checks that every request passes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from importlib.resources import files as resources
from typing import Final
from urllib.parse import urlsplit

from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from nokv import errors
from nokv.console import cluster, downloads, files, review, runs, versions
from nokv.console.access import Access
from nokv.console.visits import PREFIX, Visit, fields_of, go, url
from nokv.serving.asgi import SILENCE_S, Address

Handler = Callable[[Visit], Awaitable[Response]]

VIEWS: Final[dict[str, Handler]] = {
    "/": review.listing,
    "/review": review.changes,
    "/review/states": review.states,
    "/files": files.browse,
    "/files/open": files.jump,
    "/files/citation": files.citation,
    "/files/raw": downloads.download,
    "/files/history": versions.history,
    "/files/times": versions.times,
    "/files/merge": versions.past_merge,
    "/files/snapshots": versions.snapshots,
    "/files/rollback": versions.before_rollback,
    "/files/trash": versions.trash,
    "/runs": runs.table,
    "/cluster": cluster.nodes,
    "/cluster/space": cluster.space,
}
"""The routes of GET and HEAD. They change nothing."""

CHANGES: Final[dict[str, Handler]] = {
    "/review/merge": review.merge,
    "/review/fetch": review.fetch,
    "/review/leave-out": review.leave_out,
    "/review/rewind": review.rewind,
    "/review/discard": review.discard,
    "/files/snapshots": versions.take_snapshot,
    "/files/rollback": versions.roll_back,
    "/files/restore": versions.restore_path,
    "/files/trash": versions.restore,
}
"""The routes of POST."""

STATIC: Final = {
    "/static/console.css": "text/css",
    "/static/console.js": "text/javascript",
    "/static/icon.svg": "image/svg+xml",
}

HEADERS: Final = {
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self';"
    " img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none';"
    " frame-ancestors 'none'",
    "x-content-type-options": "nosniff",
    "cross-origin-resource-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "referrer-policy": "same-origin",  # with no-referrer, forms would have no Origin
    "cache-control": "no-store",
}

FORM_BYTES_MAX: Final = 32 * 1024

_LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "[::1]"})
_PREFIX: Final = re.compile(r"(/[\w@~+=:-][\w@~+=:.-]*)+", re.ASCII)

_FAILURES: Final = (
    ((errors.NotFound, errors.VersionNotPinned, errors.EvidenceGone), 404, "Not found"),
    ((PermissionError, errors.ReadOnly), 403, "Not allowed"),
    ((errors.InvalidArgument, errors.TooLarge), 400, "This request is not valid"),
    ((errors.OutcomeUnknown,), 503, "This change may or may not have been made"),
    ((errors.Unavailable, errors.NotReady, TimeoutError), 503, "The cluster does not answer"),
    ((errors.NokvError,), 409, "This did not work"),
)


class Console:
    """The application. `public` is its URL at an HTTPS proxy. Raises UsageError for a wrong one."""

    def __init__(
        self, access: Access, address: Address, *, is_read_only: bool = False, public: str = ""
    ) -> None:
        assert access.is_shared == bool(address.certificate), "tokens need TLS, the link loopback"
        self._access, self._is_read_only = access, is_read_only
        name = address.name.lower()
        found = re.fullmatch(rf"https://([\w.-]+|\[[\w:]+\])(:\d+)?({_PREFIX.pattern})?/?", public)
        if public and not (found and public.isascii()):
            raise errors.UsageError(f"--url must be https://HOST[:PORT][/PATH], got {public!r}")
        self._hosts = {name, found[1].lower() if found else name, *_LOOPBACK}
        self._public = urlsplit(public.rstrip("/"))
        proxy = self._public.netloc.lower().removesuffix(":443") or name
        self._origins = {f"https://{proxy}"} if public or name not in _LOOPBACK else set()
        """The origin of a proxy, which may replace the header Host."""
        prefix = "__Host-" if access.is_shared else ""
        # Browsers share cookies between the ports of a host.
        self._cookie = f"{prefix}nokv-{address.listen.getsockname()[1]}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request."""
        request, is_shared = Request(scope, receive), self._access.is_shared
        prefix = self._public.path or request.headers.get("x-forwarded-prefix", "").rstrip("/")
        PREFIX.set(prefix if _PREFIX.fullmatch(prefix) else "")
        visit = Visit(request, is_shared=is_shared, is_read_only=self._is_read_only)
        async with visit.stack:
            try:
                response = self._refusal(request) or await self._answer(visit)
            except errors.NokvError as error:
                response = self._failure(visit, error)
            for name, value in HEADERS.items():
                response.headers.setdefault(name, value)
            await response(scope, receive, send)

    def _refusal(self, request: Request) -> Response | None:
        """Refuse what a page of another site has sent, also after it has rebound its name."""
        host, origin = request.headers.get("host", "").lower(), request.headers.get("origin")
        if re.sub(r":\d+\Z", "", host) not in self._hosts:
            return PlainTextResponse("This console has another name: see its option --name.", 421)
        if request.method not in {"GET", "HEAD", "POST"}:
            return Response(status_code=405, headers={"allow": "GET, HEAD, POST"})
        schemes = {"https"} if self._is_secure(request) else {"http", "https"}
        own = self._origins | {f"{scheme}://{host}" for scheme in schemes}
        if (origin or request.method == "POST") and origin not in own:
            return PlainTextResponse("This request comes from another site.", 403)
        return None

    def _is_secure(self, request: Request) -> bool:
        """Return whether the browser is known to use HTTPS."""
        is_forwarded = request.headers.get("x-forwarded-proto", "").startswith("https")
        return self._access.is_shared or bool(self._public.netloc) or is_forwarded

    async def _answer(self, visit: Visit) -> Response:
        route, is_change = visit.route, visit.request.method == "POST"
        if route in STATIC:
            data = resources("nokv.console").joinpath(route[1:]).read_bytes()
            return Response(data, media_type=STATIC[route])
        if is_change:
            visit.form = await _form(visit.request)
        cookie = visit.request.cookies.get(self._cookie, "")
        if route == "/sign-in" and is_change == visit.is_shared:  # a token is never in a URL
            return await self._sign_in(visit)
        if route == "/sign-out" and is_change:
            self._access.sign_out(cookie)
            return go(url("/"))
        if (client := self._access.client(cookie)) is None:
            return visit.page("sign_in", 401, error=None)
        visit.fs = await visit.stack.enter_async_context(client)
        if (handler := (CHANGES if is_change else VIEWS).get(route)) is None:
            raise errors.NotFound("the console has no such page", hint="choose one at the top")
        if is_change and self._is_read_only:
            raise errors.ReadOnly("this console is read-only", hint="start it without --read-only")
        return await handler(visit)

    async def _sign_in(self, visit: Visit) -> Response:
        cookie = await self._access.sign_in(visit.get("token" if visit.is_shared else "key"))
        wanted = visit.get("next")
        is_view = wanted.isascii() and wanted.partition("?")[0] in map(url, VIEWS)
        response = go(wanted if is_view else url("/"))
        path = "/" if visit.is_shared else PREFIX.get() or "/"  # __Host- allows no other path
        is_secure = self._is_secure(visit.request)
        response.set_cookie(self._cookie, cookie, path=path, secure=is_secure, httponly=True)
        return response

    def _failure(self, visit: Visit, error: errors.NokvError) -> Response:
        is_wrong = isinstance(error, errors.Forbidden) and not visit.who
        if is_wrong or isinstance(error, errors.TokenRefused):
            vars(visit).pop("fs", None)
            return visit.page("sign_in", 401, error=error)
        status, title = next(row[1:] for row in _FAILURES if isinstance(error, row[0]))
        return visit.page("error", status, error=error, title=title, is_down=status == 503)


async def _form(request: Request) -> dict[str, list[str]]:
    data = b""
    try:
        async with asyncio.timeout(SILENCE_S):
            async for piece in request.stream():
                if len(data := data + piece) > FORM_BYTES_MAX:
                    raise errors.TooLarge(f"a form may have up to {FORM_BYTES_MAX} bytes")
    except TimeoutError, ClientDisconnect:
        raise errors.InvalidArgument("the form is incomplete") from None
    return fields_of(data)
