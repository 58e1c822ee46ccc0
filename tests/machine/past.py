"""Comparisons of `Diff` and `History`, whose pages and order are open."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from msgspec.structs import replace

from nokv.types.diffs import Diff, History, HolderKind
from nokv.types.values import Caller

if TYPE_CHECKING:
    from tests.machine.world import World

MODELLED = (HolderKind.LIVE, HolderKind.SNAPSHOT, HolderKind.SESSION)


def _rows(world: World, caller: Caller, request: Diff | History) -> Iterator:
    while True:
        page = world.machine.read(caller, request)[1]
        yield from page.rows
        if not page.more:
            return
        assert page.after > request.after, "the cursor does not advance"
        request = replace(request, after=page.after)


def compare_diff(world: World, caller: Caller, request: Diff, rows) -> None:
    """Compare all pages with the model's rows."""
    want, have = Counter(rows), Counter(_rows(world, caller, request))
    assert want == have, f"another diff for {request}\nmodel: {want - have}\nstate: {have - want}"


def compare_history(world: World, caller: Caller, request: History, rows) -> None:
    """Compare all pages with the model's rows. The first of those is the present generation.

    Two things are open: how much of its origins a view still knows once views have been flattened,
    removed or skipped, and which name of a file with hard links counts.
    """
    state = world.model.state

    def plain(row):
        ctime_ns = 0 if row.inode in state.loosened else row.ctime_ns
        return replace(row, ctime_ns=ctime_ns, session=0, wall_ns=0)

    def may_be_skipped(row):
        """A copy of an unchanged clone reads from that clone's origin."""
        view = state.views[row.view]
        return view.origins and row.ctime_ns <= view.created_wall_ns

    rows = [plain(row) for row in rows]
    have = {
        replace(plain(row), holders=(holder,))
        for row in _rows(world, caller, request)
        for holder in row.holders
        if holder.kind in MODELLED
    }
    assert have <= set(rows), f"wrong generations for {request}: {have - set(rows)}"
    now = rows[0]
    knows_origins = not any(one.is_flattened or one.dead for one in state.views.values())
    must = {
        one
        for one in rows
        if (one.view == now.view or (knows_origins and not may_be_skipped(one)))
        and (one.inode == now.inode or now.inode not in state.linked)
    }
    assert must <= have, f"missing generations for {request}: {must - have}"
