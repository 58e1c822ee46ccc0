"""Planted bugs, by name: each is a mistake somebody could make, and the machine must find it.

A bug replaces a function of `nokv.state` where it is used; the code itself has no hooks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import msgspec

from nokv.errors import NokvError, SessionExpired
from nokv.server.worker.garbage_collector import UPLOAD_MAX, Collector
from nokv.state import context, dispatch, machine, series, write_back_replay
from nokv.state.bodies import deletion_queue, extents, packs
from nokv.state.context import Context
from nokv.state.ops import backup
from nokv.state.ops import session as ops_session
from nokv.state.ops.attributes import set_attr
from nokv.state.ops.contents import copy, publish, stage
from nokv.state.ops.delegations import write_back
from nokv.state.ops.gc import collect_objects, give_up, reap, reap_views, repack
from nokv.state.ops.merging import merge
from nokv.state.ops.names import move_to_trash, remove, rename, replace_directory
from nokv.state.ops.views import rollback, scope, snapshot_clone
from nokv.state.reads import diff, find_foreign, generations, query
from nokv.state.store import graves, keys, txn
from nokv.state.store.families import Family
from nokv.state.store.records import (
    Counters,
    Pin,
    Snapshot,
    Writer,
    body_of,
    decode_chunk,
    is_whiteout,
)
from nokv.state.tree import acl, permissions, resolve, trash
from nokv.state.tree.body_places import Place as BodyPlace
from nokv.state.views import flatten, flatten_copy, inode_numbers, lifecycle, merge_bases
from nokv.types.commands import DelegateWrites, PinView, Replay, ReturnWrites
from nokv.types.diffs import Changed
from nokv.types.limits import CHUNK_BYTES
from nokv.types.reads import BodyMap
from nokv.types.shards import MakeTree
from nokv.types.sources import decode_foreign
from nokv.types.values import (
    FOREIGN,
    ROOT_INODE,
    ROOT_VIEW,
    StoredChunk,
    StoredExtent,
    StoredObject,
)
from nokv.types.views import SnapshotCreate

Replacement = Callable[..., Any]
"""Takes the original function, then its arguments."""


@dataclass(frozen=True)
class Bug:
    """What goes wrong, and where."""

    area: str
    what: str
    places: tuple[tuple[Any, Any], ...]
    replacement: Replacement

    @contextmanager
    def planted(self) -> Iterator[None]:
        """Run with the bug in place."""
        with ExitStack() as stack:
            for owner, name in self.places:
                stack.enter_context(_replaced(owner, name, self.replacement))
            yield


@contextmanager
def _replaced(owner: Any, name: Any, replacement: Replacement) -> Iterator[None]:
    """Replace an attribute of a module or class, or an entry of a table."""
    table = isinstance(owner, dict)
    original = owner[name] if table else getattr(owner, name)

    def changed(*arguments: Any, **named: Any) -> Any:
        return replacement(original, *arguments, **named)

    def put(value: Any) -> None:
        if table:
            owner[name] = value
        else:
            setattr(owner, name, value)

    put(changed)
    try:
        yield
    finally:
        put(original)


BUGS: dict[str, Bug] = {}


def plant(area: str, what: str, *places: tuple[Any, Any]) -> Callable[[Replacement], Replacement]:
    """Register a bug under its function's name."""

    def register(replacement: Replacement) -> Replacement:
        BUGS[replacement.__name__] = Bug(area, what, places, replacement)
        return replacement

    return register


# ---------------------------------------------------------------- dedupe and versions


@plant("dedupe", "results of failed commands are not kept", (machine.StateMachine, "_close"))
def forgotten_failures(original: Any, self: Any, command: Any, session: Any, result: bytes) -> Any:
    failed = b"" if result and machine_code(result) else result
    return original(self, command, session, failed)


def machine_code(result: bytes) -> int:
    """The error code of an encoded result."""
    code: int = msgspec.msgpack.decode(result)[1]
    return code


