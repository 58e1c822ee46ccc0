"""Checks an operation's arguments in the order of its fields, without looking at the state."""

from __future__ import annotations

import string

from nokv.errors import (
    FileTooLarge,
    InvalidArgument,
    NameTooLong,
    NotSupported,
    ResultTooLarge,
    TooLarge,
)
from nokv.types import commands as c
from nokv.types import shards as s
from nokv.types import trash as t
from nokv.types import views as v
from nokv.types.admin_secrets import BeginSecretChange
from nokv.types.certificates import (
    RevokeCertificate,
)
from nokv.types.clients import EvictClient
from nokv.types.copies import Copy, CopyMode, CopyRange, SetQuota
from nokv.types.delegations import Delegate
from nokv.types.inline import RANGES_MAX, MoveClosed, MoveInline
from nokv.types.limits import (
    BLOCK_BYTES,
    BULK_NAMES_MAX,
    CHUNK_BYTES,
    ETAG_CHARACTERS_MAX,
    FILE_BYTES_MAX,
    MERGE_CHECKS_MAX,
    MERGE_STEPS_MAX,
    MESSAGE_BYTES_MAX,
    NAME_BYTES_MAX,
    PATH_BYTES_MAX,
    SESSION_TTL_NS_MAX,
    SESSION_TTL_NS_MIN,
    SNAPSHOT_NAME_CHARACTERS_MAX,
    SNAPSHOT_TTL_NS_MAX,
    SNAPSHOT_TTL_NS_MIN,
    STAGED_RANGES_MAX,
    SUM_BYTES,
    SYMLINK_TARGET_BYTES_MAX,
    UINT63_MAX,
    XATTR_VALUE_BYTES_MAX,
)
from nokv.types.merges import Bring, BringStaged, Refill
from nokv.types.runs import BeginWork, EndWork
from nokv.types.s3 import Prune, Removal
from nokv.types.schedules import SetSchedule
from nokv.types.sources import AddSource, Import
from nokv.types.space import REPACK_MAX, Repack
from nokv.types.tokens import CreateToken, ExtendToken, MakeScope, RevokeToken
from nokv.types.values import FileType
from nokv.types.write_back import INODES_MAX
from nokv_model.core import acls
from nokv_model.core.access import FROZEN, check_at, check_name
from nokv_model.core.body import WHOLE, check_body, packed
from nokv_model.core.locks import check_lock
from nokv_model.core.tree import file_type
from nokv_model.ops import admin_secrets, backups, certificates, tokens
from nokv_model.ops.importing import check_import, check_source

PERMISSIONS = 0o7777
UMASK_MAX = 0o777
ID_MAX = 2**32 - 2
UPLOADS_LEASED_MAX = 4096
NONCE_BYTES = 16
SHA256_BYTES = 32
STEP_MAX = 65_536

DEVICES = frozenset({FileType.CHARACTER, FileType.BLOCK})
NODES = DEVICES | {FileType.REGULAR, FileType.FIFO, FileType.SOCKET}


def _require(condition: object, message: str) -> None:
    if not condition:
        raise InvalidArgument(message)


def _permissions(mode: int) -> None:
    _require(0 <= mode <= PERMISSIONS, "mode bits beyond 7777")


def _time(time: int | None) -> None:
    _require(time is None or c.TIME_NOW <= time <= UINT63_MAX, "a time out of range")


def check_xattr_name(name: bytes) -> None:
    """Check an attribute's name; raise NameTooLong, InvalidArgument or NotSupported."""
    if len(name) > NAME_BYTES_MAX:
        message = "an attribute name over the limit"
        raise NameTooLong(message)
    _require(name and b"\0" not in name, "an empty attribute name, or one with NUL")
    space, _, rest = name.partition(b".")
    of_list = name in (acls.ACCESS, acls.DEFAULT)
    if (space not in {b"user", b"trusted", b"security"} or not rest) and not of_list:
        message = "an attribute outside user., trusted. and security."
        raise NotSupported(message)


