"""Who may read a snapshot, and how far."""

import pytest
from tests.unit.state.shard import ROOT, Shard, at

from nokv.errors import NotFound, PermissionDenied, VersionNotPinned
from nokv.types.commands import RemoveTree, Rename, SetAttr
from nokv.types.copies import Copy, CopyMode
from nokv.types.diffs import Diff
from nokv.types.reads import DirPage, GetAttr, ReadDir
from nokv.types.values import At, Caller
from nokv.types.views import (
    Clone,
    GetSnapshot,
    ListSnapshots,
    ListViews,
    Rollback,
    SnapshotCreate,
    SnapshotMade,
    SnapshotsReply,
    ViewsReply,
)

USER = Caller(1000, 1000)
MAKER = Caller(1001, 1001)
DAY_NS = 86_400 * 10**9


def snapshot(shard: Shard, path: str, name: str, caller: Caller = ROOT) -> SnapshotMade:
    op = SnapshotCreate(at(path), name, b"/" + path.encode(), DAY_NS)
    made = shard.do(op, caller)
    assert isinstance(made, SnapshotMade)
    return made


def names(shard: Shard, made: SnapshotMade, caller: Caller) -> list[bytes]:
    page = shard.read(ReadDir(At(made.view, made.inode), at_version=made.version), caller)
    assert isinstance(page, DirPage)
    return [entry.name for entry in page.entries]


def planted() -> Shard:
    shard = Shard()
    for path in ("a", "a/b", "other"):
        shard.mkdir(path)
    shard.create("a/b/f")
    shard.mkdir("mine", caller=ROOT)
    shard.do(SetAttr(at("mine"), uid=1000, gid=1000))
    return shard


def test_closing_a_directory_above_also_closes_its_snapshots() -> None:
    shard = planted()
    made = snapshot(shard, "a/b", "s", MAKER)
    second = snapshot(shard, "a/b", "t", MAKER)
    assert names(shard, made, USER) == [b"f"]
    shard.do(SetAttr(at("a"), mode=0o700))
    source = At(made.view, made.inode)
    for read in (
        ReadDir(source, at_version=made.version),
        GetAttr(source, made.version),
        GetSnapshot("s"),
        Diff(source, source, made.version, second.version),
    ):
        with pytest.raises(PermissionDenied):
            shard.read(read, USER)
        shard.read(read, MAKER)
    copy = Copy(At(made.view, made.inode, (b"f",)), at("mine"), b"f", CopyMode.CREATE, 0o644)
    pinned = Copy(copy.source, copy.parent, copy.name, copy.copy_mode, copy.mode, made.version)
    assert shard.fails(pinned, USER) is PermissionDenied
    assert shard.fails(Clone(at(), at("mine"), b"c", "s"), USER) is PermissionDenied
    found = shard.read(ListSnapshots(), USER)
    assert isinstance(found, SnapshotsReply)
    assert not found.rows


def test_a_snapshot_is_open_wherever_its_directory_is_now() -> None:
    shard = planted()
    made = snapshot(shard, "a/b", "s")
    shard.do(Rename(at("a"), b"b", at("other"), b"c"))
    shard.do(SetAttr(at("a"), mode=0o700))
    assert names(shard, made, USER) == [b"f"], "it was moved out of the closed directory"
    shard.do(Rename(at("other"), b"c", at("a"), b"b"))
    with pytest.raises(PermissionDenied):
        names(shard, made, USER)


def test_a_snapshot_stays_open_after_a_rollback_to_it() -> None:
    shard = planted()
    made = snapshot(shard, "a/b", "s")
    shard.do(Rollback(at("a"), b"b", "s", b"/a/b", DAY_NS))
    assert names(shard, made, USER) == [b"f"]
    shard.do(SetAttr(at("a/b"), mode=0o700))
    with pytest.raises(PermissionDenied):
        names(shard, made, USER)


def test_without_its_directory_only_root_and_its_maker_read_a_snapshot() -> None:
    shard = planted()
    made = snapshot(shard, "a/b", "s", MAKER)
    shard.do(RemoveTree(at("a"), b"b"))
    shard.mkdir("a/b")
    assert names(shard, made, ROOT) == names(shard, made, MAKER) == [b"f"]
    with pytest.raises(PermissionDenied):
        names(shard, made, USER)


def test_links_lead_to_the_snapshot_itself_and_not_out_of_it() -> None:
    shard = planted()
    shard.symlink("a/b/inside", b"/a/b/f")
    shard.symlink("a/b/out", b"/other")
    shard.symlink("a/b/up", b"../../other")
    made = snapshot(shard, "a/b", "s")

    def look(name: bytes, caller: Caller = USER) -> None:
        shard.read(GetAttr(At(made.view, made.inode, (name,)), made.version), caller)

    look(b"inside")
    for name in (b"out", b"up"):
        with pytest.raises(VersionNotPinned):
            look(name)
        look(name, ROOT)
    with pytest.raises(NotFound):
        look(b"none")


@pytest.mark.parametrize("caller", [ROOT, USER])
def test_an_absolute_link_in_the_snapshot_of_a_view(caller: Caller) -> None:
    shard = planted()
    shard.do(Clone(at("a/b"), at(), b"view"))
    shard.symlink("view/latest", b"/view/f")
    made = snapshot(shard, "view", "s")
    link, file = (At(made.view, made.inode, (name,)) for name in (b"latest", b"f"))
    found = shard.read(GetAttr(link, made.version), caller)
    assert found == shard.read(GetAttr(file, made.version), caller)


def test_views_below_a_closed_directory_have_no_names() -> None:
    shard = planted()
    shard.do(Clone(at("a/b"), at("a"), b"secret"))
    shard.do(SetAttr(at("a"), mode=0o700))

    def told(caller: Caller) -> list[tuple[bytes, bytes, bytes]]:
        reply = shard.read(ListViews(), caller)
        assert isinstance(reply, ViewsReply)
        return [(one.name, one.path, one.origin_path) for one in reply.rows if one.view]

    assert told(ROOT) == [(b"secret", b"/a/secret", b"/a/b")]
    assert told(USER) == [(b"", b"", b"")]
