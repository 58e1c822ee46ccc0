"""Replacing a directory's contents, from state format 2 on: it stays the same directory."""

from __future__ import annotations

import pytest
from tests.unit.state.files import inline
from tests.unit.state.shard import ALICE, BOB, ROOT, at
from tests.unit.state.viewing import Views

from nokv.errors import (
    InvalidArgument,
    IsADirectory,
    NotADirectory,
    NotPermitted,
    QuotaExceeded,
    Stale,
)
from nokv.types.commands import (
    Atomic,
    Mkdir,
    Op,
    RemoveTree,
    SetAttr,
    SetXattr,
    StageBegin,
    StageMode,
    StageSwap,
)
from nokv.types.copies import GetQuota, QuotaReply, SetQuota
from nokv.types.events import EventKind
from nokv.types.formats import STATE_FORMAT
from nokv.types.reads import Access, BytesReply, DirPage, EventsReply, GetXattr, ReadDir, ReadEvents
from nokv.types.results import AtomicDone, Made, Published
from nokv.types.trash import KeepTrash, Replaced, RestoreTrash
from nokv.types.values import At, Caller, FileType
from nokv.types.views import Rollback


class Replacing(Views):
    """A shard at the newest state format, that replaces directories."""

    def __init__(self, number: int = STATE_FORMAT) -> None:
        super().__init__(state_format=number)

    def stage(self, names: list[str], caller: Caller = ROOT, **rest: object) -> int:
        """Stage a tree of small files; return its root."""
        made = self.do(StageBegin(0, 0o040700, **rest), caller)  # type: ignore[arg-type]
        assert isinstance(made, Made)
        root = made.attr.inode
        for name in names:
            *above, last = name.encode().split(b"/")
            for depth in range(len(above)):
                parent = At(0, root, tuple(above[:depth]))
                self.entry(self.command(Mkdir(parent, above[depth], 0o755), caller))
            parent = At(0, root, tuple(above))
            self.publish_at(parent, last, inline(last), caller=caller)
        return root

    def replace(
        self, path: str, names: list[str], caller: Caller = ROOT, *, trash: bool = True
    ) -> Published:
        """Replace what a path shows by a tree of small files."""
        above, _, last = path.rpartition("/")
        root = self.stage(names, caller)
        swap = StageSwap(0, root, at(above), last.encode(), StageMode.REPLACE, trash)
        made = self.do(swap, caller)
        assert isinstance(made, Published)
        self.check()
        return made

    def undo(self, replaced: Replaced | None, caller: Caller = ROOT, **rest: object) -> Published:
        """Exchange what a name shows with what it showed before."""
        assert replaced is not None
        made = self.do(RestoreTrash(replaced.view, replaced.trash, exchange=True, **rest), caller)  # type: ignore[arg-type]
        assert isinstance(made, Published)
        self.check()
        return made

    def tree(self, path: str = "") -> list[str]:
        """Return all names below a path."""
        page = self.read(ReadDir(at(path), plus=True))
        assert isinstance(page, DirPage)
        found = []
        for entry in page.entries:
            name = entry.name.decode()
            found.append(name)
            if entry.attr is not None and entry.attr.mode >> 12 == FileType.DIRECTORY:
                found += [f"{name}/{below}" for below in self.tree(f"{path}/{name}".strip("/"))]
        return found

    def quota(self, path: str) -> QuotaReply:
        reply = self.read(GetQuota(at(path)))
        assert isinstance(reply, QuotaReply)
        return reply


@pytest.fixture
def shard() -> Replacing:
    """A directory of Alice's with a quota, an attribute and two files."""
    found = Replacing()
    found.mkdir("m", 0o777)
    found.mkdir("m/run", 0o750, ALICE)
    found.publish("m/run/a", inline(b"old a"))
    found.publish("m/run/b", inline(b"old b"))
    found.do(SetXattr(at("m/run"), b"user.of", b"team"))
    found.do(SetQuota(at("m/run"), 4, 1000))
    return found


