"""All changes between two directories, and the page of them that a visitor has asked for."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from nokv.client import AsyncClient, Difference
from nokv.client.inner import Ordered, Tree, in_review_order
from nokv.concurrency.tasks import in_parallel
from nokv.console.cards import Card, Cards, Side
from nokv.console.visits import Visit
from nokv.errors import NotFound, Stale
from nokv.types.diffs import Changed

PAGE: Final = 25
"""Cards of a page."""

EXPANDED_MAX: Final = 100_000
"""Entries that are listed below added directories, and below removed ones."""


class Page(NamedTuple):
    """The values of the template `cards`."""

    every: Ordered
    total: int
    listed: list[list[Difference]]
    """The changes on each page: the sources, unless the visitor has chosen others."""
    pages: tuple[int, int]
    cards: list[Card]


async def arranged(fs: AsyncClient, rows: Sequence[Difference], old: Side, new: Side) -> Ordered:
    """Return changes in the order of a review, with the contents of whole directories."""
    every = list(rows)
    for side, is_new in ((old, False), (new, True)):
        tree, room = await Tree.of(fs, side.name), EXPANDED_MAX
        listed = _parents([one for one in rows if bool(one.after) == is_new])
        moved = {one.path if is_new else one.old_path for one in rows if one.old_path}
        for one in rows:
            top = one.after if is_new else one.before
            if one.kind in "ADT" and top and 0 < top.entries <= room and one.path not in listed:
                room -= top.entries
                with suppress(PermissionError, NotFound, Stale):  # its card reports the gap
                    async for path, seen in tree.walk(one.path, top, moved):
                        was, now = (None, seen) if is_new else (seen, None)
                        every.append(Difference("DA"[is_new], path, None, was, now, Changed(0)))
    every.sort(key=lambda one: one.path.split("/"))
    return await in_review_order(fs, every, old.name, new.name)


async def page_of(visit: Visit, every: Ordered, maker: Cards) -> Page:
    """Return the page, the collapsed group or the single file that the visit asks for."""
    groups = {"": every.sources, "ignored": every.ignored, **every.git}
    rows = [one for some in groups.values() for one in some]
    wanted = groups.get(visit.get("collapsed"), every.sources)
    if only := visit.get("file"):
        wanted = [one for one in rows if one.path == only]
    part, pages = visit.part(len(wanted), PAGE)
    cards, filled = [Card(one) for one in wanted[part]], _parents(rows)
    await in_parallel(cards, maker.fill, 4)
    for card in cards:
        one = card.change
        has_entries = any(seen and seen.entries for seen in (one.before, one.after))
        if one.kind in "ADT" and has_entries and one.path not in filled:
            card.omit("Its entries are not shown.")
    listed = [wanted[at : at + PAGE] for at in range(0, len(wanted), PAGE)]
    return Page(every, len(rows), listed, pages, cards)


def _parents(rows: Sequence[Difference]) -> set[str]:
    return {path.rpartition("/")[0] for one in rows for path in (one.path, one.old_path) if path}
