"""The actions of `nokv backup` that concern continuous backup."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from nokv.cli import output
from nokv.cli.arguments import add_action, add_cluster, add_flag, duration_ns
from nokv.cli.connection import add_gone, add_node, own_cluster, set_for_operators, with_client
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import UsageError
from nokv.types.streams import held_for

if TYPE_CHECKING:
    from nokv.client.fs import AsyncClient


def add_actions(actions: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add `status`, `continuous` and `release`."""
    status = add_action(
        actions, "status", "show which points in time continuous backup has, by shard"
    )
    add_flag(
        status, "--wait", "first wait until a listing of the bucket shows all acknowledged changes"
    )
    add_flag(status, "--json", "print one JSON object per shard")
    add_cluster(status)
    add_node(status)
    status.set_defaults(run=with_client(_status))
    switch = add_action(actions, "continuous", "turn continuous backup on or off")
    switch.add_argument("state", choices=("on", "off"), help="off also deletes what it has stored")
    add_flag(switch, "--new", "if it is on already: discard what it has stored, and begin anew")
    switch.add_argument(
        "--keep", type=duration_ns, metavar="TIME",
        help="how far a restore can reach back, such as 24h; deleted files use space for so long"
        " (default: unchanged; at least the grace period)",
    )  # fmt: skip
    set_for_operators(switch, _switch)
    release = add_action(
        actions, "release", "free the space that a restore from the continuous backup retains"
    )
    set_for_operators(release, _release)
    add_gone(
        release, "a cluster that was restored from it and is permanently gone; may be repeated"
    )
    add_flag(release, "--abandon", "discard the backups that those clusters made")


async def _status(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.cluster.continuous_backup import backup_status, flush
    from nokv.times import moment_text

    if options.wait:
        await flush(fs.core, check=True)
    is_on, code, copies, starts, keep_s = False, 0, set[str](), list[int](), 0.0
    async for one in backup_status(fs.core):
        is_on, lag_s, problem = one.is_on, one.lag_s, one.problem
        copies.update(one.copies)
        starts, keep_s = [*starts, one.earliest_ns], one.keep_s
        if options.json:
            fields: dict[str, object] = {
                "shard": one.shard,
                "on": is_on,
                "restorable": one.is_restorable,
            }
            fields |= {"earliest_ns": one.earliest_ns, "keep_s": keep_s}
            output.line(fields | {"lag_s": lag_s, "problem": problem, "copies": sorted(copies)})
        elif is_on:
            state = f"is {lag_s:.1f} s behind" if lag_s else "has every change"
            state = state if one.is_restorable else "has no confirmed state yet"
            print(f"shard {one.shard}: the bucket {state}{problem and '; '}{output.shown(problem)}")
        elif problem:
            output.warn(output.shown(problem))
        if one.needs_attention:
            code = EXIT_FAILED
    if is_on and all(starts) and not options.json:
        earliest = moment_text(-(-max(starts) // 10**9) * 10**9)
        print(f"earliest moment: {earliest}; it keeps {output.duration(keep_s)}")
    if not (is_on or options.json):
        print("continuous backup is off; turn it on: nokv backup continuous on")
    if copies:
        output.note(held_for(tuple(sorted(copies))))
    return EXIT_FAILED if options.wait and not is_on else code


async def _switch(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.client.cluster.continuous_backup import read_switch, set_keep, set_switch

    is_on = options.state == "on"
    if options.keep is not None:
        if not is_on:
            raise UsageError("--keep does not work with off, which deletes the backup")
        await set_keep(fs.core, options.keep)
    if options.new or (await read_switch(fs.core)).is_on != is_on:
        await set_switch(fs.core, is_on=is_on)
    then = (
        "see its progress: nokv backup status" if is_on else "the nodes delete what it has stored"
    )
    print(f"continuous backup is {options.state}; {then}")
    return 0


async def _release(fs: AsyncClient, options: argparse.Namespace) -> int:
    from nokv.backup.adopt_reclaim import release

    core = fs.core
    store, own = await core.object_store(), await own_cluster(core, options)
    left = await release(store, core.volume.volume, own, options.gone, abandon=options.abandon)
    if left and not options.gone:
        raise UsageError(held_for(left))
    print(held_for(left) if left else "no restored cluster is left; garbage collection continues")
    return 0
