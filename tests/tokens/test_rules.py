"""Rules of tokens that the random programs cannot judge: limits, and which error a token gets."""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.tokens.building import READS, REFUSED
from tests.tokens.program import Program
from tests.tokens.twins import ROOT, Refused
from tests.tokens.world import DAY_NS, OTHER_UID, SESSION_NS, UID, USER, inline, joined

from nokv import errors
from nokv.state.ops import session
from nokv.state.ops.merging import merge
from nokv.state.reads import list_views
from nokv.state.views import pins, snapshots
from nokv.state.views.merge_bases import load_cloned
from nokv.types import commands as c
from nokv.types.clients import ClientRecord, ListLocks
from nokv.types.diffs import History, HolderKind
from nokv.types.inline import MoveClosed
from nokv.types.limits import SESSIONS_PER_TOKEN_MAX
from nokv.types.locks import LockKind, SetLock, WaitLocks
from nokv.types.locks import TestLock as AskLock
from nokv.types.logs import ReadLog
from nokv.types.merges import BringStaged, GetSides, ReadNodes
from nokv.types.reads import (
    Access,
    BodyMap,
    GetAttr,
    GetSession,
    GetUsage,
    Lookup,
    ReadDir,
    ReadEvents,
    ScanDir,
)
from nokv.types.runs import BeginWork, EndWork, GetWork
from nokv.types.s3 import Prune, Removal
from nokv.types.sources import Import, ImportedFile
from nokv.types.tokens import NAMED_OBJECT, FindScopes, ForgetNamed, ListNamed
from nokv.types.trash import EmptyTrash, Trash
from nokv.types.values import ACCESS_LIST, At, Caller, Lease, Marks, ScopeKind
from nokv.types.views import (
    HELD,
    Accept,
    Clone,
    CloneFirst,
    GetSnapshot,
    ListSnapshots,
    ListViews,
    Rollback,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotRenew,
    WorkspaceCreate,
)


@contextmanager
def refused(error: type[errors.NokvError]) -> Iterator[None]:
    with pytest.raises(Refused, match=rf"^\(+'{error.__name__}'"):
        yield


def handle(p: Program, below: str) -> At:
    attr = p.twins.ask(GetAttr(p.world.at(below))).attr
    return At(attr.view, attr.inode)


def snapshot(p: Program, below: str, name: str) -> SnapshotCreate:
    path = joined(p.world.path(below))
    return SnapshotCreate(p.world.at(below), name, path, DAY_NS, is_temporary=True)


def test_a_token_is_never_root() -> None:
    p = Program(0)
    with pytest.raises(errors.InvalidArgument):
        p.twins.full.machine.read(replace(p.caller, uid=0), GetAttr(At()))


def test_requests_of_operators_and_nodes_are_forbidden() -> None:
    p = Program(0)
    for kind, build in REFUSED.items():
        with refused(errors.Forbidden):
            (p.read if kind in READS else p.do)(build(p.draw))


def test_the_objects_of_a_publish_are_listed_until_they_are_checked() -> None:
    p = Program(0)
    upload = p.do(c.LeaseUploads(1)).first
    file = c.PublishPacked(
        p.world.at("team/me"), b"packed", c.PublishMode.CREATE, 0o666, 4, upload, 0
    )
    p.do(c.Atomic((c.Pack(upload, 8, bytes(8)), file)))
    listing = ListNamed(p.draw.session, upload, upload)
    p.world.do(ForgetNamed(p.draw.session, upload - 1))
    assert p.twins.ask(listing).uploads == ((upload, NAMED_OBJECT.pack(0, 0, 0, 8)),)
    p.world.do(ForgetNamed(p.draw.session, upload))
    assert not p.twins.ask(listing).uploads


def test_a_token_moves_its_closed_file_whatever_its_mode() -> None:
    p = Program(0)
    upload, me = p.do(c.LeaseUploads(1)).first, p.world.at("team/me")
    attr = p.do(c.Publish(me, b"small", c.PublishMode.CREATE, 0o444, 4, 0, inline(b"mine"))).attr
    p.do(MoveClosed(attr.view, ((attr.inode, attr.body, attr.generation, 4),), upload, bytes(8)))
    assert p.twins.ask(ListNamed(p.draw.session, upload, upload)).uploads