@plant("dedupe", "an ended session answers no retry", (machine.StateMachine, "_admit"))
def silent_tombstone(original: Any, self: Any, command: Any) -> Any:
    stored, session = original(self, command)
    if session.died:
        message = "ended"
        raise SessionExpired(message)
    return stored, session


@plant("dedupe", "a failed command gives its version back", (machine.StateMachine, "_roll_back"))
def version_given_back(original: Any, self: Any, saved: Counters) -> Any:
    result = original(self, saved)
    self._counters.version = self._txn.version = saved.version - 1
    return result


@plant("dedupe", "a watermark may fall", (ops_session, "_marked"))
def watermark_falls(original: Any, ctx: Any, session: Any, frame: Any) -> Any:
    marked = original(ctx, session, frame)
    lower = min(frame.watermark, session.next_upload)
    return msgspec.structs.replace(marked, watermark=lower)


# ---------------------------------------------------------------- rename and links


@plant("names", "a rename forgets the link count of what it replaces", (rename, "drop_name"))
def replaced_name_still_counts(original: Any, ctx: Any, view: int, ino: int, *rest: Any) -> Any:
    return original(ctx, view, ino, *rest) if rest[0].nlink <= 1 else None


@plant("names", "a directory may move below itself", (rename, "_check_loops"))
def loops(original: Any, source: Any, target: Any, to_up: Any, *, exchange: bool) -> Any:
    if source.ino != to_up[0]:
        return None
    return original(source, target, to_up, exchange=exchange)


@plant("names", "a move keeps the link counts of the parents", (rename, "touch_directory"))
def parents_keep_links(original: Any, *arguments: Any, nlink: int = 0, **named: Any) -> Any:
    del nlink
    return original(*arguments, **named)


@plant("names", "a second name does not count in usage", (Context, "add_usage"))
def links_are_free(original: Any, self: Any, view: int, directory: int, *counts: int) -> Any:
    entries, size, *grafts = counts
    return original(self, view, directory, entries, 0 if entries == 1 else size, *grafts)


@plant("names", "`..` leaves the top of a confined address", (resolve, "_check_up"))
def way_out(original: Any, source: Any, at: Any, directory: Any, top: Any, todo: Any) -> None:
    del top
    original(source, at, directory, None, todo)


@plant(
    "names",
    "the sticky bit is not looked at",
    (remove, "may_delete"),
    (rename, "may_delete"),
)
def sticky_is_ignored(original: Any, parent: Any, *others: Any) -> Any:
    return original(msgspec.structs.replace(parent, mode=parent.mode & ~0o1000), *others)


# ---------------------------------------------------------------- body maps


@plant("bodies", "a truncate leaves the tail in place", (set_attr, "truncate_body"))
def tail_comes_back(original: Any, ctx: Any, view: int, ino: int, inode: Any, size: int) -> Any:
    if size and size < inode.size:
        return msgspec.structs.replace(inode, size=size)
    return original(ctx, view, ino, inode, size)


@plant("bodies", "a patch drops what stands behind it", (publish, "overlay"))
def patch_cuts(original: Any, old: StoredChunk, new: StoredChunk) -> StoredChunk:
    end = max((e.offset + e.length for e in new.extents), default=CHUNK_BYTES)
    kept = tuple(e for e in old.extents if e.offset < end)
    cut: StoredChunk = original(msgspec.structs.replace(old, extents=kept), new)
    return cut


@plant("bodies", "an append across a chunk keeps its object's offset", (publish, "move"))
def append_repeats_itself(original: Any, *arguments: Any) -> Any:
    placed = original(*arguments)
    first = min(placed, default=0)
    return {
        index: chunk
        if index == first
        else msgspec.structs.replace(
            chunk,
            extents=tuple(msgspec.structs.replace(e, object_offset=0) for e in chunk.extents),
        )
        for index, chunk in placed.items()
    }


@plant("bodies", "kept extents are born again", (publish, "overlay"))
def born_again(original: Any, old: StoredChunk, new: StoredChunk) -> StoredChunk:
    merged: StoredChunk = original(old, new)
    born = max(e.born for e in new.extents)
    extents = tuple(msgspec.structs.replace(e, born=born) for e in merged.extents)
    return msgspec.structs.replace(merged, extents=extents)


