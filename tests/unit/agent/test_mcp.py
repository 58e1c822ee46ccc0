"""MCP clients of both protocol eras get the verbs, and failures that say what to do."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable

import pytest
from mcp import Client, MCPError, StdioServerParameters

import nokv
from nokv.agent import Verbs
from nokv.agent.mcp import server as mcp_server
from nokv.agent.mcp.server import BATCH_MAX, MESSAGE_BYTES_MAX, make_server, tool_of
from nokv.agent.mcp.stdio import split_lines, too_long
from nokv.agent.verbs import TOOLS

READING = {name: verb for name, verb in TOOLS.items() if not verb.needs_write}
COMMAND = [sys.executable, "-m", "nokv", "mcp", "--cluster"]


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_both_eras_over_stdio(fs, cluster, mode):
    fs.write_bytes("/train.log", b"one\n")
    program, *words = [*COMMAND, cluster]

    async def main() -> None:
        server = StdioServerParameters(command=program, args=words)
        async with Client(server, mode=mode, read_timeout_seconds=60) as client:
            tools = (await client.list_tools()).tools
            assert [tool.name for tool in tools] == list(READING)
            done = await client.call_tool("read", {"path": "/train.log"})
            assert not done.is_error
            assert json.loads(done.content[0].text)["lines"] == [[1, "one"]]

    asyncio.run(main())


def call(cluster: str, test: Callable[[Client], Awaitable[None]], **how: str) -> None:
    """Run a test with a client of a server in this process."""

    async def main() -> None:
        async with nokv.connect(cluster, **how) as fs, Client(make_server(Verbs(fs))) as client:
            await test(client)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("tool", "given", "error", "hint"),
    [
        ("ls", {"path": "/missing"}, "missing", "list the directory above"),
        ("read", {"path": "/"}, "directory", "list it with ls"),
        ("read", {}, "missing required field `path`", "the arguments are path"),
        ("ls", {"path": 5}, "Expected `str`, got `int`", "the arguments are path"),
        ("ls", {"dir": "/"}, "unknown field `dir`", "the arguments are path"),
        ("ls", {"limit": 0}, ">= 1", "the arguments are path"),
        ("grep", {"pattern": "("}, "missing )", "backslash"),
        ("ls", {"limit": 1.5}, "got `float`", "the arguments are path"),
        ("write", {"path": "/a", "text": ""}, "write", "--write"),
        ("read", {"path": "nokv-native:x"}, "not an absolute path", "start with"),
    ],
)
def test_a_failure_is_a_result_with_a_way_out(cluster, tool, given, error, hint):
    async def test(client: Client) -> None:
        done = await client.call_tool(tool, given)
        assert done.is_error
        answer = json.loads(done.content[0].text)
        assert error in answer["error"]
        assert hint in answer["hint"]

    call(cluster, test)


def test_an_unknown_tool_is_an_error_of_the_protocol(cluster):
    async def test(client: Client) -> None:
        with pytest.raises(MCPError) as error:
            await client.call_tool("wipe", {})
        assert error.value.code == -32602

    call(cluster, test)


def test_every_argument_has_a_type_and_a_whole_float_is_an_integer(cluster):
    tools = [tool_of(name, verb) for name, verb in TOOLS.items()]
    for tool in tools:
        for one in tool.input_schema["properties"].values():
            assert one["type"] in {"string", "integer", "boolean"}
    assert {tool.name for tool in tools if tool.annotations.read_only_hint} == {
        *READING,
        "diff",
        "changes",
    }

    async def test(client: Client) -> None:
        assert not (await client.call_tool("ls", {"limit": 10.0})).is_error

    call(cluster, test)


@pytest.mark.long
def test_a_batch_gets_one_list_of_answers(cluster):
    client = {"name": "test", "version": "1"}
    begin = {"protocolVersion": "2025-03-26", "capabilities": {}, "clientInfo": client}
    ready = {"jsonrpc": "2.0", "method": "notifications/initialized"}
    ping = {"jsonrpc": "2.0", "id": "a", "method": "ping"}
    ls = {"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": {"name": "ls"}}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([*COMMAND, cluster], **pipes) as server:

        def ask(*messages: object):
            print(*map(json.dumps, messages), sep="\n", file=server.stdin, flush=True)
            return json.loads(server.stdout.readline())

        ask({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": begin})
        pong, invalid, listed = ask([ready], [ping, ready, 7, ls])
        assert pong == {"jsonrpc": "2.0", "id": "a", "result": {}}
        assert (invalid["id"], invalid["error"]["code"]) == (None, -32600)
        assert (listed["id"], listed["result"]["isError"]) == (2, False)
        assert ask([])["error"]["code"] == ask([ping] * (BATCH_MAX + 1))["error"]["code"] == -32600
        assert ask(ping) == pong
    assert server.returncode == 0


def test_answers_are_bounded_in_size_and_time(fs, cluster, monkeypatch):
    fs.mkdir("/wide")
    fs.bulk_create("/wide", [f"{number:0200}" for number in range(600)])

    async def test(client: Client) -> None:
        done = await client.call_tool("ls", {"path": "/wide", "limit": 600})
        assert "smaller limit" in json.loads(done.content[0].text)["hint"]
        monkeypatch.setattr(mcp_server, "CALL_S", 0.0)
        done = await client.call_tool("ls", {"path": "/wide"})
        assert "took longer" in json.loads(done.content[0].text)["error"]

    call(cluster, test)


def test_a_confined_server_says_where_paths_begin(fs, cluster):
    fs.mkdir("/agents")

    async def test(client: Client) -> None:
        assert client.instructions == "All paths begin with /agents"
        done = await client.call_tool("ls", {"path": "/"})
        assert "begins with /agents" in json.loads(done.content[0].text)["hint"]

    call(cluster, test, root="/agents")


def test_definitions_cost_few_tokens():
    """About four characters are a token. All nine may cost 900."""
    shown = [
        tool_of(name, verb).model_dump_json(exclude_none=True) for name, verb in READING.items()
    ]
    assert len("".join(shown)) < 3600


@pytest.mark.long
def test_messages_that_are_too_long_or_cut_short(cluster):
    client = {"name": "test", "version": "1"}
    begin = {"protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": client}
    text = {"name": "ls", "arguments": {"path": "x" * 64 * 1024 * 1024}}
    sent = [
        {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": begin},
        {"jsonrpc": "2.0", "method": "notifications/initialized"},
        {"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": text},
        {"method": "tools/call", "params": text, "jsonrpc": "2.0", "id": "three"},
        {"jsonrpc": "2.0", "id": 4, "method": "tools/list"},
    ]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*COMMAND, cluster], **pipes) as server:
        for one in sent:
            server.stdin.write(json.dumps(one).encode() + b"\n")
        server.stdin.write(b'{"jsonrpc": "2.0", "id": 6, "meth\n\n\xff\xfe\n')
        server.stdin.flush()
        found = {}
        while not {4, None} <= found.keys():
            answer = json.loads(server.stdout.readline())
            found[answer["id"]] = answer
        server.stdin.write(b'{"jsonrpc": "2.0", "id": 5, "meth')
        _, errors = server.communicate(timeout=60)
    assert "send less" in found[2]["error"]["message"]
    assert "send less" in found["three"]["error"]["message"]
    assert found[6]["error"]["code"] == found[None]["error"]["code"] == -32700
    assert found[4]["result"]["tools"]
    assert (server.returncode, b"Traceback" in errors) == (0, False)


def test_only_the_ends_of_a_long_line_are_kept():
    read, write = os.pipe()
    os.write(write, b'{"id": 7' + b"x" * 60_000 + b"\nshort\nrest")
    os.close(write)
    long, *others = split_lines(read, limit=1000)
    os.close(read)
    assert long[1] == 60_008
    assert others == [(b"short", 5), (b"rest", 4)]
    assert too_long(b'{"id": 7' + b"x" * 400, MESSAGE_BYTES_MAX + 1).id == 7