def check_merge(op: c.Merge | c.MergeSteps) -> None:
    """Check the arguments of a merge, and those of its steps."""
    checks = op.checks if isinstance(op, c.Merge) else ()
    has_too_many = isinstance(op, c.Merge) and len(op.staged) > STAGED_RANGES_MAX
    if has_too_many or len(op.steps) > MERGE_STEPS_MAX or len(checks) > MERGE_CHECKS_MAX:
        message = "a merge over its limits"
        raise TooLarge(message)
    if isinstance(op, c.Merge):
        _check_lease(op.keep_ns, held=False)
        _check_message(op.message.encode())
        _require(bool(op.source) != bool(op.undoes), "a source and an undo, or neither")
        _require(not op.replacement or not (op.steps or checks), "a replacement with steps")
    for name in (check.name for check in checks if check.name):
        check_name(name)
    for step in op.steps:
        if isinstance(step, Bring | BringStaged):
            check_at(step.source)
            check_name(step.source_name)
            check_at(step.parent)
            check_name(step.name)
        elif isinstance(step, Refill):
            check_at(step.source)
            check_at(step.target)
        else:
            check_arguments(step)


def _check_message(text: bytes) -> None:
    _require(len(text) <= MESSAGE_BYTES_MAX, "a text over the limit")


def check_arguments(op: c.Op | c.InnerOp) -> None:
    """Check the arguments of one operation; the caller checks each part of an `Atomic`."""
    match op:
        case c.Mkdir() | c.Create() | c.BulkCreate() | c.Mknod() | c.Symlink():
            _check_making(op)
        case c.Link():
            check_at(op.source)
            check_at(op.parent)
            check_name(op.name)
        case c.Unlink() | c.Rmdir() | c.RemoveTree() | v.WorkspaceConvert():
            check_at(op.parent)
            check_name(op.name)
        case c.Rename():
            check_at(op.source)
            check_name(op.source_name)
            check_at(op.target)
            check_name(op.target_name)
            flags = {0, c.RenameFlag.NOREPLACE, c.RenameFlag.EXCHANGE}
            _require(op.flags in flags, "rename flags that do not go together")
        case c.SetAttr():
            _check_set_attr(op)
        case c.SetXattr():
            check_at(op.target)
            check_xattr_name(op.name)
            if len(op.value) > XATTR_VALUE_BYTES_MAX:
                message = "a value over the limit"
                raise ResultTooLarge(message)
            _require(op.flags in set(c.XattrFlag), "xattr flags out of range")
            if op.name in (acls.ACCESS, acls.DEFAULT):
                acls.parse(op.value)
        case c.SetEtag():
            check_at(op.target)
            _require(len(op.etag) <= ETAG_CHARACTERS_MAX, "an ETag over the limit")
        case c.RemoveXattr():
            check_at(op.target)
            check_xattr_name(op.name)
        case c.Publish():
            _check_publish(op)
        case c.StageSwap():
            check_at(op.parent)
            check_name(op.name)
            _require(op.stage_mode in set(c.StageMode), "no such stage mode")
        case c.StageBegin():
            roots = {FileType.DIRECTORY, FileType.REGULAR}
            _require(file_type(op.mode) in roots, "a staged root is a directory or a regular file")
        case c.OpenSession():
            _require(len(op.nonce) == NONCE_BYTES, "a nonce of another length")
            _require(SESSION_TTL_NS_MIN <= op.ttl_ns <= SESSION_TTL_NS_MAX, "a ttl out of range")
        case _:
            _check_numbers(op)


