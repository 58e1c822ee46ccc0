"""The end of what is in the trash where many views would end with it."""

from __future__ import annotations

import random

import pytest
from tests.unit.state.files import stored
from tests.unit.state.shard import at
from tests.unit.state.viewing import Views, tree

from nokv.errors import Stale
from nokv.state.ops.names import move_to_trash
from nokv.state.views import flatten, lifecycle
from nokv.types.commands import Atomic, CreateBackup, Link, Mkdir, PinView, Reap, RemoveTree, Unlink
from nokv.types.formats import STATE_FORMAT
from nokv.types.results import Reaped
from nokv.types.trash import EmptyTrash, ExpireTrash, KeepTrash, ListTrash, Trash, TrashPage
from nokv.types.values import At
from nokv.types.views import CloneFirst, Flatten, ViewMade


def trash(shard: Views, path: str) -> None:
    parent, _, name = path.rpartition("/")
    shard.do(Trash(at(parent), name.encode()))


def over(shard: Views) -> Views:
    """Let the retention of all that is in the trash be over."""
    shard.do(KeepTrash(0))
    shard.do(Mkdir(at(), b"later", 0o755))
    return shard


def with_full_trash(state_format: int) -> tuple[Views, list[ViewMade]]:
    """Return a shard with the view /w, in whose trash are three others, one with a view in it."""
    shard = tree(state_format)
    made = [shard.workspace("w")]
    for name in ("one", "two", "three"):
        made.append(shard.workspace(f"w/{name}"))
        if name == "two":
            made.append(shard.workspace("w/two/in"))
            shard.clone("a", "w/two/clone")
            shard.do(Trash(at("w/two"), b"clone"))
        trash(shard, f"w/{name}")
    return shard, made


def test_under_format_1_the_trash_ends_with_its_view_step_by_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lifecycle, "NESTED_VIEWS_MAX", 3)
    shard, made = with_full_trash(1)
    for one in made[1:]:
        assert shard.attr(At(one.view, one.inode)).view == one.view, "a handle of it is good"
    before = shard.machine.counters.drops
    shard.do(RemoveTree(at(), b"w"))
    assert shard.machine.counters.drops == before + 1, "one command ends one view"
    for one in made:
        assert shard.fails(Mkdir(At(one.view, one.inode), b"d", 0o755)) is Stale
        assert shard.fails(PinView(one.view)) is Stale
        with pytest.raises(Stale):
            shard.attr(At(one.view, one.inode))
    assert {row.dead for row in shard.views().values()} == {shard.views()[made[0].view].dead}
    page = shard.read(ListTrash())
    assert isinstance(page, TrashPage)
    assert not page.rows
    shard.check()
    while shard.machine.pending_work():
        shard.internal(Reap(1))
        shard.check()
    assert not shard.machine.has_trash()
    shard.settle()
    assert not shard.views()


@pytest.mark.parametrize("state_format", [1, STATE_FORMAT])
def test_a_backup_holds_them_if_the_trash_remains(state_format: int) -> None:
    shard, made = with_full_trash(state_format)
    shard.do(RemoveTree(at(), b"w"))
    shard.do(CreateBackup("b", 1, 10**15, "bucket", "c" * 32))
    assert {bool(shard.machine._txn.pins(one.view)) for one in made} == {state_format > 1}
    shard.settle()


def test_only_the_trash_of_a_removed_view_remains() -> None:
    shard = tree()
    before = shard.machine.counters.size_bytes
    made = shard.workspace("w")
    shard.publish("w/kept", stored(100))
    shard.publish("w/other", stored(1000))
    trash(shard, "w/kept")
    shard.do(RemoveTree(at(), b"w"))
    assert shard.fails(Mkdir(At(made.view, made.inode), b"d", 0o755)) is Stale
    shard.settle()
    assert shard.machine.counters.size_bytes == before + 100
    assert over(shard).internal(ExpireTrash(10)) == Reaped(1, more=False)
    shard.settle()
    assert shard.machine.counters.size_bytes == before
    assert not shard.views()


def test_a_moved_directory_holds_nothing_else_of_its_old_view() -> None:
    shard = tree()
    shard.workspace("w")
    shard.do(Atomic((CloneFirst(at("a/d"), at("w"), b"d"), RemoveTree(at("a"), b"d"))))
    shard.do(Unlink(at("a"), b"x"))
    while view := shard.machine.flatten_due(flatten.Search()):
        shard.internal(Flatten(view, 100))
    shard.settle()
    assert not shard.machine.counters.drops
    assert shard.attr(at("w/d/y")).nlink == 1


