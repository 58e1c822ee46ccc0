"""The model and the state machine side by side: apply to both, compare everything they show."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from typing import Any

import msgspec
from tests.machine import comparing, importing, moment_rights, origins, orphans, past, planning
from tests.machine.cold_twin import add_cold_twin
from tests.machine.replay import ObservedModel

from nokv.errors import (
    BY_CODE,
    CrossesShard,
    NameTooLong,
    NokvError,
    NotFound,
    NotPermitted,
    QuotaExceeded,
    Stale,
    VersionNotPinned,
)
from nokv.state.effects import WayChanged
from nokv.state.machine import StateMachine
from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import (
    Origin,
    Position,
    body_of,
    born_of,
    decode_chunk,
    encode,
    is_whiteout,
)
from nokv.state.tree.logs import load_record
from nokv.state.views import inode_numbers
from nokv.types import commands as c
from nokv.types import reads as r
from nokv.types.delegations import DelegationReply
from nokv.types.diffs import Diff, History
from nokv.types.formats import RETENTION_FORMAT
from nokv.types.gc import ForgetPins, ListEndedPins
from nokv.types.limits import FILE_BYTES_MAX, PAGE_MAX
from nokv.types.logs import FindMerge, LogRecord, LogReply, RecordKind
from nokv.types.merges import GetSides
from nokv.types.moments import SetHistory
from nokv.types.results import AtomicDone, Reaped, Replayed, Result
from nokv.types.shards import PlacedReply
from nokv.types.sources import FindForeign
from nokv.types.streams import Retention
from nokv.types.trash import EmptyTrash, ExpireTrash
from nokv.types.values import At, Attr, Caller, FileType
from nokv.types.views import ExpireSnapshots, SnapshotReply, SnapshotsReply, ViewReply, ViewsReply
from nokv.wire.codec import encode_command, result_codec
from nokv_model.core.body import Content, ObjectName, effective, objects_of, runs_of_stored, window
from nokv_model.core.tree import Key, file_type
from nokv_model.model import Model
from nokv_model.ops.merging import related

ROOT = Caller()
GRACE_NS = 3_600_000_000_000
REAP_LIMIT = 1_000
SETTLE_MAX = 200
"""Steps of background work after which a small world must be quiet."""


def internal(op: c.Op) -> c.Command:
    """A command of the node itself."""
    return c.Command(c.COMMAND_FORMAT, 0, 0, 0, ROOT, op)


def tried(model: Model, session: int, op: c.Op, caller: Caller = ROOT) -> Model | None:
    """Return a copy of the model after a command, or None if the command fails."""
    trial = model.copy()
    trial.results.kept.clear()  # so that the command is not taken for a retry
    known = trial.state.sessions.get(session)
    command = c.Command(c.COMMAND_FORMAT, session, known.acked + 1 if known else 1, 0, caller, op)
    [result] = trial.apply(model.wall_ns, model.cluster_ns, [command])
    return None if result.code else trial


def recorded[F: Callable[..., Any]](method: F) -> F:
    """Note the outermost calls of a world, so that a failure can be replayed and made smaller."""

    @wraps(method)
    def call(self: World, *arguments: Any, **named: Any) -> Any:
        if self.depth == 0:
            self.actions.append((method.__name__, arguments, named))
        self.depth += 1
        try:
            return method(self, *arguments, **named)
        except BaseException:
            self.failed = True
            raise
        finally:
            self.depth -= 1

    return call  # type: ignore[return-value]


Action = tuple[str, tuple[Any, ...], dict[str, Any]]
"""A method of a world and its arguments."""


@dataclass
class Applied:
    """An entry of the log, with what it answered."""

    position: Position
    wall_ns: int
    cluster_ns: int
    payloads: list[bytes]
    results: list[bytes]


class World:
    """One shard twice. `crash` loses what was not committed and replays the log's tail."""

    def __init__(self, kv: Any, reopen: Callable[[Any], Any]) -> None:
        self.kv = kv
        self._reopen = reopen
        """Crashes the store and returns it as it comes back."""
        self.model = ObservedModel()
        self.machine = add_cold_twin(StateMachine(kv))
        self.log: list[Applied] = []
        self.index = 0
        self.wall_ns = 10**18
        self.cluster_ns = 0
        self.settled = True
        """Nothing that was detached waits for the reaper."""
        self.folder: Any = None
        """Where the store lies, if it does: lives as long as the world."""
        self.actions: list[Action] = []
        self.failed = False
        self.depth = 0
        """Of the recorded method that runs; 0 between them."""
        self.deleted: set[ObjectName] = set()
        """Objects that a collector was told to delete."""
        self.earlier: dict[frozenset[ObjectName], tuple[int, int]] = {}
        """What the states since the last collection need, with their last version and time."""
        self.swept: set[orphans.Upload] = set()
        """Uploads whose objects a sweep would have deleted."""

    def close(self) -> None:
        """Let the store go."""
        close = getattr(self.kv, "close", None)
        if close is not None:
            close()
        if self.folder is not None:
            self.folder.cleanup()

    # ------------------------------------------------------------------ applying

    @recorded
    def apply(
        self, commands: list[c.Command], *, wall_step: int = 1, cluster_step: int = 1
    ) -> list[Result]:
        """Apply one entry to both; return the results, on which they agree."""
        self.wall_ns += wall_step
        self.cluster_ns += cluster_step
        self.index += 1
        position = Position(self.index, 1, b"")
        commands = origins.without_open_copies(self.model, self.wall_ns, self.cluster_ns, commands)
        payloads = [encode_command(command) for command in commands]
        present, undos = self.machine._txn.present, self.model.state.undos
        self.model.choices.forgotten = {one for one in undos if not load_record(present, one)}
        with _renumbering(self.model):
            answers = list(self.machine.apply(position, self.wall_ns, self.cluster_ns, payloads))
        self.log.append(Applied(position, self.wall_ns, self.cluster_ns, payloads, answers))
        self.settled = self.settled and not self.machine.pending_work()
        delegations = self.machine.delegations
        self.model.also_recalled = {
            version: {key for key, row in delegations.rows.items() if row.recalled == version}
            for version in delegations.blocked
            if version > self.model.version
        }
        self.model.choices.written = self._loosened_versions()
        expected = self.model.apply(self.wall_ns, self.cluster_ns, commands)
        got = [result_codec.decode(answer) for answer in answers]
        assert len(got) == len(expected)
        for command, want, have in zip(commands, expected, got, strict=True):
            self._compare_result(command, want, have)
        assert self.model.version == self.machine.version
        self._compare_ways()
        self._compare_writers()
        return got

    def _loosened_versions(self) -> dict[Key, int]:
        """Return when the state machine last wrote each file that had a name in a removed tree."""
        state = self.model.state
        files = (key for key in state.forest.inodes if key[1] in state.loosened)
        rows = ((key, self.kv.get(Family.INODE, keys.inode(*key))) for key in files)
        return {key: born_of(row) for key, row in rows if row}

    def internal(self, op: c.Op) -> Result:
        """Apply one command of the node itself."""
        return self.apply([internal(op)])[0]

    @recorded
    def commit(self) -> None:
        """Make everything so far durable."""
        assert self.machine.commit() == self.index
        self.log.clear()

    @recorded
    def crash(self) -> None:
        """Lose what was not committed, start again, and replay: the same answers, same state."""
        fingerprint = self.machine.fingerprint()
        self.kv = self._reopen(self.kv)
        self.machine = add_cold_twin(StateMachine(self.kv))
        assert self.machine.applied().index == self.index - len(self.log)
        for entry in self.log:
            results = list(
                self.machine.apply(entry.position, entry.wall_ns, entry.cluster_ns, entry.payloads)
            )
            assert results == entry.results, "a replay answers otherwise"
        assert self.machine.fingerprint() == fingerprint

    @recorded
    def restore(self, cluster: str) -> None:
        """Go on as another cluster, which was restored from a backup of the present state."""
        self.commit()
        epochs = self.model.state.owner_epochs[:-1]
        origin = Origin(cluster, self.model.version, (), 0, epochs=epochs)
        self.kv.write(Family.META, [(keys.ORIGIN, encode(origin))])
        self.kv.commit()
        self.machine = add_cold_twin(StateMachine(self.kv))
        self.model.restore(cluster)

    def _compare_ways(self) -> None:
        """Compare which commands must be answered later."""
        changed, self.model.changed_ways = self.model.changed_ways, set()
        effects = self.machine.take_effects()
        told = {(one.session, one.seq) for one in effects if isinstance(one, WayChanged)}
        assert changed <= told, f"ways that changed in silence: {changed - told}"

    def _compare_writers(self) -> None:
        """Compare the holder and the mark of each living view, and what the leader receives."""
        state = self.model.state
        living = [view.number for view in state.live_views()]
        assert self.machine.has_writers == any(view in state.writers for view in living)
        for view in living:
            record, writer = self.machine.view(view), state.writers.get(view)
            assert record is not None
            assert record.incomplete == (view in state.incomplete), f"another mark of view {view}"
            have = record.writer and (record.writer.session, record.writer.wanted)
            assert have == (writer and (writer.session, writer.is_wanted)), "another holder"
            assert not writer or self.machine.writer_holds(view, writer.token) == state.is_held(
                view
            )

    def _compare_result(self, command: c.Command, want: Result, have: Result) -> None:
        context = f"{command}\nmodel: {_brief(want)}\nstate: {_brief(have)} {have.message}"
        same = _same_outcome(want.code, have.code)
        if isinstance(command.op, c.UnpinView) and {want.code, have.code} == NOT_OWN_PIN:
            same = len(self.model.state.views) > 1 or bool(self.model.state.snapshots)
        assert same, f"another outcome for {context}"
        assert want.version == have.version, f"another version for {context}"
        if isinstance(want.value, Reaped) and not isinstance(command.op, OF_TRASH):
            return
        assert self._plain(want.value) == self._plain(have.value), f"another value for {context}"

    # ------------------------------------------------------------------ what is left open

    def _plain(self, value: Any) -> Any:
        """A value without what docs/reference/rules.md leaves open."""
        if isinstance(value, AtomicDone):
            return (value.first_version, tuple(self._plain(inner) for inner in value.values))
        if isinstance(value, Replayed):
            return (value.is_wanted, tuple(self._plain(inner) for inner in value.values))
        attr = getattr(value, "attr", None)
        if isinstance(attr, Attr):
            return msgspec.structs.replace(value, attr=self.plain_attr(attr))
        return value

    def plain_attr(self, attr: Attr) -> Attr:
        """Open are which directory is the parent of a file or root, and when the reaper comes."""
        view = self.model.state.views.get(attr.view)
        root = view is not None and attr.inode == view.root
        if root or file_type(attr.mode) != FileType.DIRECTORY:
            attr = msgspec.structs.replace(attr, parent=0)
        if attr.inode in self.model.state.loosened:
            attr = msgspec.structs.replace(attr, nlink=0, ctime_ns=0, version=0)
        return attr

    # ------------------------------------------------------------------ reads

    @recorded
    def read(self, caller: Caller, request: r.Read) -> int:
        """Read from both and compare; return the error code that both gave, or 0."""
        code, want = _outcome(lambda: self.model.read(caller, request))
        state_code, have = _outcome(lambda: self.machine.read(caller, request)[1])
        names = f"{_name(code)} / {_name(state_code)}"
        if state_code == Stale.code and _may_climb(request):
            return code
        assert _same_outcome(code, state_code), (
            f"another outcome for {caller} {request}: model/state {names}"
        )
        if not code and isinstance(request, FindMerge) and not want.records:
            known = {one.version for i in self.model.state.forest.inodes.values() for one in i.log}
            if have.records and have.records[0].version not in known:
                return code  # the record of a deleted directory
        if not code and isinstance(request, Diff | History):
            compare = past.compare_diff if isinstance(request, Diff) else past.compare_history
            compare(self, caller, request, want.rows)
            return code
        if not code and isinstance(request, FindForeign):
            importing.compare_found(self, caller, request, want.rows)
            return code
        if not code and isinstance(request, r.ReadDir | r.ScanDir) and self._paged(request):
            # Pages are bounded by the names examined: only all of them together are given.
            want = self.model.read(caller, msgspec.structs.replace(request, limit=PAGE_MAX))
            have = self._pages(caller, request)
        if not code:
            plain = self._plain_reply(want, request), self._plain_reply(have, request)
            assert plain[0] == plain[1], (
                f"another reply for {caller} {request}\n{_differing(*plain)}"
            )
        return code

    def _paged(self, request: r.ReadDir | r.ScanDir) -> bool:
        """Say whether names may be examined that are not shown: at a pin, or in a clone."""
        return bool(request.at_version) or len(self.model.state.views) > 1

    def _pages(self, caller: Caller, request: r.ReadDir | r.ScanDir) -> r.DirPage:
        """Every page of a listing as one."""
        entries: list[r.DirEntry] = []
        while True:
            page = self.machine.read(caller, request)[1]
            assert isinstance(page, r.DirPage)
            assert len(page.entries) <= request.limit
            assert page.after > request.after or not page.more, "a cursor that stands still"
            entries += page.entries
            if not page.more:
                after = entries[-1].name if entries else page.after
                return msgspec.structs.replace(page, entries=tuple(entries), after=after)
            request = msgspec.structs.replace(request, after=page.after)

    def ask(self, request: r.Read) -> Any:
        """Read from the state machine alone."""
        return self.machine.read(ROOT, request)[1]

    def _plain_reply(self, reply: Any, request: r.Read) -> Any:
        match reply:
            case r.AttrReply():
                shown = None if reply.chunks is None else effective(content_of(reply.chunks))
                holes = reply.hole_bytes
                return self.plain_attr(reply.attr), reply.access, shown, reply.moved, holes
            case r.DirPage() if isinstance(request, r.ReadDir | r.ScanDir):
                entries = [
                    msgspec.structs.replace(e, attr=e.attr and self.plain_attr(e.attr))
                    for e in reply.entries
                ]
                after = b"" if self._paged(request) else reply.after
                directory = self.plain_attr(reply.directory)
                return entries, reply.more, directory, after, reply.access
            case r.BodyMapReply() if isinstance(request, r.BodyMap):
                shown = window(
                    content_of(reply.chunks), request.offset, request.offset + request.length
                )
                named = objects_of(shown)
                objects = {
                    obj
                    for at in reply.chunks
                    for obj in at.chunk.objects
                    if (obj.session, obj.upload, obj.chunk, obj.block, obj.piece) in named
                }
                return self.plain_attr(reply.attr), effective(shown), objects, reply.next_chunk
            case r.BodyMapsReply():
                whole = r.BodyMap(At(), 0, FILE_BYTES_MAX)
                return [one and self._plain_reply(one, whole) for one in reply.maps]
            case DelegationReply():
                return self.plain_attr(reply.attr), reply.is_held
            case r.EventsReply() if reply.root is not None:
                linked = self.model.state.linked
                root, *inodes = (
                    msgspec.structs.replace(one, attr=self.plain_attr(one.attr))
                    for one in (reply.root, *reply.inodes)
                    if one is reply.root or one.attr.inode not in linked
                )
                events = tuple(one for one in reply.events if one.inode not in linked)
                return events, reply.cursor, reply.more, root, inodes
            case r.EventsReply():
                events = tuple(self.plain_event(event) for event in reply.events)
                return events, reply.cursor, reply.more
            case r.StatFsReply() if not self.settled or len(self.model.state.views) > 1:
                return None  # what a view inherits is counted when it is written
            case LogReply():
                records = [self._plain_record(one) for one in reply.records]
                return records, reply.more, reply.dropped, reply.staged
            case SnapshotReply():
                return _plain_snapshot(reply)
            case SnapshotsReply():
                return [_plain_snapshot(row) for row in reply.rows], reply.more
            case PlacedReply():  # a path that is too deep is cut
                placed = [
                    (
                        one.path.rsplit(b"/", 1)[-1],
                        one.number,
                        one.shard,
                        one.mode,
                        one.uid,
                        one.gid,
                    )
                    for one in reply.placed
                ]
                return reply.shards, placed, reply.newest
            case ViewsReply():
                return [_plain_view(row) for row in reply.rows if row.view and not row.dead]
            case _:
                return reply

    def _plain_record(self, record: LogRecord) -> LogRecord:
        """Remove what is open: a source that no path reached, and the base of an unknown clone."""
        logs = [inode.log for inode in self.model.state.forest.inodes.values()]
        sources = {one.version: one.source for log in logs for one in log}
        with_base = {one.version for log in logs for one in log if one.base}
        if record.kind == RecordKind.ACCEPT and record.version not in with_base:
            record = msgspec.structs.replace(record, base=0)
        if not sources.get(record.version, b"").startswith(b"..."):
            return record
        return msgspec.structs.replace(record, source=b"", source_record=0)

    def plain_event(self, event: r.Event) -> r.Event:
        """Which name of a file with several an event of the file gives is open."""
        if event.inode in self.model.state.linked and event.kind in OF_INODE:
            return msgspec.structs.replace(event, chain=(), name=b"")
        return event

    # ------------------------------------------------------------------ whole comparisons

    @recorded
    def compare(self) -> None:
        """Compare everything that both show, at present and at every pin."""
        comparing.compare(self)

    @recorded
    def check_publishes(self) -> None:
        """Check that each file has exactly the generation and the bytes of its last publish."""
        comparing.compare_present(self)

    @recorded
    def check_snapshots(self) -> None:
        """Check that no snapshot or pin has changed."""
        comparing.compare_pinned(self)

    @recorded
    def check_history_rights(self) -> None:
        """Check that no user reads at a moment what was closed then, or has been closed since."""
        moment_rights.compare_rights(self)

    @recorded
    def check_collection(self) -> None:
        """Check that each needed object exists, and that a collector would not get it."""
        comparing.compare_objects(self)
        self._safe_objects(self.ask(r.GetDrops(0, REAP_LIMIT, GRACE_NS)))
        if self.model.state.format >= RETENTION_FORMAT:
            needed = frozenset(self.model.state.restored_objects(self.cluster_ns))
            self.earlier[needed] = self.model.version, self.cluster_ns

    def _check_earlier_states(self) -> None:
        """Check that a collector that retains an earlier state gets nothing that it needs."""
        for needed, (version, cluster_ns) in self.earlier.items():
            for kept in Retention(0, (version,)), Retention(self.cluster_ns - cluster_ns or 1):
                lost = needed & _objects_in(self.ask(r.GetDrops(0, REAP_LIMIT, 0, retention=kept)))
                assert not lost, f"drops that {kept} needs: {lost}"

    @recorded
    def check_orphans(self) -> None:
        """Check that a sweep would delete exactly the uploads that can never be published."""
        orphans.compare_orphans(self, GRACE_NS)

    @recorded
    def compare_states(self, old: str, new: str, limit: int) -> None:
        """Check what a client reads of two snapshots to plan a merge."""
        planning.compare_states(self, old, new, limit)

    @recorded
    def compare_sides(self, source: str, seen: str) -> None:
        """Check the three states that a client gets for a merge of two snapshots."""
        code, want = _outcome(lambda: related(self.model.state, self.cluster_ns, seen, source))
        state_code, have = _outcome(lambda: self.ask(GetSides(seen, source)))
        if not code and state_code == NotFound.code:
            assert planning.may_lack_base(self, *want), f"no base for {source} and {seen}"
            return
        assert code == state_code, f"other sides: model/state {_name(code)} / {_name(state_code)}"
        if not code:
            planning.compare_sides(self, have, source, seen, *want)

    # ------------------------------------------------------------------ objects

    def rows(self, family: Family) -> Iterator[tuple[bytes, bytes]]:
        """Every row of a family."""
        kv: KV = self.kv
        return kv.scan(family, b"", b"\xff" * 512)

    def stored_objects(self) -> set[ObjectName]:
        """Every object that some chunk record names, live or historic."""
        found: set[ObjectName] = set()
        for _, value in self.rows(Family.CHUNK):
            if not is_whiteout(value):
                found |= objects_of(runs_of_stored(0, decode_chunk(body_of(value))))
        for key, value in self.rows(Family.HISTORY):
            if keys.history_parts(key)[0] == Family.CHUNK and not is_whiteout(value):
                found |= objects_of(runs_of_stored(0, decode_chunk(body_of(value))))
        return found

    @recorded
    def collect(self, *, limit: int = REAP_LIMIT) -> bool:
        """Ask what may be deleted, check it, delete it and tell the log; say whether there was."""
        self._check_earlier_states()
        history = self.ask(r.GetDrops(0, limit, GRACE_NS, history=True))
        assert not any(drop.objects for drop in history.drops), "history that names objects"
        if history.drops:
            done = tuple((drop.drop, drop.through) for drop in history.drops)
            self.apply([internal(c.Collected(done))])
        reply = self.ask(r.GetDrops(0, limit, GRACE_NS))
        self.deleted |= self._safe_objects(reply)
        done = tuple((drop.drop, drop.through) for drop in reply.drops)
        if done:
            self.earlier.clear()
            self.apply([internal(c.Collected(done))])
        return bool(done)

    def _safe_objects(self, reply: r.DropsReply) -> set[ObjectName]:
        """Return the objects that a collector gets. The model must allow their deletion."""
        objects = _objects_in(reply)
        unsafe = objects - self.model.state.droppable(self.cluster_ns, GRACE_NS)
        assert not unsafe, f"unsafe drops: {unsafe}"
        return objects

    @recorded
    def settle(self) -> None:
        """Run background work until there is none."""
        for _ in range(SETTLE_MAX):
            [result] = self.apply([internal(c.Reap(REAP_LIMIT))])
            assert isinstance(result.value, Reaped)
            if not result.value.more:
                assert not self.machine.pending_work()
                self.settled = True
                return
        message = "background work without end"
        raise AssertionError(message)

    @recorded
    def compare_quiet(self) -> None:
        """Compare what only a settled state must show: link counts, and no row too many."""
        assert self.settled
        comparing.compare_quiet(self)

    @recorded
    def finish(self) -> None:
        """End every session, reap, wait and collect: exactly what is named is stored.

        Then let every snapshot and view go: exactly the live tree is left.
        """
        self.check_orphans()
        if self.model.state.restored:
            self.run_as_root(b"adopt the volume", [c.AdoptVolume()])
        self.expire()
        self.drain()
        self.check_orphans()
        comparing.compare_stored(self)
        self.check_collection()
        if self.model.state.history.is_on:
            self.internal(SetHistory(is_on=False))
        if comparing.remove_views(self):
            self.drain()
            comparing.compare_bare(self)
        if pins := self.ask(ListEndedPins(b"", Retention())).pins:
            self.internal(ForgetPins(pins))
            assert not self.ask(ListEndedPins(b"", Retention())).pins

    def run_as_root(self, nonce: bytes, ops: list[c.Op]) -> None:
        """Apply commands in a session of their own."""
        session = self.internal(c.OpenSession(nonce, 10**9)).value.session
        for seq, op in enumerate(ops, 1):
            self.apply([c.Command(c.COMMAND_FORMAT, session, seq, seq - 1, ROOT, op)])
        self.internal(c.ExpireSession(session))

    def expire(self) -> None:
        """End every session."""
        live = [s.number for s in self.model.state.sessions.values() if not s.died]
        if live:
            self.apply([internal(c.ExpireSession(number)) for number in live])

    def drain(self) -> None:
        """Reap, let the grace and leases pass, and collect until nothing is left to do."""
        self.settle()
        self.apply([internal(ExpireSnapshots(REAP_LIMIT))], cluster_step=2 * GRACE_NS)
        self.settle()
        for _ in range(SETTLE_MAX):
            if not self.collect(limit=3):
                return
            self.settle()
        message = "collecting without end"
        raise AssertionError(message)


