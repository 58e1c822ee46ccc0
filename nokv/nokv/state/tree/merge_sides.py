"""Find the target, the source and the clone of a merge (docs/reference/rules.md: Merges)."""

from __future__ import annotations

from msgspec.structs import replace

from nokv.errors import InvalidArgument, NotFound, PredicateFailed
from nokv.state.context import Context, is_alive, load_inode, load_usage, need_inode, view_of
from nokv.state.store.paths import path_of
from nokv.state.store.pinned import PinnedSource, Shard
from nokv.state.store.printable import printable
from nokv.state.store.records import Cloned, Snapshot
from nokv.state.tree.logs import load_log, load_record, newest_record
from nokv.state.tree.permissions import owns
from nokv.state.tree.reachability import may_reach
from nokv.state.tree.snapshot_access import need_open
from nokv.state.tree.token_cover import cover_of
from nokv.state.views.lifecycle import first_number, identity_of
from nokv.state.views.merge_bases import find_base, load_cloned
from nokv.state.views.snapshot_roots import place_of
from nokv.state.views.snapshots import need_snapshot, stored
from nokv.types.formats import HIDDEN_COMMAND_FORMAT
from nokv.types.limits import UNDOS_MAX, UNDOS_PER_USER_MAX
from nokv.types.logs import LogRecord, RecordKind
from nokv.types.merges import Region
from nokv.types.values import Caller


def open_snapshot(shard: Shard, caller: Caller, name: str, cluster_ns: int) -> Snapshot:
    """Return a snapshot that the caller may read. Raises NotFound or PermissionDenied."""
    snapshot = need_snapshot(shard, name, cluster_ns)
    need_open(shard, caller, snapshot, name)
    return snapshot


def open_target(shard: Shard, caller: Caller, name: str, cluster_ns: int) -> Snapshot:
    """Return the snapshot of a target. Also raises PredicateFailed if its inode has no path."""
    seen = open_snapshot(shard, caller, name, cluster_ns)
    need_target(shard, seen)
    return seen


def need_target(shard: Shard, seen: Snapshot) -> None:
    """Raise PredicateFailed if no path leads to the inode of a target any more."""
    if not may_reach(shard, Caller(), seen.view, seen.inode):
        raise PredicateFailed("{} was replaced or removed meanwhile", printable(seen.path))


def merge_to_undo(shard: Shard, seen: Snapshot, merge: int) -> LogRecord:
    """Return the record of a merge into the target. Raises NotFound."""
    record, log = load_record(shard, merge), load_log(shard, seen.view, seen.inode)
    if record is None or log is None or (record.kind, record.log) != (RecordKind.MERGE, log.number):
        message = "the log of {} has no merge {}"
        raise NotFound(message, printable(seen.path), merge, hint="list its merges: nokv log")
    return record


def open_undo(shard: Shard, caller: Caller, name: str, cluster_ns: int) -> Snapshot:
    """Return one of the two snapshots that a merge has kept for its undo."""
    try:
        return open_snapshot(shard, caller, name, cluster_ns)
    except NotFound as error:
        hint = f"a merge can be undone for a week, among its author's newest {UNDOS_PER_USER_MAX}"
        hint += f" and the volume's newest {UNDOS_MAX}"
        raise error.reworded(hint=hint) from None


def find_clone(shard: Shard, source: Snapshot, seen: Snapshot) -> tuple[int, Cloned]:
    """Return the view and the record of the side that is a clone of the other one.

    Raises InvalidArgument if neither is, and PredicateFailed if a snapshot is out of date.
    """
    if not is_alive(shard, source.view):
        raise PredicateFailed("{} was replaced or removed meanwhile", printable(source.path))
    for clone, origin in ((source, seen), (seen, source)):
        cloned = cloned_of(shard, clone)
        if cloned is None or clone.view == origin.view or not _is_origin(shard, cloned, origin):
            continue
        if cloned.moved > min(source.snapshot, seen.snapshot):
            raise PredicateFailed("{} was merged meanwhile", printable(clone.path))
        return clone.view, cloned
    hint = "a clone can be merged into the directory that it was made from, and that one into it"
    message = "neither of {} and {} is a clone of the other"
    raise InvalidArgument(message, printable(source.path), printable(seen.path), hint=hint)


def cloned_of(shard: Shard, snapshot: Snapshot) -> Cloned | None:
    """Return what a snapshot's directory was cloned from, or None if it is no clone."""
    number, view = snapshot.view, view_of(shard, snapshot.view)
    if not number or snapshot.inode != view.root:
        return None
    cloned = load_cloned(shard, number)
    is_clone = view.identity == (number, view.root) and view.restorer is None and not view.moved
    if cloned is not None or view.origin is None or not is_clone:
        return cloned
    then = PinnedSource(shard, view.origin_version)
    root = load_inode(then, view.origin, view.root)
    if root is None:
        return None
    # Only a record knows the views that were below it.
    version = 0 if load_usage(then, view.origin, view.root).grafts else view.origin_version
    return Cloned(
        identity_of(then, view.origin, view.root),
        b"",
        first_number(view.root, root),
        view.origin_version,
        (Region(view.origin, view.root, version),),
        view.created,
        view.maker,
    )


