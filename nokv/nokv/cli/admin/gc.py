"""`nokv gc`: show what garbage collection waits for, and run it.

Exit codes of `nokv fsck`: 0 clean, 3 repaired, 4 damaged, 1 the check failed.
"""

from __future__ import annotations

import argparse
import asyncio
import textwrap
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from nokv.cli import output
from nokv.cli.arguments import add_action, add_flag, count, seconds
from nokv.cli.connection import own_cluster, set_for_operators
from nokv.cli.exit_codes import EXIT_FAILED
from nokv.errors import NotPermitted, NotSupported, Unavailable
from nokv.types.commands import Op
from nokv.types.formats import STREAM_FORMAT
from nokv.types.gc import (
    GetPendingDrops,
    GetWaiting,
    ListWaitingSessions,
    PendingDrop,
    PendingDropsReply,
    Reason,
    WaitingReply,
    WaitingSession,
    WaitingSessionsReply,
    Why,
    WhySession,
)
from nokv.types.moments import Retained
from nokv.types.reads import GetOrigin, OriginReply, Read
from nokv.types.results import Result
from nokv.types.streams import held_for
from nokv.types.values import text_of

if TYPE_CHECKING:
    from nokv.client import Space
    from nokv.client.cluster.core import Core
    from nokv.client.fs import AsyncClient
    from nokv.server.worker.garbage_collector import Collector, Orphan
    from nokv.wire.rpc import GcStatus, StreamUpkeep

POLL_S: Final = 0.2
SILENT_MS: Final = 10_000
"""A worker that has not reported for this long is a problem."""
RETAINERS_SHOWN: Final = 10

V = TypeVar("V")


