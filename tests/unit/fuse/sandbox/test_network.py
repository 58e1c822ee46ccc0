"""The proxy of the sandbox. Names are never looked up, and only own servers get connections."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from functools import partial

import pytest

from nokv.errors import NotPermitted
from nokv.wire.address import parse_address
from nokv_fuse.sandbox import proxy, routes
from nokv_fuse.sandbox.destinations import Destinations
from nokv_fuse.sandbox.grants import PARSERS

NAMES = {
    "api.test": ["11.0.0.1", "2600::1"],
    "mixed.test": ["11.0.0.1", "10.0.0.1"],
    "node.test": ["11.0.0.2"],
    "store.test": ["11.0.0.3"],
    "unknown.test": [],
    "other.test": [],
    "far-node.test": [],
    "own.test": ["127.0.0.1"],
}
PUBLIC = "api.test:443 [::ffff:11.0.0.1]:443 [64:ff9b::b00:1]:443 other.s3.amazonaws.com:443"
ON_REQUEST = """
    api.test:80 mixed.test:443 own.test:443 own.test:8000 192.168.0.1:443 100.64.0.1:443
    192.0.0.192:443 224.0.0.1:443 11.0.0.9:443 [::1]:443 [fd00::1]:443 [::ffff:10.0.0.1]:443
    [64:ff9b::a00:1]:443 [2002:a00:1::]:443 [::10.0.0.1]:443"""
NEVER = """
    node.test:443 11.0.0.2:9 [::ffff:11.0.0.2]:443 own.test:7101 [::1]:7101 11.0.0.9:7101
    0.0.0.0:443 STORE.test.:443 b.store.test:443 11.0.0.3:443 b.s3.eu-west-1.amazonaws.com:443
    s3.amazonaws.com:443 169.254.169.254:80 [::ffff:169.254.169.254]:443 [fe80::1]:443
    [fd00:ec2::254]:80 168.63.129.16:443"""


def destinations(*allowed: tuple[str, int]) -> Destinations:
    async def resolve(host: str) -> list[str]:
        return NAMES.get(host, ["11.0.0.4" if host.endswith((".com", ".test")) else host])

    return Destinations(
        allowed,
        lambda: [("node.test", 7101), ("far-node.test", 7101), ("127.0.0.1", 7101)],
        [("store.test", 443)],
        "b",
        resolve,
        lambda address: address.is_loopback or str(address) == "11.0.0.9",
    )


@pytest.mark.parametrize(
    ("texts", "expected"),
    [(PUBLIC, (True, True)), (ON_REQUEST, (False, True)), (NEVER, (False, False))],
    ids=["public", "on request", "never"],
)
def test_which_servers_are_open(texts: str, expected: tuple[bool, bool]) -> None:
    def is_open(rules: Destinations, endpoint: tuple[str, int]) -> bool:
        try:
            return bool(asyncio.run(rules.checked(*endpoint)))
        except NotPermitted:
            return False

    for one in map(parse_address, texts.split()):
        assert (is_open(destinations(), one), is_open(destinations(one), one)) == expected, one


def exchange(request: bytes) -> tuple[bytes, list[str]]:
    """Send a request twice. PORT is that of an allowed server, which returns all that it gets."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(await reader.read())
        writer.close()

    async def main() -> bytes:
        async with await asyncio.start_server(echo, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            listener = socket.create_server(("127.0.0.1", 0))
            made = proxy.Proxy(
                partial(routes.connect, destinations(("own.test", port)), None),
                lambda text, _: reports.append(text),
            )
            async with made.serving({listener: None}):
                for _ in range(2):
                    reader, writer = await asyncio.open_connection(*listener.getsockname())
                    writer.write(request.replace(b"PORT", b"%d" % port))
                    writer.write_eof()
                    answer = await reader.read()
                    writer.close()
        return answer

    reports: list[str] = []
    return asyncio.run(main()), reports


def test_a_tunnel_leads_to_the_checked_address() -> None:
    data = bytes(range(256)) * 2000
    answer, reports = exchange(b"CONNECT own.test:PORT HTTP/1.1\r\n\r\n" + data)
    assert (answer.split()[1], answer.partition(b"\r\n\r\n")[2], reports) == (b"200", data, [])


def test_plain_http_is_forwarded() -> None:
    answer, _ = exchange(
        b"PUT http://own.test:PORT/a?b HTTP/1.1\r\nConnection: x\r\nA: 1\r\n\r\nbody"
    )
    assert answer == b"PUT /a?b HTTP/1.1\r\nConnection: close\r\nA: 1\r\n\r\nbody"


@pytest.mark.parametrize(
    ("target", "status"),
    [(b"127.0.0.1:PORT", b"403"), (b"\x1b[2J:PORT", b"400"), (b"own.test:99999", b"400")],
)
def test_a_refusal_is_reported_once(target: bytes, status: bytes) -> None:
    answer, [report] = exchange(b"CONNECT %s HTTP/1.1\r\n\r\n" % target)
    assert (answer.split()[1], report.isprintable()) == (status, True)


def test_connections_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxy, "CONNECTIONS_MAX", 0)
    assert exchange(b"")[0].split()[1] == b"503"


def through_upstream(host: str, status: bytes = b"200") -> bytes:
    """Connect through a company's proxy, which returns its request, and connects nowhere."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 %b\r\n\r\n%b" % (status, await reader.readuntil(b"\r\n\r\n")))
        writer.close()

    async def main() -> bytes:
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            port = server.sockets[0].getsockname()[1]
            upstream = PARSERS["proxy"](f"http://a:b%40@127.0.0.1:{port}/")
            rules = destinations(("unknown.test", 443), ("far-node.test", 443))
            reader, writer = await routes.connect(rules, upstream, host, 443)
            with closing(writer):
                return await reader.read()

    async def only_loopback(addresses: list[str], port: int) -> proxy.Connection:
        assert addresses == ["127.0.0.1"]
        return await proxy.connect_first(addresses, port)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(routes, "connect_first", only_loopback)
        return asyncio.run(main())


@pytest.mark.parametrize("host", ["api.test", "unknown.test"])
def test_a_company_s_proxy_gets_the_name_and_the_login(host: str) -> None:
    words = through_upstream(host).decode().split()
    assert (words[:2], words[-2:]) == (["CONNECT", f"{host}:443"], ["Basic", "YTpiQA=="])


@pytest.mark.parametrize("host", ["other.test", "mixed.test", "store.test", "far-node.test"])
def test_a_company_s_proxy_opens_no_further_server(host: str) -> None:
    with pytest.raises(NotPermitted):
        through_upstream(host)


def test_the_refusal_of_a_company_s_proxy_is_reported() -> None:
    with pytest.raises(ConnectionError, match="407"):
        through_upstream("api.test", b"407")
