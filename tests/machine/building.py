"""One builder for each kind of command: a function of what may be drawn and the session."""

from __future__ import annotations

import struct

import msgspec
from tests.machine import repacking
from tests.machine.drawing import (
    BAD_SIZES,
    BAD_SNAPSHOTS,
    BAD_TARGETS,
    BAD_TIMES,
    BAD_XATTRS,
    SIZES,
    SNAPSHOTS,
    TARGETS,
    TIMES,
    XATTRS,
    Drawing,
    anything,
    directory,
    empty_directory,
    filled,
    regular,
    tagged,
    view_root,
)

from nokv.types import commands as c
from nokv.types import s3
from nokv.types.commands import PublishMode, RenameFlag, StageMode
from nokv.types.copies import Copy, CopyRange, SetQuota
from nokv.types.damage import DAMAGED_MAX, MarkDamaged
from nokv.types.encryption import SetKmsKey
from nokv.types.formats import DAMAGE_FORMAT
from nokv.types.limits import CHUNK_BYTES
from nokv.types.locks import (
    CacheLock,
    CancelLock,
    HeldRange,
    ReclaimLocks,
    ReturnLock,
    SetLock,
    Unlock,
)
from nokv.types.mount_caches import SetMountCaches
from nokv.types.shards import (
    AddShard,
    Displace,
    EndShard,
    EndTree,
    JoinShard,
    LeaveShard,
    MakeTree,
    Place,
    RemoveShard,
    ShardMember,
)
from nokv.types.sources import AddSource, Import, ImportedFile, RemoveSource, Source
from nokv.types.trash import EmptyTrash, KeepTrash, RestoreTrash, Trash
from nokv.types.values import At, FileType
from nokv.types.views import (
    Accept,
    Clone,
    CloneFirst,
    Rollback,
    SnapshotCreate,
    SnapshotDelete,
    SnapshotRenew,
    WorkspaceConvert,
    WorkspaceCreate,
)
from nokv_model.core import acls
from nokv_model.core.locks import Table

UMASKS = (0, 0, 0o022, 0o077)
NOBODY = 2**32 - 1
DAY_NS = 86_400 * 10**9
MEMBERS = (ShardMember(1, "127.0.0.1:1", "127.0.0.1:2"),)


def mkdir(d: Drawing, s: int) -> c.InnerOp:
    return c.Mkdir(*d.place(s), d.mode(), d.often(UMASKS, (-1, 0o1000)))


def create(d: Drawing, s: int) -> c.InnerOp:
    return c.Create(*d.place(s), d.mode(), d.one(UMASKS))


def bulk_create(d: Drawing, s: int) -> c.InnerOp:
    names = d.often(((b"a", b"b"), (b"b", b"c", b"d"), (b"d",)), ((), (b"a", b"a"), (b"a", b"/")))
    return c.BulkCreate(d.parent(s), names, d.mode())


def mknod(d: Drawing, s: int) -> c.InnerOp:
    return c.Mknod(*d.place(s), d.node_type() | d.one((0o644, 0o600)), d.one((0, 5, -1)))


def symlink(d: Drawing, s: int) -> c.InnerOp:
    return c.Symlink(*d.place(s), d.often(TARGETS, BAD_TARGETS))


def link(d: Drawing, s: int) -> c.InnerOp:
    return c.Link(d.at(s, kind=regular if not d.chance(6) else anything), *d.place(s))


def unlink(d: Drawing, s: int) -> c.InnerOp:
    return c.Unlink(*d.entry(s, kind=regular if not d.chance(4) else anything))


def rmdir(d: Drawing, s: int) -> c.InnerOp:
    return c.Rmdir(*d.entry(s, kind=empty_directory if not d.chance(4) else anything))


def remove_tree(d: Drawing, s: int) -> c.InnerOp:
    return c.RemoveTree(*d.entry(s, kind=directory if not d.chance(4) else anything))


def rename(d: Drawing, s: int) -> c.InnerOp:
    target = d.entry(s) if d.chance(2) else d.place(s)
    flags = d.often((0, 0, RenameFlag.NOREPLACE), (3, 4, -1))
    return c.Rename(*d.entry(s), *target, int(flags))


