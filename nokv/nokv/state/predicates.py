"""Check a command's predicates before it runs, in their order and as its caller."""

from __future__ import annotations

from nokv.errors import GenerationMismatch, NotADirectory, NotFound, PredicateFailed, TooLarge
from nokv.state.arguments import check_at
from nokv.state.context import Context
from nokv.state.tree.merge_sides import open_snapshot
from nokv.state.tree.resolve import Found, leads_to, resolve
from nokv.state.tree.token_cover import ANCESTOR, Above
from nokv.state.views.touched import has_changed, tops_of
from nokv.types.commands import Absent, GenerationIs, LeadsTo, Predicate, Unchanged, VersionIs
from nokv.types.limits import PREDICATES_MAX


def check_predicates(ctx: Context, predicates: tuple[Predicate, ...]) -> None:
    """Raise PredicateFailed, GenerationMismatch, or any error of resolving an address.

    Raises TooLarge for more than PREDICATES_MAX predicates.
    """
    if len(predicates) > PREDICATES_MAX:
        message = f"{len(predicates)} predicates; the limit is {PREDICATES_MAX}"
        raise TooLarge(message)
    for number, predicate in enumerate(predicates):
        error = _mismatch(ctx, predicate)
        if error is not None:
            error.predicate = number
            raise error.reworded(f"predicate {number}: {error.message}")


def _look(ctx: Context, predicate: Predicate) -> Found | None:
    try:
        return resolve(ctx.txn, ctx.caller, ctx.source_session(predicate.at), predicate.at)
    except Above as above:
        return Found(*above.place, ANCESTOR, 0)
    except NotFound, NotADirectory:
        return None


def _mismatch(ctx: Context, predicate: Predicate) -> PredicateFailed | None:
    check_at(predicate.at)
    if isinstance(predicate, LeadsTo):
        holds = leads_to(ctx.txn, ctx.caller, predicate.at, (predicate.view, predicate.inode))
        return None if holds else PredicateFailed("the path leads elsewhere")
    return _compare(ctx, predicate, _look(ctx, predicate))


def _compare(ctx: Context, predicate: Predicate, found: Found | None) -> PredicateFailed | None:
    if isinstance(predicate, Absent):
        return None if found is None else PredicateFailed(f"inode {found.ino} is there")
    if found is None:
        return PredicateFailed("nothing is there")
    if isinstance(predicate, VersionIs) and found.version != predicate.version:
        return PredicateFailed(f"version {found.version}, not {predicate.version}")
    if isinstance(predicate, GenerationIs) and found.inode.generation != predicate.generation:
        have = found.inode.generation
        return GenerationMismatch(f"generation {have}, not {predicate.generation}")
    if isinstance(predicate, Unchanged):
        since = open_snapshot(ctx.txn, ctx.caller, predicate.snapshot, ctx.cluster_ns)
        is_same = (since.view, since.inode) == (found.view, found.ino)
        if not is_same or has_changed(ctx, since.version, tops_of(ctx, since)) is not False:
            return PredicateFailed("the directory may have changed since the snapshot")
    return None