def _check_numbers(op: c.Op | c.InnerOp) -> None:
    match op:
        case Delegate():
            _require(0 < op.holder <= UINT63_MAX, "a holder out of range")
        case Prune():
            check_at(op.target)
            _require(op.removal in set(Removal), "no such removal")
        case c.DelegateWrites():
            check_at(op.root)
            _require(0 <= op.inodes <= INODES_MAX, "too many inode numbers")
        case c.ReturnWrites():
            check_at(op.root)
        case BeginWork() | EndWork():
            check_at(op.root)
            _check_message(getattr(op, "command", b""))
        case Import():
            check_import(op)
        case AddSource():
            check_source(op.source)
        case c.LeaseUploads():
            _require(1 <= op.count <= UPLOADS_LEASED_MAX, "too many uploads, or none")
        case c.Reap() | c.TrimEvents() | v.ExpireSnapshots() | v.Flatten() | t.ExpireTrash():
            _require(1 <= op.limit <= STEP_MAX, "a step out of range")
        case _:
            _check_operator(op)


def _check_operator(op: c.Op | c.InnerOp) -> None:
    match op:
        case BeginSecretChange():
            admin_secrets.check(op)
        case EvictClient() if len(op.client) != 12 or set(op.client) - set("0123456789abcdef"):
            message = "no id of a client"
            raise InvalidArgument(message)
        case RevokeCertificate():
            certificates.check(op)
        case CreateToken() | ExtendToken() | RevokeToken():
            tokens.check(op)
        case SetSchedule():
            check_at(op.at)
            _check_shown_path(op.path)
            _require(min(op.counts) >= 0 < max(op.counts), "no counts of a schedule")
        case MakeScope():
            check_at(op.at)
        case c.CreateBackup():
            backups.check_create(op)
        case c.RestoreVolume():
            _require(0 < op.owner_epoch < 2**32, "an invalid owner epoch")
        case _:
            _check_copies_and_views(op)


def _check_copies_and_views(op: c.Op | c.InnerOp) -> None:
    match op:
        case Copy():
            check_at(op.source)
            check_at(op.parent)
            check_name(op.name)
            _require(op.copy_mode in set(CopyMode), "no such copy mode")
            _permissions(op.mode)
            _require(0 <= op.at_version <= UINT63_MAX, "a version out of range")
        case c.Pack() | c.PublishPacked() | Repack() | MoveInline() | MoveClosed():
            _check_packed(op)
        case c.ClearRange():
            check_at(op.target)
            _require(op.offset >= 0 and op.length >= 1, "an empty or negative range")
            _check_size(op.offset + op.length)
        case SetQuota():
            check_at(op.at)
            _require(0 <= op.entries <= UINT63_MAX, "a limit out of range")
            _require(0 <= op.size_bytes <= UINT63_MAX, "a limit out of range")
        case CopyRange():
            check_at(op.source)
            check_at(op.target)
            _require(min(op.source_offset, op.target_offset, op.length) >= 0, "a negative range")
            _check_size(max(op.source_offset, op.target_offset) + op.length)
            _require(0 <= op.at_version <= UINT63_MAX, "a version out of range")
        case v.SnapshotCreate():
            check_at(op.at)
            _require(is_snapshot_name(op.name), "no name for a snapshot")
            _check_shown_path(op.path)
            _check_lease(op.ttl_ns, held=True)
            _check_message(op.message.encode())
        case v.SnapshotRenew():
            _check_lease(op.ttl_ns, held=True)
        case v.Clone():
            _check_clone(op)
        case v.WorkspaceCreate() | s.Place():
            check_at(op.parent)
            check_name(op.name)
            _permissions(op.mode)
        case s.AddShard() | s.JoinShard() | s.MakeTree():
            _check_shard(op)
        case v.Rollback() | v.Accept():
            check_at(op.parent)
            check_name(op.name)
            _check_shown_path(op.path)
            _check_lease(op.keep_ns, held=False)
        case t.Trash() | t.RestoreTrash() | t.EmptyTrash() | t.KeepTrash():
            _check_trash(op)
        case _:
            check_lock(op)