def facts(shard: Replacing, path: str = "m/run") -> tuple[object, ...]:
    """Return what belongs to a directory itself, whatever lies in it."""
    attr, quota = shard.stat(path), shard.quota(path)
    value = shard.read(GetXattr(at(path), b"user.of"))
    assert isinstance(value, BytesReply)
    return (
        attr.mode,
        attr.uid,
        attr.gid,
        attr.flags,
        value.data,
        quota.entries_max,
        quota.size_bytes_max,
    )


def test_the_directory_stays_and_its_old_contents_come_back(shard: Replacing) -> None:
    before = facts(shard)
    made = shard.replace("m/run", ["a", "c"])
    assert made.replaced is not None
    assert (made.replaced.entries, made.replaced.size_bytes) == (2, 10)
    assert made.replaced.keep_ns > 0
    assert (shard.tree("m/run"), facts(shard)) == (["a", "c"], before)
    again = shard.undo(made.replaced)
    assert (shard.tree("m/run"), facts(shard)) == (["a", "b"], before)
    assert shard.show("m/run/a") == b"old a"
    shard.undo(again.replaced)
    assert (shard.tree("m/run"), facts(shard)) == (["a", "c"], before)


def test_what_changed_since_the_replacement_stays_when_it_is_undone(shard: Replacing) -> None:
    made = shard.replace("m/run", ["c"])
    shard.do(SetAttr(at("m/run"), mode=0o711))
    shard.do(SetQuota(at("m/run"), 9, 0))
    before = facts(shard)
    shard.undo(made.replaced)
    assert (shard.tree("m/run"), facts(shard)) == (["a", "b"], before)


@pytest.mark.parametrize("trash", [True, False])
def test_older_snapshots_are_of_it_and_the_freed_contents_are_reaped(
    shard: Replacing, trash: bool
) -> None:
    shard.snapshot("m/run", "v1")
    made = shard.replace("m/run", ["c"], trash=trash)
    assert made.replaced is not None
    assert bool(made.replaced.trash) == trash
    shard.reap()
    shard.check()
    shard.snapshot("m/run", "v2")
    shard.roll_back("m/run", "v1")
    assert shard.tree("m/run") == ["a", "b"]
    shard.replace("m/run", ["d"], trash=trash)
    shard.roll_back("m/run", "v2")
    assert (shard.tree("m/run"), shard.quota("m/run").entries_max) == (["c"], 4)
    shard.reap()
    shard.check()


def test_the_quota_refuses_growth_alone_and_counts_what_is_freed(shard: Replacing) -> None:
    root = shard.stage([f"f{n}" for n in range(5)])
    swap = StageSwap(0, root, at("m"), b"run", StageMode.REPLACE)
    assert shard.fails(swap) == QuotaExceeded
    shard.do(SetQuota(at("m/run"), 1, 0))
    shard.replace("m/run", ["a", "c"])  # no more than there was
    shard.do(SetQuota(at("m"), 1, 0))
    shard.replace("m/run", ["a"])


def test_a_file_goes_to_the_trash_too_and_types_are_not_mixed(shard: Replacing) -> None:
    shard.publish("m/f", inline(b"old"))
    root = shard.stage(["x"])
    assert shard.fails(StageSwap(0, root, at("m"), b"f", StageMode.REPLACE)) == NotADirectory
    made = shard.do(StageBegin(0, 0o100644))
    assert isinstance(made, Made)
    file = made.attr.inode
    assert shard.fails(StageSwap(0, file, at("m"), b"run", StageMode.REPLACE)) == IsADirectory
    made = shard.do(StageSwap(0, file, at("m"), b"f", StageMode.REPLACE, trash=True))
    assert isinstance(made, Published)
    assert shard.show("m/f") == b""
    shard.undo(made.replaced)
    assert shard.show("m/f") == b"old"


def test_an_exchange_puts_away_whatever_is_there(shard: Replacing) -> None:
    made = shard.replace("m/run", ["c"])
    shard.do(StageSwap(0, shard.stage(["d"]), at("m"), b"run", StageMode.REPLACE))
    first = shard.undo(made.replaced)
    assert shard.tree("m/run") == ["a", "b"]
    shard.do(RemoveTree(at("m"), b"run"))
    shard.publish("m/run", inline(b"a file"))
    second = shard.undo(first.replaced)
    assert shard.tree("m/run") == ["d"]
    shard.undo(second.replaced)
    assert shard.show("m/run") == b"a file"