def exchange(d: Drawing, s: int) -> c.InnerOp:
    return c.Rename(*d.entry(s), *d.entry(s), int(RenameFlag.EXCHANGE))


def chmod(d: Drawing, s: int) -> c.InnerOp:
    return c.SetAttr(d.at(s), mode=d.mode())


def chown(d: Drawing, s: int) -> c.InnerOp:
    ids = (None, 0, 1, 2, 3)
    return c.SetAttr(d.at(s), uid=d.often(ids, (-1, 2**32 - 1)), gid=d.one(ids))


def truncate(d: Drawing, s: int) -> c.InnerOp:
    at = d.at(s, kind=d.one((filled, filled, regular, anything)))
    return c.SetAttr(at, size=d.often(SIZES, BAD_SIZES))


def utimens(d: Drawing, s: int) -> c.InnerOp:
    atime = d.often((None, *TIMES), BAD_TIMES)
    return c.SetAttr(d.at(s), atime_ns=atime, mtime_ns=d.one((None, *TIMES)))


def set_flags(d: Drawing, s: int) -> c.InnerOp:
    return c.SetAttr(d.at(s), flags=d.often((0, 0, 0, 0, 1, 2, 3), (4, -1)))


def set_many(d: Drawing, s: int) -> c.InnerOp:
    return c.SetAttr(
        d.at(s, kind=regular),
        mode=d.one((None, 0o6755, 0o2711)),
        uid=d.one((None, 0, 1)),
        gid=d.one((None, 1, 2)),
        size=d.one((None, *SIZES)),
        mtime_ns=d.one((None, *TIMES)),
        flags=d.one((None, None, None, 0)),
    )


def set_xattr(d: Drawing, s: int) -> c.InnerOp:
    value = d.one((b"", b"v", b"x" * 65_537))
    return c.SetXattr(d.at(s), d.often(XATTRS, BAD_XATTRS), value, d.often((0, 0, 1, 2), (3, -1)))


def set_list(d: Drawing, s: int) -> c.InnerOp:
    """An access control list, of few entries, of many, or of none that may be."""
    named = [(2, number) for number in d.some((0, 1, 2), 0, 2)]
    groups = [(8, number) for number in d.some((1, 2, 3), 0, 2)]
    keys = [(1, NOBODY), *sorted(named), (4, NOBODY), *sorted(groups), (16, NOBODY), (32, NOBODY)]
    if not named and not groups and d.chance(2):
        keys.remove((16, NOBODY))
    if d.chance(12):
        keys.remove(d.one(keys))
    entries = [struct.pack("<HHI", tag, d.one((0, 4, 5, 6, 7, 7)), number) for tag, number in keys]
    value = d.often((struct.pack("<I", 2) + b"".join(entries),), (b"", b"\2\0\0\0", b"\3\0\0\0"))
    name = d.one((acls.ACCESS, acls.DEFAULT))
    kind = directory if name == acls.DEFAULT and not d.chance(6) else anything
    if d.chance(4):
        return c.RemoveXattr(d.at(s, kind=kind), name)
    return c.SetXattr(d.at(s, kind=kind), name, value)


def set_lock(d: Drawing, s: int) -> SetLock:
    kind = d.often((0, 0, 1), (2, -1))
    start, length = (0, 0) if kind == 1 else (d.number(0, 4), d.number(0, 4))
    at = d.at(s, kind=regular if not d.chance(6) else anything)
    return SetLock(at, kind, d.number(0, 2), d.chance(2), start, length, not d.chance(4))


def unlock(d: Drawing, _s: int) -> Unlock:
    kind = d.one((0, 0, 1))
    start, length = (0, 0) if kind == 1 else (d.number(0, 4), d.number(0, 4))
    view, inode, _ = d.lock()
    return Unlock(view, inode, kind, d.number(0, 2), start, length)


