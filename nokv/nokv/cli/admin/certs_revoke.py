"""`nokv certs revoke` and `nokv certs revoked`."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from nokv._guard import need_extra
from nokv.cli import output
from nokv.cli.arguments import add_action, add_cluster, add_flag, filled
from nokv.cli.connection import add_config, admin_secret, find_cluster
from nokv.cli.output import table
from nokv.types.certificates import plain_serial

if TYPE_CHECKING:
    from nokv.client.admin import Admin

_Work = Callable[["Admin", argparse.Namespace], Awaitable[None]]


def add_actions(actions: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add both actions to `nokv certs`."""
    revoke = add_action(
        actions, "revoke", "revoke a client's certificates; its connections end within two seconds"
    )
    revoke.epilog = "This cannot be undone. Give the machine's next certificate another name."
    revoke.add_argument(
        "name", metavar="NAME",
        help="the client's name, as nokv status --clients shows it, or a .crt or .pem file with it",
    )  # fmt: skip
    revoke.add_argument(
        "--serial", type=filled, metavar="HEX",
        help="revoke only the certificate with this serial number, so the name remains usable",
    )  # fmt: skip
    listed = add_action(actions, "revoked", "list the revoked certificates")
    add_flag(listed, "--json", "print one JSON object per line")
    for parser, work in ((revoke, _revoke), (listed, _list)):
        add_cluster(parser)
        add_config(parser)
        parser.set_defaults(run=partial(_run, work))


def _run(work: _Work, options: argparse.Namespace) -> int:
    from nokv.client.admin import Admin
    from nokv.wire.tls import connect_context

    async def connected() -> None:
        async with Admin(cluster, token, timeout_s=options.timeout, tls=connect_context()) as admin:
            await work(admin, options)

    token = admin_secret(options)
    cluster, _ = find_cluster(options)
    asyncio.run(connected())
    return 0


async def _revoke(admin: Admin, options: argparse.Namespace) -> None:
    name, serial = options.name, plain_serial(options.serial or "")
    if name.endswith((".crt", ".pem", ".key")) and not name.startswith("nokv://"):
        need_extra("server")
        from nokv.admin.certs import identity_in

        name = identity_in(Path(name)).uri
    clients = (await admin.clients()).clients
    unconfirmed = await admin.revoke_certificate(name, serial=serial)
    name = name.rpartition("/")[2]
    count = sum(one.certificate == name and serial in {"", one.serial} for one in clients)
    which = f"the certificate {serial}" if serial else "all certificates"
    print(f"revoked {which} of {name}; connected clients: {count}")
    print("next: replace the bucket keys that its machine had, because they still work")
    if not count:
        output.note("no connected client had it", "check the name: nokv status --clients")
    for text in unconfirmed:
        hint = "it may accept the certificate until it has caught up with shard 0"
        output.warn(f"not confirmed by {output.shown(text)}", hint)


async def _list(admin: Admin, options: argparse.Namespace) -> None:
    found = await admin.revoked_certificates()
    if options.json:
        for one in found:
            output.line({"name": one.name, "serial": one.serial, "wall_ns": one.wall_ns})
    elif found:
        ages = (output.duration(max(0.0, time.time() - one.wall_ns / 1e9)) for one in found)
        rows: list[tuple[str, ...]] = [
            (one.name, one.serial or "all", f"{age} ago")
            for one, age in zip(found, ages, strict=True)
        ]
        print(table(("name", "serial", "revoked"), rows))
    else:
        output.note("no certificate is revoked")