def test_only_its_owner_and_root_may(shard: Replacing) -> None:
    root = shard.stage(["x"], BOB)
    assert (
        shard.fails(StageSwap(0, root, at("m"), b"run", StageMode.REPLACE, True), BOB)
        == NotPermitted
    )
    made = shard.replace("m/run", ["x"], ALICE)
    assert made.replaced is not None
    op = RestoreTrash(0, made.replaced.trash, exchange=True)
    assert shard.fails(op, BOB) == NotPermitted
    shard.undo(made.replaced, ALICE)


def test_a_trash_that_keeps_nothing_frees_at_once(shard: Replacing) -> None:
    shard.do(KeepTrash(0))
    made = shard.replace("m/run", ["x"])
    assert made.replaced is not None
    assert (made.replaced.trash, made.replaced.keep_ns) == (0, 0)


def test_the_replaced_inode_is_stale_and_the_event_names_it(shard: Replacing) -> None:
    old = shard.stat("m/run").inode
    made = shard.replace("m/run", ["x"])
    with pytest.raises(Stale):
        shard.read(Access(At(0, old), 0))
    page = shard.read(ReadEvents(0))
    assert isinstance(page, EventsReply)
    event = page.events[-1]
    assert (event.kind, event.inode) == (EventKind.MOVE_IN, made.inode)


def test_a_workspace_and_what_was_rolled_back_are_replaced_alike(shard: Replacing) -> None:
    shard.workspace("m/w")
    shard.publish("m/w/one", inline(b"1"))
    shard.snapshot("m/w", "w1")
    made = shard.replace("m/w", ["two"])
    shard.roll_back("m/w", "w1")
    assert shard.tree("m/w") == ["one"]
    shard.undo(made.replaced)
    assert shard.tree("m/w") == ["one"]
    shard.roll_back("m/w", "w1")
    shard.replace("m/w", ["three"])
    shard.roll_back("m/w", "w1")
    shard.reap()
    shard.check()


def test_a_copy_is_another_directory(shard: Replacing) -> None:
    shard.replace("m/run", ["x"])
    shard.snapshot("m/run", "v1")
    shard.clone("m", "copy")
    op = Rollback(at("copy"), b"run", "v1", b"/copy/run", 10**12)
    assert shard.fails(op) == InvalidArgument


def test_format_1_replaces_the_directory_itself() -> None:
    shard = Replacing(1)
    shard.mkdir("d", 0o711)
    shard.publish("d/f", inline(b"old"))
    made = shard.replace("d", ["x"], trash=False)
    assert (made.replaced, shard.stat("d").mode & 0o777) == (None, 0o700)


def test_an_atomic_replaces_too(shard: Replacing) -> None:
    root = shard.stage(["x"])
    swap: Op = Atomic(
        (SetAttr(At(0, root), mode=0o700), StageSwap(0, root, at("m"), b"run", 1, True))
    )
    done = shard.do(swap)
    assert isinstance(done, AtomicDone)
    made = done.values[-1]
    assert isinstance(made, Published)
    shard.undo(made.replaced)
    assert shard.tree("m/run") == ["a", "b"]


@pytest.mark.parametrize("there", [True, False])
def test_a_staged_tree_inherits_from_its_place(shard: Replacing, there: bool) -> None:
    shard.mkdir("g")
    shard.do(SetAttr(at("g"), mode=0o2775, gid=77))
    if there:
        shard.mkdir("g/run")
    root = shard.stage(["d/f"], parent=at("g"), name=b"run")
    shard.do(StageSwap(0, root, at("g"), b"run", StageMode.REPLACE))
    found = [shard.stat(path) for path in ("g/run", "g/run/d", "g/run/d/f")]
    assert [attr.gid for attr in found] == [77] * 3
    assert [attr.mode & 0o2000 for attr in found] == [0o2000, 0o2000, 0]


def test_what_the_own_quota_refuses_is_refused_while_it_is_staged(shard: Replacing) -> None:
    root = shard.stage([], parent=at("m"), name=b"run")
    for n in range(4):
        shard.publish_at(At(0, root), b"%d" % n, inline(b"x"))
    assert shard.fails(shard.publishing(At(0, root), b"4", inline(b"x"))) == QuotaExceeded