def cache_lock(d: Drawing, s: int) -> CacheLock | SetLock:
    if d._model.state.format < CacheLock.SINCE:
        return set_lock(d, s)
    at = d.at(s, kind=regular if not d.chance(6) else anything)
    return CacheLock(at, d.often((0,), (1, -1)), d.chance(2), d.chance(4), d.chance(2), d.chance(8))


def return_lock(d: Drawing, s: int) -> ReturnLock | Unlock:
    if d._model.state.format < ReturnLock.SINCE:
        return unlock(d, s)
    view, inode, _ = d.lock()
    held = tuple(
        HeldRange(d.number(0, 2), d.chance(3), d.number(0, 4), d.number(0, 4))
        for _ in range(d.number(0, 2))
    )
    return ReturnLock(view, inode, d.often((0,), (1, -1)), held)


def reclaim_locks(d: Drawing, s: int) -> ReclaimLocks | Unlock:
    """Mostly some of the ranges that a session has, or has lost."""
    state = d._model.state
    if state.format < ReclaimLocks.SINCE:
        return unlock(d, s)
    lost = {key: one.tables for key, one in state.lost_locks.items()}
    kept = {
        (owner[0], place[:2]): [state.locks.get((*place[:2], kind), Table()) for kind in (0, 1)]
        for place, table in state.locks.items()
        for owner in table.owners()
    }
    choices = lost if lost and not d.chance(4) else kept
    if not choices:
        return ReclaimLocks(d.at(s), d.one((0, s, 2**64 - 1)))
    (session, key), tables = d.one(list(choices.items()))
    records, flocks = (
        tuple(
            HeldRange(owner[1], write != d.chance(8), start, (end < 2**63) * (end - start))
            for owner in table.owners()
            for start, end, write, _ in table.runs(owner)
            if (owner[0] == session) != d.chance(8)
        )
        for table in tables
    )
    return ReclaimLocks(At(*key), session, records, flocks, d.chance(3))


def cancel_lock(d: Drawing, _s: int) -> CancelLock:
    view, inode, ticket = d.lock()
    return CancelLock(view, inode, d.one((0, 1)), ticket)


def remove_xattr(d: Drawing, s: int) -> c.InnerOp:
    at = d.at(s, kind=anything if d.chance(6) else tagged)
    return c.RemoveXattr(at, d.attribute(at))


def _publish(d: Drawing, s: int, mode: PublishMode) -> c.InnerOp:
    new = mode in {PublishMode.CREATE, PublishMode.REPLACE, PublishMode.REPLACE_GENERATION}
    if new and not d.chance(2 if mode != PublishMode.CREATE else 8):
        parent, name = d.place(s)
    else:
        parent, name = d.entry(s, kind=d.one((filled, filled, filled, regular, anything)))
    return _published(d, s, mode, parent, name)


def _published(d: Drawing, s: int, mode: int, parent: At, name: bytes) -> c.InnerOp:
    size, upload, chunks = d.body(s, mode)
    return c.Publish(
        parent,
        name,
        int(mode),
        d.mode(),
        size,
        upload,
        chunks,
        if_generation=d.generation(parent, name),
        sha256=d.often((b"", b"s" * 32), (b"s",)),
        mtime_ns=d.often(TIMES, BAD_TIMES),
        clear_set_id=d.newer and d.chance(3),
    )


def publish_create(d: Drawing, s: int) -> c.InnerOp:
    return _publish(d, s, PublishMode.CREATE)


def publish_replace(d: Drawing, s: int) -> c.InnerOp:
    return _publish(d, s, PublishMode.REPLACE)


def publish_generation(d: Drawing, s: int) -> c.InnerOp:
    return _publish(d, s, PublishMode.REPLACE_GENERATION)


def publish_patch(d: Drawing, s: int) -> c.InnerOp:
    return _publish(d, s, PublishMode.PATCH)


def publish_append(d: Drawing, s: int) -> c.InnerOp:
    return _publish(d, s, PublishMode.APPEND)


def publish_handle(d: Drawing, s: int) -> c.InnerOp:
    mode = d.often((1, 2, 3, 3, 4, 5, 5), (0, 6, -1))
    return _published(d, s, mode, d.at(s, kind=regular if d.chance(4) else filled), b"")