def test_a_node_learns_which_views_a_token_covers() -> None:
    p = Program(0)
    views = (handle(p, below).view for below in ("team/me/inner", "data", "team/next", "team"))
    assert [p.twins.full.machine.covers(p.caller, one) for one in views] == [1, 1, 0, 0]


def test_a_staged_tree_cannot_enter_a_read_scope() -> None:
    p = Program(0)
    stage = p.do(c.StageBegin(handle(p, "data/out").view, 0o40777)).attr
    with refused(errors.PermissionDenied):
        p.do(c.StageSwap(stage.view, stage.inode, p.world.at("data"), b"new", c.StageMode.CREATE))


def test_a_token_cannot_take_over_the_writes_of_a_read_scope() -> None:
    p = Program(0)
    root = handle(p, "data")
    granted = p.world.do(c.DelegateWrites(root, 1))
    with refused(errors.PermissionDenied):
        p.do(c.Replay(root, granted.token, 1, ()))


def test_an_undo_leaves_the_base_of_a_clone_outside() -> None:
    p = Program(0)
    for op in (
        Clone(p.world.at("team/me/d"), p.world.at("team"), b"theirs"),
        snapshot(p, "team/me/d", "ours"),
        snapshot(p, "team/theirs", "theirs"),
        c.Merge("ours", "theirs", (), (), DAY_NS),
    ):
        done = p.world.do(op, USER)
    p.survey.forget()
    p.do(snapshot(p, "team/me/d", "seen"))
    assert not p.do(c.Merge("seen", "", (), (), DAY_NS, undoes=done.merge)).moved_base
    assert p.twins.ask(GetWork(p.world.at("team/theirs"))).is_merged


def test_a_token_prunes_only_in_a_write_scope() -> None:
    p = Program(0)
    with refused(errors.PermissionDenied):
        p.do(Prune(p.world.at("data"), Removal.NEVER))


def test_a_token_records_work_only_in_a_write_scope() -> None:
    p = Program(0)
    p.world.do(Clone(p.world.at("team/me/d"), p.world.at("data"), b"c", command=b"secret"), USER)
    there = p.world.at("data/c")
    p.survey.forget()
    for op in (BeginWork(there), EndWork(there, 0)):
        with refused(errors.PermissionDenied):
            p.do(op)
    assert p.twins.full.machine.read(p.caller, GetWork(there))[1].command == b""


def test_a_clone_is_foreign_to_those_who_neither_made_it_nor_got_it() -> None:
    p = Program(0)
    w, grant = p.world, p.caller.grant

    def foreign(name: str, *callers: Caller) -> list[bool]:
        w.do(snapshot(p, name, "source"))
        found = [p.twins.full.machine.read(one, GetSides("seen", "source"))[1] for one in callers]
        w.do(SnapshotDelete("source"))
        return [one.is_foreign for one in found]

    p.do(Clone(w.at("team/me/d"), w.at("team/me"), b"own"))
    assert p.twins.ask(ReadLog(w.at("team/me/own"))).tokens[0][1] == grant.name
    w.do(snapshot(p, "team/me/d", "seen"))
    assert foreign("team/me/own", p.caller, USER, ROOT) == [False, True, True]
    w.do(Clone(w.at("team/me/d"), w.at("team/me"), b"users"), USER)
    assert foreign("team/me/users", p.caller, USER, ROOT) == [False, False, True]
    for above, kind in (("team/me", ScopeKind.WRITE), ("data", ScopeKind.READ)):
        w.do(Clone(w.at("team/me/d"), w.at(above), b"given"))
        assert foreign(f"{above}/given", p.caller, USER) == [False, False]
        scopes = (*grant.scopes, w.scope(kind, w.path(f"{above}/given")))
        holder = replace(p.caller, grant=replace(grant, scopes=scopes))
        found = foreign(f"{above}/given", p.caller, USER, holder)
        assert found == [True, True, kind == ScopeKind.READ]


def test_only_its_own_clone_is_removed_with_the_files_of_other_users() -> None:
    p = Program(0)
    me = p.world.at("team/me")
    p.world.do(Clone(p.world.at("data"), me, b"theirs"))
    p.survey.forget()
    p.do(Clone(p.world.at("data"), me, b"mine"))
    for name in ("theirs", "mine"):
        op = snapshot(p, f"team/me/{name}", name)
        p.do(op)
        p.do(Rollback(me, name.encode(), name, op.path, DAY_NS))
    with refused(errors.NotPermitted):
        p.do(c.RemoveTree(me, b"theirs"))
    p.do(c.RemoveTree(me, b"mine"))


