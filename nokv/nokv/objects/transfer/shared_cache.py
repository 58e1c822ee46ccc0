"""The client of the caches that machines share (`nokv.cache_server`).

It verifies each answer. If no cache has a right one, the caller reads the bucket.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_intdigest

from nokv.concurrency.tasks import cancel_and_wait
from nokv.errors import (
    NokvError,
    NoSpace,
    ObjectCorrupt,
    ObjectMissing,
    ObjectStoreUnavailable,
    Unavailable,
)
from nokv.objects.cache.disk import Check
from nokv.objects.cache.passes import KEY_BYTES, KEY_S, Passes
from nokv.objects.cache.shared_settings import AUTHORITY_ENV, SharedCounts, SharedSettings
from nokv.objects.interface import Data, ObjectStore
from nokv.objects.read_tickets import seal_range, shape_of
from nokv.objects.s3.presigned_client import Answer, HttpClient
from nokv.objects.spans import check_span
from nokv.objects.transfer.read import Part
from nokv.types.display import size
from nokv.types.tokens import Ticket
from nokv.types.values import StoredObject

log = logging.getLogger("nokv.client")

LATE_S: Final = 1.0
"""After each such wait for an answer, the client probes the cache, which may only be busy."""
SILENT_S: Final = 2.0
SLOW_S: Final = 60.0
"""A cache has failed if it answers nothing during a probe of SILENT_S, or a read takes SLOW_S."""
PROBE_STEPS: Final = 40
"""A probe waits in steps, so that time in which the client itself is busy hardly counts."""
SKIP_S: Final = 30.0
"""How long a failed cache is skipped. Then one request tries it."""
POLL_S: Final = 0.01
POLL_MAX_S: Final = 0.2
"""The pauses of a request whose object the cache is fetching for another one."""
FETCHING: Final = {HTTPStatus.TOO_EARLY, HTTPStatus.GATEWAY_TIMEOUT}
"""The answers of a cache that waits for the bucket. The second one is that of 0.5.0."""

REASON_BYTES_MAX: Final = 500
HINT: Final = "see the output of nokv cache serve"
REFUSED: Final = "it refuses the pass, so its key is new or a clock is wrong"
TOO_OLD: Final = "it cannot verify parts of objects for a token; upgrade it"
DECLINED: Final[dict[int, tuple[type[NokvError], str]]] = {
    HTTPStatus.FORBIDDEN: (Unavailable, REFUSED),
    HTTPStatus.NOT_FOUND: (ObjectMissing, "it cannot be read from the bucket"),
    HTTPStatus.SEE_OTHER: (NoSpace, "its disk is full"),
}
"""The answers after which a read uses the bucket, and their meaning for a fill."""

GetPass = Callable[[], Awaitable[tuple[str, int]]]


class SharedCaches:
    """The connections of one client. Create it in a thread, because it reads certificates."""

    def __init__(self, settings: SharedSettings, counts: SharedCounts) -> None:
        self.counts: Final = counts
        self._settings = settings
        self._copy = xxh3_64_intdigest(socket.gethostname().encode()) % settings.copies
        self._skipped_until_s: dict[str, float] = {}
        self._answers = Counter[str]()
        self._probes: dict[str, asyncio.Task[bool]] = {}
        connect = partial(HttpClient, "https:", connect_s=SLOW_S, uses_proxy=False)
        try:
            self._http = connect(
                Path(settings.authority).read_bytes() if settings.authority else b""
            )
        except (OSError, ValueError) as error:
            self._http = connect()
            self.failed(f"{settings.authority} cannot be its authority: {error}")

    async def close(self) -> None:
        """Close the connections."""
        await cancel_and_wait(*self._probes.values())
        await self._http.close()

    def _ranked(self, name: str) -> list[str]:
        """Return the caches in their order for an object. A new cache takes only its own share."""
        addresses = self._settings.addresses
        return sorted(addresses, key=lambda one: xxh3_64_intdigest(f"{one} {name}".encode()))

    async def get(
        self, name: str, headers: dict[str, str], check: Check, copy: int | None = None
    ) -> Answer | None:
        """Return the answer of the first cache that works, beginning with this machine's copy."""
        ranked, skipped = self._ranked(name), self._skipped_until_s
        for address in ranked.pop(self._copy if copy is None else copy), *ranked:
            if is_trial := address in skipped:
                if time.monotonic() < skipped[address]:
                    continue
                skipped[address] = time.monotonic() + SKIP_S
            try:
                answer = await self._get_intact(address, name, headers, check)
            except ObjectCorrupt:  # the bucket's object may be damaged too
                break
            except OSError as error:
                if is_trial or address not in skipped:
                    self._skip(address, error)
            else:
                if is_trial:
                    skipped.pop(address, None)
                return answer
        return None

    async def fill(self, name: str, headers: dict[str, str]) -> None:
        """Let each cache that keeps a copy of an object fetch it."""
        for copy in range(self._settings.copies):
            answer = await self.get(name, headers, _accept_any, copy) if headers else None
            if answer is None:
                raise Unavailable(f"no shared cache works: {self.counts.error}", hint=HINT)
            if answer.status != HTTPStatus.PARTIAL_CONTENT:
                kind, reason = DECLINED[answer.status]
                raise kind(f"a shared cache has not fetched {name}: {reason}", hint=HINT)

    async def check_fit(self, n_bytes: int) -> None:
        """Raise NoSpace if the caches that answer cannot keep equal shares of these bytes."""
        sizes = []
        for address in self._settings.addresses:
            try:
                sizes.append(int(bytes((await self._send(address, "size", {})).body)))
            except (OSError, ValueError) as error:
                self._skip(address, error)
        if sizes and n_bytes > (room := min(sizes) * max(1, len(sizes) / self._settings.copies)):
            message = (
                f"the files need {size(n_bytes)}, but the shared caches keep {size(int(room))}"
            )
            raise NoSpace(message, hint="warm fewer files, or raise --size of nokv cache serve")

    def _skip(self, address: str, error: Exception) -> None:
        self._skipped_until_s[address] = time.monotonic() + SKIP_S
        reason = str(error) or "no answer in time"
        hint = f"; check {AUTHORITY_ENV}" if "CERTIFICATE_VERIFY_FAILED" in reason else ""
        self.failed(f"{address}: {reason}{hint}")

    def failed(self, reason: str) -> None:
        """Count a failure, and log each new reason."""
        if reason != self.counts.error:
            log.warning("reading without a shared cache: %s", reason)
        self.counts.failures += 1
        self.counts.error = reason

    async def _get_intact(
        self, address: str, name: str, headers: dict[str, str], check: Check
    ) -> Answer:
        """Let the cache fetch the object again if its bytes are wrong or cut off."""
        try:
            return _checked(await self._send(address, name, headers), check)
        except ObjectCorrupt, ConnectionError:
            answer = _checked(await self._send(address, name, headers | {"x-refill": "1"}), check)
        self.counts.refills += 1
        return answer

    async def _send(self, address: str, name: str, headers: dict[str, str]) -> Answer:
        """Wait for an answer while the cache is alive. Raises OSError."""
        request = asyncio.create_task(self._request(address, name, headers))
        try:
            while not (await asyncio.wait([request], timeout=LATE_S))[0]:
                if (probe := self._probes.get(address)) is None or probe.done():
                    probe = self._probes[address] = asyncio.create_task(self._is_alive(address))
                await asyncio.wait([request, probe], return_when=asyncio.FIRST_COMPLETED)
                if not request.done() and (probe.cancelled() or not probe.result()):
                    raise TimeoutError
            return request.result()
        finally:
            await cancel_and_wait(request)

    async def _is_alive(self, address: str) -> bool:
        before, request = (
            self._answers[address],
            asyncio.create_task(self._request(address, "size", {})),
        )
        try:
            for _ in range(PROBE_STEPS):
                if (await asyncio.wait([request], timeout=SILENT_S / PROBE_STEPS))[0]:
                    break
            return self._answers[address] > before
        finally:
            await cancel_and_wait(request)

    async def _request(self, address: str, name: str, headers: dict[str, str]) -> Answer:
        pause_s, reason = POLL_S, ""
        try:
            async with asyncio.timeout(SLOW_S):
                while True:
                    answer = await self._http.send("GET", f"https://{address}/{name}", headers)
                    self._answers[address] += 1
                    if answer.status not in FETCHING:
                        return answer
                    reason = _reason(answer) or reason
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, POLL_MAX_S)
        except TimeoutError:
            raise TimeoutError(reason) from None


