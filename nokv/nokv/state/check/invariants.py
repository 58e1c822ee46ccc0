"""Check the invariants that hold for every state between two entries.

Each check reads all records, so only tests, the simulator and `admin/fsck.py` use them. Each one
detects a lost update, a wrong count, or a collection that came too early or too late.
Their memory does not grow with the number of files, if the caller sorts on disk.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, groupby, pairwise
from typing import cast

from msgspec.structs import replace

from nokv.state.check.hold_invariants import check_holds
from nokv.state.check.lock_invariants import check_locks
from nokv.state.check.merge_invariants import check_clones, check_logs
from nokv.state.check.moment_invariants import check_moments
from nokv.state.check.streaming import Cursor, Records, Sort, jobs_of, own_rows
from nokv.state.check.token_invariants import check_tokens
from nokv.state.check.view_invariants import check_views
from nokv.state.context import (
    DIRECTORY,
    JOB_FLAGS,
    JOB_MOMENT,
    JOB_ORPHAN,
    JOB_TRIM,
    JOB_UNPIN,
    S_IFMT,
    ended_at,
    is_directory,
    is_regular,
    is_symlink,
)
from nokv.state.ops.gc.collect_objects import counters_of, sessions_of
from nokv.state.store import flag_index, keys
from nokv.state.store.branches import VERSIONED
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.pinned import Source
from nokv.state.store.records import (
    Counters,
    Inode,
    Session,
    View,
    body_of,
    born_of,
    decode_count,
    decode_counters,
    decode_dentry,
    decode_drop,
    decode_events,
    decode_inode,
    decode_pin,
    decode_usage,
    decode_view,
    is_whiteout,
)
from nokv.state.store.txn import Present, Txn
from nokv.types.formats import FLAGS_BELOW_FORMAT
from nokv.types.limits import RESULT_WINDOW
from nokv.types.values import ROOT_INODE

Node = tuple[int, int]
"""(view, inode)."""

_ROOTED_MAX = 100_000


def check(source: KV | Source) -> None:
    """Raise AssertionError, which names the record, for the first violation."""
    for _, one in checks(source):
        one()


def checks(source: KV | Source, sort: Sort = sorted) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield (subject, check) for all checks. Each one raises AssertionError for a violation."""
    present = source if isinstance(source, Present) else None
    if present is None:
        present = Txn(cast("KV", source), counters_of(cast("Source", source))).present
    state = _State(present, sort)
    yield "bodies, drops and shared objects", partial(check_holds, present, sort)
    yield "views, grafts and pins", partial(check_views, present, sort)
    yield "the tree", partial(_check_tree, state)
    yield "link counts", partial(_check_links, state)
    yield "usage", partial(_check_usage, state)
    yield "history", partial(_check_history, state)
    yield "the times of history", partial(check_moments, present, state.sessions, state.unpinning)
    yield "the index of flags", partial(_check_flag_index, state)
    yield "sessions", partial(_check_sessions, state)
    yield "counters", partial(_check_counters, state)
    yield "events", partial(_check_events, state)
    yield "the records of clones", partial(check_clones, present)
    yield "logs", partial(check_logs, present, sort)
    yield "tokens and scopes", partial(check_tokens, present, state.views, state.sessions)
    yield "locks", partial(check_locks, state.source, state.counters, state.sessions)


