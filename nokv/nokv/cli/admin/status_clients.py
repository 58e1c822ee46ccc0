"""`nokv status --clients`: who is connected, and who sends the most requests."""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from nokv.cli import output
from nokv.cli.connection import admin_secret, find_cluster
from nokv.cli.deployed import ignore_certificate
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.output import table
from nokv.settings import default_cluster

if TYPE_CHECKING:
    from nokv.client.cluster.connected import ClientInfo

HEAD: Final = (
    "host", "credential", "version", "nodes", "connected", "requests/s", "expires", "client",
    "program",
)  # fmt: skip
ROWS_SHOWN: Final = 20
TEXT_CHARACTERS_MAX: Final = 100
"""Of a client's own text, so that it cannot widen a whole column."""


def show_clients(options: argparse.Namespace) -> int:
    """Print the clients. Fail if a process did not answer."""
    from nokv.client.cluster.connected import ask_all, merged
    from nokv.wire.tls import connect_context

    if options.dir is not None:
        from nokv.local.folder import ClusterFolder

        options.cluster, options.cluster_id, _ = default_cluster.find_running(options.dir)
        options.config = ClusterFolder(options.dir).first_path / "node.toml"
        ignore_certificate(options.dir)
    token = admin_secret(options)
    cluster, cluster_id = find_cluster(options)
    clients, missing = merged(asyncio.run(ask_all(cluster, cluster_id, token, connect_context())))
    if options.json:
        for one in clients:
            output.line(one._asdict())
    elif clients:
        print(report(clients))
    elif not missing:
        print("no client is connected")
    for text in expiring(clients):
        output.warn(text)
    for text in missing:
        output.warn(f"the list lacks {output.shown(text)}")
    return EXIT_FAILED if missing else 0


def expiring(clients: Sequence[ClientInfo]) -> list[str]:
    """Return a warning for each certificate that expires soon, the earliest first."""
    from nokv.wire.tls import expiry_warning

    ends = {(one.certificate_expires_s or 0, one.certificate, one.host) for one in clients}
    return [
        f"the certificate {name} at {host} {text}"
        for end_s, name, host in sorted(ends)
        if end_s and (text := expiry_warning(end_s))
    ]


def report(clients: Sequence[ClientInfo]) -> str:
    """Return tables of the busiest credentials, versions and clients."""
    parts = []
    for title, key in (("credential", _credential), ("version", _version)):
        groups: dict[str, list[ClientInfo]] = defaultdict(list)
        for one in clients:
            groups[key(one)].append(one)
        sums: list[tuple[str, ...]] = [
            (name, str(len(some)), str(len({one.host for one in some})), f"{_rate(some):.1f}")
            for name, some in sorted(groups.items(), key=lambda group: -_rate(group[1]))
        ]
        parts.append(_top((title, "clients", "hosts", "requests/s"), sums))
    return "\n\n".join([*parts, _top(HEAD, [_row(one) for one in clients])])


def _top(head: tuple[str, ...], rows: list[tuple[str, ...]]) -> str:
    more = len(rows) - ROWS_SHOWN
    rest = f"\nand {more} more; --json lists all" if more > 0 else ""
    return table(head, rows[:ROWS_SHOWN]) + rest


def _row(one: ClientInfo) -> tuple[str, ...]:
    who = one.host, _credential(one), _version(one), ",".join(map(str, one.nodes))
    end_s = one.certificate_expires_s
    expires = time.strftime("%Y-%m-%d", time.gmtime(end_s)) if end_s else "-"
    return (
        *who,
        output.duration(one.connected_s),
        f"{one.requests_per_s:.1f}",
        expires,
        one.id or "-",
        _text(one.agent),
    )


def _rate(clients: list[ClientInfo]) -> float:
    return sum(one.requests_per_s for one in clients)


def _credential(one: ClientInfo) -> str:
    parts = (
        one.certificate and f"certificate {one.certificate}",
        one.token and f"token {one.token}",
        "old admin secret" if one.has_old_secret else "admin secret" if one.is_operator else "",
    )
    return ", ".join(filter(None, parts)) or "none"


def _version(one: ClientInfo) -> str:
    return _text(one.version) or "0.3.0 or older"


def _text(text: str) -> str:
    shown = output.shown(text)
    return shown if len(shown) <= TEXT_CHARACTERS_MAX else f"{shown[:TEXT_CHARACTERS_MAX]}..."
