"""The dry runs of a review, with the choices of its visitor."""

from __future__ import annotations

import re
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from nokv import errors
from nokv.client import Conflict, MergeResult
from nokv.client.inner import DIGITS
from nokv.console.cards import digest
from nokv.console.visits import Visit
from nokv.types.diffs import Changed
from nokv.types.values import Attr

Merge = Callable[..., Awaitable[MergeResult]]

_NO_ANSWER: Final = (errors.TokenRefused, errors.Unavailable, errors.OutcomeUnknown, TimeoutError)


class Plan(NamedTuple):
    """The outcome of a dry run."""

    result: MergeResult | None = None
    """With conflicts: the other changes."""
    expect: str = ""
    conflicts: tuple[Conflict, ...] = ()
    error: errors.NokvError | None = None
    seen: str = ""
    """Names the copy's changes and their conflicts before any choice. Choices hold only for it."""
    discard: str = ""
    """The `expect` of a discard, which covers the paths that are left out too."""
    chown: str = ""
    """The `expect` of the same merge with `chown`; empty where that does not apply."""

    @property
    def is_refused_for_git(self) -> bool:
        """Whether leaving out `.git` may help."""
        is_hinted = self.error is not None and "--ignore .git" in str(self.error.hint)
        return is_hinted or any(".git" in one.path.split("/") for one in self.conflicts)


def choices_of(visit: Visit, *, may_skip: bool) -> dict[str, Any]:
    """Return the options of a merge that settle its conflicts and leave paths out."""
    found: dict[str, Any] = {"text": bool(visit.get("text"))}
    if may_skip and not visit.get("with_ignored"):
        found["skip_ignored"] = True
    for option, field in (("ours", "ours"), ("theirs", "theirs"), ("ignore", "without")):
        found[option] = [*map(_pattern, visit.query.get(field, ()))]
    if visit.get("all") in {"ours", "theirs"}:
        found[visit.get("all")].append("*")
    found["ignore"] += visit.query.get("without_all", ())
    above = [one.rstrip("/ ").rpartition("/")[0] for one in found["ignore"]]
    if any(".git" in one.split("/") for one in (*found["ours"], *found["theirs"], *above)):
        raise errors.InvalidArgument("files in .git cannot be chosen", hint="leave out all of .git")
    return found


def _pattern(path: str) -> str:
    """Return the pattern that matches this path. Sets protect what the end of a line would lose."""
    escaped = re.sub(r"[*?[\\]", r"\\\g<0>", path)
    return "./" + re.sub(r"[ \r\n]\Z", r"[\g<0>]", escaped)


async def plan_of(visit: Visit, merge: Merge, owner: Attr | None, choices: dict[str, Any]) -> Plan:
    """Return the plan for a visit. `owner`: the target, if the visitor may use `chown`."""
    if not any(choices.values()):
        plan = first = await _plan(merge)
    elif visit.get("seen"):  # an earlier page has shown `first`, which must still hold
        plan, first = await _plan(merge, **choices), await _plan(merge)
    else:  # a discard must cover nothing newer than this page
        first, plan = await _plan(merge), await _plan(merge, **choices)
    if first.is_refused_for_git and not first.expect:  # only to guard a discard and the choices
        first = await _plan(merge, git="auto")
    if owner and _may_need_chown(plan, owner):
        other = await _plan(merge, **choices, chown=True)
        if other.result and (plan.error or _effect(plan) == _effect(other)):
            plan = (other if plan.error else plan)._replace(chown=other.expect)
    return plan._replace(seen=digest((first.expect, first.conflicts)), discard=first.expect)


def _may_need_chown(plan: Plan, owner: Attr) -> bool:
    rows = plan.result.changes if plan.result and not plan.conflicts else ()
    return isinstance(plan.error, PermissionError) or any(
        (new.uid, new.gid) != (owner.uid, owner.gid) or new.mode & (stat.S_ISUID | stat.S_ISGID)
        for one in rows
        if (new := one.after)
    )


def _effect(plan: Plan) -> object:
    """Return what two dry runs share if neither side has changed between them."""
    rows = plan.result.changes if plan.result else ()
    written = [one for one in rows if not one.after or Changed.DATA in one.what]
    return plan.expect[:DIGITS], plan.conflicts, [(one.path, one.before) for one in written]


async def _plan(merge: Merge, **choices: Any) -> Plan:  # noqa: ANN401
    attempt = partial(merge, dry_run=True, replace=True, **choices)
    try:
        result = await attempt()
    except errors.MergeConflict as error:
        with suppress(errors.NokvError):
            others = await attempt(ours=[*choices.get("ours", ()), "*"])
            paths = {one.path for one in error.conflicts}
            chosen = tuple(one for one in others.resolved if one.path not in paths)
            return Plan(others._replace(resolved=chosen), error.expect, error.conflicts)
        return Plan(None, error.expect, error.conflicts, error)
    except _NO_ANSWER:
        raise
    except errors.NokvError as error:
        return Plan(error=error)
    return Plan(result, result.expect)
