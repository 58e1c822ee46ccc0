"""Presigned URLs of an S3 bucket, and the probe that finds whether its server enforces them.

botocore signs, because obstore signs no headers. Only a node's signer uses this module.
"""

from __future__ import annotations

import asyncio
import email.utils
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import quote, urlsplit

from botocore.auth import SIGV4_TIMESTAMP, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest

from nokv.concurrency.tasks import shielded
from nokv.errors import ObjectMissing, ObjectStoreError, ObjectStoreUnavailable
from nokv.objects.external.import_source import SourceBucket
from nokv.objects.interface import ObjectStore
from nokv.objects.layout import PROBES_PREFIX
from nokv.objects.s3.presigned_client import Answer, HttpClient
from nokv.objects.s3.settings import encryption, payer_headers
from nokv.objects.stores.s3 import S3Store

REQUEST_S: Final = 5.0
"""Deadline of a probe's request."""
STALL_S: Final = 0.15
"""How long a probe waits for the server to begin a PUT, and for a second one to overtake it."""

NO_COPY: Final = {"x-amz-copy-source-if-match": '"none"'}
"""MinIO and SeaweedFS accept an `x-amz-copy-source` that is not signed, and copy any object of the
bucket. If this condition is signed, the copy fails; a plain PUT ignores it."""

_COPYING: Final = "that copies another object"


class Address(NamedTuple):
    """A signed request."""

    url: str
    headers: dict[str, str]
    """Those that are signed, and must be sent."""


class Presigner:
    """Presigns URLs of a store whose region is known. Await `refresh` before it signs.

    Create it in a thread, because it reads the AWS settings.
    """

    def __init__(self, store: S3Store | SourceBucket, life_s: int) -> None:
        self._store = store
        self.server: Final = store.server
        self.life_s: Final = life_s
        self._settings = store.settings
        self.authorities: Final = self._settings.authorities()
        self.guards: Mapping[str, str] = {}
        """Further headers of each PUT, which `probe` has found to be needed."""
        self._auth: S3SigV4QueryAuth | None = None
        self._payer = payer_headers()

    async def refresh(self) -> None:
        """Take the store's current credentials. Raises ObjectStoreDenied."""
        keys = self._settings.recent_keys or await asyncio.to_thread(self._settings.keys)
        self._auth = S3SigV4QueryAuth(keys, "s3", self._store.region, self.life_s)

    def source_of(self, name: str) -> str:
        """Return how a request to copy an object names it."""
        return f"/{self._store.bucket}/{self._store.key_of(name)}"

    def get(self, name: str, offset: int, length: int, age_s: float = 0.0) -> Address:
        """Return a presigned URL that reads only this range."""
        return self.sign("GET", name, {"range": f"bytes={offset}-{offset + length - 1}"}, age_s)

    def put(self, name: str, length: int, age_s: float = 0.0) -> Address:
        """Return a presigned URL that stores an object of this length, unless it exists."""
        headers = {"content-length": str(length), "if-none-match": "*", **self.guards}
        return self.sign("PUT", name, headers | encryption(self._store.kms_key).headers, age_s)

    def sign(
        self,
        method: str,
        name: str,
        headers: Mapping[str, str],
        age_s: float = 0.0,
        version: str = "",
    ) -> Address:
        """Return a presigned URL whose life began `age_s` ago."""
        auth, url = self._auth, self._store.url_of(name)
        assert auth is not None
        if version:
            url += "?versionId=" + quote(version, safe="")
        parts = urlsplit(url)
        host = parts.netloc.removesuffix(":443" if parts.scheme == "https" else ":80")
        signed = {"host": host, **self._payer, **headers}
        request = AWSRequest(method, url, signed)
        # The steps of `add_auth`, which always takes the present time.
        request.context["timestamp"] = time.strftime(
            SIGV4_TIMESTAMP, time.gmtime(time.time() - age_s)
        )
        auth._modify_request_before_signing(request)  # noqa: SLF001
        text = auth.string_to_sign(request, auth.canonical_request(request))
        return Address(f"{request.url}&X-Amz-Signature={auth.signature(text, request)}", signed)


class Flaws(NamedTuple):
    """How the store fails to enforce a presigned URL; empty if it does not fail."""

    get: str
    put: str
    """Includes `get`."""


async def probe(
    store: ObjectStore, presigner: Presigner, on_send: Callable[[], None] = lambda: None
) -> Flaws:
    """Try to violate each limit of a presigned URL, with objects that are deleted afterwards.

    Raises:
        ObjectStoreError: the store failed, so nothing is known.
    """
    await presigner.refresh()
    url = presigner.sign("GET", PROBES_PREFIX + "none", {}).url
    # The unread rest of one attempt would make the server refuse the next one.
    http = await asyncio.to_thread(HttpClient, url, presigner.authorities, reuse=False)
    tries = _Probe(store, presigner, http, on_send)

    async def flaw(find: Callable[[], Awaitable[str]]) -> str:
        try:
            return await find()
        except OSError as error:
            await store.head(tries.source)  # raises if the store is away
            return f"could not be judged: {error!r}"

    try:
        await store.put(tries.source, tries.contents)
        of_get = await flaw(tries.flaw_of_get)
        of_put = of_get or await flaw(tries.flaw_of_put)
        if of_put == f"accepts a PUT {_COPYING}":
            presigner.guards = NO_COPY
            of_put = await flaw(tries.flaw_of_put)
    finally:
        await http.close()
        with suppress(ObjectStoreError):
            await store.delete(tries.names)
    return Flaws(of_get, of_put)


