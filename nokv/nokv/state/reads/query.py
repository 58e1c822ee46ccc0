"""Answer all reads, from the current state or at a version that is pinned in their view."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from nokv.errors import (
    InvalidArgument,
    NameTooLong,
    NoAttribute,
    NokvError,
    NotFound,
    Stale,
    VersionNotPinned,
)
from nokv.state.arguments import check_at, check_name, check_xattr_name
from nokv.state.context import (
    READER,
    enter,
    is_directory,
    is_symlink,
    load_attr,
    load_usage,
    make_attr,
    need_inode,
)
from nokv.state.ops import admin_secrets, certificates, set_lock, tokens
from nokv.state.ops.attributes import set_acl
from nokv.state.ops.attributes.set_quota import get_quota, need_countable
from nokv.state.ops.contents import import_objects, token_uploads
from nokv.state.ops.contents.mark_damaged import list_damaged
from nokv.state.ops.delegations.read_delegations import get_delegation
from nokv.state.ops.delegations.write_back import get_write_back
from nokv.state.ops.encryption import decode_kms_key
from nokv.state.ops.mount_caches import CACHES_ON
from nokv.state.ops.names.replace_directory import replaced_at
from nokv.state.ops.views import schedules, scope
from nokv.state.ops.views.runs import get_work
from nokv.state.reads import (
    admin,
    body_map,
    compare,
    diff,
    events,
    gc,
    generations,
    holds,
    list_locks,
    list_trash,
    list_views,
    log,
    merging,
    moments,
    route,
)
from nokv.state.reads.ancestors import Ancestor
from nokv.state.reads.body_map import Holes, whole_map
from nokv.state.reads.find_foreign import find_foreign
from nokv.state.reads.find_imported import find_imported
from nokv.state.reads.list_inline import list_inline
from nokv.state.reads.paging import page_of_entries
from nokv.state.reads.s3_keys import has_keys
from nokv.state.scopes import needs, replies
from nokv.state.scopes.guard import Guard, outside
from nokv.state.store import keys
from nokv.state.store.branches import PRESENT
from nokv.state.store.families import Family
from nokv.state.store.pinned import Source, shard_of
from nokv.state.store.printable import printable, printable_at
from nokv.state.store.records import (
    Dentry,
    body_of,
    decode_dentry,
    decode_value,
    decode_volume,
)
from nokv.state.store.txn import Txn
from nokv.state.tree import acl
from nokv.state.tree.moment_access import MomentSource, has_still, need_still
from nokv.state.tree.permissions import R, W, X, as_owner, may, need, permissions
from nokv.state.tree.reserved import NAME, reserved_in
from nokv.state.tree.resolve import Found, leads_to, resolve, resolve_parent
from nokv.state.tree.snapshot_access import visit
from nokv.state.tree.token_cover import ANCESTOR, Above, cover_of
from nokv.types.copies import GetQuota
from nokv.types.damage import ListDamaged
from nokv.types.delegations import GetDelegation
from nokv.types.inline import ListInline
from nokv.types.limits import GENERATIONS_MAX, MAPS_MAX, NAME_BYTES_MAX, PAGE_MAX, UINT63_MAX
from nokv.types.reads import (
    Access,
    AttrReply,
    BodyMap,
    BodyMapReply,
    BodyMaps,
    BodyMapsReply,
    BytesReply,
    DirEntry,
    DirPage,
    GenerationsReply,
    GetAttr,
    GetGenerations,
    GetUsage,
    GetVolume,
    GetXattr,
    ListXattr,
    Lookup,
    NamesReply,
    Read,
    ReadDir,
    ReadEvents,
    ReadEventsBelow,
    ReadLink,
    ReadValue,
    ScanDir,
    StatFs,
    StatFsReply,
    UsageReply,
    VolumeReply,
)
from nokv.types.runs import GetWork
from nokv.types.schedules import ListSchedules
from nokv.types.sources import FindForeign, FindImported, ListSources
from nokv.types.tokens import FindScopes
from nokv.types.values import Attr, Caller, FileType
from nokv.types.write_back import GetWriteBack

_INODE = Family.INODE
_DENTRY = Family.DENTRY


def run(txn: Txn, caller: Caller, request: Read) -> ReadValue:
    """Answer the read of a checked caller, between two entries.

    Raises the errors of docs/reference/rules.md, and VersionNotPinned if no pin of the view holds
    the version.
    """
    cover = None if caller.grant is None else cover_of(txn.present, caller)
    if cover is None:
        return _answer(txn, caller, request)
    needs.check(Guard(txn.present, caller, 0, txn.counters.cluster_ns), request)
    try:
        value = _answer(txn, as_owner(caller) if needs.is_by_handle(request) else caller, request)
    except Above as above:
        value = Ancestor(txn.present, caller, cover, above).answer(request)
    return replies.shown(txn.present, caller, cover, value)


def _answer(txn: Txn, caller: Caller, request: Read) -> ReadValue:
    kind = type(request)
    handler = _IN_TREE.get(kind)
    if handler is None:
        value: ReadValue = _IN_SHARD[kind](txn, caller, request)
        return value
    at = request.parent if isinstance(request, Lookup) else request.at  # type: ignore[union-attr]
    check_at(at)
    source: Source = txn.present
    version: int = getattr(request, "at_version", 0)
    if version:
        if not 0 < version < PRESENT:
            message = f"no version {version}"
            raise VersionNotPinned(message)
        if version in txn.moment_versions:
            past = MomentSource(txn.present, caller, version)
            shown: ReadValue = handler(past, caller, request)
            return moments.without_hashes(past, caller, shown)
        source = visit(txn.present, caller, at.view, version)
    answer: ReadValue = handler(source, caller, request)
    return answer


# ---------------------------------------------------------------- inodes


def _need(source: Source, found: Found, caller: Caller, mask: int) -> None:
    need(found.inode, caller, mask)
    need_still(source, (found.view, found.ino), mask)


def _attr(found: Found) -> AttrReply:
    return AttrReply(make_attr(found.view, found.ino, found.inode, found.version))


def _get_attr(source: Source, caller: Caller, request: GetAttr) -> AttrReply:
    found = resolve(source, caller, READER, request.at)
    view, ino, inode = found.view, found.ino, found.inode
    attr = make_attr(view, ino, inode, found.version)
    if is_directory(inode):
        return AttrReply(attr, is_original=not replaced_at(source, view, ino, inode))
    return AttrReply(attr, hole_bytes=Holes(source).count(attr))


def _lookup(source: Source, caller: Caller, request: Lookup) -> AttrReply:
    check_name(request.name)
    if request.path is not None:
        check_at(request.path)
    parent = resolve_parent(source, caller, READER, request.parent)
    _need(source, parent, caller, X)
    view = parent.view
    value = source.get(_DENTRY, keys.dentry(view, parent.ino, request.name))
    checked = request.path if value is None or request.map_bytes else None
    moved = checked is not None and not leads_to(source, caller, checked, (view, parent.ino))
    if value is None:
        if moved:
            raise Stale(
                "{} is no longer at the path where it was found", printable_at(request.parent)
            )
        raise NotFound("{}: no such file or directory", printable_at(request.parent, request.name))
    attr = _named(source, view, decode_dentry(body_of(value)))
    hole_bytes = Holes(source).count(attr)
    if not request.map_bytes or attr.mode >> 12 != FileType.REGULAR:
        return AttrReply(attr, moved=moved, hole_bytes=hole_bytes)
    inode = need_inode(source, attr.view, attr.inode)
    access = has_still(source, (attr.view, attr.inode), permissions(inode, caller))
    has_map = access & R and not (moved or inode.is_given_up)
    chunks = whole_map(source, attr, request) if has_map else None
    return AttrReply(attr, access, chunks, moved, hole_bytes)


def _named(source: Source, view: int, dentry: Dentry) -> Attr:
    """Return the attributes of the inode that an entry of `view` leads to."""
    view, ino = enter(view, dentry)
    source.enter(view)
    attr = load_attr(source, view, ino)
    assert attr is not None, f"inode {view}:{ino} is named and does not exist"
    return attr


def _access(source: Source, caller: Caller, request: Access) -> AttrReply:
    if not 0 <= request.mask <= 7:
        message = f"access mask {request.mask}"
        raise InvalidArgument(message)
    found = resolve(source, caller, READER, request.at)
    _need(source, found, caller, request.mask)
    cover = cover_of(source, caller) if request.mask & W else None
    if cover is not None and not cover.may_write(found.view):
        raise outside(request.at)
    return _attr(found)


def _read_link(source: Source, caller: Caller, request: ReadLink) -> BytesReply:
    found = resolve(source, caller, READER, request.at)
    if not is_symlink(found.inode):
        message = "not a symbolic link"
        raise InvalidArgument(message)
    need_still(source, (found.view, found.ino), 0)
    return BytesReply(found.inode.target)


def _get_usage(source: Source, caller: Caller, request: GetUsage) -> UsageReply:
    found = resolve_parent(source, caller, READER, request.at)
    need_countable(found.inode, caller)
    if type(source) is MomentSource:
        _need(source, found, caller, R | X)
    usage = load_usage(source, found.view, found.ino)
    hidden = reserved_in(source, found.view, found.ino)
    if hidden is None:
        return UsageReply(usage.entries, usage.size_bytes)
    inside = load_usage(source, *hidden)
    return UsageReply(usage.entries - inside.entries - 1, usage.size_bytes - inside.size_bytes)


# ---------------------------------------------------------------- directories


def _read_dir(source: Source, caller: Caller, request: ReadDir) -> DirPage:
    if not 1 <= request.limit <= PAGE_MAX:
        message = f"a page of {request.limit} names; 1 to {PAGE_MAX} are possible"
        raise InvalidArgument(message)
    if len(request.after) > NAME_BYTES_MAX:
        message = f"a cursor of {len(request.after)} bytes"
        raise NameTooLong(message)
    found = resolve_parent(source, caller, READER, request.at)
    _need(source, found, caller, R)
    prefix = keys.inode(found.view, found.ino)
    shard, version = shard_of(source), source.at_version
    rows, cut = page_of_entries(shard, caller, prefix, request.after, request.limit, version)
    hidden = NAME if reserved_in(source, found.view, found.ino) is not None else b""
    is_closed = caller.grant is not None and not (
        may(found.inode, caller, X) and has_still(source, (found.view, found.ino), X)
    )
    holes = Holes(source) if request.plus and not is_closed else None
    entries = tuple(
        _entry(source, found.view, key[16:], value, holes)
        for key, value in rows
        if key[16:] != hidden
    )
    if request.for_s3 and found.inode.nlink > 2 and type(source) is not MomentSource:
        entries = tuple(_with_keys(source, caller, one) for one in entries)
    last = rows[-1][0] if rows else None
    after = request.after if last is None else last[16:]
    if cut is not None:
        after = cut[16:]
    attr = make_attr(found.view, found.ino, found.inode, found.version)
    return DirPage(entries, cut is not None, attr, after)


def _scan_dir(source: Source, caller: Caller, request: ScanDir) -> DirPage:
    page = _read_dir(source, caller, ReadDir(request.at, request.after, request.limit, plus=True))
    entries = tuple(_with_access(source, caller, entry) for entry in page.entries)
    directory = need_inode(source, page.directory.view, page.directory.inode)
    access = permissions(directory, caller)
    return msgspec.structs.replace(page, entries=entries, access=access)


def _entry(source: Source, view: int, name: bytes, value: bytes, holes: Holes | None) -> DirEntry:
    """Return an entry of a listing; with `holes`, also its attributes."""
    dentry = decode_dentry(body_of(value))
    shown, ino = enter(view, dentry)
    if holes is None:
        return DirEntry(name, ino, dentry.file_type, shown)
    if shown != view and type(source) is MomentSource and not source.shows(shown):
        return DirEntry(name, ino, dentry.file_type, shown, make_attr(shown, ino, ANCESTOR, 0))
    attr = _named(source, view, dentry)
    return DirEntry(name, ino, dentry.file_type, shown, attr, 0, 0, holes.count(attr))


def _with_keys(source: Source, caller: Caller, entry: DirEntry) -> DirEntry:
    if entry.attr is None or entry.file_type != FileType.DIRECTORY:
        return entry
    found = has_keys(source, caller, entry.view, entry.inode)
    return msgspec.structs.replace(entry, has_keys=found)


def _with_access(source: Source, caller: Caller, entry: DirEntry) -> DirEntry:
    if entry.attr is None:
        return entry
    inode = need_inode(source, entry.view, entry.inode)
    access = permissions(inode, caller)
    return msgspec.structs.replace(entry, access=access, xattr_bytes=inode.xattr_bytes)


# ---------------------------------------------------------------- extended attributes


def _shown(caller: Caller, name: bytes) -> bool:
    """Whether the caller may see the attribute."""
    return caller.uid == 0 or name.startswith(b"user.")


def _get_xattr(source: Source, caller: Caller, request: GetXattr) -> BytesReply:
    check_xattr_name(request.name)
    found = resolve(source, caller, READER, request.at)
    if request.name in acl.NAMES:
        return BytesReply(set_acl.shown(found.inode, request.name))
    if request.name.startswith(b"user."):
        _need(source, found, caller, R)
    value = None
    if _shown(caller, request.name):
        value = source.get(Family.XATTR, keys.xattr(found.view, found.ino, request.name))
    if value is None:
        message = f"no attribute {printable(request.name)}"
        raise NoAttribute(message)
    return BytesReply(decode_value(body_of(value)))


def _list_xattr(source: Source, caller: Caller, request: ListXattr) -> NamesReply:
    found = resolve(source, caller, READER, request.at)
    need_still(source, (found.view, found.ino), 0)
    lists = acl.names_of(found.inode)
    if not found.inode.xattr_bytes:
        return NamesReply(lists)
    prefix = keys.inode(found.view, found.ino)
    rows = source.scan(Family.XATTR, prefix, keys.after_prefix(prefix))
    names = [key[16:] for key, _ in rows if _shown(caller, key[16:])]
    return NamesReply(tuple(sorted((*names, *lists))))


# ---------------------------------------------------------------- the whole shard


def _stat_fs(txn: Txn, _caller: Caller, _request: StatFs) -> StatFsReply:
    return StatFsReply(txn.counters.files, txn.counters.size_bytes)


def _body_maps(txn: Txn, caller: Caller, request: BodyMaps) -> BodyMapsReply:
    if not 1 <= len(request.files) <= MAPS_MAX:
        message = f"the maps of {len(request.files)} files; 1 to {MAPS_MAX} are possible"
        raise InvalidArgument(message)
    maps: list[BodyMapReply | None] = []
    size = 0
    for at in request.files:
        try:
            whole = BodyMap(at, 0, UINT63_MAX, request.at_version, foreign=request.foreign)
            found = run(txn, caller, whole)
        except NokvError:
            maps.append(None)
            continue
        assert isinstance(found, BodyMapReply)
        maps.append(found)
        size += body_map.map_bytes(found)
        if size >= body_map.REPLY_BYTES_MAX:
            break
    return BodyMapsReply(tuple(maps))


def _get_generations(txn: Txn, caller: Caller, request: GetGenerations) -> GenerationsReply:
    if not 1 <= len(request.files) <= GENERATIONS_MAX:
        message = f"{len(request.files)} files; 1 to {GENERATIONS_MAX} are possible"
        raise InvalidArgument(message)
    generations = []
    for at in request.files:
        try:
            check_at(at)
            generations.append(resolve(txn.present, caller, READER, at).inode.generation)
        except NokvError:
            generations.append(0)
    return GenerationsReply(tuple(generations))


def _get_volume(txn: Txn, _caller: Caller, _request: GetVolume) -> VolumeReply:
    row = txn.present.get(Family.META, keys.VOLUME)
    if row is None:
        message = "the volume is not initialised"
        raise NotFound(message)
    v = decode_volume(row)
    return VolumeReply(
        v.volume,
        v.kind,
        v.endpoint,
        v.bucket,
        v.prefix,
        v.region,
        v.inline_max,
        v.chunk_bytes,
        v.block_bytes,
        txn.counters.owner_epoch,
        decode_kms_key(txn.present.get(Family.META, keys.KMS_KEY)),
        txn.present.get(Family.META, keys.MOUNT_CACHES) == CACHES_ON,
    )


_IN_TREE: dict[type, Callable[[Source, Caller, Any], Any]] = {
    GetAttr: _get_attr,
    Lookup: _lookup,
    ReadLink: _read_link,
    ReadDir: _read_dir,
    ScanDir: _scan_dir,
    GetXattr: _get_xattr,
    ListXattr: _list_xattr,
    GetUsage: _get_usage,
    GetQuota: get_quota,
    Access: _access,
    BodyMap: body_map.HANDLERS[BodyMap],
    **set_lock.READS_IN_TREE,
}
"""Reads that start at an address, in the current state or at a pinned version."""

_IN_SHARD: dict[type, Callable[[Any, Caller, Any], Any]] = {
    StatFs: _stat_fs,
    ReadEvents: events.read_events,
    ReadEventsBelow: events.read_events,
    GetVolume: _get_volume,
    BodyMaps: _body_maps,
    GetGenerations: _get_generations,
    GetDelegation: get_delegation,
    GetWriteBack: get_write_back,
    GetWork: get_work,
    **admin.HANDLERS,
    **list_locks.HANDLERS,
    **list_trash.HANDLERS,
    **compare.HANDLERS,
    **diff.HANDLERS,
    **generations.HANDLERS,
    **log.HANDLERS,
    **merging.HANDLERS,
    **moments.HANDLERS,
    **gc.HANDLERS,
    **holds.HANDLERS,
    **list_views.HANDLERS,
    **route.HANDLERS,
    **set_lock.READS_IN_SHARD,
    ListSchedules: schedules.list_schedules,
    FindScopes: scope.find_scopes,
    **tokens.READS,
    **certificates.READS,
    **admin_secrets.READS,
    **token_uploads.READS,
    ListSources: import_objects.list_sources,
    FindForeign: find_foreign,
    FindImported: find_imported,
    ListDamaged: list_damaged,
    ListInline: list_inline,
}
"""Reads of the shard as a whole."""
