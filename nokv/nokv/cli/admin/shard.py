"""`nokv shard`: list, add and remove shards of the volume."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_action, add_cluster, add_flag
from nokv.cli.connection import add_node, set_for_operators, with_client
from nokv.cli.error_output import complain
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import Unavailable

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient
    from nokv.client.shard_placement import ShardInfo


def add_shard(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv shard`."""
    parser.epilog = (
        "Each shard has a log, a state and a leader of its own, so several use more cores than one."
        " Place a directory on a shard when you create it: nokv mkdir --shard NUMBER PATH. All that"
        " is put below it then lies on that shard."
    )
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)

    listed = add_action(actions, "list", "show the shards and what is placed on them")
    add_flag(listed, "--json", "print one JSON object per line")
    add_cluster(listed)
    add_node(listed)
    listed.set_defaults(run=with_client(_list))

    add = add_action(actions, "add", "add a shard, or finish an interrupted add")
    set_for_operators(add, _add)

    remove = add_action(actions, "remove", "remove a shard on which no directory is placed")
    remove.add_argument(
        "number", type=int, metavar="NUMBER", help="the shard; its number is never used again"
    )
    set_for_operators(remove, _remove)


async def _list(fs: AsyncClient, options: argparse.Namespace) -> int:
    found = await fs.shards.list()
    if options.json:
        for one in found:
            output.line({**one._asdict(), "nodes": list(one.nodes), "placed": list(one.placed)})
    else:
        _print_table(found)
    silent = [one.number for one in found if not one.nodes and not one.ending]
    for number in silent:
        complain(Unavailable(f"shard {number} does not answer"))
    return EXIT_FAILED if silent else 0


def _print_table(found: tuple[ShardInfo, ...]) -> None:
    from nokv.cli.output import table

    rows: list[tuple[str, ...]] = [
        (
            str(one.number),
            str(one.leader or "none"),
            ", ".join(map(str, one.nodes)) or "no answer",
            str(one.entries) if one.nodes else "?",
            str(one.commands_per_s) if one.nodes else "?",
            _placed(one),
        )
        for one in found
    ]
    print(table(("shard", "leader", "nodes", "entries", "commands/s", "placed"), rows))
    for one in found:
        for node in one.changing:
            print(
                f"node {node} is half way into or out of shard {one.number}:"
                " repeat nokv member add or remove, if it was interrupted"
            )


def _placed(shard: ShardInfo) -> str:
    if shard.adding:
        return "(not finished: nokv shard add)"
    return "(ending)" if shard.ending else ", ".join(map(output.shown, shard.placed)) or "-"


async def _add(fs: AsyncClient, options: argparse.Namespace) -> int:
    del options
    number = await fs.shards.add()
    print(f"shard {number} serves; place a directory on it: nokv mkdir --shard {number} PATH")
    return 0


async def _remove(fs: AsyncClient, options: argparse.Namespace) -> int:
    await fs.shards.remove(options.number)
    print(f"shard {options.number} ends when its trash, snapshots and objects are gone")
    return 0