def _objects_in(reply: r.DropsReply) -> set[ObjectName]:
    return {
        ObjectName(one.session, one.upload, one.chunk, one.block, one.piece)
        for drop in reply.drops
        for one in drop.objects
    }


@contextmanager
def _renumbering(model: Model) -> Iterator[None]:
    """Report to the model which steps take a new inode number, also in commands that fail."""
    original = inode_numbers.take_number

    def is_unused(ctx: Any, *rest: Any) -> bool:
        answer = original(ctx, *rest)
        if not answer:
            model.choices.renumbered.add(ctx.version)
        return answer

    inode_numbers.take_number = is_unused
    try:
        yield
    finally:
        inode_numbers.take_number = original


OF_TRASH = (EmptyTrash, ExpireTrash)
"""What counts what the namespace shows."""

FOUND_ABOVE = {NameTooLong.code, QuotaExceeded.code}
"""Errors of the directories above."""

NOT_SHOWN = {CrossesShard.code, VersionNotPinned.code}
"""Which one a pin of a view gives for a placed directory in it is open."""

NOT_OWN_PIN = {NotFound.code, NotPermitted.code}
"""Which one a pin that views and snapshots hold among themselves gives is open."""

OF_INODE = frozenset({5, 6, 7})
"""Kinds of events that tell of an inode and not of a name: publish, setattr, xattr."""