def compact(d: Drawing, s: int) -> c.InnerOp:
    """Store bytes again that were read a few commands ago, mostly with the right body."""
    return d.compacted(s)


def set_etag(d: Drawing, s: int) -> c.InnerOp:
    if not d.has_etags:
        return truncate(d, s)
    at = d.at(s, kind=d.one((filled, regular, regular, anything)))
    return c.SetEtag(at, d.often(("a", "b", "c" * 255), ("", "c" * 256)))


def mark(d: Drawing, s: int) -> c.InnerOp:
    at = d.at(s, kind=d.one((empty_directory, empty_directory, filled)))
    name = d.one((s3.IMPLICIT, s3.IMPLICIT, s3.PROPERTIES))
    return c.SetXattr(at, name, d.first_rights(at))


def prune(d: Drawing, s: int) -> c.InnerOp:
    if not d.has_pruning:
        return rmdir(d, s)
    at = d.at(s, kind=d.often((empty_directory, lambda one: bool(one.xattrs)), (anything,)))
    return s3.Prune(at, d.often((0, 1, 1, 1, 2), (3,)), d.chance(2))


def clear_range(d: Drawing, s: int) -> c.InnerOp:
    if not d.newer:
        return truncate(d, s)
    at = d.at(s, kind=d.one((filled, filled, regular, anything)))
    offset = d.often((0, 1, 3, 8, CHUNK_BYTES - 4, CHUNK_BYTES), (-1, 2**62))
    length = d.often((1, 2, 4, 100, CHUNK_BYTES, 2 * CHUNK_BYTES), (0, -1))
    return c.ClearRange(at, offset, length, d.chance(3))


def publish_packed(d: Drawing, s: int) -> c.Op:
    """Files that share an object, some of them at once with what removes or copies them."""
    if not d.newer:
        return publish_create(d, s)
    upload, count = d.upload(s), d.number(1, 4)
    length = d.often((4 * count,), (0, 4 * count - 1, 2**23))
    ops: list[c.InnerOp] = [c.Pack(upload, length, d.often((b"s" * 8,), (b"",)))]
    for number in range(count):
        parent, name = d.entry(s, kind=filled) if d.chance(3) else d.place(s)
        mode = d.often((PublishMode.REPLACE,) * 3 + (PublishMode.CREATE,), (2, 3, 4, 5, -1))
        size, offset = d.often((4,), (0, 5)), d.often((4 * number,), (-1, 2**40))
        named = d.often((upload,), (upload + 1, 0))
        op = c.PublishPacked(parent, name, int(mode), d.mode(), size, named, offset)
        ops.append(msgspec.structs.replace(op, sha256=b"s" * 32, mtime_ns=d.one(TIMES)))
        if d.chance(6):
            ops.append(d.one((c.Unlink(parent, name), d.one(INNER)(d, s))))
    return c.Atomic(tuple(ops[d.chance(20) :]))


def repack(d: Drawing, s: int) -> c.Op:
    """Move what files have of an object, or had of it some commands ago."""
    moving = repacking.draw_move(d, s) if d.chance(3) else None
    return moving or repacking.draw(d, s) or publish_packed(d, s)


def stage_swap(d: Drawing, s: int) -> c.InnerOp:
    mode = d.often(tuple(StageMode), (2, -1))
    stage = d.stage(s)
    kind = anything if d.chance(8) else d.alike(stage)
    where = d.place(s if d.chance(8) else 0) if d.chance(3) else d.entry(kind=kind)
    return c.StageSwap(*stage, *where, int(mode), d.newer and d.chance(2))


# ---------------------------------------------------------------- foreign objects

