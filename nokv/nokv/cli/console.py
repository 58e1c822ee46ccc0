"""`nokv console`: serve the pages for people."""

from __future__ import annotations

import argparse
import asyncio
from functools import partial

from nokv._guard import need_extra
from nokv.cli.agent.mcp import BEARER_LIMITS
from nokv.cli.arguments import add_flag, add_tls, set_command
from nokv.cli.connection import act_as_operator, connect_to, find_cluster
from nokv.cli.signals import cancelled_by_signals
from nokv.errors import UsageError
from nokv.types.values import Caller


def add_console(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv console`."""
    parser.epilog = (
        "Without a certificate, it listens on loopback and prints a link that gives your rights."
        " With one, each visitor signs in with an access token or the admin secret."
    )
    parser.add_argument(
        "--listen", default="127.0.0.1:7130", metavar="HOST:PORT",
        help="the address to serve (default: 127.0.0.1:7130)",
    )  # fmt: skip
    add_flag(parser, "--read-only", "refuse every change")
    add_flag(
        parser, "--operator",
        "let the link act as root, with the admin secret of NOKV_TOKEN or of nokv up",
    )  # fmt: skip
    parser.add_argument(
        "--url", default="", metavar="URL",
        help="the console's address at an HTTPS proxy, such as https://example.org/nokv",
    )  # fmt: skip
    add_tls(parser)
    set_command(parser, _run)
    parser.set_defaults(is_service=True)


def _run(options: argparse.Namespace) -> int:
    from nokv.concurrency.unused_memory import share_heap

    need_extra("console")
    need_extra("agent")
    find_cluster(options)  # a shared console connects only when somebody signs in
    if options.operator:
        if options.tls_cert:
            raise UsageError(
                "a shared console has no --operator", hint="sign in with the admin secret"
            )
        act_as_operator(options)
        if "caller" not in options:
            raise UsageError("--operator needs the admin secret", hint="put it into NOKV_TOKEN")
    share_heap()
    asyncio.run(_serve(options))
    return 0


async def _serve(options: argparse.Namespace) -> None:
    from nokv.console.access import Access
    from nokv.console.app import Console
    from nokv.serving.asgi import listening, serve
    from nokv.serving.token_clients import TokenClients

    connect = partial(connect_to, options, options.timeout)
    # An access token replaces the caller, so only the admin secret acts as root.
    visitors = TokenClients(partial(connect, caller=Caller(), limits=BEARER_LIMITS))
    with (
        cancelled_by_signals(),
        listening(options.listen, options.name, options.tls_cert, options.tls_key) as address,
    ):
        clients = visitors if options.tls_cert else await connect()
        try:
            access = Access(clients)
            console = Console(access, address, is_read_only=options.read_only, public=options.url)
            start = "/" if access.is_shared else f"/sign-in?key={access.key}"
            print((options.url.rstrip("/") or address.url) + start, flush=True)
            await serve(console, address, lifespan="off")
        finally:
            await clients.close()