def _reason(answer: Answer) -> str:
    """Return the bucket's error in an answer of the filler. The pages of nginx have no reason."""
    if not answer.headers.get("content-type", "").startswith("text/plain"):
        return ""
    return bytes(answer.body[:REASON_BYTES_MAX]).decode(errors="replace")


def _accept_any(_: object) -> None:
    """Check nothing, because the bytes of a fill are not used."""


def _checked(answer: Answer, check: Check) -> Answer:
    if answer.status == HTTPStatus.PARTIAL_CONTENT:
        check(answer.body)
    elif answer.status not in DECLINED:
        raise OSError(_reason(answer) or f"status {answer.status}")
    return answer


class SharedReads:
    """Reads the objects of one shard. Without `get_pass`, it signs with the key in the store."""

    def __init__(
        self, caches: SharedCaches, shard: int, store: ObjectStore, get_pass: GetPass | None = None
    ) -> None:
        self._caches = caches
        self._shard = shard
        self._own_key = os.urandom(KEY_BYTES)
        self._get_pass = get_pass or partial(Passes(store).make, self._own_key)
        self._pass, self._due_s = "", 0.0
        self._renewing = asyncio.Lock()

    async def get(self, name: str, part: Part, check: Check) -> Data | None:
        """Return verified bytes, or None if the caller has to read the bucket."""

        def check_all(data: Data) -> None:
            if len(data) != part.length:
                raise ObjectCorrupt(f"{name} is cut off")
            check(data)

        return self._counted(part, await self._ask(name, part, check_all, {}))

    async def get_span(self, name: str, span: Part) -> Data | None:
        """Return a span that a cache has verified, or None if the caller has to ask a node."""

        def check(data: Data) -> None:
            if len(data) != span.length:
                check_span(name, span.offset, data[span.length :], data[: span.length])

        answer = await self._ask(name, span, check, {"x-verify": "1"})
        if answer is not None and len(answer.body) == span.length:  # 0.5.0 ignores the header
            self._caches.failed(TOO_OLD)
            answer = None
        data = self._counted(span, answer)
        return None if data is None else data[: span.length]

    def count_bypass(self) -> None:
        """Count a read that no cache has answered."""
        self._caches.counts.bypassed += 1

    async def _ask(
        self, name: str, part: Part, check: Check, more: dict[str, str]
    ) -> Answer | None:
        """Return an answer with bytes that have passed the check, or None."""
        headers = await self._headers(part)
        answer = await self._caches.get(name, headers | more, check) if headers else None
        if answer is None or answer.status == HTTPStatus.PARTIAL_CONTENT:
            return answer
        if answer.status == HTTPStatus.FORBIDDEN:
            self._due_s = min(self._due_s, time.monotonic() + KEY_S)
            self._caches.failed(REFUSED)
        return None

    def _counted(self, part: Part, answer: Answer | None) -> Data | None:
        if answer is None:
            self.count_bypass()
            return None
        counts = self._caches.counts
        if answer.headers.get("x-cache") == "HIT":
            counts.hits += 1
            counts.hit_bytes += part.length
        else:
            counts.misses += 1
        return answer.body

    async def fill(self, name: str, part: Part) -> None:
        """Let the caches fetch the object of a part, even if they are full."""
        headers = await self._headers(part._replace(offset=part.runs[0][0], length=1))
        await self._caches.fill(name, headers and headers | {"x-admit": "1"})

    async def _headers(self, part: Part) -> dict[str, str]:
        """Return those of a request; empty without a pass."""
        if time.monotonic() >= self._due_s:
            await self._renew()
        found, offset, length, _ = part
        assert isinstance(found, StoredObject)
        tickets = sorted(part.needed_tickets, key=lambda one: one.offset) or [
            Ticket(offset, length, seal_range(self._own_key, self._shard, found, offset, length))
        ]
        headers = {
            "range": f"bytes={offset}-{offset + length - 1}",
            "x-pass": self._pass,
            "x-shape": shape_of(found),
            "x-tickets": ",".join(f"{one.offset}:{one.length}:{one.seal.hex()}" for one in tickets),
            "x-admit": str(int(2 * length >= found.length)),
        }
        return headers if self._pass else {}

    async def _renew(self) -> None:
        async with self._renewing:
            if time.monotonic() < self._due_s:
                return
            try:
                self._pass, life_s = await self._get_pass()
                self._due_s = time.monotonic() + life_s / 2
            except OSError as error:
                self._due_s = time.monotonic() + KEY_S
                if not isinstance(error, ObjectStoreUnavailable):  # else the old one may still work
                    self._pass = ""
                self._caches.failed(f"there is no new pass: {error}")