class _State:
    """The decoded records that the checks compare: the views' own ones, without whiteouts."""

    def __init__(self, source: Present, sort: Sort) -> None:
        self.source, self.sort = source, sort
        row = source.get(Family.META, keys.COUNTERS)
        self.counters = Counters() if row is None else decode_counters(row)
        self.views: dict[int, View] = {
            int.from_bytes(key, "big"): decode_view(value) for key, value in self.rows(Family.VIEW)
        }
        self.plain = {n for n, view in self.views.items() if view.origin is None and not view.dead}
        """Living views without an origin, whose own records are everything that they show."""
        self._roots = {keys.inode(n, view.root) for n, view in self.views.items() if n}
        self.inodes = Records(source, Family.INODE, self._decode_inode)
        self.dentries = Records(source, Family.DENTRY, lambda _, row: decode_dentry(body_of(row)))
        self.jobs = partial(jobs_of, source)
        self.sessions: dict[int, Session] = dict(sessions_of(source, 0))
        self.pins: dict[int, set[int]] = defaultdict(set)
        for key, _ in self.rows(Family.PIN):
            view, version, _ = keys.pin_parts(key)
            self.pins[view].add(version)

    def _decode_inode(self, key: bytes, row: bytes) -> Inode:
        inode = decode_inode(body_of(row))
        if key in self._roots:  # a copied root has the parent from its origin
            return replace(inode, parent=0, name=b"")
        return inode

    def unpinning(self) -> set[int]:
        """Return the views in which a job will reclaim history."""
        first = min((job.view for job in self.jobs() if job.kind == JOB_MOMENT), default=2**64)
        views = {job.view for job in self.jobs() if job.kind == JOB_UNPIN}
        return views | {view for view in self.views if view >= first}

    def orphans(self) -> Iterator[bytes]:
        """Yield the keys of the detached roots in plain views."""
        for job in self.jobs():
            if job.kind == JOB_ORPHAN and job.view in self.plain:
                yield keys.inode(job.view, job.a)

    def rows(self, family: Family) -> Iterator[tuple[bytes, bytes]]:
        """Yield all rows of a family, without whiteouts."""
        return own_rows(self.source, family)

    def below(self, family: Family, node: Node) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rest of the key, and the body, of an inode's records in a family."""
        start, end = keys.inode(*node), keys.inode(node[0], node[1] + 1)
        rows = self.source.own_scan(family, start, end)
        return ((key[16:], body_of(row)) for key, row in rows if not is_whiteout(row))

    def need(self, node: Node, what: str) -> Inode:
        """Return an inode to which `what` refers."""
        inode = self.inodes.get(keys.inode(*node))
        assert inode is not None, f"{what} refers to inode {node}, which is gone"
        return inode

    def plain_inodes(self) -> Iterator[tuple[Node, Inode]]:
        """Yield the inodes of the plain views, in order."""
        for key, inode in self.inodes.items():
            if (node := keys.U64X2.unpack(key))[0] in self.plain:
                yield node, inode


# ---------------------------------------------------------------- the tree


def _check_tree(state: _State) -> None:
    """Check that names match their inodes, directories form trees, and each tree has an owner.

    This covers the plain views. `check_views` checks the others by walking down from the root.
    """
    for prefix, entries in groupby(state.dentries.items(), lambda one: one[0][:16]):
        (view, directory), parent = keys.U64X2.unpack(prefix), state.inodes.get(prefix)
        for key, dentry in entries:
            if view not in state.plain or dentry.view is not None:
                continue
            name, inode = key[16:], state.inodes.get(keys.inode(view, dentry.inode))
            assert parent is not None, f"{name!r} in directory {directory}, which does not exist"
            assert is_directory(parent), f"{name!r} in inode {directory}, which is no directory"
            assert inode is not None, (
                f"{name!r} of {directory} shows {dentry.inode}: nothing is there"
            )
            assert dentry.file_type == inode.mode >> 12, f"{name!r} of {directory}: another type"
            assert inode.parent, f"inode {(view, dentry.inode)} has a name and no parent"
    rooted: set[Node] = set()
    orphans = Cursor(state.sort(state.orphans()))
    staged = {
        stage: sid
        for sid, s in state.sessions.items()
        for stage in s.stages
        if stage[0] in state.plain
    }
    for node, inode in state.plain_inodes():
        if inode.parent:
            _check_walk(state, node, inode.parent, rooted)
            assert not inode.stage, f"inode {node} is staged and has a parent"
            continue
        if node[1] in (state.views[node[0]].root, state.views[node[0]].trash):
            continue
        if inode.stage:
            # A view that ended with the one around it is marked as dead by a later step.
            is_listed = staged.get(node) == inode.stage or ended_at(state.source, node[0])
            assert is_listed, f"staged root {node} is on no session's list"
        else:
            has_job = orphans.take(keys.inode(*node))
            assert has_job, f"inode {node} is reachable by nothing, and has no job"
    for node, session_id in staged.items():
        stage = state.need(node, f"a stage of session {session_id:x}").stage
        assert stage == session_id, f"stage {node} is not {session_id:x}'s"
    for node in map(keys.U64X2.unpack, state.orphans()):
        assert not state.need(node, "a job").parent, f"detached root {node} has a parent"