class _Probe:
    def __init__(
        self,
        store: ObjectStore,
        presigner: Presigner,
        http: HttpClient,
        on_send: Callable[[], None],
    ) -> None:
        self._on_send = on_send
        self._store = store
        self._presigner = presigner
        self._http = http
        self.names: list[str] = []
        self.source = self._new_name()
        self.contents = secrets.token_bytes(64)
        self._too_old_s = presigner.life_s + presigner.life_s // 2

    def _new_name(self) -> str:
        self.names.append(PROBES_PREFIX + secrets.token_hex(16))
        return self.names[-1]

    async def _send(
        self,
        address: Address,
        changes: Mapping[str, str | None],
        data: bytes = b"",
        rest: asyncio.Future[bytes] | None = None,
    ) -> Answer:
        headers = {name: one for name, one in {**address.headers, **changes}.items() if one}

        async def stalled(end: asyncio.Future[bytes]) -> AsyncIterator[bytes]:
            yield data
            yield await shielded(end)

        async def send() -> Answer:
            self._on_send()
            body = data if rest is None else stalled(rest)
            return await self._http.send("PUT" if data else "GET", address.url, headers, body)

        async with asyncio.timeout(REQUEST_S):
            try:
                answer = await send()
            except ConnectionError:  # a server that refuses may close before its answer is read
                answer = await send()
        if answer.status in (408, 429, 502, 503, 504):
            message = f"probe of presigned URLs: status {answer.status}"
            raise ObjectStoreUnavailable(message)
        return answer

    async def flaw_of_get(self) -> str:
        address, allowed = self._presigner.get(self.source, 16, 16), self.contents[16:32]
        answer = await self._send(address, {})
        if (answer.status, answer.body) != (206, allowed):
            return f"answers a signed GET of a range with status {answer.status}"
        date = email.utils.parsedate_tz(answer.headers.get("date", ""))
        if date and abs(email.utils.mktime_tz(date) - time.time()) > self._presigner.life_s / 2:
            return "has another time than this node"
        attempts: dict[str, Mapping[str, str | None]] = {
            "without its Range": {"range": None},
            "with another Range": {"range": "bytes=0-63"},
            "with a second Range": {"range": "bytes=0-63", "Range": address.headers["range"]},
            "with a second Range at the end": {"Range": "bytes=0-63"},
            "in full with If-Range": {"if-range": '"none"'},
        }
        for what, changes in attempts.items():
            answer = await self._send(address, changes)
            if answer.status < 300 and answer.body != allowed:
                return f"answers a GET {what}"
        late = self._presigner.get(self.source, 16, 16, self._too_old_s)
        return "answers an expired GET" if (await self._send(late, {})).status < 300 else ""

    async def flaw_of_put(self) -> str:
        name, first, second = self._new_name(), b"1" * 16, b"2" * 16
        address = self._presigner.put(name, 16)
        if (status := (await self._send(address, {}, first)).status) != 200:
            return f"answers a signed PUT with status {status}"
        if (await self._send(address, {}, second)).status != 412:
            return "ignores If-None-Match"
        await self._send(address, {"if-none-match": None}, second)
        await self._send(address, {"if-match": "*"}, second)
        if await self._store.get(name) != first:
            return "overwrites an object if a header is left out or added"
        source, both = self._presigner.source_of(self.source), first + second
        attempts: dict[str, tuple[Mapping[str, str | None], bytes, float]] = {
            "of another length": ({"content-length": "32"}, both, 0),
            "in chunks": ({"transfer-encoding": "chunked"}, b"20\r\n%b\r\n0\r\n\r\n" % both, 0),
            "that has expired": ({}, first, self._too_old_s),
            _COPYING: ({"x-amz-copy-source": source}, first, 0),
            # MinIO unpacks archives to names of the sender's choice on such a header.
            "with metadata that is not signed": ({"x-amz-meta-probe": "1"}, first, 0),
        }
        for what, (changes, data, age_s) in attempts.items():
            name = self._new_name()
            await self._send(self._presigner.put(name, 16, age_s), changes, data)
            with suppress(ObjectMissing):
                await self._store.head(name)
                return f"accepts a PUT {what}"
        return "lets a slow PUT overwrite a later one" if await self._is_overtaken() else ""

    async def _is_overtaken(self) -> bool:
        """Return whether the server checks If-None-Match only when a PUT begins."""
        address = self._presigner.put(self._new_name(), 16)
        rest: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        puts = [asyncio.create_task(self._send(address, {}, bytes(8), rest))]
        try:
            await asyncio.wait(puts, timeout=STALL_S)
            puts.append(asyncio.create_task(self._send(address, {}, b"2" * 16)))
            await asyncio.wait(puts[1:], timeout=STALL_S)
            rest.set_result(bytes(8))
            return all(answer.status == 200 for answer in await asyncio.gather(*puts))
        finally:
            for put in puts:
                put.cancel()