def test_entries_go_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(move_to_trash, "VIEWS_A_STEP", 2)
    shard = tree()
    for name in ("u", "v", "w"):
        shard.workspace(name)
        shard.workspace(f"{name}/inner")
        trash(shard, name)
    page = shard.read(ListTrash())
    assert isinstance(page, TrashPage)
    op = EmptyTrash(tuple((row.view, row.trash) for row in page.rows))
    steps = [shard.do(op) for _ in range(4)]
    assert steps == [
        Reaped(1, more=True),
        Reaped(1, more=True),
        Reaped(1, more=False),
        Reaped(0, more=False),
    ]
    shard.settle()
    assert not shard.views()


def test_a_step_ends_so_many_views(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(move_to_trash, "VIEWS_A_STEP", 3)
    shard = tree()
    for name in ("u", "v", "w"):
        shard.workspace(name)
        shard.workspace(f"{name}/inner")
        trash(shard, name)
    over(shard)
    assert shard.internal(ExpireTrash(10)) == Reaped(2, more=True)
    assert shard.internal(ExpireTrash(10)) == Reaped(1, more=False)
    shard.settle()
    assert not shard.views()


@pytest.mark.parametrize("limit", [1, 100])
@pytest.mark.parametrize("is_emptied", [False, True])
def test_a_copy_from_the_trash_survives_the_flattening_of_its_origin(limit, is_emptied) -> None:
    shard = tree()
    shard.mkdir("a/d/e")
    shard.publish("a/d/e/z", stored(1000))
    shard.do(Link(at("a/d/e/z"), at("a/d"), b"twin"))
    shard.do(Link(at("a/d/e/z"), at("a"), b"outside"))
    origin = shard.clone("a", "c").view
    entry = shard.do(Trash(at("c"), b"d"))
    copy = shard.do(CloneFirst(At(origin, 0, (b"%016x" % entry.trash,)), at(), b"back")).view
    if is_emptied:  # as a restore to another view does
        shard.do(EmptyTrash(((origin, entry.trash),)))
    shard.do(RemoveTree(at(), b"a"))
    shard.do(Unlink(at("c"), b"outside"))
    for view in (origin, copy):
        for _ in range(3):
            shard.settle()
            while shard.internal(Flatten(view, limit)).more:
                shard.check()
        assert shard.views()[view].origin == -1
        assert shard.attr(at("back/y")).size == 0
        assert (shard.attr(at("back/e/z")).size, shard.attr(at("back/twin")).nlink) == (1000, 2)


@pytest.mark.long(keep=1)
@pytest.mark.parametrize("seed", range(4))
def test_trees_keep_their_files_between_trashes_and_flattenings(seed: int) -> None:
    """Move trees through the trashes of clones, while background work runs at any time."""
    shard, rng = tree(), random.Random(seed)
    shard.mkdir("a/d/e")
    shard.publish("a/d/e/z", stored(1000))
    shard.do(Link(at("a/d/e/z"), at("a/d"), b"twin"))
    live = {"a": {"", "/x", "/d", "/d/y", "/d/e", "/d/e/z", "/d/twin"}}
    trashed = []
    for step in range(40):
        top, new = rng.choice(sorted(live)), f"n{step}"
        inner = rng.choice(sorted(one for one in live[top] if one[-2:] in {"", "/d", "/e"}))
        below = {one[len(inner) :] for one in live[top] if f"{one}/".startswith(f"{inner}/")}
        kind = rng.choice(["clone", "clone", "trash", "trash", "restore", "remove", "work", "work"])
        if kind == "clone":
            shard.clone(top + inner, new)
            live[new] = below
        elif kind in {"trash", "remove"} and (inner or len(live) > 1):
            parent, _, name = (top + inner).rpartition("/")
            done = shard.do((Trash if kind == "trash" else RemoveTree)(at(parent), name.encode()))
            trashed += [(done, below)] if kind == "trash" else []
            live[top] -= {inner + one for one in below}
            live = {name: paths for name, paths in live.items() if paths}
        elif kind == "restore" and trashed:
            entry, live[new] = trashed.pop(rng.randrange(len(trashed)))
            shard.do(CloneFirst(At(entry.view, 0, (b"%016x" % entry.trash,)), at(), new.encode()))
            shard.do(EmptyTrash(((entry.view, entry.trash),)))
        elif kind == "work" and shard.views():
            view = rng.choice(sorted(shard.views()))
            for _ in range(rng.randrange(1, 4)):
                shard.internal(Flatten(view, rng.choice([1, 3, 100])))
                if rng.random() < 0.7:
                    shard.settle()
        shard.check()
        for name, paths in live.items():
            sizes = {one: shard.attr(at(name + one)).size for one in paths}
            assert all(size == 1000 for one, size in sizes.items() if one.endswith(("z", "twin")))