def test_sessions_are_limited() -> None:
    p = Program(0)
    for number in range(SESSIONS_PER_TOKEN_MAX - len(p.sessions)):
        last = p.world.open(p.caller, b"%d" % number)
    with refused(errors.ResultTooLarge):
        p.world.open(p.caller, b"more")
    p.world.do(c.ExpireSession(last), p.caller, last)
    p.world.open(p.caller, b"more")


def test_foreign_sessions_are_unknown() -> None:
    p = Program(0)
    at, (_, other) = p.world.at("team/me/f"), p.world.neighbour
    asks = GetSession(other), WaitLocks(other, ()), BodyMap(at, 0, 9, session=other)
    for ask in (*asks, AskLock(at, other, 0, 1, write=True)):
        with refused(errors.UnknownSession):
            p.read(ask)
    with refused(errors.InvalidArgument):
        p.do(c.OpenSession(b"neighbour".ljust(16), SESSION_NS))


def test_snapshots_are_limited_for_each_token() -> None:
    p = Program(0)
    with patch.object(snapshots, "SNAPSHOTS_PER_TOKEN_MAX", 1):
        p.do(snapshot(p, "team/me", "first"))
        with refused(errors.ResultTooLarge):
            p.do(snapshot(p, "team/me", "second"))
        p.do(SnapshotDelete("first"))
        p.do(snapshot(p, "team/me", "second"))


def test_a_token_learns_when_it_has_half_of_its_own_snapshots() -> None:
    p = Program(0)
    with patch.object(list_views, "SNAPSHOTS_PER_TOKEN_MAX", 2):
        assert not p.read(ListSnapshots(limit=1)).is_half_full
        p.do(snapshot(p, "team/me", "first"))
        assert p.read(ListSnapshots(limit=1)).is_half_full


def test_a_token_sees_only_the_id_and_host_of_a_lock_holder() -> None:
    p = Program(0)
    holder = ClientRecord("a" * 12, "gpu-17", "nokv-mount", "/mnt/ai", "gpu-17")
    opening = c.OpenSession(b"holder".ljust(16), SESSION_NS, client=holder)
    lock = SetLock(p.world.at("data/f"), LockKind.FLOCK, 1, write=True)
    p.world.do(lock, ROOT, p.world.do(opening, ROOT, 0).session)
    (row,) = p.read(ListLocks(p.world.at("data"))).rows
    assert row.client == ClientRecord(holder.id, holder.host)


def test_tokens_leave_room_for_the_snapshots_and_pins_of_others() -> None:
    p = Program(0)
    view = handle(p, "team/copy").view
    for _ in range(30):
        p.world.do(c.PinView(view))
    count = p.twins.full.machine.counters.snapshots
    for module, limit, value, op in (
        (snapshots, "SNAPSHOTS_MAX", count + 1, snapshot(p, "team/copy", "a")),
        (pins, "PINS_MAX", 40, snapshot(p, "team/copy", "b")),
        (session, "PINS_MAX", 40, c.PinView(view)),
    ):
        with patch.object(module, limit, value):
            [full], _ = p.twins.apply([p.twins.command(p.caller, p.sessions[0], op)])
            assert full.code == errors.ResultTooLarge.code
            with p.twins.only_full():
                p.world.do(op, USER)


def test_a_merge_expires_only_the_undos_of_its_token() -> None:
    p = Program(0)

    def merged(caller: Caller, session_id: int | None, name: str) -> int:
        for op in (
            Clone(p.world.at("team/me/d"), p.world.at("team/me"), name.encode()),
            snapshot(p, "team/me/d", f"{name}-target"),
            snapshot(p, f"team/me/{name}", f"{name}-source"),
            c.Merge(f"{name}-target", f"{name}-source", (), (), DAY_NS),
        ):
            done = p.world.do(op, caller, session_id)
        return int(done.merge)

    with patch.object(merge, "UNDOS_PER_USER_MAX", 1):
        users = merged(USER, None, "a")
        first, second = (merged(p.caller, p.sessions[0], name) for name in "bc")
    names = p.survey.snapshots()
    assert [f"merge+{one}" in names for one in (users, first, second)] == [True, False, True]


