"""`nokv token rotate`: replace the admin secret."""

from __future__ import annotations

import argparse
import asyncio

from nokv.cli import output
from nokv.cli.arguments import add_action, add_cluster
from nokv.cli.connection import add_config, admin_secret, find_cluster, show_waiting


def add_rotate(actions: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add the action to `nokv token`."""
    parser = add_action(actions, "rotate", "replace the admin secret, and print the new one")
    parser.epilog = (
        "The cluster keeps serving. Clients with the old secret lose their connections, while"
        " tokens and certificates remain valid. If the command is interrupted, run it again."
    )
    halves = parser.add_mutually_exclusive_group()
    halves.add_argument(
        "--begin", action="store_true",
        help="let the old secret work too, so that you can give the new one to your programs",
    )  # fmt: skip
    halves.add_argument("--finish", action="store_true", help="end the old secret after --begin")
    add_cluster(parser)
    add_config(parser)
    parser.set_defaults(run=lambda options: asyncio.run(_rotate(options)))


async def _rotate(options: argparse.Namespace) -> int:
    from nokv.client.admin import Admin
    from nokv.wire.tls import connect_context

    show_waiting()
    secret = admin_secret(options)
    cluster, _ = find_cluster(options)
    async with Admin(cluster, secret, timeout_s=options.timeout, tls=connect_context()) as admin:
        if not options.finish:
            print(await admin.begin_secret_change(), flush=True)
        if options.begin:
            output.note("both secrets work", "to end the old one: nokv token rotate --finish")
            return 0
        unconfirmed = await admin.finish_secret_change()
    hint = "tokens that were created with it still work: nokv token list"
    output.note("the old admin secret is refused", hint)
    for text in unconfirmed:
        hint = (
            "it accepts no new admin connection until it has caught up; if it is cut off, stop it"
        )
        output.warn(f"not confirmed by {output.shown(text)}", hint)
    return 0
