"""Comparisons of foreign objects: the files that use them, and the object that a file records."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from itertools import permutations
from typing import TYPE_CHECKING

from msgspec.structs import replace
from xxhash import xxh3_128_digest

from nokv.errors import NotFound
from nokv.state.context import load_inode
from nokv.state.store.pinned import PinnedSource
from nokv.types.damage import ListDamaged
from nokv.types.formats import DAMAGE_FORMAT, FIND_IMPORTED_FORMAT, FOREIGN_FORMAT
from nokv.types.reads import BodyMap, GetVolume, Lookup
from nokv.types.sources import (
    FindForeign,
    FindImported,
    ForeignObject,
    ForeignReply,
    ForeignRow,
    ListSources,
    encode_foreign,
)
from nokv.types.values import ROOT_VIEW, At, Caller
from nokv.types.views import ListViews
from nokv_model.core.tree import Inode

if TYPE_CHECKING:
    from tests.machine.world import World

ROOT = Caller()
PAGES_MAX = 1_000

Use = tuple[int, int, ForeignObject]
"""(view, inode, object)."""


def mark_of(inode: Inode) -> bytes:
    """Return how the state machine records the object that a file is."""
    return b"" if inode.imported is None else xxh3_128_digest(encode_foreign(inode.imported))


def compare_file(world: World, at: At, inode: Inode, version: int) -> None:
    """Compare the object that a file records, and its maps if they have foreign extents."""
    present = world.machine._txn.present
    record = load_inode(PinnedSource(present, version) if version else present, *inode.key)
    assert record is not None
    assert record.imported == mark_of(inode), f"another imported object of {at}: {inode.imported}"
    if any(run.foreign for run in inode.content):
        world.read(ROOT, BodyMap(at, 0, inode.size, version, foreign=True))
        parent, name = replace(at, path=at.path[:-1]), at.path[-1]
        for foreign in (False, True):
            world.read(ROOT, Lookup(parent, name, version, 1 << 30, foreign=foreign))


def compare(world: World) -> None:
    """Search all views and snapshots, as a client does before it removes a source."""
    state = world.model.state
    if state.format < FOREIGN_FORMAT:
        return
    world.read(ROOT, ListSources())
    if world.model.state.format >= DAMAGE_FORMAT:
        world.read(ROOT, ListDamaged())
    world.read(ROOT, GetVolume())
    listed = {ROOT_VIEW, *(row.view for row in world.ask(ListViews(0, 1_000)).rows)}
    having = {view for view, _ in state.forest.inodes}
    assert having <= listed, f"views with files that are not listed: {having - listed}"
    limit = (1, 3, 100)[world.index % 3]
    for view in sorted(listed):
        world.read(ROOT, FindForeign(view, limit=limit))
    for name in state.snapshots:
        world.read(ROOT, FindForeign(0, name, limit=limit))
    names = [*state.snapshots][-3:] if state.format >= FIND_IMPORTED_FORMAT else []
    for name, other in permutations(names, 2):
        with suppress(NotFound):  # its lease has expired
            for row in world.ask(FindImported(name, other)).rows:
                uses = world.ask(FindForeign(0, name, row.view.to_bytes(8))).rows
                assert row.is_foreign == any(one.inode == row.inode for one in uses), row


def compare_found(
    world: World, caller: Caller, request: FindForeign, rows: tuple[ForeignRow, ...]
) -> None:
    """Compare all pages with the model's rows, of which a file has one for each name."""
    want: dict[Use, list[ForeignRow]] = defaultdict(list)
    for row in rows:
        want[row.view, row.inode, row.object].append(row)
    have = {(row.view, row.inode, row.object): row for row in _pages(world, caller, request)}
    context = f"for {caller} {request}"
    missed = [want[use] for use in want.keys() - have.keys()]
    assert not missed, f"files that are not found {context}: {missed}"
    for use, row in have.items():
        assert use in want, f"a file too many is found {context}: {row}"
        is_right = any(_is_place(row, one) for one in want[use])
        assert is_right, f"another place of a file {context}: {row}, not {want[use]}"


def _is_place(have: ForeignRow, want: ForeignRow) -> bool:
    """Whether a row has the path of a name, or of its directory."""
    paths = want.path, want.path[: want.path.rfind(b"/") + 1]
    return have.in_trash == want.in_trash and have.path in paths


def _pages(world: World, caller: Caller, request: FindForeign) -> list[ForeignRow]:
    rows: list[ForeignRow] = []
    for _ in range(PAGES_MAX):
        page = world.machine.read(caller, request)[1]
        assert isinstance(page, ForeignReply)
        rows += page.rows
        if not page.after:
            return rows
        request = replace(request, after=page.after)
    message = "pages without end"
    raise AssertionError(message)
