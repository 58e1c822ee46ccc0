"""Rewrites of packs by plans of any age, and a check of the survey that real plans come from."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING

from nokv.state.bodies.extents import name_of
from nokv.types.formats import CLOSED_FILES_FORMAT, MOVE_INLINE_FORMAT, REPACK_FORMAT
from nokv.types.inline import ListInline, MoveClosed, MoveInline
from nokv.types.limits import CHUNK_BYTES, SUM_BYTES
from nokv.types.space import DEAD, REPACK_MAX, ListHolds, ListPins, Repack, joined, length_of
from nokv_model.core.body import effective
from nokv_model.model import Model

if TYPE_CHECKING:
    from tests.machine.drawing import Drawing
    from tests.machine.world import World


def possible_chunks(model: Model, inodes: Iterable[int], bodies=None):
    """Return the first chunks of all bodies that there ever were, under each inode number."""
    bodies = bodies or model.state.bodies
    keys = ((view, ino, body, n) for ino in inodes for view, body in bodies for n in (0, 1))
    return tuple(sorted(keys))[:REPACK_MAX]


def draw(d: Drawing, session: int) -> Repack | None:
    """Return a rewrite of an object that a body has or had; None without one."""
    model = d._model
    runs = [
        (key, run)
        for key, history in model.state.bodies.items()
        for shown in history[-2:]
        for run in shown.content
        if run.object and not any(run.object[2:])
    ]
    if not runs or model.state.format < REPACK_FORMAT:
        return None
    old = d.one(runs)[1].object
    runs = [(key, run) for key, run in runs if run.object == old and not d.chance(5)]
    ranges = joined((run.object_offset, run.object_offset + run.length) for _, run in runs)
    ranges = d.often((ranges,), (ranges * 2, ((1, 3),), ((-1, 4),), ((0, 2**40),)))
    last = model.state.next_inode
    inodes = {ino for _, ino in model.state.forest.inodes} | {*range(max(0, last - 40), last)}
    chunks = possible_chunks(model, inodes, {key for key, _ in runs})
    chunks = d.often((chunks,), (chunks[::2], chunks[::-1], ((-1, 0, 0, 0),), ((99, 1, 0, 0),)))
    sums = b"r" * 8 * min(16, -(-length_of(ranges) // SUM_BYTES))
    return Repack(old[:2], ranges, d.upload(session), sums, chunks)


def draw_move(d: Drawing, session: int) -> MoveInline | MoveClosed | None:
    """Return a move of some ranges, most of which have inline bytes; None without any."""
    model, found = d._model, defaultdict(list)
    for inode in model.state.forest.inodes.values():
        for run in inode.content[:8]:
            if bool(run.data) != d.chance(5):
                index, start = divmod(run.offset, CHUNK_BYTES)
                found[*inode.key, inode.body, index].append((start, start + min(run.length, 99)))
    if not found or model.state.format < MOVE_INLINE_FORMAT:
        return None
    if model.state.format >= CLOSED_FILES_FORMAT and d.chance(2):
        view = d.one(sorted(found))[0]
        files = tuple(
            (ino, body + d.chance(9), model.version - d.one((0, 0, 2, 9)), d.one((1, 5, 99)))
            for ino, body in sorted({key[1:3] for key in found})
        )
        files = d.often((files,), (files * 2, (), ((1, 1, 1, 0),), ((1, 1, 1, 1),)))
        return MoveClosed(d.often((view,), (-1, 99)), files, d.upload(session), b"m" * 8)
    ranges = tuple((key, *one) for key in sorted(found) for one in joined(found[key]))
    ranges = d.often(
        (ranges,), (ranges * 2, (), (((-1, 0, 0, 0), 0, 1),), (((99, 1, 1, 0), 0, 1),))
    )
    return MoveInline(model.version - d.one((0, 0, 2, 9)), ranges, d.upload(session), b"m" * 8)


def compare_inline(world: World) -> None:
    """Check that files have the inline bytes that a survey lists."""
    state = world.model.state
    if state.format >= MOVE_INLINE_FORMAT:
        for (view, ino, _, index), start, data in world.ask(ListInline(0, 2**63 - 1)).rows:
            at, runs = (
                index * CHUNK_BYTES + start,
                effective(state.forest.inodes[view, ino].content),
            )
            assert any(
                one.data.startswith(data, at - one.offset) for one in runs if one.offset <= at
            )


def compare_holds(world: World) -> None:
    """Check that all bytes which a survey lists as live belong to files, and that none is dead."""
    state, page = world.model.state, None
    wanted, live, used = defaultdict(list), defaultdict(list), defaultdict(list)
    for inode in state.forest.inodes.values():
        for run in inode.content:
            wanted[run.object].append((run.object_offset, run.object_offset + run.length))
    while page is None or page.more:
        page = world.ask(ListHolds(page.after if page else b"", limit=3))
        for row in page.rows:
            live[name_of(row.object)] += row.ranges * (row.use.is_live or row.use.in_trash)
            used[name_of(row.object)] += row.ranges * (row.use != DEAD)
    for name, ranges in live.items():
        assert joined(ranges + wanted[name]) == joined(wanted[name]), f"dead bytes of {name} live"
        assert used[name] or not wanted[name], f"{name} is listed as dead"
        if len(state.views) == 1:
            assert joined(ranges) == joined(wanted[name]), f"live bytes of {name} are missing"
    world.ask(ListPins())