IMPORTED_NAMES = ("a", "b", "c", "d", "é")
DIRECTORIES = ("", "", "x/y", "é" * 120 + "/" + "k" * 255)
BAD_DIRECTORIES = ("/x", "x/", "x//y", "..", "x\n", "k" * 256, "k/" * 511 + "k")
BAD_FILES = (
    *({"name": name} for name in ("", ".", "..", "a/b", "a\0", "\x7f", "é" * 128)),
    *({"etag": etag} for etag in ("", '"e"', "e e", "é", "e" * 257)),
    *({"version": version} for version in ("v v", "v\n", "v" * 1025)),
    *({"size": size} for size in (*BAD_SIZES, 2**50)),
    *({"mtime_ns": time} for time in (-1, 2**63)),
)
SOURCES = (
    Source("", "bucket", ""),
    Source("", "bucket", "", "eu-west-1", "team"),
    Source("https://s3.amazonaws.com", "bucket", "", anonymous=True),
    Source("", "bucket", "data/é"),
    Source("http://127.0.0.1:1", "bucket", "data"),
    Source("http://localhost:1", "bucket", "data"),
)
"""Three places."""
BAD_SOURCES = (
    *(Source(one, "bucket", "") for one in ("host", "ftp://h", "http://u:p@h", "http://h/?q")),
    *(Source("", one, "") for one in ("", "a/b", "a b")),
    *(Source("", "bucket", one) for one in ("/a", "a/", "a/../b", "a\n")),
    Source("", "bucket", "", "a\nb"),
    Source("", "bucket", "", "", "a\nb"),
    Source("", "bucket", "", "", "team", anonymous=True),
)


def import_files(d: Drawing, s: int) -> c.InnerOp:
    """New and existing names. Few objects, so that different files often have the same one."""
    if not d.imports:
        return publish_replace(d, s)
    parent, name = d.entry(s, kind=regular) if d.chance(2) else d.place(s)
    first = name.decode() if name.isalpha() else "é"
    names = sorted({first, *d.some(IMPORTED_NAMES, 0, d.one((0, 1, 2)))})
    files = [
        ImportedFile(
            one,
            d.one((*SIZES, 30, 30, CHUNK_BYTES, 2 * CHUNK_BYTES + 9)),
            d.one((0, 7, 2**63 - 1)),
            d.one(("e", "e", "f-2")),
            d.one(("", "", "v", "v" * 1024)),
        )
        for one in d.often((names,), ([], names[::-1], names[:1] * 2))
    ]
    if files and d.chance(15):
        files[-1] = msgspec.structs.replace(files[-1], **d.one(BAD_FILES))
    source, below = d.often((1, 1, 2**63 - 1), (-1, 2**63)), d.often(DIRECTORIES, BAD_DIRECTORIES)
    return Import(parent, source, below, tuple(files), d.mode(), d.often(UMASKS, (-1, 0o1000)))


def change_sources(d: Drawing, s: int) -> c.Op:
    if not d.imports:
        return mkdir(d, s)
    if d._model.state.format >= DAMAGE_FORMAT and d.chance(4):
        lists = ((), (2, 1, 2), (-1,), (*range(DAMAGED_MAX),), (*range(DAMAGED_MAX + 1),))
        return MarkDamaged(d.one(lists), d.one(lists))
    if d._model.state.format >= SetMountCaches.SINCE and d.chance(8):
        return SetMountCaches(d.chance(2))
    if d.encrypts and d.chance(4):
        return SetKmsKey(d.one(("", "a", "arn:b/c", "a b", "k" * 2049)), d.chance(2))
    if d.chance(3):
        return RemoveSource(d.often([one.place.number for one in SOURCES], (0, -1, 2**63)))
    return AddSource(d.one(BAD_SOURCES if d.chance(4) else SOURCES))


# ---------------------------------------------------------------- views


def snapshot_create(d: Drawing, s: int) -> c.Op:
    s = s if d.chance(8) else 0
    name = d.often(SNAPSHOTS, BAD_SNAPSHOTS)
    path = d.often((b"/a", b"/a/\xff"), (b"a", b"", b"/" * 4097))
    op = SnapshotCreate(d.parent(s), name, path, d.lease())
    if not d.merges:
        return op
    message = d.often(("", "why"), ("é" * 2049,))
    return msgspec.structs.replace(op, message=message, is_temporary=d.chance(4))


def snapshot_renew(d: Drawing, s: int) -> c.Op:
    del s
    return SnapshotRenew(d.snapshot(), d.lease())


