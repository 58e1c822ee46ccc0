"""Pack and PublishPacked: many files in one object."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from tests.unit.state.files import PACK_SUMS as SUMS
from tests.unit.state.files import PACKED_BYTES as SIZE
from tests.unit.state.files import Files, inline, stored
from tests.unit.state.shard import at
from tests.unit.state.viewing import Views

from nokv.errors import AlreadyExists, InvalidArgument, UploadRefused
from nokv.state.check import invariants
from nokv.state.ops.gc.collect_objects import HOLDS_ONLY
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.types.commands import (
    Atomic,
    ClearRange,
    Collected,
    Pack,
    Publish,
    PublishMode,
    PublishPacked,
    RemoveTree,
    SessionMarks,
    SetAttr,
    Unlink,
)
from nokv.types.copies import Copy, CopyMode
from nokv.types.gc import GetPendingDrops, PendingDropsReply, Why
from nokv.types.reads import AttrReply, BodiesReply, GetSession, ListBodies, Lookup, SessionReply
from nokv.types.results import Published
from nokv.types.values import Lease
from nokv.types.views import HELD, GetSnapshot, SnapshotCreate, SnapshotReply


@pytest.fixture
def files() -> Files:
    return Files()


def packed(name: str, upload: int, place: int) -> PublishPacked:
    """Return the publish of one of several files of SIZE bytes."""
    where = at(), name.encode()
    return PublishPacked(
        *where, PublishMode.REPLACE, 0o644, SIZE, upload, place * SIZE, sha256=bytes(32)
    )


def packs(files: Files) -> int:
    """Return the number of packs that the state knows."""
    end = keys.after_prefix(keys.PACK_PREFIX)
    return len(list(files.kv.scan(Family.META, keys.PACK_PREFIX, end)))


def age(files: Files) -> None:
    files.raise_floor()
    files.wait()


def test_clients_read_a_packed_file_like_any_other(files: Files) -> None:
    done = files.pack("a", "b")
    second = done.values[2]
    assert isinstance(second, Published)
    assert (second.size, second.generation, second.extents) == (SIZE, done.first_version + 2, 1)
    whole = files.read(Lookup(at(), b"b", map_bytes=1000))
    assert isinstance(whole, AttrReply)
    for chunks in (files.body(at("b")).chunks, whole.chunks):
        assert chunks is not None
        [(obj,), (extent,)] = chunks[0].chunk.objects, chunks[0].chunk.extents
        assert (obj.length, obj.sums) == (2 * SIZE, SUMS)
        assert (extent.offset, extent.length, extent.object_offset) == (0, SIZE, SIZE)
    assert files.stat("b").sha256 == bytes(32)
    files.check()


def test_a_pack_is_deleted_with_its_last_file(files: Files) -> None:
    files.pack("a", "b", "c")
    files.do(Unlink(at(), b"a"))
    files.publish("b", inline(b"new"))
    age(files)
    assert [drop.through for drop in files.drops().drops] == [HOLDS_ONLY] * 2
    files.internal(Collected(tuple((d.drop, d.through) for d in files.drops().drops)))
    assert not files.count(Family.DROP), "the other file deletes the pack, so these rows end"
    files.do(Unlink(at(), b"c"))
    age(files)
    assert files.collect() == [(files.session, 1, 0, 0, 0)]
    assert not packs(files)
    files.check()


def test_changes_of_one_file_leave_the_others(files: Files) -> None:
    files.pack("a", "b")
    files.publish("a", inline(b"xxx"), publish_mode=PublishMode.PATCH)
    files.publish("a", stored(5), publish_mode=PublishMode.APPEND)
    files.do(ClearRange(at("a"), 4, 2))
    files.do(SetAttr(at("a"), size=8))
    reply = files.body(at("a")).chunks[0].chunk
    shown = [(e.offset, e.length, e.object_offset) for e in reply.extents if e.object >= 0]
    assert shown == [(3, 1, 3), (6, 2, 6)]
    assert reply.objects[0].sums == SUMS
    age(files)
    assert files.collect() == [(files.session, 2, 0, 0, 0)]
    files.do(SetAttr(at("a"), size=0))
    age(files)
    assert files.collect() == []
    assert files.named() == {(files.session, 1, 0, 0, 0)}
    files.check()


def test_history_without_an_object_goes_early(files: Files) -> None:
    files.pack("a", "b")
    files.publish("a", inline(b"xxx"), publish_mode=PublishMode.PATCH)
    files.raise_floor()
    early = files.early().drops
    assert [drop.objects for drop in early] == [()]
    files.internal(Collected(tuple((d.drop, d.through) for d in early)))
    assert not files.count(Family.HISTORY)
    assert files.body(at("a")).chunks[0].chunk.objects[0].sums == SUMS
    files.check()


def test_a_copy_keeps_the_pack_and_its_checksums(files: Files) -> None:
    files.pack("a", "b")
    files.do(Copy(at("a"), at(), b"copy", CopyMode.CREATE, 0o644))
    for name in (b"a", b"b"):
        files.do(Unlink(at(), name))
    age(files)
    assert files.collect() == []
    assert files.body(at("copy")).chunks[0].chunk.objects[0].sums == SUMS
    files.do(Unlink(at(), b"copy"))
    age(files)
    assert set(files.collect()) == {(files.session, 1, 0, 0, 0)}
    assert not packs(files)
    assert not files.count(Family.REF)
    files.check()


def test_a_lease_reads_a_packed_file_that_was_removed(files: Files) -> None:
    files.pack("a", "b")
    shown = files.stat("a")
    version = files.machine.version
    lease = Lease(0, shown.inode, shown.body, version)
    files.internal(SessionMarks((files.marks(1, leases=(lease,)),)))
    files.do(Unlink(at(), b"a"))
    files.do(Unlink(at(), b"b"))
    files.internal(SessionMarks((files.marks(2, floor=files.machine.version, leases=(lease,)),)))
    files.wait()
    assert files.collect() == []
    handle = replace(at(), inode=shown.inode)
    reply = files.body(handle, session=files.session, body=shown.body, lease_version=version)
    assert reply.chunks[0].chunk.objects[0].sums == SUMS


def test_sizes_are_those_of_the_file(files: Files) -> None:
    files.pack("a", "b")
    files.do(SnapshotCreate(at(), "s", b"/", HELD))
    files.publish("a", inline(b"x" * SIZE), publish_mode=PublishMode.PATCH)
    files.do(Unlink(at(), b"b"))
    snapshot = files.read(GetSnapshot("s"))
    assert isinstance(snapshot, SnapshotReply)
    assert snapshot.alone_bytes == 2 * SIZE
    reply = files.read(GetPendingDrops())
    assert isinstance(reply, PendingDropsReply)
    assert [row.size_bytes for row in reply.rows] == [SIZE, SIZE]
    assert all(row.reasons[-1].why == Why.SHARED for row in reply.rows)
    bodies = files.read(ListBodies(b"", 100))
    assert isinstance(bodies, BodiesReply)
    assert {row.lengths for row in bodies.rows} == {(SIZE,), ()}


def test_a_pack_that_nothing_was_published_from_remains_unpublished(files: Files) -> None:
    upload = files.upload()
    files.do(Atomic((Pack(upload, SIZE, SUMS),)))
    session = files.read(GetSession(files.session))
    assert isinstance(session, SessionReply)
    assert not session.consumed
    assert not packs(files)


def test_one_command_declares_a_pack_and_publishes_its_files(files: Files) -> None:
    files.pack("a", "b")
    declared, other = Pack(2, 2 * SIZE, SUMS), Publish(at(), b"c", 1, 0o644, 5, 2, (stored(5),))
    assert files.upload(2) == 2
    for ops, error in (
        ((packed("c", 1, 0),), InvalidArgument),
        ((packed("c", 2, 0), declared), InvalidArgument),
        ((declared, packed("c", 3, 0)), InvalidArgument),
        ((declared, packed("c", 2, 2)), InvalidArgument),
        ((Pack(1, SIZE, SUMS),), UploadRefused),
        ((Pack(9, SIZE, SUMS),), UploadRefused),
        ((declared, other, packed("c", 2, 0)), UploadRefused),
        ((declared, packed("c", 2, 0), other), UploadRefused),
        ((declared, packed("c", 2, 0), declared), UploadRefused),
        ((declared, packed("c", 2, 0), replace(packed("a", 2, 1), publish_mode=0)), AlreadyExists),
    ):
        assert files.fails(Atomic(ops)) is error
    assert packs(files) == 1
    files.check()


def test_refused_arguments(files: Files) -> None:
    upload = files.upload()
    for length, sums in ((0, b""), (SIZE, b""), (SIZE, bytes(16)), (2**23, bytes(256))):
        assert files.fails(Atomic((Pack(upload, length, sums),))) is InvalidArgument
    good = packed("a", upload, 0)
    for changed in (
        {"size": 0},
        {"offset": -1},
        {"publish_mode": PublishMode.PATCH},
        {"publish_mode": PublishMode.APPEND},
        {"publish_mode": PublishMode.FOLD},
        {"sha256": b"x"},
        {"mode": -1},
    ):
        ops = Pack(upload, SIZE, SUMS), replace(good, **changed)
        assert files.fails(Atomic(ops)) is InvalidArgument


def test_clones_share_packs_without_rows_of_their_own() -> None:
    files = Views()
    files.mkdir("d")
    upload = files.upload()
    ops = [replace(packed(name, upload, i), parent=at("d")) for i, name in enumerate("ab")]
    files.do(Atomic((Pack(upload, 2 * SIZE, SUMS), *ops)))
    files.clone("d", "e")
    files.publish("e/a", inline(b"xxx"), publish_mode=PublishMode.PATCH)
    files.do(RemoveTree(at(), b"d"))
    files.reap()
    age(files)
    assert files.collect() == []
    assert not files.count(Family.REF)
    for name in ("e/a", "e/b"):
        assert files.body(at(name)).chunks[0].chunk.objects[0].sums == SUMS
    invariants.check(files.machine._txn.present)