def test_a_token_cannot_remove_a_scope_that_lies_in_another_one() -> None:
    p = Program(0)
    grant, (neighbour, _) = p.caller.grant, p.world.neighbour
    assert grant is not None
    assert neighbour.grant is not None
    scopes = (*grant.scopes, neighbour.grant.scopes[0])
    caller, me = replace(p.caller, grant=replace(grant, scopes=scopes)), p.world.at("team/me")
    for op in (
        c.RemoveTree(me, b"inner"),
        Trash(me, b"inner"),
        c.Rename(me, b"inner", me, b"other"),
        c.Rename(me, b"d", me, b"inner", c.RenameFlag.EXCHANGE),
    ):
        with refused(errors.PermissionDenied):
            p.world.do(op, caller, p.sessions[0])
    p.do(WorkspaceCreate(me, b"view", 0o777))
    for old, name in ((b"inner", b"d"), (b"d", b"view")):  # the way to a scope can be renamed
        below = At(path=(*me.path, name))
        p.world.do(
            c.Atomic((CloneFirst(At(path=(*me.path, old)), below, old), c.RemoveTree(me, old)))
        )
        for names in ((name, b"other"), (b"other", name)):
            p.world.do(c.Rename(me, names[0], me, names[1]), caller, p.sessions[0])


def test_names_in_ancestors_are_taken_or_missing() -> None:
    p = Program(0)
    team = p.world.at("team")
    for error, op in (
        (errors.AlreadyExists, c.Mkdir(team, b"me", 0o777)),
        (errors.PermissionDenied, c.Mkdir(team, b"next", 0o777)),
        (errors.PermissionDenied, c.Rmdir(team, b"me")),
        (errors.NotFound, c.Rmdir(team, b"next")),
        (errors.NotFound, Rollback(team, b"next", "user-7", b"/", DAY_NS)),
    ):
        with refused(error):
            p.do(op)


def test_a_listing_hides_the_attributes_of_ancestors() -> None:
    p = Program(0)
    [top] = p.read(ScanDir(At())).entries
    assert (top.name, top.attr.mode, top.attr.uid, top.xattr_bytes) == (b"top", 0o40555, 0, 0)


def test_an_open_file_of_the_user_can_be_used_whatever_its_mode() -> None:
    p = Program(0)
    path, opened = p.world.at("team/me/f"), handle(p, "team/me/f")
    p.do(c.SetAttr(path, mode=0))
    p.do(c.Publish(opened, b"", c.PublishMode.APPEND, 0, 1, 0, inline(b"x")))
    p.read(BodyMap(opened, 0, 9))
    with refused(errors.PermissionDenied):
        p.read(BodyMap(path, 0, 9))
    with refused(errors.PermissionDenied):
        p.do(c.SetAttr(path, size=0))
    with refused(errors.PermissionDenied):
        p.do(c.SetXattr(opened, b"user.a", b""))


def test_a_read_scope_allows_temporary_snapshots_and_locks_that_need_no_write() -> None:
    p = Program(0)
    file, op = p.world.at("data/f"), snapshot(p, "data", "mine")
    p.do(SetLock(file, LockKind.FLOCK, 1, write=True))
    p.do(SetLock(file, LockKind.RECORD, 1, write=False))
    for wrong in (replace(op, ttl_ns=HELD), replace(op, is_temporary=False)):
        with refused(errors.PermissionDenied):
            p.do(wrong)
    p.do(op)
    p.do(SnapshotRenew("mine", DAY_NS))
    with refused(errors.PermissionDenied):
        p.do(SnapshotRenew("mine", HELD))
    p.do(SnapshotDelete("mine"))
    for name in ("user-4", "root-7"):
        with refused(errors.NotPermitted):
            p.do(SnapshotDelete(name))
    p.do(SnapshotDelete("user-7"))


def test_only_its_own_private_copies_have_names_of_runs() -> None:
    p = Program(0)
    p.do(snapshot(p, "team/me", f"run-{p.caller.token % 2**48:012x}-a"))
    with refused(errors.NotPermitted):
        p.do(snapshot(p, "team/me", f"run-{UID}-a"))