def _check_clone(op: v.Clone) -> None:
    check_at(op.source)
    check_at(op.parent)
    check_name(op.name)
    _check_message(op.command)
    is_plain = not op.keep_base and not op.command and not op.is_sandboxed
    _require(is_plain or not isinstance(op, v.CloneFirst), "a move has no record")


def _check_shard(op: s.AddShard | s.JoinShard | s.MakeTree) -> None:
    if isinstance(op, s.AddShard):
        _require(1 <= len(op.members) <= s.MEMBERS_MAX, "members out of range")
        return
    if isinstance(op, s.JoinShard):
        _require(1 <= op.member.node <= s.NODE_MAX, "a node out of range")
        return
    _permissions(op.mode)
    _require(0 <= op.uid <= ID_MAX and 0 <= op.gid <= ID_MAX, "an owner out of range")


def _check_trash(op: t.Trash | t.RestoreTrash | t.EmptyTrash | t.KeepTrash) -> None:
    match op:
        case t.Trash():
            check_at(op.parent)
            check_name(op.name)
        case t.RestoreTrash():
            if op.parent is not None:
                check_at(op.parent)
            if op.name:
                check_name(op.name)
        case t.EmptyTrash():
            if len(op.entries) > t.TRASH_EMPTY_MAX:
                message = "too many entries"
                raise ResultTooLarge(message)
        case t.KeepTrash():
            _require(0 <= op.keep_ns <= t.TRASH_KEEP_NS_MAX, "a retention out of range")


def is_snapshot_name(name: str) -> bool:
    """Return whether a user may give a snapshot this name."""
    letters = string.ascii_letters + string.digits
    return (
        1 <= len(name) <= SNAPSHOT_NAME_CHARACTERS_MAX
        and not name.startswith("rollback-")
        and name[0] in letters + "_-"
        and set(name) <= set(letters + "._:-")
    )


def _check_shown_path(path: bytes) -> None:
    _require(path.startswith(b"/"), "a path that is not absolute")
    _require(len(path) <= PATH_BYTES_MAX, "a path over the limit")


def _check_lease(ttl_ns: int, *, held: bool) -> None:
    fits = SNAPSHOT_TTL_NS_MIN <= ttl_ns <= SNAPSHOT_TTL_NS_MAX
    _require(fits or (held and ttl_ns == v.HELD), "a lease out of range")


def _check_making(op: c.Mkdir | c.Create | c.BulkCreate | c.Mknod | c.Symlink) -> None:
    check_at(op.parent)
    if isinstance(op, c.BulkCreate):
        _require(op.names, "no names")
        if len(op.names) > BULK_NAMES_MAX:
            message = "too many names"
            raise ResultTooLarge(message)
        for name in op.names:
            check_name(name)
        _require(len(set(op.names)) == len(op.names), "a name twice")
    else:
        check_name(op.name)
    if isinstance(op, c.Symlink):
        if len(op.target) > SYMLINK_TARGET_BYTES_MAX:
            message = "a target over the limit"
            raise NameTooLong(message)
        _require(op.target and b"\0" not in op.target, "an empty target, or one with NUL")
    elif isinstance(op, c.Mknod):
        _require(file_type(op.mode) in NODES, "a type that mknod does not make")
        _require(0 <= op.rdev < 2**64, "a device number out of range")
    else:
        _permissions(op.mode)
    if not isinstance(op, c.Symlink):
        _umask(op.umask)


def _check_set_attr(op: c.SetAttr) -> None:
    check_at(op.target)
    if op.mode is not None:
        _permissions(op.mode)
    for identity in (op.uid, op.gid):
        _require(identity is None or 0 <= identity <= ID_MAX, "a uid or gid out of range")
    if op.size is not None:
        _check_size(op.size)
    _time(op.atime_ns)
    _time(op.mtime_ns)
    _require(op.flags is None or not op.flags & ~int(FROZEN), "unknown inode flags")
    _require(given(op), "nothing to set")


def _umask(umask: int) -> None:
    _require(0 <= umask <= UMASK_MAX, "a umask out of range")