def snapshot_delete(d: Drawing, s: int) -> c.Op:
    del s
    return SnapshotDelete(d.snapshot())


def clone(d: Drawing, s: int) -> c.Op:
    if d.crowded():
        return snapshot_delete(d, s)
    snapshot = d.snapshot() if d.chance(2) else ""
    where = d.parent(s if d.chance(8) else 0), *d.place(s if d.chance(8) else 0)
    op = Clone(*where, snapshot, d.snapshot_id(snapshot))
    if not d.merges:
        return op
    command = d.often((b"", b"make"), (b"x" * 4097,))
    return msgspec.structs.replace(op, keep_base=d.chance(2), command=command)


def workspace_create(d: Drawing, s: int) -> c.Op:
    return WorkspaceCreate(*d.place(s if d.chance(8) else 0), d.mode())


def workspace_convert(d: Drawing, s: int) -> c.Op:
    if d.crowded() or not d.converts:
        return remove_view(d, 0)
    return WorkspaceConvert(*d.entry(s, kind=directory))


def rollback(d: Drawing, s: int) -> c.Op:
    del s
    if d.crowded():
        return remove_view(d, 0)
    return Rollback(*d.rolled_back(), b"/a", d.lease(held=False))


def accept(d: Drawing, s: int) -> c.Op:
    del s
    if d.crowded():
        return remove_view(d, 0)
    return Accept(*d.accepted(), b"/a", d.lease(held=False))


def remove_view(d: Drawing, s: int) -> c.Op:
    remove = c.Rmdir if d.chance(4) else c.RemoveTree
    return remove(*d.entry(s, kind=view_root))


def copy(d: Drawing, s: int) -> c.InnerOp:
    source, version = d.shown(kind=d.one((filled, filled, regular, anything)), climbing=False)
    target = d.entry(s, kind=filled) if d.chance(2) else d.place(s)
    return Copy(source, *target, d.often((0, 1), (2, -1)), d.mode(), version)


def copy_range(d: Drawing, s: int) -> c.InnerOp:
    source, version = d.shown(kind=d.one((filled, filled, regular)), climbing=False)
    target = d.at(s, kind=d.one((filled, regular, regular, anything)))
    return CopyRange(
        source,
        target,
        d.often((0, 0, 1, 5, CHUNK_BYTES - 2), (-1,)),
        d.often((0, 0, 3, CHUNK_BYTES - 4), (-1, 2**62)),
        d.one((0, 4, 8, 100, CHUNK_BYTES, 2 * CHUNK_BYTES + 9)),
        version,
    )


def set_quota(d: Drawing, s: int) -> c.InnerOp:
    entries = d.often((0, 0, 3, 6, 12), (-1, 2**63))
    return SetQuota(d.parent(s), entries, d.one((0, 0, 0, 60, 3 * CHUNK_BYTES)))


# ---------------------------------------------------------------- other shards


def change_shards(d: Drawing, s: int) -> c.Op:
    if not d.sharded:
        return mkdir(d, s)
    number = d.one((1, 1, 2, 3, 256, 0))
    return d.one(
        (
            AddShard(number, MEMBERS),
            AddShard(number, ()),
            RemoveShard(number),
            EndShard(number),
            JoinShard(number, ShardMember(d.one((1, 2, 3, 0)), "127.0.0.1:3", "127.0.0.1:4")),
            LeaveShard(number, d.one((1, 2, 3))),
        )
    )


def place(d: Drawing, s: int) -> c.Op:
    if d.shard:
        return MakeTree(d.tree(), d.mode(), d.one((0, 1)), d.one((0, 1, -1)))
    if not d.sharded:
        return mkdir(d, s)
    return Place(*d.place(s if d.chance(8) else 0), d.mode(), d.often((1,), (0, 2)))


def displace(d: Drawing, s: int) -> c.Op:
    if d.shard:
        return EndTree(d.tree())
    return Displace(d.view()) if d.sharded else rmdir(d, s)


# ---------------------------------------------------------------- trash