def _check_walk(state: _State, node: Node, parent: int, rooted: set[Node]) -> None:
    """Check that the parents of an inode end at a root. `rooted` caches some that do."""
    seen: set[Node] = set()
    while parent and (above := (node[0], parent)) not in rooted:
        assert above not in seen, f"inode {node} lies below itself"
        seen.add(above)
        parent = state.need(above, f"the path of {node}").parent
    if len(rooted) > _ROOTED_MAX:
        rooted.clear()
    rooted |= seen


def _check_links(state: _State) -> None:
    """Check link counts, numbers of entries, parents and backlinks against the names."""
    for key, _ in state.rows(Family.BACKLINK):
        if (node := keys.U64X2.unpack_from(key))[0] in state.plain:
            inode = state.need(node, "a backlink")
            assert inode.nlink > 1, f"backlinks of {node}, which has one name"
            assert not is_directory(inode), f"backlinks of the directory {node}"
    by_inode = (
        key[:8] + keys.pack(dentry.inode) + key[8:16]
        for key, dentry in state.dentries.items()
        if dentry.view is None
    )
    directories, orphans = Cursor(state.sort(by_inode)), Cursor(state.sort(state.orphans()))
    for node, inode in state.plain_inodes():
        names = [int.from_bytes(one) for one in directories.take(keys.inode(*node))]
        assert inode.parent == min(names, default=0), f"parent of {node} is {inode.parent}: {names}"
        if inode.name:
            named = state.dentries.get(keys.dentry(node[0], inode.parent, inode.name))
            assert named is not None, f"{node} thinks it is {inode.name!r} in {inode.parent}"
            assert named.inode == node[1], f"{inode.name!r} in {inode.parent} is not {node}"
        if is_directory(inode):
            assert len(names) <= 1, f"directory {node} has {len(names)} names"
            types = Counter(
                decode_dentry(row).file_type for _, row in state.below(Family.DENTRY, node)
            )
            entries, below = types.total(), types[DIRECTORY >> 12]
            if orphans.take(keys.inode(*node)):
                assert inode.children >= entries, f"children of the detached {node}"
            else:
                assert inode.children == entries, f"{inode.children} children of {node}"
                assert inode.nlink == 2 + below, f"{inode.nlink} links of directory {node}"
        else:
            assert inode.nlink == len(names), f"{inode.nlink} links of {node}, names {names}"
        if len(names) > 1:
            rows = state.below(Family.BACKLINK, node)
            backlinks = {int.from_bytes(rest): decode_count(row) for rest, row in rows}
            assert backlinks == dict(Counter(names)), f"backlinks of {node}"


def _check_usage(state: _State) -> None:
    """Check that usage belongs to existing directories. `check_views` checks the sums."""
    for key, value in state.rows(Family.USAGE):
        node, usage = keys.U64X2.unpack(key), decode_usage(body_of(value))
        if node[0] in state.plain:
            assert is_directory(state.need(node, "usage")), (
                f"usage of {node}, which is no directory"
            )
        assert min(usage.entries, usage.size_bytes, usage.grafts) >= 0, f"usage of {node}: {usage}"


# ---------------------------------------------------------------- history