@plant("bodies", "a replaced body is not queued", (publish, "drop_body"))
def body_leaks(original: Any, *arguments: Any, **named: Any) -> None:
    del original, arguments, named


# ---------------------------------------------------------------- history and pins


@plant("history", "a pin holds the version of its own command", (dispatch._HANDLERS, PinView))
def pin_is_late(original: Any, ctx: Any, op: Any) -> Any:
    pinned = original(ctx, op)
    late = msgspec.structs.replace(pinned, version=pinned.version + 1)
    ctx.txn.delete_pin(pinned.view, pinned.version, pinned.pin)
    ctx.txn.put_pin(late.view, late.version, late.pin, Pin(ctx.session_id))
    return late


@plant("history", "deletions leave no history", (txn.Txn, "delete"))
def deletions_are_final(original: Any, self: Any, family: Any, key: bytes, **named: Any) -> Any:
    pins, self._pins = self._pins, {}
    try:
        return original(self, family, key, **named)
    finally:
        self._pins = pins


@plant("history", "a record born at the pin is not kept", (txn.Txn, "_retire"))
def off_by_one(original: Any, self: Any, *arguments: Any, **named: Any) -> Any:
    pins = self._pins
    self._pins = {view: tuple(version - 1 for version in found) for view, found in pins.items()}
    try:
        return original(self, *arguments, **named)
    finally:
        self._pins = pins


@plant("history", "an unpinned version takes older pins' history along", (reap, "_reclaim_bucket"))
def reclaims_too_much(original: Any, ctx: Any, start: bytes, bucket: bytes, *rest: Any) -> Any:
    return original(ctx, start[:16] + bytes(8), bucket, *rest)


@plant("history", "the collector does not look at pins", (collect_objects, "is_safe"))
def pins_hold_nothing(original: Any, drop: Any, guards: Any, grace_ns: int) -> Any:
    return original(drop, msgspec.structs.replace(guards, pins=lambda _: ()), grace_ns)


@plant("history", "the collector does not look at floors", (collect_objects, "is_safe"))
def floors_hold_nothing(original: Any, drop: Any, guards: Any, grace_ns: int) -> Any:
    return original(drop, msgspec.structs.replace(guards, floor=2**63 - 1), grace_ns)


@plant("history", "the collector does not look at leases", (collect_objects, "is_safe"))
def leases_hold_nothing(original: Any, drop: Any, guards: Any, grace_ns: int) -> Any:
    return original(drop, msgspec.structs.replace(guards, has_lease=lambda *_: False), grace_ns)


@plant("history", "a sweep deletes the open uploads of a live session", (Collector, "_end_of"))
def sweeps_the_living(original: Any, *arguments: Any) -> int:
    return original(*arguments) and UPLOAD_MAX


# ---------------------------------------------------------------- views


@plant("views", "a dead view goes at once, whatever is pinned of it", (reap_views, "end_view"))
def zombie(original: Any, ctx: Any, number: int) -> None:
    record = ctx.txn.view(number)
    if record is None or not record.dead or not ctx.txn.pins(number):
        original(ctx, number)
    else:
        lifecycle.release_origin(ctx, number, record)


@plant("views", "a view below a directory is not taken along", (snapshot_clone, "nested_below"))
def nested(original: Any, *arguments: Any) -> tuple[()]:
    del original, arguments
    return ()


@plant("views", "a clone begins with the version of its own command", (snapshot_clone, "plan_copy"))
def pbefore(original: Any, ctx: Any, shown: Any, *rest: Any, **named: Any) -> Any:
    late = msgspec.structs.replace(shown, version=max(shown.version, ctx.version))
    return original(ctx, late, *rest, **named)


@plant("views", "a whiteout that ends leaves no history", (txn.Txn, "_retire"))
def whist(original: Any, self: Any, family: Any, key: bytes, *rest: Any, **named: Any) -> Any:
    own = self.own(family, key)
    if own is not None and is_whiteout(own):
        return None
    return original(self, family, key, *rest, **named)


