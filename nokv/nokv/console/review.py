"""Review: the list of private copies and clones, their changes, and the decisions about them."""

from __future__ import annotations

import re
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from starlette.responses import Response

from nokv import errors
from nokv.client import AsyncClient, Conflict, LogEntry, MergeResult
from nokv.concurrency.tasks import in_parallel
from nokv.console.cards import PAGE, Cards, Side, digest
from nokv.console.visits import Visit, go, url, user

LISTED: Final = 50
"""Copies on a page of the list."""

_NO_ANSWER: Final = (errors.TokenRefused, errors.Unavailable, errors.OutcomeUnknown, TimeoutError)
_GONE: Final = (errors.NotFound, errors.InvalidArgument, errors.PermissionDenied)


class Subject(NamedTuple):
    """Something to merge: a private copy, a clone, or the undo of a merge."""

    kind: str
    title: str
    link: str
    owner: str
    created_ns: int
    command: str
    source: Side
    target: str
    merge: Callable[..., Awaitable[MergeResult]]
    discard: Callable[..., Awaitable[None]] | None = None
    start: str = ""
    """The snapshot with which a private copy began."""


class Plan(NamedTuple):
    """The outcome of a dry run."""

    result: MergeResult | None = None
    """With conflicts: the other changes."""
    expect: str = ""
    conflicts: tuple[Conflict, ...] = ()
    error: errors.NokvError | None = None
    seen: str = ""
    """Names the copy's changes and their conflicts before any choice. Choices hold only for it."""


class History(NamedTuple):
    """The entries about a copy in the log of its original."""

    merges: list[LogEntry]
    """Those that can be undone, the newest first."""
    rollback: int = 0
    """The id of the last rollback that went back before a merge of the copy."""


_PAGED: Final[WeakKeyDictionary[AsyncClient, tuple[str, Plan]]] = WeakKeyDictionary()
"""Each client's last plan with several pages, and its URL. A large dry run takes seconds."""


async def listing(visit: Visit) -> Response:
    """List the private copies and clones, the newest first."""
    fs, owners = visit.fs, await _owners(visit)
    runs = await fs.runs.list(everyone=visit.is_operator)
    every = [(run.created_ns, partial(_copy, fs, run.name, owners)) for run in runs]
    for view in await fs.workspaces.list():
        may_be_clone = view.cloned_view >= 0 or fs.core.caller.token  # a token is not told
        if may_be_clone and view.path and not view.path.startswith(b"/.nokv/"):
            every.append((view.created_wall_ns, partial(_clone, fs, view.path_text)))
    every.sort(key=lambda one: -one[0])
    part, pages = visit.part(len(every), LISTED)
    subjects: list[Subject] = []

    async def load(one: tuple[int, Callable[[], Awaitable[Subject]]]) -> None:
        with suppress(*_GONE):
            subjects.append(await one[1]())

    await in_parallel(every[part], load, 8)
    subjects.sort(key=lambda one: (-one.created_ns, one.link))
    return visit.page("copies", subjects=subjects, pages=pages)


async def changes(visit: Visit) -> Response:
    """Show what a merge would do, with the visitor's choices for its conflicts."""
    subject, key = await _subject(visit), visit.but(page=None, file=None, expect=None)
    known, plan = _PAGED.get(visit.fs, ("", Plan()))
    if known != key or plan.expect != visit.get("expect", "none"):
        plan = await _whole_plan(visit, subject)
    if (visit.get("expect", plan.expect), visit.get("seen", plan.seen)) != (plan.expect, plan.seen):
        return _again(subject)  # earlier pages showed something else
    old, rows = Side(subject.target), plan.result.changes if plan.result else ()
    cards = Cards(visit, old, subject.source, plan.result.texts if plan.result else ())
    wanted = [one for one in plan.conflicts if visit.get("file") in {"", one.path, one.their_path}]
    conflicts = [(one, await cards.of_conflict(one)) for one in wanted[:PAGE]]
    if plan.result is None:  # show at least how the copy differs
        with suppress(*_GONE):
            sides = subject.start or subject.target, subject.source.at or subject.source.path
            rows = tuple([one async for one in visit.fs.diff(*sides)])
        cards = Cards(visit, old._replace(at=subject.start), subject.source)
    elif len(rows) > PAGE:
        _PAGED[visit.fs] = key, plan
    values = await cards.page(rows) | (await _history(visit.fs, subject))._asdict()
    # A choice for a directory would also settle everything in it.
    values["outer"] = {
        one.path
        for one, _ in conflicts
        if any(PurePosixPath(one.path) in PurePosixPath(it.path).parents for it in plan.conflicts)
    }
    values["has_git"] = shutil.which("git")  # it merges lines
    return visit.page("review", subject=subject, plan=plan, conflicts=conflicts, **values)


async def merge(visit: Visit) -> Response:
    """Make the changes that the page has shown, or else show the present ones."""
    subject = await _subject(visit)
    options = {"replace": bool(visit.get("replace")), "message": visit.get("message")}
    try:
        await subject.merge(expect=visit.get("expect"), **options, **_choices(visit))
    except (errors.PredicateFailed, errors.MergeConflict):
        return _again(subject)
    if subject.kind == "undo":
        return go(url("/files/history", path=subject.target, done="undone"))
    return go(f"{subject.link}&done=merged")


