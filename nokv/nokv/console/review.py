"""Review: the list of private copies and clones, their changes, and the decisions about them."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from starlette.responses import Response

from nokv import errors
from nokv.client import AsyncClient, LogEntry
from nokv.client.inner import GitRepository, Ordered, Tree, base_tree, is_in_repository, merging
from nokv.concurrency.tasks import in_parallel
from nokv.console.cards import Cards, Side
from nokv.console.changes import PAGE, arranged, page_of
from nokv.console.plans import Merge, Plan, choices_of, plan_of
from nokv.console.versions import merge_in_log
from nokv.console.visits import Visit, go, query_of, url, user

LISTED: Final = 50
"""Copies on a page of the list."""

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
    merge: Merge
    base: Callable[[], Awaitable[Tree]]
    discard: Callable[..., Awaitable[object]] | None = None
    start: str = ""
    """The snapshot with which a private copy began."""
    state: str = ""
    """Of a private copy's command, as in `RunStatus`."""
    exit_code: int | None = None
    is_sandboxed: bool = False
    is_merged: bool = False
    checkout: str = ""
    """The local checkout of a private copy, which can then only be fetched."""


class History(NamedTuple):
    """The entries about a copy in the log of its original."""

    merges: list[LogEntry]
    """Those that can be undone, the newest first."""
    rollback: int = 0
    """The id of the last rollback that went back before a merge of the copy."""
    is_merged: bool = False


_PAGED: Final[WeakKeyDictionary[AsyncClient, tuple[str, Plan, Ordered]]] = WeakKeyDictionary()
"""Each client's last plan with several pages, and its URL. A large dry run takes seconds."""

_MERGED: Final = WeakKeyDictionary[AsyncClient, dict[str, tuple[GitRepository, ...]]]()
"""The repositories of each client's last merge, by the link of its review."""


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
    fs, subject = visit.fs, await _subject(visit)
    key = visit.but(page=None, file=None, collapsed=None, expect=None)
    known, plan, every = _PAGED.get(fs, ("", Plan(), Ordered([], [], {})))
    if known != key or plan.expect != visit.get("expect", "none"):
        plan, every = await _compared(visit, subject)
    if (visit.get("expect", plan.expect), visit.get("seen", plan.seen)) != (plan.expect, plan.seen):
        return _again(visit, subject)  # earlier pages showed something else
    texts = plan.result.texts if plan.result else ()
    cards = Cards(visit, Side(subject.target), subject.source, texts, subject.base)
    wanted = [one for one in plan.conflicts if visit.get("file") in {"", one.path, one.their_path}]
    wanted = [one for one in wanted if ".git" not in one.path.split("/")]
    conflicts = [(one, await cards.of_conflict(one)) for one in wanted[:PAGE]]
    if plan.result is None:
        cards = Cards(visit, Side(subject.target, subject.start), subject.source)
    elif plan.result.resolved:  # a choice can also undo attributes that only the target has changed
        cards = Cards(visit, Side(subject.target), subject.source, texts)
    page = await page_of(visit, every, cards)
    if plan.result and page.total > PAGE:
        _PAGED[fs] = key, plan, every
    values = (await _history(fs, subject))._asdict() | {"page": page}
    values["arrived"] = _MERGED.get(fs, {}).get(subject.link, ()) if values["is_merged"] else ()
    # A choice for a directory would also settle everything in it.
    values["outer"] = {
        one.path
        for one, _ in conflicts
        if any(PurePosixPath(one.path) in PurePosixPath(it.path).parents for it in plan.conflicts)
    }
    values["can_fetch"] = await _can_fetch(visit, subject)
    values["has_git"] = shutil.which("git")  # it merges lines
    return visit.page("review", subject=subject, plan=plan, conflicts=conflicts, **values)


async def _compared(visit: Visit, subject: Subject) -> tuple[Plan, Ordered]:
    fs, old, owner = visit.fs, Side(subject.target), None
    with suppress(*_GONE, errors.NotADirectory):
        top = await fs.stat(subject.target)
        owner = top if subject.kind != "undo" and fs.core.caller.uid in {0, top.uid} else None
    choices = choices_of(visit, may_skip=await _may_skip(visit, subject))
    plan = Plan() if subject.checkout else await plan_of(visit, subject.merge, owner, choices)
    rows = plan.result.changes if plan.result else ()
    if plan.result is None:  # show at least how the copy differs
        old = old._replace(at=subject.start)
        with suppress(*_GONE):
            rows = tuple([one async for one in fs.diff(old.name, subject.source.name)])
    return plan, await arranged(fs, rows, old, subject.source)


async def _may_skip(visit: Visit, subject: Subject) -> bool:
    return subject.kind != "undo" and await is_in_repository(visit.fs, subject.target)


async def _can_fetch(visit: Visit, subject: Subject) -> bool:
    """Return whether a fetch is offered. A visitor of a shared console must not write its disk."""
    if subject.checkout:
        return not visit.is_shared
    with suppress(*_GONE):
        return bool(subject.start) and await visit.fs.is_dir(f"{subject.target}/.git")
    return False