def _is_origin(shard: Shard, cloned: Cloned, snapshot: Snapshot) -> bool:
    """Whether a directory was cloned, or a rollback above it has put it in that one's place."""
    if snapshot.identity == cloned.identity:
        return True
    inode = load_inode(shard, snapshot.view, snapshot.inode)
    if inode is None or first_number(snapshot.inode, inode) != cloned.first_number:
        return False
    return path_of(shard, snapshot.view, snapshot.inode) == cloned.path


def base_of(
    shard: Shard, caller: Caller, cloned: Cloned, clone: Snapshot, start: str, now_ns: int
) -> list[Region]:
    """Return the regions of a clone's base; see `GetSides`. Raises NotFound if it is gone."""
    first = None if cloned.base else stored(shard, start)
    if first is not None and first.identity == clone.identity:
        return regions_of(shard, open_snapshot(shard, caller, start, now_ns))
    if cloned.base:
        found = find_base(shard, cloned.base, now_ns)
        if found is not None:
            return regions_of(shard, found)
        message = "{} cannot be merged: its base snapshot was deleted"
    else:
        regions = [
            one if shard.readable(one.view, one.version) else replace(one, version=0)
            for one in cloned.regions
        ]
        if regions[0].version:
            return regions
        message = "{} cannot be merged: it was flattened, so the state that was cloned is gone"
    hint = "copy its changes by hand, see nokv diff; next time use nokv clone --keep-base"
    raise NotFound(message, printable(clone.path), hint=hint)


def regions_of(shard: Shard, snapshot: Snapshot) -> list[Region]:
    """Return the parts of a snapshot, one for each view."""
    found, index = [Region(snapshot.view, snapshot.inode, snapshot.version)], {snapshot.view: 0}
    for one in snapshot.nested:
        root, index[one.view] = view_of(shard, one.view).root, len(found)
        above = index[one.in_view]
        found.append(Region(one.view, root, snapshot.version, above, one.directory, one.name))
    return found


def own_clone(shard: Shard, caller: Caller, seen: Snapshot, clone: int) -> Cloned | None:
    """Return the record of a clone if it is the target, and the caller may update all its files.

    An operator makes clones for others, so those count for all who may merge into them.
    """
    cloned = cloned_of(shard, seen) if clone == seen.view else None
    if cloned is None or cloned.maker in (0, caller.uid):
        return cloned
    return cloned if owns(need_inode(shard, clone, seen.inode), caller) else None


def is_sandboxed(shard: Shard, snapshot: Snapshot) -> bool:
    """Return whether the directory of a snapshot lies in a clone that has the mark of a sandbox."""
    cloned = load_cloned(shard, place_of(shard, snapshot)[0])
    return cloned is not None and cloned.is_sandboxed


def is_foreign(shard: Shard, caller: Caller, clone: int, cloned: Cloned) -> bool:
    """Return whether another user or token has made a clone, or another token was given it."""
    is_operators = not (cloned.maker or cloned.command or cloned.work)
    if cloned.token not in (0, caller.token) or not (is_operators or cloned.maker == caller.uid):
        return True
    scope, cover = view_of(shard, clone).scope, cover_of(shard, caller)
    return bool(scope) and not (cover and scope in cover.views and cover.may_write(clone))


def source_fields(ctx: Context, source: Snapshot, cloned: Cloned | None) -> dict[str, object]:
    """Return what a log records of the directory whose changes are accepted or merged."""
    shard = ctx.txn
    fields: dict[str, object] = {
        "source": path_of(shard, source.view, source.inode),
        "source_record": newest_record(shard, source.view, source.inode),
    }
    if cloned is not None:
        fields["base"] = cloned.base - 1 if cloned.base else cloned.version
    own = load_cloned(shard, source.view)
    if own is not None and source.inode == view_of(shard, source.view).root:
        fields["token"] = own.token_name
        if own.command and not _would_reveal_command(ctx, own):
            fields |= {"command": own.command, "command_uid": own.maker}
    return fields


def _would_reveal_command(ctx: Context, cloned: Cloned) -> bool:
    """Return whether a token could read in its merge's record what the clone's own log hides."""
    caller = ctx.caller
    if ctx.counters.format < HIDDEN_COMMAND_FORMAT or caller.token in (0, cloned.token):
        return False
    cover = cover_of(ctx.txn, caller)
    return cover is not None and caller.uid in (0, cloned.maker) and not cover.has_path(cloned.path)