def add_gc(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `nokv gc`."""
    actions = parser.add_subparsers(title="actions", metavar="ACTION", required=True)
    status = add_action(actions, "status", "show where the space is, and what waits for collection")
    add_flag(status, "--quick", "leave out the space, for which the maps of all files are read")
    run = add_action(actions, "run", "reclaim everything eligible now and print what was freed")
    run.add_argument(
        "--wait", type=seconds, default=600.0, metavar="SECONDS",
        help="how long to wait for the run to end; it continues in any case (default: 600)",
    )  # fmt: skip
    pending = add_action(actions, "pending", "show what cannot be reclaimed yet, and why")
    pending.add_argument(
        "--limit",
        type=count,
        default=1000,
        metavar="ROWS",
        help="show at most this many (default: 1000)",
    )
    add_flag(pending, "--sessions", "show sessions instead of file bodies")
    orphans = add_action(actions, "orphans", "delete the objects of abandoned uploads")
    add_flag(orphans, "--dry-run", "list the objects with the reason, delete nothing")
    for action, work in (
        (status, _status),
        (run, _each_shard(_run, heading=True)),
        (pending, _each_shard(_pending, heading=False)),
        (orphans, _each_shard(_orphans, heading=True)),
    ):
        set_for_operators(action, work)
        add_flag(action, "--json", "print one JSON object per line")


# ---------------------------------------------------------------- the cluster


def _each_shard(
    action: Callable[[Core, argparse.Namespace], Awaitable[int]], *, heading: bool
) -> Callable[[AsyncClient, argparse.Namespace], Awaitable[int]]:
    """Return a command that runs `action` for each shard, and the highest exit code."""

    async def run(fs: AsyncClient, options: argparse.Namespace) -> int:
        code = 0
        async for core in fs.core.shards.every():
            if core.shard and heading and not options.json:
                print(f"\nshard {core.shard}:")
            code = max(code, await action(core, options))
        return code

    return run


def shard_label(number: int) -> str:
    """Return the beginning of a line about a shard."""
    return f"shard {number}: " if number else ""


def _line(core: Core, fields: dict[str, Any]) -> None:
    output.line({**fields, "shard": core.shard})


async def _gc(core: Core, *, run: bool = False) -> GcStatus:
    """Return the status of the leader's collector. With `run`, request a run first."""
    from nokv.wire.rpc import GcStatus, RunGc

    reply = await core.router.call_leader(RunGc(run), core.config.deadline_s)
    assert isinstance(reply, GcStatus), reply
    return reply


async def _held(core: Core) -> tuple[str, StreamUpkeep]:
    """Return a text about the drills that retain space, or "", and what the worker retains."""
    from nokv.client.cluster.continuous_backup import stream_status
    from nokv.wire.rpc import StreamUpkeep

    if not await core.speaks(STREAM_FORMAT):
        return "", StreamUpkeep()
    status = await stream_status(core)
    is_stopped = not status.upkeep.is_collecting
    return held_for(status.copies, is_stopped=is_stopped) if status.copies else "", status.upkeep


class _Reader:
    """The read-only part of the interface that the collector needs."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def read(self, request: Read, kind: type[V]) -> V:
        """Read the present state, linearizably."""
        return await self._core.read(request, kind)

    async def run(self, op: Op) -> Result:
        """Refuse: only workers run internal commands."""
        raise NotPermitted(f"{type(op).__name__} is an internal command of the cluster")


# ---------------------------------------------------------------- status and run


async def _status(fs: AsyncClient, options: argparse.Namespace) -> int:
    await _gc(fs.core)  # a wrong secret fails before the long part
    space = None
    if not options.quick:
        with suppress(NotSupported), output.progress("reading maps", None, in_bytes=False) as step:
            space = await fs.space(progress=step)
    if space is not None and not options.json:
        _print_space(space)
    return await _each_shard(partial(_shard_status, space), heading=True)(fs, options)


def _print_space(space: Space) -> None:
    print(f"stored          {output.size(space.stored_bytes)}")
    print(f"  live          {output.size(space.live_bytes)}")
    print(f"  retained      {output.size(space.retained_bytes)}")
    print(f"  dead          {output.size(space.dead_bytes)}")
    indent, notes = " " * 16, {""}
    for one in space.retainers[:RETAINERS_SHOWN]:
        sizes = f"{output.size(one.size_bytes)}, {output.size(one.exclusive_bytes)} exclusive"
        print(f"retained by     {f'{one.kind} {one.name}'.strip()} ({sizes}): {one.command}")
        if one.note not in notes:
            notes.add(one.note)
            print(textwrap.indent(textwrap.fill(one.note, 84, break_on_hyphens=False), indent))
    if more := space.retainers[RETAINERS_SHOWN:]:
        print(f"retained by     {len(more)} more, which --json lists")
    print()


async def _shard_status(space: Space | None, core: Core, options: argparse.Namespace) -> int:
    from nokv.client.versions.moments import retained_in

    histories = sorted(await retained_in(core, core.options), key=lambda one: -one.size_bytes)
    status, (held, upkeep) = await _gc(core), await _held(core)
    waiting = await core.read(GetWaiting(), WaitingReply)
    adopted = (await core.read(GetOrigin(), OriginReply)).adopted
    if options.json:
        fields = {
            "waiting": msgspec.structs.asdict(waiting),
            "freed": {**msgspec.structs.asdict(status.totals), "reaped": status.reaped},
            "grace_ns": status.grace_ns,
            "keep_ns": upkeep.retention.keep_ns,
            "reported_ms": status.reported_ms,
            "error": status.error,
            "adopted": adopted,
            "histories": [
                msgspec.structs.asdict(one) | output.named("path", text_of(one.path))
                for one in histories
            ],
            "held": held,
        }
        if space is not None and not core.shard:
            retainers = [one._asdict() for one in space.retainers]
            fields["space"] = space._asdict() | {"retainers": retainers}
        _line(core, fields)
        return 0
    jobs = ", ".join(f"{number} {kind}" for kind, number in waiting.jobs_by_kind.items())
    totals = status.totals
    print(f"ended bodies    {waiting.drops} waiting (reasons: nokv gc pending)")
    print(f"history         {waiting.history} records for history, snapshots, clones or leases")
    _print_histories(histories)
    print(f"background      {waiting.jobs} jobs{f': {jobs}' if jobs else ''}")
    print(f"removed views   {waiting.views_dead} waiting for their contents")
    print(f"sessions        {waiting.sessions}, including ended ones that still answer retries")
    print(
        f"freed           {output.plural(totals.objects, 'object')} of "
        f"{output.size(totals.size_bytes)}, {output.plural(totals.orphans, 'orphan')} of "
        f"{output.size(totals.orphan_bytes)} since the leader's worker started; "
        f"{output.plural(status.reaped, 'record')} reaped since the leader started"
    )
    print(f"rewritten       {output.plural(totals.packs, 'pack')}")
    print(f"grace           {status.grace_ns / 1e9:g} s")
    if (keep_ns := upkeep.retention.keep_ns) > status.grace_ns:
        print(f"keep            {output.duration(keep_ns / 1e9)}, for restores of earlier moments")
    for problem in _problems(status, held, adopted=adopted):
        print(f"problem         {problem}")
    return 0


def _print_histories(histories: list[Retained]) -> None:
    for one in histories[:RETAINERS_SHOWN]:
        name = output.shown(text_of(one.path)) or f"view {one.view}"
        reach = "begins within a minute" if one.is_on else "off"
        if one.oldest_wall_ns:
            reach = f"back to {output.moment(one.oldest_wall_ns)}, {output.size(one.size_bytes)}"
        mark = " (removed)" if one.is_removed else ""
        print(f"history of      {name}{mark}: {reach}")
    if more := histories[RETAINERS_SHOWN:]:
        print(f"history of      {len(more)} more, which --json lists")


def _problems(status: GcStatus, held: str, *, adopted: bool) -> list[str]:
    found = [held] if held and held not in status.error else []
    if not adopted:
        found.append("the restored volume is not adopted, so nothing is deleted: nokv volume adopt")
    if status.reported_ms < 0 or status.reported_ms > SILENT_MS:
        found.append("the leader's worker process does not report")
    if status.totals.failures:
        found.append(f"{status.totals.failures} rounds failed; see the worker's log")
    if status.error:
        found.append(status.error)
    return found


async def _run(core: Core, options: argparse.Namespace) -> int:
    before = await _gc(core)
    ordered = await _gc(core, run=True)
    try:
        async with asyncio.timeout(options.wait):
            while True:
                now = await _gc(core)
                if now.office != ordered.office:
                    message = "the leader changed, and the new one does not know of this run"
                    raise Unavailable(message, hint="run it again")
                if now.finished >= ordered.ordered:
                    break
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        message = f"the run has not finished after {options.wait:g} s; it continues"
        raise Unavailable(message, hint="check its progress: nokv gc status --quick") from None
    freed = _difference(before, now)
    if options.json:
        _line(core, {"freed": freed, "error": now.error})
    else:
        bodies = output.plural(freed["rows"], "ended body", "ended bodies")
        print(
            f"freed {output.plural(freed['objects'], 'object')} of "
            f"{output.size(freed['size_bytes'])}, {output.plural(freed['orphans'], 'orphan')} of "
            f"{output.size(freed['orphan_bytes'])}, {bodies} "
            f"and {output.plural(freed['reaped'], 'record')}"
        )
        if freed["packs"]:
            packs = output.plural(freed["packs"], "pack")
            print(f"rewrote {packs}; the space is freed after the grace period")
        waiting = await core.read(GetWaiting(), WaitingReply)
        if waiting.drops:
            bodies = output.plural(waiting.drops, "ended body waits", "ended bodies wait")
            print(f"{bodies}; for the reasons: nokv gc pending")
        if now.error:
            print(f"incomplete: {now.error}")
    return EXIT_FAILED if now.error else 0


def _difference(before: GcStatus, after: GcStatus) -> dict[str, int]:
    """Return what was freed between two replies. The counts of a restarted worker begin at 0."""
    first, last = msgspec.structs.asdict(before.totals), msgspec.structs.asdict(after.totals)
    restarted = last["rounds"] < first["rounds"]
    names = ("rows", "objects", "size_bytes", "orphans", "orphan_bytes", "sessions", "packs")
    freed = {name: last[name] - (0 if restarted else first[name]) for name in names}
    return {**freed, "reaped": after.reaped - before.reaped}


# ---------------------------------------------------------------- pending


async def _pending(core: Core, options: argparse.Namespace) -> int:
    grace_ns = (await _gc(core)).grace_ns
    if options.sessions:
        return await _pending_sessions(core, options, grace_ns)

    held, upkeep = await _held(core)
    after, left, more = 0, options.limit, True
    while more and left > 0:
        request = GetPendingDrops(after, min(left, 512), grace_ns, upkeep.retention)
        page = await core.read(request, PendingDropsReply)
        for found in page.rows:
            reasons = tuple(one for one in found.reasons if one.why != Why.DRILL)
            is_stopped = held and not upkeep.is_collecting and (found.objects or found.chunk < 0)
            if is_stopped or reasons != found.reasons:
                reasons += (Reason(Why.DRILL, name=held),)
            row = msgspec.structs.replace(found, reasons=reasons)
            if options.json:
                _line(core, _drop_fields(row, page.cluster_ns))
            else:
                print(shard_label(core.shard) + _drop_line(row, page.cluster_ns))
        after, more = page.after, page.more
        left -= len(page.rows)
    if more and not options.json:
        print(f"there are more rows: use --limit {2 * options.limit}")
    return 0


def _drop_line(row: PendingDrop, cluster_ns: int) -> str:
    what = f"view {row.view} inode {row.inode} body {row.body}" if row.body else f"view {row.view}"
    if row.chunk >= 0:
        what += f" chunk {row.chunk}"
    size = f"{output.plural(row.objects, 'object')}, {output.size(row.size_bytes)}"
    keeps = "; ".join(dict.fromkeys(reason_text(reason, cluster_ns) for reason in row.reasons))
    return f"{what} ({size}), ended at version {row.death}: {keeps or 'deleted next'}"


def reason_text(reason: Reason, cluster_ns: int) -> str:
    """Return why a row is retained, as text."""
    left_s = max(0, reason.at - cluster_ns) / 1e9
    texts = {
        Why.SNAPSHOT: f"snapshot {reason.name or reason.by}",
        Why.CLONE: f"clone (view {reason.by}) of version {reason.at}",
        Why.SESSION_PIN: f"a pin of session {reason.by:016x}",
        Why.BACKUP: f"the grace period of the deleted backup {reason.name or reason.by}"
        if reason.is_ended
        else f"backup {reason.name or reason.by}",
        Why.LEASE: f"a lease of session {reason.by:016x}, which has the file open",
        Why.FLOOR: f"session {reason.by:016x} may still read version {reason.at}",
        Why.GRACE: f"the grace period, {left_s:.0f} s left",
        Why.FOREIGN: "the restored volume is not adopted",
        Why.HISTORY: f"the history of continuous backup, {left_s:.0f} s left",
        Why.WORKSPACE_HISTORY: "the history of its workspace",
        Why.DRILL: reason.name,
        Why.SHARED: f"other files share {output.plural(reason.at, 'object')}: the last one deletes",
    }
    return next((text for why, text in texts.items() if why == reason.why), _why(reason))


def _drop_fields(row: PendingDrop, cluster_ns: int) -> dict[str, Any]:
    fields = msgspec.structs.asdict(row)
    fields["reasons"] = [
        {
            **msgspec.structs.asdict(reason),
            "why": _why(reason),
            "text": reason_text(reason, cluster_ns),
        }
        for reason in row.reasons
    ]
    return fields


def _why(reason: Reason) -> str:
    return Why(reason.why).name.lower() if reason.why in set(Why) else str(reason.why)


async def _pending_sessions(core: Core, options: argparse.Namespace, grace_ns: int) -> int:
    after, left, more = 0, options.limit, True
    while more and left > 0:
        request = ListWaitingSessions(after, min(left, 512), grace_ns)
        page = await core.read(request, WaitingSessionsReply)
        for row in page.rows:
            if options.json:
                _line(core, _session_fields(row))
            else:
                text = _session_text(row, page.cluster_ns)
                print(f"{shard_label(core.shard)}session {row.session:016x}: {text}")
            after = row.session
        more = page.more
        left -= len(page.rows)
    return 0


def _session_text(row: WaitingSession, cluster_ns: int) -> str:
    left_s = max(0, row.until_cluster_ns - cluster_ns) / 1e9
    uploads = output.plural(row.abandoned, "upload")
    if row.why == WhySession.ALIVE:
        return f"alive, {row.pins} pins, {row.leases} leases, oldest read version {row.floor}"
    if row.why == WhySession.ABANDONED:
        wait = f"after the grace period, {left_s:.0f} s left" if row.until_cluster_ns else "next"
        return f"alive; {uploads} abandoned, deleted {wait}"
    if row.why == WhySession.GRACE:
        return f"ended; its last uploads may arrive for {left_s:.0f} s"
    if row.why == WhySession.ANSWERS:
        return f"ended; answers retries for {left_s:.0f} s"
    return "ended; deleted when no object of it is left in the bucket"


def _session_fields(row: WaitingSession) -> dict[str, Any]:

    name = WhySession(row.why).name.lower() if row.why in set(WhySession) else str(row.why)
    return {**msgspec.structs.asdict(row), "session": f"{row.session:016x}", "why": name}


# ---------------------------------------------------------------- orphans


async def _orphans(core: Core, options: argparse.Namespace) -> int:
    from nokv.backup.lost_clusters import check_not_gone
    from nokv.objects.interface import DELETE_NAMES_MAX
    from nokv.server.worker.garbage_collector import Collector

    if not (await core.read(GetOrigin(), OriginReply)).adopted:
        message = "the restored volume is not adopted: its original may need these objects"
        raise NotPermitted(message, hint="if the original no longer exists: nokv volume adopt")
    grace_ns = (await _gc(core)).grace_ns
    store = await core.object_store()
    collector: Collector = Collector(
        _Reader(core), store, volume=core.volume.volume, shard=core.shard, grace_ns=grace_ns
    )
    own = await own_cluster(core, options)

    async def delete(names: list[str]) -> int:
        if options.dry_run or not names:
            return 0
        await check_not_gone(store, core.volume.volume, own)
        return len(await store.delete(names))

    found, size_bytes, failed = 0, 0, 0
    names: list[str] = []
    async for orphan in collector.find_orphans():
        found += 1
        size_bytes += orphan.info.length
        if options.json:
            _line(core, _orphan_fields(orphan))
        elif options.dry_run:
            print(f"{orphan.info.name}  {output.size(orphan.info.length)}  {_proof(orphan)}")
        names.append(orphan.info.name)
        if len(names) == DELETE_NAMES_MAX:
            failed += await delete(names)
            names = []
    failed += await delete(names)
    if not options.json:
        done = "found" if options.dry_run else "deleted"
        print(f"{output.plural(found - failed, 'orphan')} of {output.size(size_bytes)} {done}")
    if failed:
        raise Unavailable(f"{output.plural(failed, 'object')} could not be deleted")
    return 0


def _proof(orphan: Orphan) -> str:
    session = orphan.session
    if session.died:
        return f"session {session.session:016x} ended at version {session.died}, unpublished"
    return (
        f"session {session.session:016x} abandoned uploads under {session.watermark}, unpublished"
    )


def _orphan_fields(orphan: Orphan) -> dict[str, Any]:
    session = orphan.session
    return {
        "name": orphan.info.name,
        "size_bytes": orphan.info.length,
        "modified_ns": orphan.info.modified_ns,
        "session": f"{session.session:016x}",
        "died": session.died,
        "watermark": session.watermark,
        "proof": _proof(orphan),
    }