def given(op: c.SetAttr) -> set[str]:
    """Return the names of the fields that a SetAttr sets."""
    fields = ("mode", "uid", "gid", "size", "atime_ns", "mtime_ns", "flags")
    return {field for field in fields if getattr(op, field) is not None}


def _check_size(size: int) -> None:
    _require(size >= 0, "a negative size")
    if size > FILE_BYTES_MAX:
        message = "a size over the limit"
        raise FileTooLarge(message)


def _check_repack(op: Repack) -> None:
    _require(len(op.ranges) <= REPACK_MAX >= len(op.chunks), "too many ranges or chunks")
    borders = [border for one in op.ranges for border in one]
    _require(borders == sorted(set(borders)), "ranges that are empty, touch or descend")
    _require(all(0 <= border <= BLOCK_BYTES for border in borders), "a range outside any object")
    _check_packed(c.Pack(op.upload, sum(end - start for start, end in op.ranges), op.sums))
    _require(list(op.chunks) == sorted(set(op.chunks)), "chunks out of order")
    _require(all(0 <= n <= UINT63_MAX for key in op.chunks for n in key), "a number out of range")


def _check_move(op: MoveInline) -> None:
    _require(len(op.ranges) <= RANGES_MAX, "too many ranges")
    borders = [(key, at) for key, start, end in op.ranges for at in (start, end)]
    _require(borders == sorted(set(borders)), "ranges that are empty, touch or descend")
    _require(all(0 <= at <= CHUNK_BYTES for _, at in borders), "a range outside its chunk")
    _require(all(0 <= n <= UINT63_MAX for key, _ in borders for n in key), "a number out of range")
    _check_packed(c.Pack(op.upload, sum(end - start for _, start, end in op.ranges), op.sums))


def _check_closed(op: MoveClosed) -> None:
    inodes = [one[0] for one in op.files]
    _require(len(inodes) <= RANGES_MAX, "too many files")
    _require(inodes == sorted(set(inodes)), "inodes out of order")
    _require(0 <= op.view <= UINT63_MAX, "a view out of range")
    _require(all(0 < n <= UINT63_MAX for one in op.files for n in one), "a number out of range")
    _check_packed(c.Pack(op.upload, sum(length for *_, length in op.files), op.sums))


def _check_packed(op: c.Pack | c.PublishPacked | Repack | MoveInline | MoveClosed) -> None:
    if isinstance(op, MoveClosed):
        _check_closed(op)
        return
    if isinstance(op, MoveInline):
        _check_move(op)
        return
    if isinstance(op, Repack):
        _check_repack(op)
        return
    if isinstance(op, c.Pack):
        _require(0 < op.length <= BLOCK_BYTES, "a pack of a bad length")
        _require(len(op.sums) == -(-op.length // SUM_BYTES) * 8, "sums of a bad length")
        return
    _check_publish(packed(op, None))
    _require(op.publish_mode in WHOLE, "only whole bodies are packed")
    _require(op.size >= 1 and op.offset >= 0, "an empty body, or a negative offset")


def _check_publish(op: c.Publish) -> None:
    check_at(op.parent)
    if op.name:
        check_name(op.name)
    _require(op.publish_mode in set(c.PublishMode), "no such publish mode")
    _require(op.name or op.publish_mode != c.PublishMode.CREATE, "a handle's file exists already")
    _permissions(op.mode)
    _check_size(op.size)
    check_body(op)
    _require(0 <= op.if_generation <= UINT63_MAX, "a generation out of range")
    _require(len(op.sha256) in {0, SHA256_BYTES}, "a SHA-256 of another length")
    _time(op.mtime_ns)
    _umask(op.umask)
    if op.body:
        by_handle = not op.name and not op.parent.path
        _require(0 < op.body <= UINT63_MAX, "a body out of range")
        _require(op.publish_mode == c.PublishMode.FOLD and by_handle, "a body without its handle")
