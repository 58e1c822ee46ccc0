"""One MCP server over HTTP, for agents that bring tokens of a cluster which requires them."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx2
import pytest
from tests.unit.agent.test_http import connected

import nokv
from nokv.agent.mcp import keys
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.cluster

TEXT = "line\n" * 2000
"""It is too large for the metadata, so it passes the signer."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster.start(1, settings={"auth.required": True}) as found:
        yield found


@pytest.fixture(scope="module")
def operator(cluster: LocalCluster) -> Iterator[nokv.Client]:
    with nokv.connect_sync(cluster.addresses, token=cluster.folder.token) as fs:
        fs.mkdir("/agents")
        for home in ("/agents/a", "/agents/b"):
            fs.workspaces.create(home)
            fs.chown(home, 1000, 1000)
        yield fs


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("home")


@pytest.fixture(scope="module")
def url(cluster: LocalCluster, home: Path) -> Iterator[str]:
    """A server without a token, and so without rights of its own."""
    words = ["mcp", "--listen", "127.0.0.1:0", "--write", "--cluster", cluster.addresses]
    environment = os.environ | {"XDG_CONFIG_HOME": str(home), "XDG_CACHE_HOME": str(home)}
    with subprocess.Popen(
        [sys.executable, "-m", "nokv", *words], env=environment, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stderr is not None
        found = re.search(r"http://\S+", first := process.stderr.readline())
        assert found, first
        yield found[0]
        process.send_signal(signal.SIGTERM)
        logged = process.stderr.read()
    assert "Traceback" not in logged
    assert "nokvt_" not in logged


def status_with(url: str, secret: str) -> int:
    headers = {"Authorization": f"Bearer {secret}", "Accept": "application/json"}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
    return httpx2.post(url, headers=headers, json=message, timeout=60).status_code


@pytest.mark.more
def test_each_agent_has_its_own_rights(url: str, operator: nokv.Client) -> None:
    first = operator.tokens.create("a", write="/agents/a", user=1000).secret
    second = operator.tokens.create("b", write="/agents/b", user=1000).secret
    reader = operator.tokens.create("reader", read="/agents/a", user=1000).secret

    async def test() -> None:
        async with connected(url, first) as a, connected(url, second) as b:
            wanted = {"path": "/agents/a/plan", "text": TEXT}
            assert (await b.call_tool("write", wanted)).is_error
            assert not (await a.call_tool("write", wanted)).is_error
            assert (await b.call_tool("read", {"path": "/agents/a/plan"})).is_error
            started = await a.call_tool("start", {"path": "/agents/a"})
            copied = {"path": json.loads(started.content[0].text)["copy"] + "/plan"}
            assert not (await a.call_tool("read", copied)).is_error
            assert (await b.call_tool("read", copied)).is_error
        async with connected(url, reader) as client:
            assert "write" not in {tool.name for tool in (await client.list_tools()).tools}
            assert (await client.call_tool("remove", {"path": "/agents/a/plan"})).is_error
            done = await client.call_tool("read", {"path": "/agents/a/plan"})
            assert "line" in done.content[0].text

    asyncio.run(test())
    assert operator.read_text("/agents/a/plan") == TEXT


@pytest.mark.more
def test_other_tokens_are_refused(
    url: str, operator: nokv.Client, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home))
    of_server = keys.create(keys.keys_path(), "own", write=True)
    for secret in ("nokvt_unknown", of_server):
        assert status_with(url, secret) == 401
    secret = operator.tokens.create("brief", read="/agents/a", user=1000).secret
    assert status_with(url, secret) == 200
    operator.tokens.revoke("brief")
    while (status := status_with(url, secret)) == 200:  # until the node asks again
        pass
    assert status == 401
