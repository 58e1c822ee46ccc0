"""`nokv run` with commands that hand their work to another process."""

from __future__ import annotations

import shlex
import sys

import pytest
from tests.posix.conftest import NOKV, Namespace

pytestmark = [pytest.mark.fuse, pytest.mark.more]

RUN = f"{shlex.join(NOKV)} run"
KNOWN = "/mnt/home/.codex/app-server-control/socket"

AGENT = """
# Create a file through the server at a socket. Start that server if it does not run.
import os, socket, sys
address, name = sys.argv[1:]
client = socket.socket(socket.AF_UNIX)
if client.connect_ex(address):
    os.makedirs(os.path.dirname(address), exist_ok=True)
    server = socket.create_server(address, family=socket.AF_UNIX)
    if not os.fork():
        os.closerange(0, 3)
        os.chdir("/")
        while True:
            with server.accept()[0] as one:
                if path := one.recv(4096):
                    open(path, "w").close()
    client.connect(address)
client.send(os.path.abspath(name).encode())
client.recv(1)
"""

MCP_CLIENT = """
# Write a file through a server that has no variables, and starts in another directory.
import json, subprocess, sys
server = subprocess.Popen(sys.argv[2:], stdin=-1, stdout=-1, text=True, cwd="/", env={})
client = {"name": "test", "version": "1"}
for method, params in {
    "initialize": {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client},
    "tools/call": {"name": "write", "arguments": {"path": sys.argv[1], "text": "new"}},
}.items():
    request = {"jsonrpc": "2.0", "id": method, "method": method, "params": params}
    print(json.dumps(request), file=server.stdin, flush=True)
    print(server.stdout.readline(), file=sys.stderr)
server.communicate()
"""


@pytest.fixture
def repo(mount: Namespace) -> Namespace:
    """A mount with the directory /team/repo, which is $R, and both programs in the home."""
    mount.set_variable("HOME", "/mnt/home")
    mount.set_variable("R", f"{mount.directory}/team/repo")
    mount.shell(f"{shlex.join(NOKV)} mkdir -p -m 1777 /.nokv; rm -rf $R; mkdir -p ~ $R/src")
    for name, text in {"codex": AGENT, "client": MCP_CLIENT}.items():
        program = shlex.quote(f"#!{sys.executable}{text}")
        mount.shell(f"printf %s {program} > ~/{name}; chmod +x ~/{name}")
    return mount


def test_a_known_server_outside_is_not_used(repo: Namespace) -> None:
    shown = repo.shell(f"""
        cd $R/src; ~/codex {KNOWN} before; {RUN} sh -c '~/codex {KNOWN} inside; echo *'
        ~/codex {KNOWN} after; echo *""")
    assert shown.splitlines() == ["before inside", "after before"]


@pytest.mark.mount
def test_a_server_inside_serves_only_its_copy_and_ends_with_it(repo: Namespace) -> None:
    inside = f"exec 9> ~/lock; flock 9; ~/codex {KNOWN} inside; echo > ~/a; cat ~/b; echo *"
    shown = repo.shell(f"""
        cd $R/src; mkfifo ~/a ~/b; {RUN} sh -c '{inside}' &
        cat ~/a; ~/codex {KNOWN} outside; echo > ~/b; wait; flock ~/lock echo *""")
    assert shown.split() == ["inside", "outside"]


@pytest.mark.mount
def test_an_unknown_server_needs_a_path_of_the_copy_s_own(repo: Namespace) -> None:
    assert "--path" not in repo.shell(f"cd $R/src; ~/codex ~/socket before; {RUN} true 2>&1")
    assert "--path" in repo.shell(f"cd $R/src; {RUN} ~/codex ~/socket stray 2>&1")
    shown = repo.shell(f"""
        cd $R/src; {RUN} --path ~/copy sh -c '~/codex ~/socket inside; echo *'; echo *; rmdir ~/copy
        for path in ~ new; do {RUN} --path $path true || echo $?; done""")
    assert shown.splitlines() == ["before inside stray", "before stray", "2", "2"]


@pytest.mark.mount
@pytest.mark.parametrize("root", ["/team/repo", "/team/repo/src", "/team", "/"])
def test_mcp_works_on_the_copy(repo: Namespace, root: str) -> None:
    write = f"~/client /team/repo/src/a {shlex.join(NOKV)} mcp --write --root {root}"
    assert repo.shell(f"cd $R; {RUN} sh -c '{write}; cat src/a'; ls src") == "new"
