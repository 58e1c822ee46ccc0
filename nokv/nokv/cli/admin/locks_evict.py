"""`nokv locks` and `nokv evict`: who holds a lock, and the last resort against that client."""

from __future__ import annotations

import argparse
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from nokv.cli import output
from nokv.cli.arguments import add_flag, filled, set_command
from nokv.cli.connection import admin_secret, find_cluster, set_for_operators, with_client
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.cli.paths import READ, add_path
from nokv.types.values import text_of

if TYPE_CHECKING:
    from nokv.client.cluster.eviction import LockList
    from nokv.client.fs import AsyncClient
    from nokv.types.clients import LockRow

HEAD: Final = "path", "lock", "state", "machine", "uid", "process", "age", "client", "mount"


def add_locks(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv locks`."""
    add_path(parser, "path", READ.but(follows=True), "a file, or a directory with all below it")
    add_flag(parser, "--json", "print one JSON object per lock")
    set_command(parser, with_client(_locks, only_reads=True))


def add_evict(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv evict`."""
    parser.epilog = (
        "All programs on that client lose their locks and their unstored writes. It remains"
        " locked out until it is started again. First try to end the process that nokv locks names."
    )
    parser.add_argument(
        "client", type=filled, metavar="CLIENT",
        help="an id that nokv locks or nokv status --clients shows",
    )  # fmt: skip
    add_flag(parser, "--yes", "do not ask on a terminal")
    set_for_operators(parser, _evict)


async def _locks(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.cluster.eviction import list_locks

    found = await list_locks(fs.core, options.path)
    if options.json:
        for row in found.rows:
            output.line(_fields(row))
    elif found.rows:
        _show(found)
        output.note(
            "to free a lock, end its process; if you cannot: nokv evict CLIENT",
            "children inherit a flock: fuser -v FILE on that machine lists all who may hold it",
        )
    else:
        output.note(f"nobody has a lock in {output.shown(options.path)}")
    if found.is_cut:
        output.warn("there are more locks than a node lists", "name a file or a smaller directory")
    return 0


async def _evict(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.cluster.connected import ask_all, merged
    from nokv.client.cluster.eviction import check_evictable, evict, list_locks
    from nokv.wire.tls import connect_context

    client, (cluster, cluster_id) = options.client, find_cluster(options)
    answers = await ask_all(cluster, cluster_id, admin_secret(options), connect_context())
    connected, found = merged(answers).clients, await list_locks(fs.core, "/", client)
    check_evictable(client, connected, found)
    for one in connected:
        if one.id == client:
            print(f"client {client}: {output.shown(one.agent)}, at {one.host}")
    if found.rows:
        _show(found)
    else:
        print("it has no locks")
    if sys.stdin.isatty() and not options.yes:
        answer = input("its programs lose their locks and unstored writes; evict it? [y/N] ")  # noqa: ASYNC250 - nothing else runs
        if answer.strip().lower() not in {"y", "yes"}:
            return EXIT_FAILED
    await evict(fs.core, client)
    print(f"evicted {client}; it works again after a restart, or as a new mount")
    output.note(
        "for a mount, run umount -f -l DIR on its machine, and mount again",
        "for one of fstab or systemd, nokv doctor there prints both commands",
    )
    return 0


def _show(found: LockList) -> None:
    print(output.table(HEAD, [_row(one) for one in found.rows]), flush=True)


def _row(row: LockRow) -> tuple[str, ...]:
    lock = f"{_kind(row)} {'write' if row.write else 'read'}"
    if row.start or row.length:
        lock += f" {row.start}-{row.start + row.length - 1 if row.length else ''}"
    age_s = max(0.0, time.time() - row.since_ns / 1e9)
    return (
        output.shown(text_of(row.path)),
        lock,
        _state(row),
        output.shown(row.client.host) or "-",
        "-" if row.uid is None else str(row.uid),
        str(row.pid or "-"),
        output.duration(age_s) if row.since_ns else "-",
        row.client.id or "-",
        output.shown(row.client.mount) or "-",
    )


def _kind(row: LockRow) -> str:
    return ("fcntl", "flock")[row.kind]


def _state(row: LockRow) -> str:
    return "waits" if row.is_waiting else "cached" if row.is_cached else "holds"


def _fields(row: LockRow) -> dict[str, Any]:
    return output.named("path", text_of(row.path)) | {
        "kind": _kind(row),
        "write": row.write,
        "start": row.start,
        "length": row.length,
        "state": _state(row),
        "uid": row.uid,
        "pid": row.pid or None,
        "since_ns": row.since_ns or None,
        "session": row.session,
        "client": msgspec.structs.asdict(row.client),
    }