def test_a_lease_opens_only_a_body_that_the_token_could_read() -> None:
    p = Program(0)
    machine, own = p.twins.full.machine, p.sessions[0]

    def lease_of(below: str) -> Lease:
        attr = p.twins.ask(GetAttr(p.world.at(below))).attr
        return Lease(attr.view, attr.inode, attr.body, machine.version)

    mine, *closed = (lease_of(f"team/me/{one}") for one in ("f", "shut", "closed/s/f"))
    leases = (mine, *closed, replace(mine, body=closed[0].body), lease_of("s/f"))
    allowed = machine.allowed_progress(p.caller, Marks(own, 1, 0, 1, leases))
    assert [one.is_blind for one in allowed.leases] == [False, True, True, True]
    p.world.do(c.SessionMarks((allowed,)), ROOT, 0)
    p.world.do(c.Unlink(p.world.at("team/me"), b"f"))
    assert machine.allowed_progress(p.caller, Marks(own, 2, 0, 1, (mine,))).leases == (mine,)
    ask = BodyMap(At(mine.view, mine.inode), 0, 9, 0, own, mine.body, mine.version)
    assert p.read(ask).chunks
    p.world.do(Trash(p.world.at("team"), b"me"))
    with refused(errors.Stale):
        p.read(ask)


def test_leases_and_backups_are_left_out() -> None:
    p = Program(0)
    attr = p.twins.ask(GetAttr(p.world.at("team/me/f"))).attr
    lease = Lease(attr.view, attr.inode, attr.body, p.twins.full.machine.version)
    p.world.do(c.SessionMarks((Marks(p.twins.session, 1, 0, 1, (lease,)),)), ROOT, 0)
    p.do(snapshot(p, "team/me", "backed-up"))
    p.world.do(c.CreateBackup("backup", 1, DAY_NS, "bucket", "cluster"))
    assert not p.read(GetSnapshot("backed-up")).backup_names
    rows = p.read(History(p.world.at("team/me/f"))).rows
    kinds = {one.kind for row in rows for one in row.holders}
    assert HolderKind.SNAPSHOT in kinds
    assert not kinds & {HolderKind.LEASE, HolderKind.SESSION, HolderKind.BACKUP}


def test_a_token_reads_the_feed_without_the_right_to_list_the_root() -> None:
    p = Program(0)
    p.world.do(c.SetAttr(At(), mode=0o700))
    cursor = p.twins.full.machine.version
    p.do(c.Mkdir(p.world.at("team/me"), b"new", 0o777))
    assert [(one.name, one.by) for one in p.read(ReadEvents(cursor)).events] == [(b"new", "agent")]


def test_a_snapshot_scope_is_read_and_cloned_but_not_changed() -> None:
    p = Program(0)
    shown = p.read(GetSnapshot("shown"))
    assert p.read(BodyMap(At(shown.view, shown.inode, (b"f",)), 0, 9, shown.version)).chunks
    p.do(Clone(At(), p.world.at("team/me"), b"mine", "shown"))
    with refused(errors.NotPermitted):
        p.do(SnapshotDelete("shown"))


def test_views_outside_are_unknown_and_those_of_read_scopes_are_closed() -> None:
    p = Program(0)
    outside, data = handle(p, "team/next"), handle(p, "data")
    for op in (c.StageBegin(outside.view, 0o40777), EmptyTrash(((outside.view, 1),))):
        with refused(errors.Stale):
            p.do(op)
    for pin in (c.PinView(outside.view, below=True), c.PinView(0)):
        with refused(errors.Stale):
            p.do(pin)
    mkdir = c.Mkdir(p.world.at("team/me"), b"new", 0o777)
    for other in (
        c.StageBegin(handle(p, "team/me").view, 0o40777, data, b"new"),
        c.Atomic((mkdir,), data),
    ):
        with refused(errors.PermissionDenied):
            p.do(other)


