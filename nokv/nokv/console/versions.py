"""Files: history, lineage and log; snapshots and rollbacks; the trash."""

from __future__ import annotations

from collections import Counter
from typing import Final

from starlette.responses import Response

from nokv.agent.citations import Citation
from nokv.client import AsyncClient, Difference, Listed, LogEntry, Outcome, RecentWrites, Restore
from nokv.client.inner import Listing, replaced_by_link, replacing
from nokv.console.cards import Cards, Side, digest
from nokv.console.changes import arranged, page_of
from nokv.console.visits import Visit, go, url
from nokv.errors import NotFound
from nokv.types.merges import UNDO_PREFIX

PAGE: Final = 100


async def history(visit: Visit) -> Response:
    """Show the log of a directory, or the generations and the lineage of a file."""
    fs, path = visit.fs, visit.path
    if await replaced_by_link(fs.core, fs.core.options, path):
        return await times(visit)
    if await fs.is_dir(path):
        log = await fs.log(path)
        part, pages = visit.part(len(log.entries), PAGE)
        return visit.page("log", log=log, entries=log.entries[part], pages=pages)
    if not await fs.exists(path):
        return await times(visit)
    every = await fs.history(path)
    part, pages = visit.part(len(every), PAGE)
    rows = [(one, str(Citation(path, one.generation))) for one in every[part]]
    return visit.page("history", generations=rows, pages=pages, lineage=await fs.lineage(path))


async def times(visit: Visit) -> Response:
    """List the size of a path at each time of its history."""
    timeline = await visit.fs.timeline(visit.path)
    losses = await visit.fs.losses(visit.path)
    return visit.page("times", timeline=timeline, losses=losses, lost=digest(losses.restores))


class _UnconfirmedError(Exception):
    """Stops a restore before its first change, to ask the visitor."""


async def restore_path(visit: Visit) -> Response:
    """Restore a path from a time or a snapshot, and show what has changed or failed.

    With `lost`, undo that removal below the path instead.
    """
    failures, recent, mixed = list[Outcome](), list[RecentWrites](), list[Listed]()
    changed, skipped, counts = Listing(), Listing(), Counter[str]()

    def note(outcome: Outcome) -> None:
        if outcome.error is not None and len(failures) < PAGE:
            failures.append(outcome)

    def check(names: tuple[Listed, ...]) -> None:
        if not visit.get("lost") and visit.get("expect") != digest(names):
            mixed.extend(names)
            raise _UnconfirmedError

    if visit.get("lost"):
        restores = (await visit.fs.losses(visit.path)).restores
        if visit.get("lost") != digest(restores):
            return go(url("/files/times", path=visit.path, done="changed"))
    else:
        restores = (Restore((visit.path,), visit.fs.at(visit.get("at")).name),)
    for paths, at in restores:
        try:
            async with replacing(visit.fs, visit.path, at):
                done = await visit.fs.restore(
                    paths,
                    at,
                    only_missing=not visit.get("all"),
                    on_change=lambda kind, path: (skipped if kind == "skipped" else changed)(
                        kind, path
                    ),
                    on_mixed=check,
                    on_recent=recent.append,
                    on_outcome=note,
                )
        except _UnconfirmedError:
            again = visit.but(at=at, expect=digest(tuple(mixed)))
            return visit.page("mixed", names=mixed, skipped=skipped.lines(), again=again)
        counts.update(done._asdict())
    values = {"changed": changed.lines(), "skipped": skipped.lines(), "recent": recent}
    return visit.page("restored", result=counts, failures=failures, **values)


async def merge_in_log(fs: AsyncClient, path: str, number: int) -> tuple[LogEntry, Side, Side]:
    """Return the record of a merge, and the directory before and after it. Raises NotFound."""
    entries = (await fs.log(path)).entries
    one = next((one for one in entries if (one.kind, one.id) == ("merge", number)), None)
    if one is None:
        raise NotFound("the log of {} has no merge {}", path, number)
    then = (await fs.snapshots.get(one.before)).path_text
    return one, Side(then, one.before), Side(then, f"{UNDO_PREFIX}{number}")


async def past_merge(visit: Visit) -> Response:
    """Show what a merge has changed, while its snapshots exist."""
    entry, old, new = await merge_in_log(visit.fs, visit.path, visit.number("id"))
    rows = [one async for one in visit.fs.diff(old.name, new.name)]
    page = await page_of(visit, await arranged(visit.fs, rows, old, new), Cards(visit, old, new))
    return visit.page("merge", entry=entry, page=page)


async def snapshots(visit: Visit) -> Response:
    """List the snapshots that show a directory or a part of it, the newest first."""
    here, rows = visit.path.rstrip("/") + "/", []
    serving = {run.snapshot for run in await visit.fs.runs.list(everyone=visit.is_operator)}
    for one in await visit.fs.snapshots.list():
        there = one.path_text.rstrip("/") + "/"
        is_internal = "+" in one.name or one.name in serving  # the log offers those of merges
        if (here.startswith(there) or there.startswith(here)) and not is_internal:
            rows.append((one, max(visit.path, one.path_text, key=len)))
    rows.sort(key=lambda row: -row[0].created_wall_ns)
    part, pages = visit.part(len(rows), PAGE)
    return visit.page("snapshots", snapshots=rows[part], pages=pages)


async def take_snapshot(visit: Visit) -> Response:
    """Take a snapshot of a directory."""
    name, message, hold = visit.get("name").strip(), visit.get("message"), bool(visit.get("hold"))
    await visit.fs.snapshots.create(visit.path, name, message=message, hold=hold)
    return go(visit.but(done="snapshot"))


async def before_rollback(visit: Visit) -> Response:
    """Show what a rollback would change."""
    snapshot = await visit.fs.snapshots.get(visit.get("to"))
    changes = await _lost_by_rollback(visit)
    expect = visit.get("expect", digest(changes))  # of the first page
    old, new = Side(visit.path), Side(snapshot.path_text, snapshot.name)
    page = await page_of(visit, await arranged(visit.fs, changes, old, new), Cards(visit, old, new))
    return visit.page("rollback", snapshot=snapshot, expect=expect, page=page)


async def roll_back(visit: Visit) -> Response:
    """Restore a directory from a snapshot, unless it has changed since the page was shown."""
    if visit.get("expect") != digest(await _lost_by_rollback(visit)):
        return go(visit.but(expect=None, page=None, file=None, done="changed"))
    async with replacing(visit.fs, visit.path, visit.get("to")):
        await visit.fs.rollback(visit.path, visit.get("to"))
    return go(url("/files/history", path=visit.path, done="rolled"))


async def _lost_by_rollback(visit: Visit) -> list[Difference]:
    return [one async for one in visit.fs.diff(visit.path, visit.get("to"), expand=False)]


async def trash(visit: Visit) -> Response:
    """List what was removed below a directory, the newest first."""
    above = visit.path.rstrip("/") + "/"
    rows = [
        one
        for one in await visit.fs.trash.list()
        if above == "/" or one.path_text.startswith(above)
    ]
    rows.sort(key=lambda one: -one.trashed_wall_ns)
    part, pages = visit.part(len(rows), PAGE)
    return visit.page("trash", rows=rows[part], pages=pages)


async def restore(visit: Visit) -> Response:
    """Restore an entry of the trash, at its old path or another one."""
    entry = visit.number("view"), visit.number("entry")
    await visit.fs.trash.restore(entry, visit.get("to") or None)
    return go(url("/files/trash", path=visit.path, done="restored"))