def _differing(want: Any, have: Any) -> str:
    """Show what differs: of two sequences only those items."""
    if isinstance(want, (tuple, list)) and len(want) == len(have):
        pairs = [(a, b) for a, b in zip(want, have, strict=True) if a != b]
        return "\n".join(_differing(a, b) for a, b in pairs)
    if isinstance(want, (tuple, list)) and isinstance(have, (tuple, list)):
        want, have = [a for a in want if a not in have], [b for b in have if b not in want]
    return f"model: {want}\nstate: {have}"


def _plain_snapshot(reply: SnapshotReply) -> SnapshotReply:
    """Without what is open: what still depends on it, after others were flattened or skipped."""
    return msgspec.structs.replace(reply, clones=0, clone_paths=(), alone_bytes=0, last_bytes=0)


def _plain_view(row: ViewReply) -> ViewReply:
    """Without what is open: where a lookup goes on that finds nothing in the view itself."""
    last = row.path.rsplit(b"/", 1)[-1]  # what stands before it is cut where it lies too deep
    return msgspec.structs.replace(
        row, origin=0, origin_version=0, depth=0, path=last, origin_path=b""
    )


def content_of(chunks: tuple[r.ChunkAt, ...]) -> Content:
    """The runs of a body map."""
    return tuple(run for at in chunks for run in runs_of_stored(at.index, at.chunk))


def _outcome(read: Callable[[], Any]) -> tuple[int, Any]:
    try:
        return 0, read()
    except NokvError as error:
        return error.code, None


def _may_climb(request: Any) -> bool:
    """Whether an address may lead up from a view's root at a version.

    Where it led then is not known if the view has been moved since.
    """
    at = getattr(request, "parent", None) or getattr(request, "at", None)
    return bool(at and at.view and at.path and getattr(request, "at_version", 0))


def _same_outcome(want: int, have: int) -> bool:
    """Compare two outcomes, except for which of several errors is given where that is open."""
    codes = {want, have}
    return want == have or (0 not in codes and bool(FOUND_ABOVE & codes or codes == NOT_SHOWN))


def _name(code: int) -> str:
    return BY_CODE[code].__name__ if code in BY_CODE else "success"


def _brief(result: Result) -> str:
    return f"{_name(result.code)} @{result.version} {result.value}"