def test_a_pin_of_an_ancestor_shows_the_scopes_and_is_released_as_a_whole() -> None:
    p = Program(0)
    pins_before, closed = p.survey.pins(), handle(p, "team/me/closed/view")
    pinned = p.do(c.PinView(0, below=True))
    p.read(GetAttr(p.world.at("team/me/f"), pinned.version))
    for error, at in (
        (errors.NotFound, p.world.at("team/absent/me")),
        (errors.VersionNotPinned, p.world.at("team/../team/me")),
        (errors.VersionNotPinned, handle(p, "team/next")),
        (errors.VersionNotPinned, closed),
    ):
        with refused(error):
            p.read(GetAttr(at, pinned.version))
    p.do(c.UnpinView(0, pinned.version, pinned.pin, below=True))
    assert p.survey.pins() == pins_before


def test_only_tokens_and_root_hold_writes() -> None:
    p = Program(0)
    root = handle(p, "team/me")
    granted = p.do(c.DelegateWrites(root, 1))
    for op in (
        c.DelegateWrites(root, 1),
        c.Replay(root, granted.token, 1, ()),
        c.ReturnWrites(root, granted.token),
    ):
        with refused(errors.NotPermitted):
            p.world.do(op, USER)
    step = c.Step(1, c.Create(root, b"new", 0o644), c.NewInode(granted.first_inode, 0, 0, 1, 1))
    [made] = p.do(c.Replay(root, granted.token, 1, (step,))).values
    assert (made.attr.uid, made.attr.gid) == (USER.uid, USER.gid)


def test_a_token_finds_and_lists_its_own_scopes() -> None:
    p = Program(0)
    grant = p.world.neighbour[0].grant
    assert grant is not None
    assert p.read(FindScopes(grant.scopes)).places == (b"", b"")
    assert {one.path for one in p.read(ListViews()).rows} >= set(
        map(joined, p.world.paths.values())
    )


def test_a_token_reads_the_origin_of_its_own_clone_of_a_snapshot_scope() -> None:
    p = Program(0)
    shown = p.read(GetSnapshot("shown"))
    p.do(Clone(At(), p.world.at("team/me"), b"mine", "shown"))
    p.world.do(SnapshotDelete("shown"))
    p.read(GetAttr(At(shown.view, shown.inode, (b"f",)), shown.version))
    with refused(errors.VersionNotPinned):
        p.read(GetAttr(At(shown.view, shown.inode, (b"..",)), shown.version))


def test_a_merge_takes_only_a_snapshot_of_its_token_as_a_base() -> None:
    p = Program(0)
    p.do(Clone(p.world.at("data/d"), p.world.at("team/me"), b"mine"))
    p.do(snapshot(p, "team/me/mine", "ours"))
    p.world.do(snapshot(p, "data/d", "theirs"), USER)
    with refused(errors.NotPermitted):
        p.do(c.Merge("ours", "theirs", (), (), DAY_NS))


def test_the_feed_keeps_the_events_of_a_scope_after_its_rollback() -> None:
    p = Program(0)
    op = snapshot(p, "team/me", "before")
    p.do(op)
    cursor = p.twins.full.machine.version
    p.do(c.Mkdir(p.world.at("team/me"), b"new", 0o777))
    p.do(Rollback(p.world.at("team"), b"me", op.name, op.path, DAY_NS))
    assert [one.name for one in p.read(ReadEvents(cursor)).events] == [b"new"]


def test_the_path_of_a_lookup_cannot_lead_through_the_outside() -> None:
    p = Program(0)
    with refused(errors.Stale):
        p.read(Lookup(handle(p, "team/me"), b"absent", path=p.world.at("s/../team/me")))


def test_replies_show_no_right_to_write_outside_the_write_scopes() -> None:
    p = Program(0)
    for below, access in (("team/me/d", os.W_OK), ("data/d", 0), ("", 0)):
        page = p.read(ScanDir(p.world.at(below)))
        assert {one.access & os.W_OK for one in (page, *page.entries)} == {access}
    p.read(Access(p.world.at("team/me/f"), os.W_OK))
    with refused(errors.PermissionDenied):
        p.read(Access(p.world.at("data/f"), os.W_OK))


