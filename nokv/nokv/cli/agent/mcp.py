"""`nokv mcp`: offer the namespace to agents."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from nokv.cli import mount_paths, output
from nokv.cli.arguments import add_action, add_at, add_flag, add_tls, set_command
from nokv.cli.connection import connect_to, own_cluster, with_client
from nokv.cli.mount.run_checkout import use_own_cluster
from nokv.cli.paths import new_path
from nokv.errors import NotPermitted, TokenRefused, UsageError

if TYPE_CHECKING:
    from nokv.agent.verbs import Verbs
    from nokv.client.fs import AsyncClient

BEARER_LIMITS: Final = {"cache_bytes": 4 << 20, "read_bytes": 32 << 20, "upload_bytes": 16 << 20}
"""Memory of the client of each agent that brings an access token."""


def add_mcp(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv mcp`."""
    parser.add_argument(
        "--root",
        type=new_path,
        metavar="DIR",
        default="/",
        help="refuse paths outside this directory, and links that lead out of it",
    )
    add_flag(
        parser,
        "--write",
        "also offer the tools that change files, in --root or a token's scopes",
    )
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        help="serve HTTP at this address (default: standard input and output, for one client)",
    )
    add_tls(parser, "with --listen: ")
    add_at(parser)
    set_command(parser, _run)
    parser.set_defaults(is_service=True)
    groups = parser.add_subparsers(title="for --listen", metavar="[token]")
    token = add_action(groups, "token", "create, list and delete MCP keys for --listen")
    actions = token.add_subparsers(title="actions", metavar="ACTION", required=True)
    create = add_action(actions, "create", "create an MCP key and print it once")
    create.add_argument("token_name", metavar="NAME", help="who or what uses it, for the log")
    add_flag(create, "--write", "let it change files, if the server has --write")
    create.set_defaults(run=_create_key)
    listing = add_action(actions, "list", "list the names of all MCP keys")
    add_flag(listing, "--json", "print one JSON object per line")
    listing.set_defaults(run=_list_keys)
    delete = add_action(actions, "delete", "delete an MCP key; servers refuse it at once")
    delete.add_argument("token_name", metavar="NAME", help="the name of an MCP key")
    delete.set_defaults(run=_delete_key)


def _run(options: argparse.Namespace) -> int:
    from nokv.wire.secret import is_scoped, token_from_environment

    options.copy = "" if options.at else _find_copy(options)
    is_limited = options.root != "/" or is_scoped(token_from_environment().encode())
    if options.write and options.copy and not is_limited:
        is_limited, options.cluster_id = True, options.copy_cluster
    if options.write and (options.at or not (is_limited or options.listen)):
        message = "--write needs a token or the directory that agents may change, and no --at"
        raise UsageError(message, hint="nokv mcp --write --root /agents/a1")
    try:
        return with_client(_serve)(options)
    except TokenRefused:
        if options.listen is None or token_from_environment():
            raise
    asyncio.run(_listen(None, options))  # the cluster requires tokens, and agents bring theirs
    return 0


async def _serve(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.agent.context import root_of
    from nokv.agent.mcp.in_copy import verbs_in
    from nokv.agent.verbs import Verbs

    if not options.copy or options.copy_cluster != await own_cluster(fs.core, options):
        return await _offer(Verbs(fs, at=options.at or None), options)
    only_copy = bool(getattr(options, "node_token", ""))  # the agent was not given this secret
    try:
        run = await fs.runs.get(options.copy)
    except NotPermitted:
        message = f"this is in the private copy {options.copy}, which has another owner"
        raise NotPermitted(message, hint="give nokv mcp the same token as nokv run") from None
    async with verbs_in(fs, run, write=options.write, only_copy=only_copy) as verbs:
        options.root = root_of(verbs.fs)
        return await _offer(verbs, options)


def _find_copy(options: argparse.Namespace) -> str:
    """Return the private copy that the agent works in, if any, and choose its cluster."""
    from nokv.agent.mcp.in_copy import copy_with

    for place in _working_places():
        if name := copy_with(place.path):
            options.cluster = options.cluster or os.environ.get("NOKV_CLUSTER") or place.cluster
            options.copy_cluster = place.cluster_id
            if options.cluster == place.cluster:
                use_own_cluster(options)
                options.cluster_id = place.cluster_id
            return name
    return ""


def _working_places() -> Iterator[mount_paths.Place]:
    """Yield where this process and its ancestors work in mounts.

    A client may start the server in any directory, and without its own variables.
    """
    process = Path("/proc/self")
    with suppress(OSError):  # the parent of the first process is 0, and macOS has no /proc
        while True:
            with suppress(OSError, UsageError):
                if place := mount_paths.find(str((process / "cwd").readlink())):
                    yield place
            parent = (process / "stat").read_bytes().rpartition(b")")[2].split()[1]
            process = Path("/proc", parent.decode())


async def _offer(verbs: Verbs[AsyncClient], options: argparse.Namespace) -> int:
    await (verbs.fs.at(options.at).top() if options.at else verbs.fs.stat(options.root))
    if options.listen is None:
        from nokv.agent.mcp.stdio import serve
        from nokv.concurrency.unused_memory import free_regularly

        free_regularly()
        await serve(verbs, write=options.write)
    else:
        await _listen(verbs, options)
    return 0


async def _listen(verbs: Verbs[AsyncClient] | None, options: argparse.Namespace) -> None:
    import logging

    from nokv.agent.mcp import keys
    from nokv.host.log_lines import line_handler
    from nokv.serving.asgi import listening
    from nokv.serving.token_clients import TokenClients

    with listening(options.listen, options.name, options.tls_cert, options.tls_key) as address:
        keys.load(keys.keys_path())  # report a damaged file now
        from nokv.agent.mcp import http  # it takes a second

        token_clients = TokenClients(
            partial(connect_to, options, options.timeout, limits=BEARER_LIMITS)
        )
        accepted = http.Tokens(keys.keys_path(), verbs, token_clients, options.at or None)
        logging.basicConfig(handlers=[line_handler("%(asctime)s %(message)s")], level=logging.INFO)
        sys.stderr.write(f"serving {address.url}/mcp\n")
        sys.stderr.flush()
        try:
            await http.serve(accepted, address, write=options.write, root=options.root)
        finally:
            await token_clients.close()


def _create_key(options: argparse.Namespace) -> int:
    from nokv.agent.mcp import keys

    print(keys.create(keys.keys_path(), options.token_name, write=options.write))
    return 0


def _list_keys(options: argparse.Namespace) -> int:
    from nokv.agent.mcp import keys

    for token in keys.load(keys.keys_path()):
        if options.json:
            output.line({"name": token.name, "write": token.write})
            continue
        print(f"{'write' if token.write else 'read':5}  {output.shown(token.name)}")
    return 0


def _delete_key(options: argparse.Namespace) -> int:
    from nokv.agent.mcp import keys

    keys.delete(keys.keys_path(), options.token_name)
    return 0
