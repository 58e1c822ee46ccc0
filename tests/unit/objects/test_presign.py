"""Signed addresses, their probe and their HTTP client, on servers with known flaws."""

from __future__ import annotations

import asyncio
import calendar
import hashlib
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from urllib.parse import parse_qs, urlsplit

import pytest
from botocore.auth import SIGV4_TIMESTAMP, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from tests.unit.objects.s3_mock import Answer, Authority, Request, S3Mock, error, s3_mock

from nokv.objects import presign
from nokv.objects.presign import Flaws, Presigner, probe
from nokv.objects.s3.presigned_client import REUSED_BYTES_MIN, HttpClient
from nokv.objects.stores.s3 import S3Store
from nokv.objects.volume_marker import claim_volume
from nokv.server.net.own_node import OwnNode
from nokv.server.signer.sources import SignerSources
from nokv.server.signer.store import SignerStore
from nokv.types.sources import ForeignObject, Source, SourcesReply

LIFE_S = 300


def enforcing(server: S3Mock, lax: str) -> Callable[[Request], Answer | None]:
    """Return a rule that enforces addresses, except for one thing."""
    first: dict[str, dict[str, str | None]] = {}

    def rule(request: Request) -> Answer | None:
        if "X-Amz-Signature" not in request.query:
            return None
        names, headers = request.query["X-Amz-SignedHeaders"].split(";"), request.headers
        signed = {name: headers.get(name) for name in names if name != lax}
        begun_s = calendar.timegm(time.strptime(request.query["X-Amz-Date"], SIGV4_TIMESTAMP))
        wanted = {"range": "bytes=16-31", "content-length": "16", "if-none-match": "*"}
        is_refused = (
            any(wanted.get(name, value) != value for name, value in signed.items())
            or first.setdefault(request.query["X-Amz-Signature"], signed) != signed
            or (time.time() > begun_s + LIFE_S and lax != f"life of {request.operation}")
            or {"transfer-encoding", "x-amz-meta-probe"} - {lax} & headers.keys()
            or ("x-amz-copy-source" in headers and lax not in ("copy", "guarded copy"))
        )
        if is_refused:
            return error(403, "AccessDenied")
        objects = server.buckets["bucket"]
        if "if-range" in headers and lax == "if-range":
            return Answer(200, objects[request.key])
        is_guarded = lax == "guarded copy" and "x-amz-copy-source-if-match" in headers
        exists = "if-none-match" in headers and request.key in objects and lax != "condition"
        if exists or (is_guarded and "x-amz-copy-source" in headers):
            return error(412, "PreconditionFailed")
        return None

    return rule