async def fetch(visit: Visit) -> Response:
    """Bring the work of a private copy into the original's repository, as a branch."""
    subject = await _subject(visit)
    if not await _can_fetch(visit, subject):
        hint = "for a private copy of a git repository, use nokv run --fetch"
        raise errors.InvalidArgument("this console cannot fetch {}", subject.title, hint=hint)
    found = await visit.fs.runs.fetch(
        visit.get("copy"), None if subject.checkout else subject.target
    )
    return visit.page("fetched", subject=subject, found=found)


async def states(visit: Visit) -> Response:
    """List the states of a private copy."""
    subject = await _copy(visit.fs, visit.get("copy"), await _owners(visit))
    return visit.page(
        "states", subject=subject, states=await visit.fs.runs.states(visit.get("copy"))
    )


async def rewind(visit: Visit) -> Response:
    """Bring a private copy back to one of its states."""
    done = await visit.fs.runs.rewind(visit.get("copy"), visit.number("state"))
    return go(url("/review/states", copy=visit.get("copy"), undo=done.undo, done="rewound"))


async def leave_out(visit: Visit) -> Response:
    """Add a pattern to the URL of a review. A form with GET would alter the names in it."""
    patterns = [*visit.query.get("without_all", ()), visit.get("pattern").strip()]
    return go(visit.but("/review", without_all=patterns))


async def merge(visit: Visit) -> Response:
    """Make the changes that the page has shown, or else show the present ones."""
    subject = await _subject(visit)
    options = {"replace": bool(visit.get("replace")), "message": visit.get("message")}
    options |= {"chown": True} if visit.get("chown") and subject.kind != "undo" else {}
    expect = visit.get("chown") or visit.get("expect")
    try:
        choices = choices_of(visit, may_skip=await _may_skip(visit, subject))
        attempt = partial(subject.merge, expect=expect, **options, **choices)
        result = await merging(visit.fs, subject.target, attempt)
    except errors.PredicateFailed, errors.MergeConflict:
        return _again(visit, subject)
    _MERGED[visit.fs] = {subject.link: result.repositories}
    if subject.kind == "undo":
        return go(url("/files/history", path=subject.target, done="undone"))
    return go(f"{subject.link}&done=merged")


async def discard(visit: Visit) -> Response:
    """Remove a copy, unless it has changed since the page has shown it."""
    subject = await _subject(visit)
    if subject.discard is None:
        raise errors.InvalidArgument("only a private copy or a clone can be discarded")
    if (await _history(visit.fs, subject)).rollback > visit.number("rollback"):
        return _again(visit, subject)
    try:
        await subject.discard(expect=None if visit.get("unchecked") else visit.get("expect"))
    except errors.PredicateFailed:
        return _again(visit, subject)
    return go(url("/", done="discarded"))


def _again(visit: Visit, subject: Subject) -> Response:
    """Show the present state. Conflicts need new choices, but left-out paths remain so."""
    kept = {name: visit.query.get(name) for name in ("without", "without_all", "with_ignored")}
    return go(f"{subject.link}&{query_of(**kept, done='changed')}")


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
    return History([one for one in own if one.id in log.kept], next(losing, 0), bool(own))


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
    run, status, made = await fs.runs.get(name), await fs.runs.status(name), None
    with suppress(*_GONE):
        made = await fs.workspaces.origin(run.copy)
    target = made.source if made and made.source else run.path
    commands = dict.fromkeys(filter(None, (made.command if made else "", status.command)))
    owner = f"token {run.owner}" if f"/token-{run.owner}/" in run.copy else user(int(run.owner))
    return Subject(
        "private copy", name.rpartition("/")[2], url("/review", copy=name),
        owners.get(run.owner, owner), run.created_ns, " … ".join(commands),
        Side(run.copy), target,
        partial(fs.runs.merge, name, target, git="branch"),
        partial(base_tree, fs, run.copy, target), partial(fs.runs.discard, name, target),
        run.snapshot, status.state, status.exit_code, status.is_sandboxed, status.is_merged,
        run.checkout,
    )  # fmt: skip


async def _clone(fs: AsyncClient, path: str) -> Subject:
    made = await fs.workspaces.origin(path)
    if made is None or not made.source:
        raise errors.NotFound("{} is not a clone of a directory that you can reach", path)
    subject = Subject(
        "clone", path, url("/review", clone=path), made.token or user(made.uid), made.wall_ns,
        made.command, Side(path), made.source,
        partial(fs.merge, path, made.source, git="branch"),
        partial(base_tree, fs, path, made.source), partial(fs.workspaces.delete, path),
    )  # fmt: skip
    return subject._replace(is_merged=(await _history(fs, subject)).is_merged)


async def _undo(fs: AsyncClient, path: str, number: int) -> Subject:
    one, before, after = await merge_in_log(fs, path, number)
    return Subject(
        "undo", f"Undo merge {number}", url("/review", path=path, undo=number), user(one.uid),
        one.wall_ns, one.command, before, path, partial(fs.undo_merge, path, number, git="branch"),
        partial(Tree.of, fs, after.name),
    )  # fmt: skip
