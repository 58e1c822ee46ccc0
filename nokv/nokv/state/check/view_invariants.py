"""Check what views show, their counts, their pins, and the cleanup of dead views.

The checks walk from the root of the live tree through all grafts, like a reader.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import groupby

from nokv.state.check.streaming import Cursor, Sort, jobs_of
from nokv.state.context import (
    JOB_MOMENT,
    JOB_ORPHAN,
    JOB_UNPIN,
    JOB_VIEW,
    ended_at,
    enter,
    is_directory,
    is_kept,
    load_usage,
    local,
    names_inside,
)
from nokv.state.ops.gc.collect_objects import counters_of, sessions_of
from nokv.state.ops.views.schedules import schedules_of
from nokv.state.store import keys
from nokv.state.store.branches import VERSIONED, inherited
from nokv.state.store.families import Family
from nokv.state.store.records import (
    Dentry,
    Inode,
    View,
    body_of,
    decode_count,
    decode_dentry,
    decode_inode,
    decode_pin,
    decode_track,
    decode_view,
    is_whiteout,
)
from nokv.state.store.txn import Present
from nokv.state.tree.trash import entries_of
from nokv.state.views.lifecycle import CLONE_PIN
from nokv.state.views.snapshots import snapshots_of
from nokv.types.values import ROOT_INODE, ROOT_VIEW

Node = tuple[int, int]
"""(view, inode)."""

_LAST = b"\xff" * 9
_OF_INODES = (Family.INODE, Family.DENTRY, Family.XATTR, Family.USAGE, Family.BACKLINK)
"""Families whose keys begin with (view, inode), and whose own records a reaper has to find."""


def check_views(present: Present, sort: Sort = sorted) -> None:
    """Raise AssertionError, which names the record, for the first violation."""
    shard = _Shard(present, sort)
    reached = _check_shown(shard)
    _check_grafts(shard, reached)
    _check_pins(shard)
    _check_tracks(shard)
    _check_whiteouts(shard)
    for number, view in shard.views.items():
        if view.origin is not None and not view.dead:
            _check_own_found(shard, number, view)
    _check_dead(shard)
    _check_trashes(shard)
    _check_writers(shard)


class _Shard:
    """The records that the checks compare."""

    def __init__(self, present: Present, sort: Sort) -> None:
        self.present, self.sort = present, sort
        self.counters = counters_of(present)
        self.views: dict[int, View] = {
            int.from_bytes(key, "big"): decode_view(value)
            for key, value in present.own_scan(Family.VIEW, b"", _LAST)
        }
        self.orphans: dict[int, set[int]] = defaultdict(set)
        """The detached trees of each clone."""
        for job in jobs_of(present):
            view = self.views.get(job.view)
            if job.kind == JOB_ORPHAN and view is not None and view.origin is not None:
                self.orphans[job.view].add(job.a)
        self.stages = {
            stage for _, one in sessions_of(present, 0) if not one.died for stage in one.stages
        }

    def inode(self, view: int, ino: int) -> Inode | None:
        """Return an inode as a view shows it, with the stored link count."""
        value = self.present.get(Family.INODE, keys.inode(view, ino))
        return None if value is None else decode_inode(body_of(value))

    def entries(self, view: int, ino: int) -> Iterator[tuple[bytes, Dentry]]:
        """Return the entries of a directory."""
        prefix = keys.inode(view, ino)
        rows = self.present.scan(Family.DENTRY, prefix, keys.after_prefix(prefix))
        return ((key[16:], decode_dentry(body_of(value))) for key, value in rows)

    def own(self, family: Family, view: int) -> Iterator[tuple[bytes, bytes]]:
        """Return all rows that a view owns, including whiteouts."""
        return self.present.own_scan(family, keys.pack(view), keys.pack(view + 1))


# ---------------------------------------------------------------- what views show


def _check_shown(shard: _Shard) -> set[int]:
    """Check that everything reachable is a tree with the right counts, and return its views."""
    if shard.inode(ROOT_VIEW, ROOT_INODE) is None:
        return {ROOT_VIEW}
    trashes = {(number, view.trash) for number, view in shard.views.items() if view.trash}
    assert shard.counters.trashes == len(trashes), f"{shard.counters.trashes} trashes: {trashes}"
    live = {number for number in shard.views if not ended_at(shard.present, number)}
    tops = {node for node in ((ROOT_VIEW, ROOT_INODE), *shard.stages) if node[0] in live}
    tops |= {node for node in trashes if is_kept(shard.present, node[0])}
    views = {ROOT_VIEW}
    names = shard.sort(row for top in sorted(tops) for row in _walk(shard, top, views))
    for prefix, rows in groupby(names, lambda row: row[:16]):
        node, directories = keys.U64X2.unpack(prefix), [int.from_bytes(row[16:]) for row in rows]
        if directories[0]:
            _check_names(shard, node, directories)
        else:
            assert len(directories) == 1, f"directory {node} is entered twice"
    return views


def _walk(shard: _Shard, top: Node, views: set[int]) -> Iterator[bytes]:
    """Check that usage is the sum of everything below, through all grafts. Add these to `views`.

    Yield the key of each directory, and for each name of a file in a clone, its key and directory.
    """
    path = {top: (_check_directory(shard, top), [0, 0, 0])}
    while path:
        node, (entries, totals) = next(reversed(path.items()))
        is_clone = node[0] and shard.views[node[0]].origin is not None
        for child, dentry, inode in entries:
            totals[0] += 1
            totals[1] += inode.size
            totals[2] += dentry.view is not None
            if is_directory(inode):
                assert child not in path, f"directory {child} is entered twice"
                path[child] = _check_directory(shard, child), [0, 0, 0]
                views.add(dentry.view or ROOT_VIEW)
                break
            if is_clone:
                yield keys.backlink(*child, node[1])
        else:
            path.popitem()
            usage = load_usage(shard.present, *node)
            counted = [usage.entries, usage.size_bytes, usage.grafts]
            assert counted == totals, f"usage of {node}: {usage}, not {totals}"
            if path:
                upper = next(reversed(path.values()))[1]
                upper[:] = map(sum, zip(upper, totals, strict=True))
            yield keys.inode(*node)


def _check_directory(shard: _Shard, node: Node) -> Iterator[tuple[Node, Dentry, Inode]]:
    view, ino = node
    directory = shard.inode(view, ino)
    assert directory is not None, f"directory {node} is gone"
    if not is_directory(directory):
        return  # a staged file
    children = subdirectories = 0
    for name, dentry in shard.entries(view, ino):
        child = enter(view, dentry)
        inode = shard.inode(*child)
        assert inode is not None, f"{name!r} of {node} shows {child}: nothing is there"
        assert dentry.file_type == inode.mode >> 12, f"{name!r} of {node}: another type"
        subdirectories += int(is_directory(inode))
        if dentry.view is not None:
            record = shard.views.get(dentry.view)
            assert record is not None, f"{name!r} of {node} leads to no view"
            assert not record.dead, f"{name!r} of {node} leads to the dead view {dentry.view}"
            assert record.root == dentry.inode, f"{name!r} of {node} leads below a root"
            assert record.holder == (view, ino, name), f"the holder of view {dentry.view}"
        elif is_directory(inode):
            assert inode.parent == ino, f"parent of {child} is {inode.parent}, not {ino}"
            assert inode.name in (b"", name), f"{child} thinks it is {inode.name!r}"
        children += 1
        yield child, dentry, inode
    assert directory.children == children, f"{directory.children} children of {node}"
    assert directory.nlink == 2 + subdirectories, f"{directory.nlink} links of directory {node}"


def _check_names(shard: _Shard, node: Node, directories: list[int]) -> None:
    """Check a file's names in a clone.

    Elsewhere, names in detached trees still count for a while.
    """
    view, ino = node
    stored = shard.inode(view, ino)
    assert stored is not None
    inode = local(shard.present, view, ino, stored)
    assert inode.nlink == len(directories), f"{inode.nlink} links of {node}, names {directories}"
    assert inode.parent == min(directories), f"parent of {node} is {inode.parent}"
    if stored.nlink > 1:
        inside = dict(names_inside(shard.present, view, ino))
        assert inside == dict(Counter(directories)), f"backlinks of {node}: {inside}"
    elif shard.present.own(Family.INODE, keys.inode(view, ino)) is not None:
        prefix = keys.inode(view, ino)
        rows = shard.present.scan(Family.BACKLINK, prefix, keys.after_prefix(prefix))
        assert not list(rows), f"backlinks of {node}, which has one name"


def _check_grafts(shard: _Shard, reached: set[int]) -> None:
    """Check that the index of grafts has exactly the living views, and that all can be reached."""
    alive = {number for number in shard.views if not ended_at(shard.present, number)}
    assert alive | {ROOT_VIEW} == reached, f"views {alive ^ reached} are unreachable"
    end = keys.after_prefix(keys.GRAFT_PREFIX)
    rows = {
        keys.graft_parts(key): int.from_bytes(value, "big")
        for key, value in shard.present.own_scan(Family.META, keys.GRAFT_PREFIX, end)
    }
    wanted = {
        view.holder: number
        for number, view in shard.views.items()
        if view.holder is not None and not view.dead
    }
    assert rows == wanted, f"the index of grafts: {rows}, not {wanted}"


# ---------------------------------------------------------------- own records


def _check_whiteouts(shard: _Shard) -> None:
    """Check that each whiteout hides something, and that views record their first own record."""
    for number, view in shard.views.items():
        if number and any(any(shard.own(family, number)) for family in VERSIONED):
            assert view.changed, f"view {number} has own records and does not know"
        if view.dead or view.whiteouts:
            continue
        for family in VERSIONED:
            for key, value in shard.own(family, number):
                if family is Family.BACKLINK and view.origin is not None:
                    continue  # a flattened origin has no rows of names outside
                if is_whiteout(value):
                    hides = view.origin is not None and inherited(shard.present, family, key)
                    assert hides is not None, f"a {family.name} whiteout over nothing: {key.hex()}"
                    assert hides is not False, f"a {family.name} whiteout in view {number}"


def _check_own_found(shard: _Shard, number: int, view: View) -> None:
    """Check that names and `changed` rows lead to all own records of a clone, for the reaper."""
    staged = {ino for stage_view, ino in shard.stages if stage_view == number}
    tops = {view.root, *shard.orphans[number], *staged, *([view.trash] if view.trash else [])}
    owned = (
        key[8:16] + bytes([family])
        for family in _OF_INODES
        for key, value in shard.own(family, number)
        if not (family is Family.INODE and is_whiteout(value))
    )
    found = Cursor(shard.sort(map(keys.pack, _found_by_reaper(shard, number, tops))))
    for row in shard.sort(owned):
        family, ino = Family(row[8]), int.from_bytes(row[:8])
        assert found.take(row[:8]), f"nothing leads to the {family.name} record of {number}:{ino}"


def _found_by_reaper(shard: _Shard, view: int, tops: set[int]) -> Iterator[int]:
    """Yield the inodes to which own names and `changed` rows lead. Only directories take memory."""

    def noted(directory: int) -> Iterator[int]:
        start, end = keys.inode(view, directory), keys.inode(view, directory + 1)
        prefix = keys.CHANGED_PREFIX
        for key, _ in shard.present.own_scan(Family.META, prefix + start, prefix + end):
            yield keys.U64X2.unpack_from(key, len(prefix) + keys.VIEW_BYTES)[1]
        for _, value in shard.present.own_scan(Family.DENTRY, start, end):
            if not is_whiteout(value) and (dentry := decode_dentry(body_of(value))).view is None:
                yield dentry.inode

    entered: set[int] = set()
    path = [(0, iter(tops))]
    while path:
        directory, inodes = path[-1]
        if (ino := next(inodes, None)) is None:
            path.pop()
            continue
        entered.add(directory)
        if ino not in entered:
            yield ino
            path.append((ino, noted(ino)))


# ---------------------------------------------------------------- pins and ends


def _check_pins(shard: _Shard) -> None:
    """Check that all origins and snapshots are pinned, and that each pin has an owner."""
    wanted: dict[bytes, tuple[int, int, int]] = {}
    for number, view in shard.views.items():
        if view.origin is not None:
            assert view.origin in shard.views, f"the origin of view {number} is gone"
            key = keys.pin(view.origin, view.origin_version, CLONE_PIN | number)
            wanted[key] = (0, number, 0)
    leased = count = 0
    leases = set()
    makers: Counter[int] = Counter()
    for name, one in snapshots_of(shard.present):
        count += 1
        makers[one.token or one.maker] += 1
        if one.until_cluster_ns:
            leased += 1
            leases.add(keys.lease(one.until_cluster_ns, name))
        for number in (one.view, *(nested.view for nested in one.nested)):
            assert number in shard.views, f"view {number} of snapshot {name} is gone"
            key = keys.pin(number, one.version, one.snapshot)
            assert key not in wanted, f"snapshot {name} holds view {number} twice"
            wanted[key] = (one.snapshot, 0, one.until_cluster_ns)
    assert (shard.counters.snapshots, shard.counters.leased_snapshots) == (count, leased)
    end = keys.after_prefix(keys.LEASE_PREFIX)
    index = {key for key, _ in shard.present.own_scan(Family.META, keys.LEASE_PREFIX, end)}
    assert index == leases, f"the index of leases: {index ^ leases}"
    end = keys.after_prefix(keys.MAKER_PREFIX)
    rows = dict(shard.present.own_scan(Family.META, keys.MAKER_PREFIX, end))
    assert {key: decode_count(value) for key, value in rows.items()} == {
        keys.maker(uid): made for uid, made in makers.items()
    }, f"the makers of snapshots are {makers}"
    found = {}
    versions: dict[int, list[int]] = defaultdict(list)
    sessions: set[bytes] = set()
    for key, value in shard.present.own_scan(Family.PIN, b"", _LAST):
        pin = decode_pin(value)
        number, version, _ = keys.pin_parts(key)
        assert number in shard.views, f"pin {key.hex()} of a view that is gone"
        versions[number].append(version)
        if pin.session:
            sessions.add(keys.session_pin(pin.session, key))
        if pin.snapshot or pin.clone:
            assert not pin.session, f"pin {key.hex()} has two owners"
            found[key] = (pin.snapshot, pin.clone, pin.until_cluster_ns)
    assert found == wanted, f"pins {set(found.items()) ^ set(wanted.items())}"
    end = keys.after_prefix(keys.SESSION_PIN_PREFIX)
    index = {key for key, _ in shard.present.own_scan(Family.META, keys.SESSION_PIN_PREFIX, end)}
    assert index == sessions, f"pins by their sessions: {index ^ sessions}"
    for number in shard.views:
        counted = shard.present.pin_count(number), shard.present.stored_pins(number)
        rows_of_it = versions[number]
        assert counted == (len(rows_of_it), tuple(dict.fromkeys(rows_of_it))), (
            f"view {number} has {counted[0]} pins at {counted[1]}, and rows at {rows_of_it}"
        )


def _check_tracks(shard: _Shard) -> None:
    """Check that each track counts its snapshots, and is listed by its directory."""
    counts = Counter(one.track for _, one in snapshots_of(shard.present) if one.track)
    counts.update(one.track for one in schedules_of(shard.present))
    end = keys.after_prefix(keys.TRACK_PREFIX)
    rows = shard.present.own_scan(Family.META, keys.TRACK_PREFIX, end)
    tracks = {int.from_bytes(key[-8:], "big"): decode_track(value) for key, value in rows}
    counted = {number: one.snapshots for number, one in tracks.items()}
    assert counted == counts, f"tracks count {counted} snapshots, and have {counts}"
    end = keys.after_prefix(keys.TRACKED_PREFIX)
    index = {key for key, _ in shard.present.own_scan(Family.META, keys.TRACKED_PREFIX, end)}
    wanted = {keys.tracked(one.view, one.inode, number) for number, one in tracks.items()}
    assert index == wanted, f"tracks by their directories: {index ^ wanted}"


def _check_dead(shard: _Shard) -> None:
    """Check that a dead view remains only while something that re-queues its cleanup needs it."""
    queued = {job.view for job in jobs_of(shard.present) if job.kind in (JOB_UNPIN, JOB_VIEW)}
    first = min(
        (job.view for job in jobs_of(shard.present) if job.kind == JOB_MOMENT), default=2**64
    )
    pinned = {number for number in shard.views if number >= first or shard.present.pins(number)}
    for number, view in shard.views.items():
        if not view.dead:
            holder = shard.views[view.holder[0]] if view.holder is not None else view
            ends = (
                not holder.dead or holder.trash or view.holder is None or view.holder[0] in queued
            )
            assert ends, f"view {number} is held by a dead one, of which no job is left"
            continue
        if number in queued or number in pinned or view.drops or view.trash:
            continue
        families = (Family.HISTORY, *VERSIONED)
        kept = [family.name for family in families if any(shard.own(family, number))]
        assert not kept, f"dead view {number}: {kept} of which nothing says when they go"
        raise AssertionError(f"dead view {number} waits for nothing")


def _check_trashes(shard: _Shard) -> None:
    """Check that the index of trashes lists each one with the age of its oldest entry."""
    wanted = set()
    for number, view in shard.views.items():
        assert bool(view.trash) == (view.trash_cluster_ns is not None), f"the trash of {number}"
        if view.trash_cluster_ns is not None:
            oldest = next(entries_of(shard.present, number)).record.cluster_ns
            assert view.trash_cluster_ns == oldest, f"the oldest in the trash of view {number}"
            wanted.add(keys.trash_of(oldest, number))
    end = keys.after_prefix(keys.TRASH_OF_PREFIX)
    rows = shard.present.own_scan(Family.META, keys.TRASH_OF_PREFIX, end)
    found = {key for key, _ in rows}
    assert found == wanted, f"the index of trashes: {found ^ wanted}"


def _check_writers(shard: _Shard) -> None:
    """Check that a holder cannot make an inode with a number that is in use or granted twice."""
    unused = sorted(
        (view.writer.next_inode, view.writer.end_inode, number)
        for number, view in shard.views.items()
        if view.writer is not None
    )
    before = 0
    for first, end, number in unused:
        assert number != ROOT_VIEW, "the live tree is delegated"
        assert before <= first <= end <= shard.counters.next_inode, (
            f"view {number} was granted the inodes [{first}, {end})"
        )
        used = shard.present.scan(Family.INODE, keys.inode(number, first), keys.inode(number, end))
        assert next(iter(used), None) is None, f"view {number} has an inode from {first} on"
        before = end