def trash(d: Drawing, s: int) -> c.InnerOp:
    return Trash(*d.entry(s, kind=d.one((anything, directory, view_root))))


def restore_trash(d: Drawing, s: int) -> c.InnerOp:
    parent, name = d.place(s) if d.chance(2) else (None, d.one((b"", b"", d.name())))
    return RestoreTrash(*d.trash(), parent, name, d.newer and d.chance(2))


def copy_from_trash(d: Drawing, s: int) -> c.Op:
    view, number = d.trash()
    source = At(view, 0, (b"%016x" % number,), follow=False)
    if d.crowded() or d.chance(2):
        return Copy(source, *d.place(s), 0, d.mode())
    return Clone(source, *d.place())


def remove_view_with_trash(d: Drawing, s: int) -> c.Op:
    parent, name = d.entry(s, kind=view_root)
    root = msgspec.structs.replace(parent, path=(*parent.path, name))
    made = d.one((c.Mkdir(root, b"t", 0o777), c.Link(d.at(s, kind=regular), root, b"t")))
    trashed = d.one(((made, Trash(root, b"t")), (Trash(root, d.name()),)))
    return c.Atomic((*trashed, c.RemoveTree(parent, name)))


def move_tree(d: Drawing, s: int) -> c.Op:
    parent, name = d.entry(s, kind=directory)
    source = msgspec.structs.replace(parent, path=(*parent.path, name))
    place = d.place()
    then = c.RemoveTree(parent, name), Trash(*place), d.one(INNER)(d, s)
    ops = CloneFirst(source, *place), d.often(then[:1], then[1:])
    return c.Atomic(d.often((ops,), (ops[::-1],)) if d.newer else ops[1:])


def empty_trash(d: Drawing, s: int) -> c.Op:
    del s
    return EmptyTrash(tuple(d.trash() for _ in range(d.number(0, 3))))


def keep_trash(d: Drawing, s: int) -> c.Op:
    del s
    return KeepTrash(d.often((0, 10**9, DAY_NS, 7 * DAY_NS), (-1, 2**62)))


INNER = (
    trash,
    restore_trash,
    set_quota,
    copy,
    copy_range,
    mkdir,
    create,
    bulk_create,
    mknod,
    symlink,
    link,
    unlink,
    rmdir,
    remove_tree,
    rename,
    exchange,
    chmod,
    chown,
    truncate,
    utimens,
    set_flags,
    set_many,
    set_xattr,
    remove_xattr,
    publish_create,
    publish_replace,
    publish_generation,
    publish_patch,
    publish_append,
    publish_handle,
    compact,
    clear_range,
    set_etag,
    mark,
    prune,
    import_files,
    stage_swap,
)

TRAFFIC = (
    *INNER,
    *(publish_patch, publish_patch, publish_patch, publish_append, publish_replace, truncate),
    *(mkdir, link, rename, rename, unlink),
    publish_packed,
    import_files,
)
"""What the machine does besides: mostly what has a history."""


def atomic(d: Drawing, s: int) -> c.Op:
    count = d.number(0, 3)
    published = d.parent(s) if d.merges and d.chance(2) else None
    return c.Atomic(tuple(d.one(INNER)(d, s) for _ in range(count)), published)


def stage_begin(d: Drawing, s: int) -> c.Op:
    del s
    kinds = d.often((FileType.DIRECTORY, FileType.DIRECTORY, FileType.REGULAR), (FileType.FIFO, 0))
    return c.StageBegin(d.view(), kinds << 12 | d.one((0o777, 0o2755)))


def stage_drop(d: Drawing, s: int) -> c.Op:
    return c.StageDrop(*d.stage(s))


def lease_uploads(d: Drawing, s: int) -> c.Op:
    del s
    return c.LeaseUploads(d.often((1, 2, 5), (0, -1, 4_097)))


def pin_view(d: Drawing, s: int) -> c.Op:
    del s
    return c.PinView(d.view(), d.one((False, True)))


def unpin_view(d: Drawing, s: int) -> c.Op:
    del s
    return c.UnpinView(*d.pin(), d.one((False, True)))