@plant("views", "what is flattened is born at once", (flatten_copy.Copier, "__init__"))
def flat(original: Any, self: Any, ctx: Any, *rest: Any) -> None:
    original(self, ctx, *rest)
    self.created, self._born = ctx.version, ctx.version.to_bytes(8, "big")


@plant("flatten", "trees that were cloned in the trash are skipped", (flatten._Step, "_roots_at"))
def root_alone(original: Any, *arguments: Any) -> Any:
    return original(*arguments)[:1]


@plant("views", "names outside of a clone's root count in it", (context, "_is_inside"))
def nlink(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return True


@plant(
    "holds",
    "an object goes with the first of its holds",
    (collect_objects, "_noted"),
    (collect_objects, "is_held"),
)
def hold(original: Any, *arguments: Any) -> list[bytes]:
    del original, arguments
    return []


@plant(
    "packs",
    "the row that ends the last hold of a pack ends too",
    (collect_objects, "_deletes_nothing"),
)
def pack_stays(original: Any, source: Any, objects: Any, *, copies: bool) -> bool:
    del original, source, copies
    return bool(objects) and not any(obj.sums for obj in objects)


@plant("packs", "a pack is deleted with its first file", (packs, "load_pack"))
def first_file(original: Any, source: Any, obj: Any) -> Any:
    pack = original(source, obj)
    return pack and msgspec.structs.replace(pack, holds=b"")


@plant("packs", "a file's hold of its pack never ends", (packs, "end_hold"))
def endless_hold(original: Any, *arguments: Any) -> None:
    del original, arguments


@plant("holds", "a rewrite moves a file whose bytes it has not copied", (repack, "_moved"))
def repack_range(original: Any, op: Any, *rest: Any) -> Any:
    return original(msgspec.structs.replace(op, ranges=((0, 2**22),)), *rest)


@plant("holds", "a rewrite moves the files of a removed tree", (repack, "Places"))
def repack_removed(original: Any, source: Any) -> Any:
    places = original(source)
    places._of_top = lambda *_: BodyPlace.LIVE
    return places


@plant("holds", "a rewrite leaves no old map for pins and readers", (repack, "write_chunk"))
def repack_pinned(original: Any, ctx: Any, key: bytes, chunk: StoredChunk) -> None:
    del original
    ctx.txn.set_record(Family.CHUNK, key, ctx.txn.encode(chunk))


@plant("holds", "a patch is merged into what its writer saw once", (publish, "load_chunk"))
def patch(original: Any, ctx: Any, key: bytes) -> StoredChunk:
    end = keys.pack(keys.chunk_parts(key)[0] + 1)
    for row, value in ctx.txn.scan(Family.HISTORY, key[:8], end):
        family, record, _ = keys.history_parts(row)
        if (family, record) == (Family.CHUNK, key) and not is_whiteout(value):
            return decode_chunk(body_of(value))
    chunk: StoredChunk = original(ctx, key)
    return chunk


@plant("holds", "a hold begins with the record that names it", (deletion_queue, "gone"))
def born(original: Any, old: Any, new: Any, created: int) -> Any:
    latest = max((extent.born for extent in old.extents), default=0)
    return [(obj, latest) for obj, _ in original(old, new, created)]


@plant("holds", "a compaction undoes later writes", (publish, "refreshed"))
def compact(original: Any, old: Any, new: Any, read: int) -> Any:
    return original(old, new, max(read, 2**63))


# ---------------------------------------------------------------- trash


@plant("trash", "what goes from the trash goes with all its names", (trash, "drop_name"))
def all_names(original: Any, ctx: Any, view: int, ino: int, inode: Any, *rest: Any) -> Any:
    return original(ctx, view, ino, msgspec.structs.replace(inode, nlink=1), *rest)


@plant("trash", "the trash is kept for half of its time", (move_to_trash, "keep_ns"))
def kept_for_less(original: Any, source: Any) -> Any:
    return original(source) // 2


@plant("trash", "everybody has all that is in the trash", (move_to_trash, "is_own"))
def anybody(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return True


@plant("trash", "the way up from a view leads into the trash", (resolve, "_is_shown"))
def into_the_trash(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return True


# ---------------------------------------------------------------- accepted copies


@plant("runs", "an accepted copy undoes what changed since", (rollback, "need_unchanged"))
def changes_are_undone(original: Any, ctx: Context, snapshot: Snapshot) -> None:
    del original, ctx, snapshot


# ---------------------------------------------------------------- replaced directories


@plant(
    "replace", "a directory with new contents is another one", (replace_directory, "identity_of")
)
def another_directory(original: Any, source: Any, view: int, ino: int) -> tuple[int, int]:
    del original, source
    return view, ino + 1


@plant(
    "replace",
    "new contents come without the quota",
    (stage, "take_quota"),
    (move_to_trash, "take_quota"),
)
def no_quota(original: Any, *arguments: Any) -> None:
    del original, arguments


# ---------------------------------------------------------------- directories on other shards


@plant("shards", "a tree takes along what other shards have of it", (lifecycle, "need_here"))
def taken_along(original: Any, *arguments: Any) -> None:
    del original, arguments


@plant("shards", "a rename does not tell that a way has changed", (rename, "note_way"))
def silent_rename(original: Any, *arguments: Any) -> None:
    del original, arguments


@plant("shards", "a tree that has ended is made again", (dispatch._HANDLERS, MakeTree))
def made_again(original: Any, ctx: Context, op: Any) -> Any:
    ctx.counters.newest_tree = 0
    return original(ctx, op)


@plant("shards", "`..` leads from another shard to the root", (resolve, "_beside"))
def up_to_the_root(original: Any, source: Any, at: Any) -> Any:
    return msgspec.structs.replace(original(source, at), view=ROOT_VIEW, inode=ROOT_INODE)


# ---------------------------------------------------------------- locks and ACLs


@plant("locks", "locks outlive their session", (ops_session, "end_session_locks"))
def lasting_locks(original: Any, ctx: Context, session_id: int, **how: bool) -> None:
    del original, ctx, session_id, how


@plant("lists", "the mask does not count", (permissions, "allows"))
def no_mask(original: Any, value: bytes, gid: int, caller: Any, wanted: int) -> Any:
    entries = tuple(
        entry._replace(permissions=7) if entry.tag == acl.Tag.MASK else entry
        for entry in acl.decode(value)
    )
    return original(acl.encode(entries), gid, caller, wanted)


@plant("lists", "chmod leaves the ACL as it is", (acl, "with_mode"))
def chmod_without_list(original: Any, value: bytes, mode: int) -> bytes:
    del original, mode
    return value


# ---------------------------------------------------------------- write-back


def _writer(ctx: Context, op: Replay) -> Writer:
    return ctx.txn.writers.get(op.root.view, Writer(0, 0, 0, 0))


@plant("write-back", "others change a delegated view", (write_back, "changed"))
def no_fence(original: Any, txn: Any) -> set[int]:
    del original, txn
    return set()


@plant("write-back", "a series passes the fence", (series, "changed"))
def series_passes(original: Any, txn: Any) -> set[int]:
    del original, txn
    return set()


@plant("write-back", "a snapshot does not wait for the holder", (write_back, "fence"))
def snapshot_does_not_wait(original: Any, ctx: Context, op: Any) -> Any:
    return [] if isinstance(op, SnapshotCreate) else original(ctx, op)


@plant("write-back", "the holder does not learn that somebody waits", (write_back, "hold_back"))
def no_recall(original: Any, *arguments: Any) -> None:
    del original, arguments


@plant("write-back", "a living holder is revoked", (write_back, "is_live"))
def revokes_the_living(original: Any, *arguments: Any) -> bool:
    del original, arguments
    return False


@plant("write-back", "a revocation leaves no mark", (write_back, "revoke"))
def silent_revocation(original: Any, txn: Any, view: int) -> None:
    del original
    txn.set_view(view, msgspec.structs.replace(txn.view(view), writer=None))


@plant("write-back", "a reported loss leaves no mark", (dispatch._HANDLERS, ReturnWrites))
def silent_loss(original: Any, ctx: Context, op: ReturnWrites) -> Any:
    return original(ctx, msgspec.structs.replace(op, lost=False))


@plant("write-back", "granted inode numbers are used again", (dispatch._HANDLERS, DelegateWrites))
def numbers_are_not_reserved(original: Any, ctx: Context, op: DelegateWrites) -> Any:
    granted = original(ctx, op)
    ctx.counters.next_inode = granted.first_inode
    return granted


@plant("write-back", "a step may use any inode number", (write_back_replay, "_check"))
def any_number(original: Any, step: Any, view: int, lowest: int, end: int) -> None:
    del lowest, end
    original(step, view, 0, 2**63)


@plant("write-back", "the steps before a failed one remain", (write_back_replay, "_apply"))
def half_a_batch(original: Any, ctx: Context, view: int, writer: Writer, *rest: Any) -> Any:
    try:
        return original(ctx, view, writer, *rest)
    except NokvError:
        return writer


@plant("write-back", "a batch may overtake another one", (write_back_replay, "run"))
def batch_overtakes(original: Any, ctx: Context, op: Replay, predicates: Any) -> Any:
    number = min(op.number, _writer(ctx, op).batches + 1)
    return original(ctx, msgspec.structs.replace(op, number=number), predicates)


@plant("write-back", "a repeated batch is applied again", (write_back_replay, "run"))
def batch_twice(original: Any, ctx: Context, op: Replay, predicates: Any) -> Any:
    number = op.number + (0 < op.number == _writer(ctx, op).batches)
    return original(ctx, msgspec.structs.replace(op, number=number), predicates)


@plant("write-back", "a repeated batch does not bind its session", (write_back_replay, "run"))
def repeat_does_not_bind(original: Any, ctx: Context, op: Replay, predicates: Any) -> Any:
    if op.number == _writer(ctx, op).batches:
        ctx.session_id = _writer(ctx, op).session
    return original(ctx, op, predicates)


@plant("write-back", "a batch needs no token", (write_back_replay, "run"))
def any_token(original: Any, ctx: Context, op: Replay, predicates: Any) -> Any:
    return original(ctx, msgspec.structs.replace(op, token=_writer(ctx, op).token), predicates)


@plant("write-back", "an incomplete copy is accepted", (rollback, "need_complete"))
def incomplete_is_accepted(original: Any, *arguments: Any) -> None:
    del original, arguments


# ---------------------------------------------------------------- foreign objects


def _as_object(extent: StoredExtent) -> StoredObject:
    found = decode_foreign(extent.data)
    return StoredObject(found.source, 0, 0, 0, 0, found.length, bytes(8))


@plant("foreign", "a foreign extent is a hold, which a write ends", (extents, "holds_of"))
def foreign_is_held(original: Any, chunk: StoredChunk, since: int = 0) -> Any:
    held = [e for e in chunk.extents if e.object == FOREIGN and e.born >= since]
    return original(chunk, since) + list(dict.fromkeys((_as_object(e), e.born) for e in held))


@plant(
    "foreign", "the collector gets a removed file's foreign object", (collect_objects, "holds_of")
)
def foreign_is_collected(original: Any, chunk: StoredChunk, since: int = 0) -> Any:
    return foreign_is_held(original, chunk, since)


@plant("foreign", "the rest of a cut foreign extent keeps its offset", (extents, "slice_extent"))
def foreign_slice_stays(original: Any, extent: StoredExtent, start: int, end: int) -> Any:
    part = original(extent, start, end)
    offset = extent.object_offset if extent.object == FOREIGN else part.object_offset
    return msgspec.structs.replace(part, object_offset=offset)


@plant("foreign", "every client gets foreign extents", (query._IN_TREE, BodyMap))
def foreign_for_everybody(original: Any, source: Any, caller: Any, request: Any) -> Any:
    return original(source, caller, msgspec.structs.replace(request, foreign=True))


@plant("foreign", "a lookup returns foreign extents to every client", (query, "whole_map"))
def foreign_in_lookups(original: Any, source: Any, attr: Any, request: Any) -> Any:
    return original(source, attr, msgspec.structs.replace(request, foreign=True))


@plant("foreign", "a patched file still records its object", (publish, "_merge_body"))
def still_imported(original: Any, ctx: Context, op: Any, view: int, ino: int, inode: Any) -> Any:
    after, written = original(ctx, op, view, ino, inode)
    return msgspec.structs.replace(after, imported=inode.imported), written


@plant("foreign", "a copy does not record the object of its source", (copy, "write_whole"))
def copy_is_not_imported(original: Any, *arguments: Any, **named: Any) -> Any:
    return msgspec.structs.replace(original(*arguments, **named), imported=b"")


@plant("foreign", "a search for foreign objects skips the trash", (find_foreign, "place_of"))
def trash_is_not_searched(original: Any, *arguments: Any) -> Any:
    place = original(*arguments)
    return None if place is None or place[1] else place


# ---------------------------------------------------------------- merges


@plant("merges", "an inode takes a number that has a whiteout", (inode_numbers, "take_number"))
def number_of_a_whiteout(original: Any, ctx: Context, source: int, view: int, ino: int) -> bool:
    del original, source
    return context.load_inode(ctx.txn, view, ino) is None


@plant("merges", "a merge ignores its checks", (merge, "need_as_seen"))
def unchecked_merge(original: Any, *arguments: Any) -> None:
    del original, arguments


@plant("merges", "an undo restores the base after a later merge", (merge, "_restorable"))
def stale_base_returns(original: Any, ctx: Context, undone: Any) -> Any:
    cloned = merge_bases.load_cloned(ctx.txn, undone.clone)
    now = (undone.bases[0], 0 if cloned is None else cloned.base)
    return original(ctx, msgspec.structs.replace(undone, bases=now))


@plant("merges", "a clone forgets its origin in a rollback", (rollback, "move_cloned"))
def origin_is_forgotten(original: Any, *arguments: Any) -> None:
    del original, arguments


@plant("merges", "a log does not follow a rollback", (rollback, "move_log"))
def log_remains_behind(original: Any, *arguments: Any) -> None:
    del original, arguments


# ---------------------------------------------------------------- tokens, backups and the past


@plant("tokens", "tokens remain valid in a restored volume", (backup, "revoke_all"))
def tokens_are_restored(original: Any, ctx: Context) -> None:
    del original, ctx


@plant("scopes", "a scope ends with the view that a rollback replaces", (scope, "follow"))
def scope_remains_behind(original: Any, ctx: Context) -> None:
    del original, ctx


@plant("backups", "a backup does not keep the snapshots", (backup, "_held"))
def backup_lacks_snapshots(original: Any, txn: Any) -> list[tuple[int, int]]:
    del original, txn
    return []


@plant("past", "a diff overlooks a change of attributes", (diff._Page, "_what"))
def diff_of_data_alone(original: Any, *arguments: Any) -> int:
    return original(*arguments) & ~Changed.ATTRIBUTES


@plant("past", "a history ends where the clone was made", (generations, "_lineage"))
def history_without_origin(original: Any, txn: Any, view: int) -> dict[int, int]:
    return {view: original(txn, view)[view]}


@plant("moments", "the collector ignores history", (collect_objects, "read_guards"))
def collector_ignores_history(original: Any, source: Any) -> Any:
    return msgspec.structs.replace(original(source), pins=source.stored_pins)


@plant("given-up", "a body is given up without a mark", (give_up, "_mark_inodes"))
def given_up_without_mark(*_: Any) -> None:
    return None


@plant("moments", "flattening copies nothing for moments", (flatten._Step, "_roots_at"))
def flattening_ignores_history(original: Any, self: Any, version: int) -> list[int]:
    return [] if version in self.ctx.txn.moment_versions else original(self, version)


@plant("moment-rights", "a removed inode has the rights of the moment again", (graves, "note"))
def removal_reopens(original: Any, *arguments: Any) -> None:
    del original, arguments