async def discard(visit: Visit) -> Response:
    """Remove a copy, unless it has changed since the page has shown it."""
    subject = await _subject(visit)
    if subject.discard is None:
        raise errors.InvalidArgument("only a private copy or a clone can be discarded")
    if (await _history(visit.fs, subject)).rollback > visit.number("rollback"):
        return _again(subject)
    try:
        await subject.discard(expect=None if visit.get("unchecked") else visit.get("expect"))
    except errors.PredicateFailed:
        return _again(subject)
    return go(url("/", done="discarded"))


def _again(subject: Subject) -> Response:
    return go(f"{subject.link}&done=changed")


def _choices(visit: Visit) -> dict[str, Any]:
    """Return the options of a merge that settle its conflicts."""
    found: dict[str, Any] = {"text": bool(visit.get("text"))}
    for side in ("ours", "theirs"):
        found[side] = [*map(_pattern, visit.query.get(side, ()))] + ["*"] * (
            visit.get("all") == side
        )
    return found


def _pattern(path: str) -> str:
    """Return the pattern that matches this path. Sets protect what the end of a line would lose."""
    escaped = re.sub(r"[*?[\\]", r"\\\g<0>", path)
    return "./" + re.sub(r"[ \r\n]\Z", r"[\g<0>]", escaped)


async def _whole_plan(visit: Visit, subject: Subject) -> Plan:
    choices = _choices(visit)
    plan = first = await _plan(subject, choices)
    if any(choices.values()):
        first = await _plan(subject, {"ours": []})
    if plan.result and plan.expect:
        cards = Cards(visit, Side(subject.target), subject.source)
        rows = tuple([one async for one in cards.with_workspaces(plan.result.changes)])
        plan = plan._replace(result=plan.result._replace(changes=rows))
    return plan._replace(seen=digest((first.expect, first.conflicts)))


async def _plan(subject: Subject, choices: dict[str, Any]) -> Plan:
    attempt = partial(subject.merge, dry_run=True, replace=True, **choices)
    try:
        result = await attempt()
    except errors.MergeConflict as error:
        with suppress(errors.NokvError):
            others = await attempt(ours=[*choices["ours"], "*", ".git"])
            paths = {one.path for one in error.conflicts}
            chosen = tuple(one for one in others.resolved if one.path not in paths)
            return Plan(others._replace(resolved=chosen), error.expect, error.conflicts)
        return Plan(None, error.expect, error.conflicts, error)
    except _NO_ANSWER:
        raise
    except errors.NokvError as error:
        return Plan(error=error)
    return Plan(result, result.expect)


async def _history(fs: AsyncClient, subject: Subject) -> History:
    try:
        log = await fs.log(subject.target)
    except (*_GONE, errors.NotADirectory):
        return History([])
    undone = {one.undoes for one in log.entries}
    own = [one for one in log.entries if (one.kind, one.source) == ("merge", subject.source.path)]
    own = [one for one in own if one.id not in undone and one.wall_ns >= subject.created_ns]
    rollbacks = (one for one in log.entries if one.kind == "rollback")
    losing = (one.id for one in rollbacks if any(one.base < it.id < one.id for it in own))
    return History([one for one in own if one.id in log.kept], next(losing, 0))


async def _owners(visit: Visit) -> dict[str, str]:
    """Return the names of tokens by their labels, as far as the visitor may know them."""
    if own := await visit.fs.tokens.own():
        return {own.label: own.name}
    with suppress(PermissionError, errors.NotSupported):
        return {one.label: one.name for one in await visit.fs.tokens.list(ended=True)}
    return {}


async def _subject(visit: Visit) -> Subject:
    if visit.get("undo"):
        return await _undo(visit.fs, visit.path, visit.number("undo"))
    if visit.get("clone"):
        return await _clone(visit.fs, visit.get("clone"))
    return await _copy(visit.fs, visit.get("copy"), await _owners(visit))


async def _copy(fs: AsyncClient, name: str, owners: dict[str, str]) -> Subject:
    run, made = await fs.runs.get(name), None
    with suppress(*_GONE):
        made = await fs.workspaces.origin(run.copy)
    target = made.source if made and made.source else run.path
    owner = f"token {run.owner}" if f"/token-{run.owner}/" in run.copy else user(int(run.owner))
    return Subject(
        "private copy", name.rpartition("/")[2], url("/review", copy=name),
        owners.get(run.owner, owner), run.created_ns, made.command if made else "",
        Side(run.copy), target,
        partial(fs.runs.merge, name, target), partial(fs.runs.discard, name, target), run.snapshot,
    )  # fmt: skip


async def _clone(fs: AsyncClient, path: str) -> Subject:
    made = await fs.workspaces.origin(path)
    if made is None or not made.source:
        raise errors.NotFound("{} is not a clone of a directory that you can reach", path)
    return Subject(
        "clone", path, url("/review", clone=path), user(made.uid), made.wall_ns, made.command,
        Side(path), made.source,
        partial(fs.merge, path, made.source), partial(fs.workspaces.delete, path),
    )  # fmt: skip


async def _undo(fs: AsyncClient, path: str, number: int) -> Subject:
    entries = (await fs.log(path)).entries
    one = next((one for one in entries if (one.kind, one.id) == ("merge", number)), None)
    if one is None:
        raise errors.NotFound("the log of {} has no merge {}", path, number)
    before = Side((await fs.snapshots.get(one.before)).path_text, one.before)
    return Subject(
        "undo", f"Undo merge {number}", url("/review", path=path, undo=number), user(one.uid),
        one.wall_ns, one.command, before, path, partial(fs.undo_merge, path, number),
    )  # fmt: skip
