"""MCP over HTTP: with a token only, and each token does what it stands for."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import socket
import stat
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import httpx2
import pytest
from mcp import Client
from mcp.client.streamable_http import streamable_http_client
from mcp.shared._httpx_utils import create_mcp_http_client

import nokv
from nokv.agent import Verbs
from nokv.agent.mcp import http
from nokv.serving import asgi
from nokv.serving.token_clients import TokenClients

pytestmark = pytest.mark.more


@pytest.fixture(scope="module")
def home(tmp_path_factory) -> dict[str, str]:
    """The environment of commands with a home directory of their own."""
    return os.environ | {"XDG_CONFIG_HOME": str(tmp_path_factory.mktemp("home"))}


def run(home: dict[str, str], *words: str) -> str:
    command = [sys.executable, "-m", "nokv", *words]
    return subprocess.run(command, env=home, capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def tokens(home) -> dict[str, str]:
    """A token for reading and one for writing."""
    return {
        "reader": run(home, "mcp", "token", "create", "reader").strip(),
        "writer": run(home, "mcp", "token", "create", "writer", "--write").strip(),
    }


class Server(NamedTuple):
    url: str
    log: Iterator[str]
    """Its lines, as they come."""


@pytest.fixture(scope="module")
def server(fs, cluster, home, tokens) -> Iterator[Server]:
    """A server in a process of its own."""
    fs.mkdir("/agents")
    words = ["mcp", "--listen", "127.0.0.1:0", "--write", "--root", "/agents", "--cluster", cluster]
    process = subprocess.Popen(
        [sys.executable, "-m", "nokv", *words], env=home, stderr=subprocess.PIPE, text=True
    )
    logged = []

    def log() -> Iterator[str]:
        for line in process.stderr:
            logged.append(line)
            yield line

    lines = log()
    with process:
        found = re.search(r"http://\S+", next(lines))
        assert found
        yield Server(found[0], lines)
        process.send_signal(signal.SIGTERM)
        logged += process.stderr
    assert not any(word in line for line in logged for word in ("Traceback", *tokens.values()))


@pytest.fixture(scope="module")
def url(server) -> str:
    return server.url


@asynccontextmanager
async def connected(url: str, token: str, mode: str = "auto") -> AsyncIterator[Client]:
    headers = {"Authorization": f"Bearer {token}"}
    async with (
        create_mcp_http_client(headers=headers) as http,
        Client(streamable_http_client(url, http_client=http), mode=mode) as client,
    ):
        yield client


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_a_token_stands_for_reading_or_writing(server, url, tokens, mode):
    async def main() -> None:
        async with connected(url, tokens["reader"], mode) as client:
            assert "write" not in {tool.name for tool in (await client.list_tools()).tools}
            wanted = {"path": "/agents/plan", "text": "1"}
            done = await client.call_tool("write", wanted)
            assert done.is_error
            assert "--write" in done.content[0].text
        async with connected(url, tokens["writer"], mode) as client:
            done = await client.call_tool("write", wanted)
            assert not done.is_error
            uri = json.loads(done.content[0].text)["uri"]
            assert not (await client.call_tool("remove", {"path": uri})).is_error

    asyncio.run(main())
    assert any("token 'writer': write '/agents/plan'" in line for line in server.log)


def test_requests_that_are_refused(url, tokens):
    right = {"Authorization": f"Bearer {tokens['reader']}", "Accept": "application/json"}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
    with httpx2.Client() as client:
        for headers in (
            {},
            {"Authorization": "Bearer nokv_wrong"},
            {"Authorization": "Basic eA=="},
        ):
            answer = client.post(url, headers=right | {"Authorization": ""} | headers, json=message)
            assert answer.status_code == 401
            assert "token create" in answer.json()["error"]
        foreign = client.post(url, headers=right | {"Host": "evil.example"}, json=message)
        assert foreign.status_code == 421
        page = client.post(url, headers=right | {"Origin": "http://evil.example"}, json=message)
        assert page.status_code == 403
        large = client.post(url, headers=right, json=message | {"params": "x" * 5_000_000})
        assert large.status_code == 413


def test_a_batch_gets_one_list_of_answers_within_the_rights_of_its_token(url, tokens):
    headers = {"Authorization": f"Bearer {tokens['reader']}", "Accept": "application/json"}
    ready = {"jsonrpc": "2.0", "method": "notifications/initialized"}
    ping = {"jsonrpc": "2.0", "id": 1, "method": "ping"}
    wanted = {"name": "write", "arguments": {"path": "/agents/batch", "text": ""}}
    write = {"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": wanted}
    with httpx2.Client(headers=headers) as client:
        pong, invalid, refused = client.post(url, json=[ping, ready, 7, write]).json()
        assert (pong["result"], invalid["error"]["code"]) == ({}, -32600)
        assert (refused["id"], refused["result"]["isError"]) == (2, True)
        assert client.post(url, json=[ready]).status_code == 202
        assert client.post(url, json=[]).status_code == 400
        for header, status in (
            ({"Authorization": ""}, 401),
            ({"Origin": "http://other.example"}, 403),
            ({"MCP-Protocol-Version": "2025-06-18"}, 400),
        ):
            assert client.post(url, json=[ping], headers=header).status_code == status


def test_a_connection_without_a_request_ends(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(asgi, "SILENCE_S", 0.2)
    request = b"GET /mcp HTTP/1.1\r\nHost: localhost\r\n\r\n"

    async def ends(port: int, *pieces: bytes) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for piece in pieces:
            writer.write(piece)
            if piece == request:
                assert b" 401 " in await reader.readline()
        with suppress(ConnectionError):
            await reader.read()
        writer.close()

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            async with nokv.connect(cluster) as client:
                address, verbs = asgi.Address(listening, "127.0.0.1"), Verbs(client)
                token_clients = TokenClients(lambda secret: nokv.connect(cluster, token=secret))
                accepted = http.Tokens(tmp_path / "tokens", verbs, token_clients)
                serving = asyncio.create_task(http.serve(accepted, address))
                async with asyncio.timeout(60):
                    port = listening.getsockname()[1]
                    await ends(port)
                    await ends(port, request[:-5])
                    await ends(port, request, request[:-5])
                signal.raise_signal(signal.SIGINT)
                await serving

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())


@pytest.mark.long
def test_only_hashes_are_stored_and_a_deleted_token_ends(url, home):
    secret = run(home, "mcp", "token", "create", "short").strip()
    path = Path(home["XDG_CONFIG_HOME"], "nokv", "mcp-tokens.json")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert secret not in path.read_text()
    assert run(home, "mcp", "token", "list").split() == [
        "read",
        "reader",
        "write",
        "writer",
        "read",
        "short",
    ]
    with httpx2.Client(headers={"Authorization": f"Bearer {secret}"}) as client:
        assert client.get(url).status_code != 401
        run(home, "mcp", "token", "delete", "short")
        assert client.get(url).status_code == 401


@pytest.mark.long(keep=1)
@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--listen", "0.0.0.0:0"], "not a loopback address"),
        (["--listen", "127.0.0.1:0", "--tls-cert", "x"], "belong together"),
        (["--listen", "nonsense"], "not an address"),
    ],
)
@pytest.mark.usefixtures("tokens")
def test_a_server_without_protection_does_not_start(cluster, home, words, text):
    command = [sys.executable, "-m", "nokv", "mcp", "--cluster", cluster, *words]
    done = subprocess.run(command, env=home, capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert text in done.stderr