def test_only_readable_files_show_their_hashes() -> None:
    p = Program(0)
    me, at, digest = p.world.at("team/me"), p.world.at("team/me/hashed"), bytes(32)
    p.world.do(c.Publish(me, b"hashed", c.PublishMode.CREATE, 0, 1, 0, inline(b"x"), sha256=digest))
    p.world.do(c.SetEtag(at, digest.hex()))
    for uid, mode, shown in ((UID, 0, digest), (0, 0o604, digest), (0, 0o600, b"")):
        p.world.do(c.SetAttr(at, uid=uid, mode=mode))
        assert p.read(GetAttr(at)).attr.sha256 == shown
        assert p.read(GetAttr(at)).attr.etag == shown.hex()
    p.world.do(c.SetXattr(at, ACCESS_LIST, access_acl((2, 0, UID), (4, 4, -1), others=4)))
    assert not p.read(GetAttr(at)).attr.sha256
    p.world.do(snapshot(p, "team/me", "closed"))
    p.world.do(c.SetXattr(at, ACCESS_LIST, access_acl((2, 4, UID), (4, 0, -1), others=0)))
    assert p.read(GetAttr(at)).attr.sha256 == digest
    past = GetAttr(handle(p, "team/me/hashed"), p.read(GetSnapshot("closed")).version)
    assert not p.read(past).attr.sha256


def test_only_readable_files_show_which_object_they_are() -> None:
    p = Program(0)
    me, at = p.world.at("team/me"), p.world.at("team/me/imported")
    p.world.do(Import(me, 1, "", (ImportedFile("imported", 4, 1, "etag", ""),), 0))
    for mode in (0o604, 0o600):
        inode = p.world.do(c.SetAttr(at, mode=mode)).attr.inode
        version = p.do(snapshot(p, "team/me", f"s{mode}")).version
        nodes = p.read(ReadNodes(handle(p, "team/me"), version, ((inode, b""),))).nodes
        assert any(node.imported for node in nodes) == (mode == 0o604)


def test_a_clone_does_not_show_the_view_of_its_origin() -> None:
    p = Program(0)
    assert {one.cloned_view for one in p.read(ListViews()).rows} == {-1}


def access_acl(*entries: tuple[int, int, int], others: int) -> bytes:
    """Return a list with these (tag, permissions, id) between the owner and the mask."""
    every = (1, 7, -1), *entries, (16, 7, -1), (32, others, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *one) for one in every)


def test_modes_restrict_a_token_as_posix_says() -> None:
    p = Program(0)
    me, at = p.world.at("team/me"), p.world.at("team/me/d")
    p.world.do(c.SetAttr(p.world.at("team/me/f"), gid=OTHER_UID))
    p.do(c.SetAttr(p.world.at("team/me/f"), gid=OTHER_UID))
    op = snapshot(p, "team/me", "before")
    p.do(op)
    p.world.do(c.SetAttr(at, uid=OTHER_UID, gid=OTHER_UID, mode=0o744))
    assert not any(one.attr for one in p.read(ReadDir(at, plus=True)).entries)
    with refused(errors.PermissionDenied):
        p.read(GetUsage(at))
    with refused(errors.NotPermitted):
        p.do(Rollback(At(path=me.path[:-1]), b"me", op.name, op.path, DAY_NS))
    split = access_acl((4, 0, -1), (8, os.W_OK, 50), (8, os.X_OK, UID), others=0)
    p.world.do(c.SetXattr(at, ACCESS_LIST, split))
    older = patch("nokv.state.tree.permissions.LINUX_RIGHTS_FORMAT", 1 << 30)
    with older, refused(errors.PermissionDenied):
        p.do(c.Create(at, b"new", 0o666))


def test_a_staged_directory_needs_a_write_scope_at_its_place() -> None:
    p = Program(0)
    p.do(snapshot(p, "team/me", "from"))
    made = p.do(c.StageBegin(handle(p, "team/me").view, 0o40700)).attr
    step = BringStaged(At(made.view, made.inode), b"d", p.world.at("data"), b"new")
    with refused(errors.PermissionDenied):
        p.do(c.MergeSteps("from", (step,)))


def test_an_accept_takes_only_the_clones_that_the_token_has_made() -> None:
    p = Program(0)
    at = p.world.at
    p.world.do(Clone(at("team/me"), at("data"), b"copy"), USER)
    view = p.world.do(Clone(at("data/d"), at("data/copy"), b"theirs"), USER).view
    for op in (snapshot(p, "team/me", "since"), snapshot(p, "data/copy", "changed")):
        p.do(op)
    p.do(Accept(at("team"), b"me", "since", "changed", joined(p.world.path("team/me")), DAY_NS))
    assert load_cloned(p.twins.full.machine._txn.present, view)