def _check_history(state: _State) -> None:
    """Check that each row of history has one owner, and that a pin or a waiting job needs it."""
    waiting = state.unpinning()
    for row, _ in state.rows(Family.RECLAIM):
        newest, born, family, record, death = keys.reclaim_parts(row)
        key = keys.history(family, record, death)
        value = state.source.own(Family.HISTORY, key)
        assert value is not None, f"a RECLAIM row without history: {row.hex()}"
        assert born_of(value) == born <= newest < death, f"a RECLAIM row at odds: {row.hex()}"
        view = int.from_bytes(row[:8], "big")
        needed = any(born <= pin < death for pin in state.source.pins(view))
        assert needed or view in waiting, f"history that no pin shows: {family.name} {record.hex()}"
    dropped = (decode_drop(value).history for _, value in state.rows(Family.DROP))
    reclaimed = (
        keys.history(*keys.reclaim_parts(row)[2:]) for row, _ in state.rows(Family.RECLAIM)
    )
    owned = Cursor(state.sort(chain(filter(None, dropped), reclaimed)))
    for key, value in state.rows(Family.HISTORY):
        family, record, death = keys.history_parts(key)
        owners = len(owned.take(key))
        assert owners == 1 or (family == Family.CHUNK and owners), (
            f"history with {owners} owners: {family.name} {record.hex()}"
        )
        assert born_of(value) < death <= state.counters.version, f"history at odds: {key.hex()}"
    for row, _ in state.rows(Family.TOUCHED):
        view, newest = keys.U64X2.unpack_from(row)
        kept = any(pin <= newest for pin in state.pins[view])
        assert kept or view in waiting, f"a TOUCHED row without a pin: {row.hex()}"
    for family in VERSIONED:
        for row, value in state.rows(family):
            born = born_of(value)
            assert 0 < born <= state.counters.version, f"{family.name} {row.hex()} born at {born}"


def _check_flag_index(state: _State) -> None:
    """Every record with flags has its row, unless a job still indexes the older ones."""
    is_scanning = state.source.get(Family.META, keys.FLAG_SCAN) is not None
    assert is_scanning == any(job.kind == JOB_FLAGS for job in state.jobs()), "a scan without a job"
    if is_scanning or state.counters.format < FLAGS_BELOW_FORMAT:
        return
    older = (
        (keys.history_parts(key)[1], decode_inode(body_of(value)))
        for key, value in state.rows(Family.HISTORY)
        if key[keys.VIEW_BYTES] == Family.INODE and not is_whiteout(value)
    )
    for key, inode in chain(state.inodes.items(), older):
        if inode.flags:
            view, ino = keys.U64X2.unpack(key)
            row = keys.flagged(*flag_index.row_of(view, ino, inode))
            assert state.source.get(Family.META, row) is not None, f"{view}:{ino} is not indexed"


# ---------------------------------------------------------------- sessions, counters, events


def _check_sessions(state: _State) -> None:
    trimmed = {job.a for job in state.jobs() if job.kind == JOB_TRIM}
    nonces: dict[bytes, int] = {}
    results: dict[int, list[int]] = defaultdict(list)
    consumed: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for key, value in state.rows(Family.SESSION):
        session_id, tag = int.from_bytes(key[:8], "big"), key[8:9]
        if not session_id:
            nonces[key[9:]] = int.from_bytes(value, "big")
            continue
        assert session_id in state.sessions or session_id in trimmed, f"rows of {session_id:x}"
        if tag == keys.RESULT:
            results[session_id].append(int.from_bytes(key[9:], "big"))
        elif tag == keys.CONSUMED:
            first = int.from_bytes(key[9:], "big")
            consumed[session_id].append((first, int.from_bytes(value, "big")))
    assert nonces == {s.nonce: sid for sid, s in state.sessions.items()}, "nonces of sessions"
    end = keys.after_prefix(keys.LIVE_PREFIX)
    rows = state.source.scan(Family.META, keys.LIVE_PREFIX, end)
    listed = {int.from_bytes(key[len(keys.LIVE_PREFIX) :], "big") for key, _ in rows}
    living = {session_id for session_id, s in state.sessions.items() if not s.died}
    assert listed == living, f"sessions listed as alive: {sorted(listed ^ living)[:3]} differ"
    end = keys.after_prefix(keys.SESSION_PIN_PREFIX)
    rows = state.source.scan(Family.META, keys.SESSION_PIN_PREFIX, end)
    at = len(keys.SESSION_PIN_PREFIX)
    pins = Counter(int.from_bytes(key[at : at + 8], "big") for key, _ in rows)
    for session_id, session in state.sessions.items():
        kept = results[session_id]
        what = f"session {session_id:x}"
        assert session.pins == pins[session_id], f"{what} counts {session.pins} pins"
        assert session.results == len(kept) <= RESULT_WINDOW, f"{what} keeps {len(kept)} results"
        if kept:
            assert session.acked < min(kept), f"{what} keeps what was acknowledged"
            assert max(kept) <= session.acked + RESULT_WINDOW, f"{what} keeps beyond the window"
        ranges = consumed[session_id]
        assert all(first <= last for first, last in ranges), f"{what}: uploads {ranges}"
        for (_, last), (first, _) in pairwise(ranges):
            assert last + 1 < first, f"{what}: neighbouring ranges of uploads"
        if ranges:
            assert ranges[-1][1] < session.next_upload, f"{what} published what it never leased"
        assert session.watermark <= session.next_upload, f"{what}: its watermark"
        assert session.floor <= state.counters.version, f"{what}: its floor"
        if session.died:
            assert not session.leases, f"{what} is dead and holds leases"
            assert not session.stages, f"{what} is dead and holds staged trees"
    for key, value in state.rows(Family.PIN):
        owner = decode_pin(value).session
        if owner:
            alive = owner in state.sessions and not state.sessions[owner].died
            assert alive, f"pin {keys.pin_parts(key)} of a session that has ended"