@pytest.mark.more(keep=3)
@pytest.mark.parametrize(
    ("lax", "reads", "uploads"),
    [
        ("", True, True),
        ("guarded copy", True, True),
        *((lax, False, False) for lax in ("range", "if-range", "life of GetObject")),
        *((lax, True, False) for lax in ("content-length", "if-none-match", "condition", "copy")),
        *((lax, True, False) for lax in ("life of PutObject", "x-amz-meta-probe")),
    ],
)
def test_the_probe_finds_what_a_server_ignores(
    lax: str, reads: bool, uploads: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(url: str) -> Flaws:
        store = S3Store("bucket", endpoint=url)
        await store.ensure_bucket()
        presigner = Presigner(store, LIFE_S)
        flaws = await probe(store, presigner)
        assert bool(presigner.guards) == ("copy" in lax)
        return flaws

    monkeypatch.setattr(presign, "STALL_S", 0.02)
    with s3_mock() as server:
        server.rules.append(enforcing(server, lax))
        flaws = asyncio.run(run(server.url))
        assert (not flaws.get, not flaws.put) == (reads, uploads)
        assert server.buckets["bucket"] == {}


@pytest.mark.parametrize(
    ("endpoint", "url"),
    [
        ("", "https://bucket.s3.eu-west-1.amazonaws.com/a/b"),
        ("https://{bucket}.s3.invalid", "https://bucket.s3.invalid/a/b"),
        ("https://s3.invalid:443", "https://s3.invalid:443/bucket/a/b"),
        ("http://[::1]:9000", "http://[::1]:9000/bucket/a/b"),
    ],
)
def test_an_address_is_what_botocore_signs(
    endpoint: str, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", "a+b/c")
    presigner = Presigner(S3Store("bucket", prefix="a", endpoint=endpoint, region="eu-west-1"), 60)
    asyncio.run(presigner.refresh())
    auth = S3SigV4QueryAuth(Credentials("key", "secret", "a+b/c"), "s3", "eu-west-1", 60)
    dates: set[str] = {""}
    while len(dates) != 1 or "" in dates:  # again if a new second has begun
        request = AWSRequest("GET", url, {"range": "bytes=5-7"})
        auth.add_auth(request)
        urls = {request.url, presigner.get("b", 5, 3).url}
        dates = {parse_qs(urlsplit(one).query)["X-Amz-Date"][0] for one in urls}
    assert len(urls) == 1


def test_a_store_that_refuses_conditions_gets_plain_puts() -> None:
    def refuse(request: Request) -> Answer | None:
        return error(501, "NotImplemented") if "if-none-match" in request.headers else None

    async def run(url: str) -> None:
        store = SignerStore(S3Store("bucket", endpoint=url), "0" * 32, 900.0)
        for name, data in ("a", b"1"), ("a", b"2"), ("b", b"3"):
            await store.create(name, data)

    with s3_mock(refuse) as server:
        asyncio.run(run(server.url))
        assert server.buckets["bucket"] == {"a": b"1", "b": b"3"}
        assert server.operations.count("PutObject") == 3


@pytest.mark.allow_logs("this node")
@pytest.mark.parametrize("throttled", ["second put", "signed", "probes"])
def test_a_node_carries_what_its_probe_cannot_judge(
    throttled: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def throttle(request: Request) -> Answer | None:
        cases = {
            "second put": request.operation == "PutObject"
            and request.key in server.buckets["bucket"],
            "signed": "X-Amz-Signature" in request.query,
            "probes": request.key.startswith("probes/"),
        }
        return error(429, "TooManyRequests") if cases[throttled] else None

    async def run() -> None:
        plain = S3Store("bucket", endpoint=server.url)
        await claim_volume(plain, "0" * 32)
        store = SignerStore(plain, "0" * 32, 900.0)
        await store.open()
        assert (bool(store.gets), store.puts) == (throttled == "second put", None)
        await store.create("a", b"1")
        if throttled == "probes":
            server.rules.remove(throttle)
            await store.open()
            assert store._opening is not None
            await store._opening
            assert store.puts is not None

    monkeypatch.setattr("nokv.server.signer.store.AWAY_S", 0)
    monkeypatch.setattr("nokv.server.signer.store.RetryingStore", lambda store, _: store)
    with s3_mock(throttle) as server:
        server.rules.append(enforcing(server, ""))
        asyncio.run(run())
        assert server.buckets["bucket"]["a"] == b"1"


def test_the_client_sends_the_odd_requests_of_a_probe_unchanged() -> None:
    headers = {"range": "a", "Range": "b", "content-length": "2", "transfer-encoding": "chunked"}
    body, seen = b"4\r\nbody\r\n0\r\n\r\n", list[bytes]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        seen.extend([await reader.readuntil(b"\r\n\r\n"), await reader.read(100)])
        writer.write(b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async def run() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/a%2B?b=%2F"
            http = HttpClient(url)
            await http.send("PUT", url, headers, body)
            await http.close()

    asyncio.run(run())
    first, *lines = seen[0].decode().splitlines()
    assert (first, seen[1]) == ("PUT /a%2B?b=%2F HTTP/1.1", body)
    assert {f"{name.lower()}: {value}" for name, value in headers.items()} <= set(lines)


@pytest.mark.parametrize(
    ("own", "other", "is_signed"),
    [
        ("", "", True),
        ("https://{bucket}.s3.invalid", "https://{bucket}.s3.invalid", True),
        ("https://{bucket}.s3.invalid", "https://s3.invalid:443", True),
        ("", "https://s3.invalid", False),
    ],
)
def test_a_node_signs_for_each_bucket_of_its_server(own: str, other: str, is_signed: bool) -> None:
    source = Source(other, "other", "", "us-west-2")

    async def read(*_: object) -> SourcesReply:
        return SourcesReply((source,))

    presigner = Presigner(S3Store("bucket", endpoint=own, region="eu-west-1"), 60)
    found = ForeignObject(source.place.number, "a", 1, "etag", "")
    sources = SignerSources(cast("OwnNode", SimpleNamespace(read=read)))
    assert bool(asyncio.run(sources.address(presigner, found, 0, 1))) == is_signed


def test_credentials_are_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        presigner = Presigner(S3Store("bucket", region="eu-west-1"), 60)
        for token in ("old", "new"):
            monkeypatch.setenv("AWS_SESSION_TOKEN", token)
            await presigner.refresh()
            assert f"Token={token}&" in presigner.put("b", 1).url

    monkeypatch.setattr("nokv.objects.s3.settings.CREDENTIALS_S", 0.0)
    asyncio.run(run())


async def round_trip(url: str, authorities: bytes = b"") -> None:
    """Store and read objects that fill several buffers, while the earlier ones are in use."""
    http, host = HttpClient(url, authorities), {"host": urlsplit(url).netloc}
    objects = [hashlib.shake_128(bytes([one])).digest(REUSED_BYTES_MIN) for one in range(3)]
    try:
        bodies = []
        for data in objects:
            headers = host | {"content-length": str(len(data))}
            assert (await http.send("PUT", f"{url}/bucket/a", headers, data)).status == 200
            bodies.append(memoryview((await http.send("GET", f"{url}/bucket/a", host)).body)[1:])
        assert bodies == [data[1:] for data in objects]
        assert (await http.send("GET", f"{url}/bucket/b", host)).status == 404
    finally:
        await http.close()
        await asyncio.sleep(0)


def test_the_client_trusts_the_node_s_authorities_also_through_a_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(server: S3Mock) -> None:
        async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
            try:
                while data := await source.read(1 << 16):
                    target.write(data)
            except ConnectionError:
                pass
            target.close()

        async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            heads.append(await reader.readuntil(b"\r\n\r\n"))
            answers, requests = await asyncio.open_connection("127.0.0.1", server.server_port)
            writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            await asyncio.gather(copy(reader, requests), copy(answers, writer))
            ended.set()

        heads, ended = list[bytes](), asyncio.Event()
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            await round_trip(server.url)
        await round_trip(server.url, authority.file.read_bytes())
        async with await asyncio.start_server(tunnel, "127.0.0.1") as proxy:
            monkeypatch.setenv("https_proxy", f"u:p@127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
            for exceptions in ("example.org, 127.0.0.0/8", "example.org"):
                monkeypatch.setenv("no_proxy", exceptions)
                await round_trip(server.url, authority.file.read_bytes())
            await ended.wait()
        (head,) = heads
        assert head.startswith(b"CONNECT 127.0.0.1:")
        assert b"Proxy-Authorization: Basic dTpw\r\n" in head

    authority = Authority(tmp_path)
    with s3_mock(tls=authority.tls()) as server:
        asyncio.run(run(server))


def test_a_large_range_arrives_whole() -> None:
    data = hashlib.shake_128(b"").digest(1 << 21)

    async def run() -> None:
        http, headers = HttpClient(server.url), {"host": "a", "range": f"bytes=1-{len(data) - 1}"}
        answer = await http.send("GET", f"{server.url}/bucket/a", headers)
        assert answer.is_range_of(len(data))
        assert bytes(answer.body) == data[1:]
        await http.close()

    with s3_mock() as server:
        server.buckets["bucket"]["a"] = data
        asyncio.run(run())


def test_the_client_uses_a_plain_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_mock() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url)
        asyncio.run(round_trip("http://s3.invalid"))


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"SSH-2.0\r\n\r\n",
        b"HTTP/1.1 206 OK\r\nContent-Length: 5\r\n\r\n1234",
        b"HTTP/1.1 200 OK\r\nServer: " + b"x" * 40_000,
    ],
    ids=["none", "other", "short", "endless"],
)
def test_an_answer_that_is_incomplete_is_an_error(answer: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        writer.close()

    async def run() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/a"
            http = HttpClient(url)
            with pytest.raises(ConnectionError) as caught:
                await http.send("GET", f"{url}?secret", {"host": "a"})
            assert "secret" not in repr(caught.value)
            await http.close()

    asyncio.run(run())
