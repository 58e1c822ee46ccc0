"""The HTTP port: pages, and any other bytes get a 4xx or 5xx and the end of the connection."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from http import HTTPStatus

import pytest
import uvloop
from hypothesis import example, given
from hypothesis import strategies as st

from nokv.monitoring.http import (
    HEAD_BYTES_MAX,
    TEXT,
    Answer,
    BadHead,
    Head,
    HttpServer,
    parse_head,
)

PAGES = {"/healthz": lambda: Answer(HTTPStatus.OK, TEXT, b"ok\n")}


async def exchange(address: str, *pieces: bytes) -> bytes:
    """Send the pieces on a fresh connection; return all that is answered until it closes."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        for piece in pieces:
            writer.write(piece)
            await writer.drain()
        writer.write_eof()
        return await reader.read()
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def talk(*pieces: bytes) -> bytes:
    """Send the pieces to a fresh server and return all that it answers until it closes."""
    server = HttpServer("127.0.0.1:0", PAGES)
    address = await server.start()
    try:
        return await exchange(address, *pieces)
    finally:
        await server.stop()


def ask(*pieces: bytes) -> bytes:
    return asyncio.run(talk(*pieces))


def test_a_page() -> None:
    answer = ask(b"GET /healthz?x=1 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert answer.endswith(b"\r\n\r\nok\n")


def test_pieces_and_pipelining() -> None:
    request = b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n"
    assert ask(request[:7], request[7:] + request).count(b"200 OK") == 2


LARGE = bytes(16 << 20)
"""More than the socket buffers of loopback hold."""
GET_LARGE = b"GET /large HTTP/1.1\r\nHost: a\r\n\r\n"
LOOPS = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@pytest.mark.more
@pytest.mark.long(keep=1)
@LOOPS
@pytest.mark.parametrize("last", [GET_LARGE, b"GET /large HTTP/1.0\r\n\r\n"])
def test_large_pages_arrive_whole(run, last: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PAGES, "/large", lambda: Answer(HTTPStatus.OK, TEXT, LARGE))
    answers = run(talk(GET_LARGE * 2 + last)).split(b"HTTP/1.1 200 OK")[1:]
    assert [len(one.partition(b"\r\n\r\n")[2]) for one in answers] == [len(LARGE)] * 3


@LOOPS
def test_a_client_that_does_not_read_costs_one_page_until_the_deadline(run, monkeypatch) -> None:
    made = []

    def page() -> Answer:
        made.append(1)
        (connection,) = server.connections
        monkeypatch.setattr("nokv.monitoring.http.IDLE_S", 0.01)
        connection._wait()
        return Answer(HTTPStatus.OK, TEXT, LARGE)

    async def main() -> None:
        host, _, port = (await server.start()).rpartition(":")
        with socket.create_connection((host, int(port))) as client:
            client.sendall(GET_LARGE * 10)
            while server.connections or not made:  # noqa: ASYNC110 - the end has no event
                await asyncio.sleep(0)
        await server.stop()

    server = HttpServer("127.0.0.1:0", {"/large": page})
    run(main())
    assert made == [1]


def test_head_has_no_body() -> None:
    answer = ask(b"HEAD /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
    assert b"Content-Length: 3" in answer
    assert answer.endswith(b"\r\n\r\n")


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /nothing HTTP/1.1\r\nHost: a\r\n\r\n", 404),
        (b"POST /healthz HTTP/1.1\r\nHost: a\r\n\r\n", 405),
        (b"BREW /healthz HTTP/1.1\r\nHost: a\r\n\r\n", 501),
        (b"GET /healthz HTTP/2.0\r\nHost: a\r\n\r\n", 505),
        (b"GET /healthz HTTP/1.1\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: a\r\nHost: b\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello", 413),
        (b"GET /healthz HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n", 413),
        (b"GET healthz HTTP/1.1\r\nHost: a\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nHost : a\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\nHost: a\n\n\r\n\r\n", 400),
        (b"\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: a\r\nX: " + b"y" * HEAD_BYTES_MAX, 431),
    ],
)
def test_what_is_refused(request_bytes: bytes, status: int) -> None:
    assert ask(request_bytes).startswith(b"HTTP/1.1 %d " % status)


def test_connections_are_bounded() -> None:
    async def main() -> None:
        server = HttpServer("127.0.0.1:0", PAGES, connections_max=1)
        address = await server.start()
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
        assert await reader.readuntil(b"ok\n")
        answer = b""
        with contextlib.suppress(OSError):
            answer = await exchange(address, b"GET /healthz HTTP/1.0\r\n\r\n")
        assert answer == b""
        writer.close()
        await writer.wait_closed()
        await server.stop()

    asyncio.run(main())


@given(data=st.binary(max_size=300))
@example(data=b"GET / HTTP/1.1")
@example(data=b"GET / HTTP/1.1\r\n:\r\n")
def test_any_head_is_parsed_or_refused(data: bytes) -> None:
    path, status = "/", 400
    try:
        path = parse_head(data).path
    except BadHead as error:
        status = error.status
    assert path.startswith("/")
    assert 400 <= status < 600


def test_any_bytes_cost_one_connection_only() -> None:

    async def main(samples: list[bytes]) -> None:
        server = HttpServer("127.0.0.1:0", PAGES)
        address = await server.start()
        for data in samples:
            answer = await exchange(address, data + b"\r\n\r\n")
            assert answer.startswith((b"HTTP/1.1 4", b"HTTP/1.1 5")), (data, answer)
        assert b"200 OK" in await exchange(address, b"GET /healthz HTTP/1.0\r\n\r\n")
        await server.stop()

    @given(samples=st.lists(st.binary(max_size=2000).filter(lambda d: b"\r\n\r\n" not in d)))
    def run(samples: list[bytes]) -> None:
        asyncio.run(main(samples))

    run()


def test_other_machines_see_public_pages_only() -> None:
    pages = {**PAGES, "/status": lambda: Answer(HTTPStatus.OK, TEXT, b"{}")}
    server = HttpServer("127.0.0.1:0", pages, public=["/healthz"])
    here, there = (
        [server.answer(Head("GET", path, keep_alive=False), is_local=local) for path in pages]
        for local in (True, False)
    )
    assert [page.status for page in here] == [HTTPStatus.OK, HTTPStatus.OK]
    assert [page.status for page in there] == [HTTPStatus.OK, HTTPStatus.NOT_FOUND]
    assert b"/status" not in there[1].body


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("host", ["127.0.0.2", "::1"])
def test_a_server_with_public_pages_listens_on_all_addresses(host: str) -> None:
    if host == "::1" and not has_ipv6():
        pytest.skip("this machine has no IPv6")

    async def main() -> bytes:
        server = HttpServer("127.0.0.1:0", PAGES, public=["/healthz"])
        port = (await server.start()).rpartition(":")[2]
        try:
            return await exchange(f"{host}:{port}", b"GET /healthz HTTP/1.0\r\n\r\n")
        finally:
            await server.stop()

    assert b"200 OK" in asyncio.run(main())
