"""Agents on a real cluster, through the official client of MCP."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from mcp.shared._httpx_utils import create_mcp_http_client
from tests.cluster.test_docs import ROOT, run_python

import nokv
from nokv.client.sync import Client as Namespace
from nokv.local.cluster import LocalCluster

pytestmark = pytest.mark.cluster


class Agent:
    """An agent with its own `nokv mcp`."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def call(self, tool: str, **arguments: object) -> dict[str, object]:
        """Return the answer of a tool, also if it failed."""
        done = await self._client.call_tool(tool, arguments)
        answer: dict[str, object] = json.loads(done.content[0].text)
        assert done.is_error == ("error" in answer)
        return answer


def serve(cluster: LocalCluster) -> Client:
    """Return a client of a server for one directory."""
    arguments = ["-m", "nokv", "mcp", "--write", "--root", "/agents/a1"]
    arguments += ["--cluster", cluster.addresses]
    return Client(StdioServerParameters(command=sys.executable, args=arguments))


@pytest.mark.long
def test_two_agents_change_one_file_and_undo_it(nokv_cluster: LocalCluster) -> None:
    async def test(fs: Namespace) -> None:
        async with serve(nokv_cluster) as one, serve(nokv_cluster) as two:
            first, second = Agent(one), Agent(two)
            made = await first.call("write", path="/agents/a1/f", text="a = 1\nb = 2\n")
            edited = await first.call("edit", path=made["uri"], old="a = 1", new="a = 3")
            refused = await second.call("edit", path=made["uri"], old="b = 2", new="b = 4")
            assert "generation" in str(refused["error"])
            assert refused["hint"]
            await second.call("edit", path=edited["uri"], old="b = 2", new="b = 4")
            assert fs.read("/agents/a1/f") == b"a = 3\nb = 4\n"
            assert "error" in await first.call("undo", undo=edited["undo"])
            removed = await first.call("remove", path="/agents/a1/f")
            assert "error" in removed, "without its generation"
            for tool in ("read", "remove"):
                outside = await first.call(tool, path="/agents/secret")
                assert "/agents/a1" in str(outside["hint"])
            diff = await second.call("diff", undo=made["undo"])
            assert "+b = 4" in str(diff["diff"])

    with nokv.connect_sync(nokv_cluster.addresses) as fs:
        fs.mkdir("/agents/a1", parents=True)
        fs.write_bytes("/agents/secret", b"secret")
        assert ".nokv" not in fs.listdir("/")
        assert fs.stat("/.nokv").mode == 0o041777
        asyncio.run(test(fs))
        fs.remove_tree("/agents")


@pytest.mark.long
def test_the_example_of_the_manual(nokv_cluster: LocalCluster) -> None:
    for page in ("docs/guides/agents.md", "docs/guides/fields.md"):
        run_python((ROOT / page).read_text(encoding="utf-8"), nokv_cluster)
    with nokv.connect_sync(nokv_cluster.addresses) as fs:
        fs.remove("/plan.md")


@pytest.mark.long
def test_the_configurations_of_the_manual(nokv_cluster: LocalCluster, tmp_path: Path) -> None:
    """As an MCP client uses them: one starts its own server, one connects to a running server."""
    page = (ROOT / "docs/guides/agents.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```json\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    own, shared = (json.loads(block)["mcpServers"]["nokv"] for block in blocks)
    found = {"PATH": str(Path(sys.executable).parent), "XDG_CONFIG_HOME": str(tmp_path)}
    home = os.environ | found | {"NOKV_CLUSTER": nokv_cluster.addresses}

    async def list_root(server: StdioServerParameters | AbstractAsyncContextManager[Any]) -> None:
        async with Client(server) as client:
            done = await client.call_tool("ls", {})
            assert not done.is_error

    async def over_http(url: str, headers: dict[str, str]) -> None:
        async with create_mcp_http_client(headers=headers) as http:
            await list_root(streamable_http_client(url, http_client=http))

    server = StdioServerParameters(command=own["command"], args=own["args"], env=home)
    asyncio.run(list_root(server))

    # tests/cluster/test_token_mcp.py sends the cluster's tokens instead.
    [first] = re.findall(r"`nokv (mcp token create [^`]*)`", page)
    [second] = re.findall(r"^    nokv (mcp --listen.*)$", page, re.MULTILINE)
    create = ["nokv", *first.split()]
    token = subprocess.run(create, env=home, stdout=subprocess.PIPE, check=True).stdout.decode()
    listen = ["nokv", *second.replace(":7110", ":0").split()]
    with subprocess.Popen(listen, env=home, stderr=subprocess.PIPE, text=True) as running:
        assert running.stderr is not None
        port = re.findall(r":(\d+)/", running.stderr.readline())[0]
        headers = {
            "Authorization": shared["headers"]["Authorization"].replace("TOKEN", token.strip())
        }
        asyncio.run(over_http(shared["url"].replace("7110", port), headers))
        running.terminate()