def _check_counters(state: _State) -> None:
    """Check the counters against the rows, and that all numbers in use were assigned."""
    counters, files, total = state.counters, 0, 0
    for key, _ in state.rows(Family.XATTR):
        if (node := keys.U64X2.unpack_from(key))[0] in state.plain:
            assert state.need(node, "an attribute").xattr_bytes, f"attributes of {node}: 0 bytes"
    for key, inode in state.inodes.items():
        node = keys.U64X2.unpack(key)
        files += 1
        total += inode.size if is_regular(inode) or is_symlink(inode) else 0
        assert node[1] < counters.next_inode, f"inode {node[1]} was never numbered"
        assert inode.mode & S_IFMT, f"inode {node} has no type"
        assert inode.size >= 0, f"inode {node} has {inode.size} bytes"
        if inode.xattr_bytes and node[0] in state.plain:
            size = sum(len(name) + 1 for name, _ in state.below(Family.XATTR, node))
            assert size == inode.xattr_bytes, f"attributes of {node}: {size} bytes"
    drops, history = (sum(1 for _ in state.rows(one)) for one in (Family.DROP, Family.HISTORY))
    assert counters.files == files, f"{counters.files} inodes of {files}"
    assert counters.size_bytes == total, f"{counters.size_bytes} bytes of {total}"
    jobs = sum(1 for _ in state.jobs())
    assert counters.jobs == jobs, f"{counters.jobs} jobs of {jobs}"
    assert counters.drops == drops, f"{counters.drops} drops of {drops}"
    assert counters.history == history, f"{counters.history} rows of history"
    assert counters.sessions == len(state.sessions), f"{counters.sessions} sessions"


def _check_events(state: _State) -> None:
    """Check that event records ascend without overlap and contain the ancestors they refer to."""
    before = total_bytes = 0
    for key, value in state.rows(Family.EVENT):
        total_bytes += len(value)
        last = int.from_bytes(key, "big")
        record = decode_events(value)
        versions = [event.version for event in record.events]
        assert versions == sorted(versions), f"events of record {last} are out of order"
        assert before < versions[0], f"event record {last} overlaps the one before"
        assert versions[-1] <= last <= state.counters.version, f"event record {last}: {versions}"
        count = len(record.chains)
        for event in record.events:
            assert 0 <= event.chain < count, f"an event of {event.version} without a chain"
            assert -1 <= event.to_chain < count, f"an event of {event.version}: its other chain"
        assert all(chain[-1] == ROOT_INODE for chain in record.chains), f"chains of record {last}"
        before = last
    counted = state.counters.event_bytes
    assert counted == total_bytes, f"{counted} bytes of events, of {total_bytes}"
