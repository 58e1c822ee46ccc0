"""The reference model applies each command when the first node does. This keeps what it showed."""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from math import inf
from typing import Any, NamedTuple

from msgspec.structs import replace
from tests.simulation.whole.loop import CURRENT, Loop, Process
from tests.simulation.whole.mounts.inodes import Key
from tests.simulation.whole.mounts.rare_events import Event, reach
from tests.simulation.whole.mounts.record import Cells, Client, Place, cells_of, show
from tests.simulation.whole.store import Store

from nokv.client.cluster.session import Session
from nokv.errors import (
    BY_CODE,
    Delegated,
    LockHeld,
    PermissionDenied,
    SessionExpired,
    UnknownSession,
)
from nokv.objects.layout import BLOCKS_PREFIX, parse_name
from nokv.state.machine import StateMachine
from nokv.types import commands as c
from nokv.types import locks as k
from nokv.types.delegations import Delegate
from nokv.types.inline import MoveClosed
from nokv.types.moments import RecordMoment
from nokv.types.results import Done, Result
from nokv.types.shards import shard_of
from nokv.types.space import Repack
from nokv.types.tokens import ForgetNamed
from nokv.types.values import Caller
from nokv.types.views import Clone, SnapshotCreate
from nokv.wire.codec import result_codec
from nokv_model.core.tree import Inode
from nokv_model.model import HANDLERS, Model

FORGET_COMMANDS = 100
FORGET_NS = 20 * 10**9
"""The model forgets its past now and then, as in a campaign."""
WRITING_BACK = (c.DelegateWrites, c.Replay, c.ReturnWrites)
EVENTS = {
    Delegate: Event.DELEGATED,
    MoveClosed: Event.PACKED,
    Repack: Event.REPACKED,
    c.Replay: Event.BATCH_COMMITTED,
}
log = logging.getLogger("simulation")


class State(NamedTuple):
    """The tree after a command that has changed it."""

    time_s: float
    version: int
    client: Client | None
    """Who sent the command; None: a node."""
    places: dict[Place, Cells]
    """Each file, each name, and each directory, which has no cells."""
    directories: frozenset[Key]
    wholes: dict[Key, int]
    """The generations of the files whose contents a publish or a copy has made at once."""


@dataclass(eq=False)
class KnownSession:
    client: Client | None
    session: Session
    opened_s: float
    lost_s: float = inf
    """When its client has stopped relying on it."""
    ended_s: float = inf
    """When the cluster has ended it."""


class Reclaim(NamedTuple):
    """A `ReclaimLocks` that the cluster has decided."""

    time_s: float
    place: Key
    old: KnownSession
    new: KnownSession | None
    """The session that has the locks now; None: it was refused, or asked for no locks."""
    is_overtaken: bool
    """Whether it was refused after a grant or a change that followed the old session's end."""


@dataclass
class KnownMoment:
    version: int
    second: int
    recorded_s: float
    ended_s: float = inf


class Reference:
    """Follows all nodes of this process from now on."""

    def __init__(self, loop: Loop, store: Store) -> None:
        self.top: Key = (0, 0)
        """The directory whose tree it keeps."""
        self.states = [State(0.0, 0, None, {}, frozenset(), {})]
        self.clients: dict[Process, Client] = {}
        self.sessions: dict[tuple[int, int], KnownSession] = {}
        """By shard and number."""
        self.reclaims: list[Reclaim] = []
        self.refused_batches: list[tuple[Client | None, float]] = []
        """Each mount whose write-back the cluster has refused to continue, and when."""
        self.moments: list[KnownMoment] = []
        self.snapshots: dict[str, int] = {}
        """The version of each snapshot and clone."""
        self.incomplete_s: list[float] = []
        """The times at which the tree had the mark of lost write-back."""
        self.models: defaultdict[int, Model] = defaultdict(Model)
        self.findings: list[str] = []
        self.on_change: list[Any] = []
        """Each is called once, with the client of the next command that changes the tree."""
        self.on_applied: Callable[[Session, c.Command], None] = lambda *_: None
        """Gets each command that has succeeded, once."""
        self._loop = loop
        self.positions: dict[int, tuple[int, int]] = {}
        """For each shard, the entry and the command that its model has applied last."""
        self._objects: dict[tuple[int, ...], bytes] = {}
        """All that the store has ever had."""
        self._published: set[tuple[int, ...]] = set()
        self._cells: dict[Key, tuple[object, int, Cells]] = {}
        store.on_put, store.on_delete = self._stored, self._deleted
        self._follow_nodes()
        self._follow_sessions()

    def begin(self, top: Key) -> None:
        self.top = top
        self._keep_tree(self.models[shard_of(*top)], None)

    def state_at(self, version: int) -> State:
        return self.states[bisect_right(self.states, version, key=lambda one: one.version) - 1]

    def states_during(self, from_s: float, to_s: float) -> list[State]:
        first, last = (bisect_right(self.states, one, key=_time_of) for one in (from_s, to_s))
        return self.states[first - 1 : last]

    def named_objects(self) -> set[tuple[int, ...]]:
        """Return the objects that must exist, each with its shard."""
        return {
            (shard, *one)
            for shard, model in self.models.items()
            for one in model.state.named_objects(model.cluster_ns)
        }

    def note_lost_sessions(self) -> None:
        """Ask no session for `valid`, because one that nobody has asked can still be renewed."""
        for one in self.sessions.values():
            session, now_s = one.session, self._loop.now_s
            has_lapsed = session._lapsed or session._valid_until_ns <= now_s * 1e9
            one.lost_s = min(one.lost_s, now_s) if has_lapsed or session._dead else inf

    # ------------------------------------------------------------ following the product

    def _follow_nodes(self) -> None:
        apply = StateMachine.apply

        def apply_both(
            machine: StateMachine, position: Any, wall_ns: int, cluster_ns: int, payloads: Any
        ) -> Iterator[bytes]:
            folder = machine._kv.incoming.parent.name
            if not folder.startswith("shard-"):  # It replays a backup.
                yield from apply(machine, position, wall_ns, cluster_ns, payloads)
                return
            shard = int(folder.removeprefix("shard-"))
            for number, answer in enumerate(
                apply(machine, position, wall_ns, cluster_ns, payloads)
            ):
                if (position.index, number) > self.positions.get(shard, (0, 0)):
                    self.positions[shard] = position.index, number
                    self.models[shard].apply(wall_ns, cluster_ns, [])
                    self._apply(shard, machine, machine.commands[number], answer)
                yield answer

        StateMachine.apply = apply_both
        HANDLERS[ForgetNamed] = lambda *_: Done()  # It changes nothing that the model has.

    def _follow_sessions(self) -> None:
        begin = Session.__init__

        def begin_and_note(session: Session, *arguments: Any) -> None:
            begin(session, *arguments)
            known = KnownSession(self.clients.get(CURRENT.get()), session, self._loop.now_s)
            self.sessions[session.shard, session.id] = known
            kept = self.models[session.shard].state.sessions.get(session.id)
            if kept is None or kept.died:  # The client was paused before it read the answer.
                known.ended_s = known.opened_s

        Session.__init__ = begin_and_note

    def _stored(self, name: str, data: bytes) -> None:
        is_block = name.startswith(BLOCKS_PREFIX)
        if is_block and self._objects.setdefault(parse_name(name)[1:], data) != data:
            self.find(f"The object {name} was stored again with other bytes.")

    def _deleted(self, names: Sequence[str]) -> None:
        deleted = {parse_name(one)[1:] for one in names if one.startswith(BLOCKS_PREFIX)}
        if deleted and CURRENT.get() not in self.clients:
            reach(Event.COLLECTED if deleted & self._published else Event.SWEPT)
        if deleted and (needed := deleted & self.named_objects()):
            self.find(f"The model names the object {min(needed)}, but it was deleted.")

    def find(self, text: str) -> None:
        log.info("%s", text)
        self.findings.append(f"{self._loop.now_s:.6f} s: {text}")

    # ------------------------------------------------------------ one command

    def _apply(self, shard: int, machine: StateMachine, command: c.Command, answer: bytes) -> None:
        model, got = self.models[shard], result_codec.decode(answer)
        if got.code == Delegated.code:  # The rules allow more recalls than the model needs.
            rows = machine.delegations.rows
            recalled = {key for key, row in rows.items() if row.recalled == got.version}
            model.also_recalled = {got.version: recalled}
            reach(Event.RECALLED if recalled or not model.state.writers else Event.WRITES_RECALLED)
        sender = self.sessions.get((shard, command.session))
        client = sender and sender.client
        if sender is not None and got.version > model.version:
            self._note_lapse(model, sender, command.op, got.code)
        wanted = _ask(model, command, got, has_ended=sender is not None and sender.ended_s < inf)
        log.debug("%s: %.300r: %s", client, command.op, _outcome(got))
        if (got.code, got.version, _granted(got)) != (
            wanted.code,
            wanted.version,
            _granted(wanted),
        ):
            text = f"{command.op!r:.300} ended with {_outcome(got)}"
            self.find(f"{text}. The model answers {_outcome(wanted)}.")
        if got.version < model.version and not got.code:
            reach(Event.COMMAND_REPEATED)
        elif not got.code:
            self._note(shard, command, got)
            if sender is not None:
                self.on_applied(sender.session, command)
        if shard == shard_of(*self.top) and self.top in model.state.forest.inodes:
            self._keep_moments(model, command, got)
            is_last = command is machine.commands[-1]
            if is_last and [one.version for one in machine.history.kept] != [*model.state.moments]:
                self.find("The history has other times than the model's.")
            self._keep_tree(model, client)
            if model.state.is_incomplete(self.top[0]):
                self.incomplete_s.append(self._loop.now_s)
        if not model.version % FORGET_COMMANDS:
            self._forget(shard, model)

    def _forget(self, shard: int, model: Model) -> None:
        """Keep the sessions of mounts, which a `ReclaimLocks` without locks may still name."""
        mounts = {
            number: one
            for number, one in model.state.sessions.items()
            if (known := self.sessions.get((shard, number))) and known.client
            if known.client.is_mount
        }
        model.state.forget(model.cluster_ns - FORGET_NS)
        model.state.sessions |= mounts

    def _note_lapse(self, model: Model, sender: KnownSession, op: c.Op, code: int) -> None:
        """Note what a mount could continue in a new session. The model has not applied it yet."""
        if isinstance(op, c.Replay) and code not in {0, SessionExpired.code}:
            self.refused_batches.append((sender.client, self._loop.now_s))
        if not isinstance(op, k.ReclaimLocks) or code not in {0, LockHeld.code}:
            return
        old, place = self.sessions[sender.session.shard, op.session], (op.at.view, op.at.inode)
        lost = model.state.lost_locks.get((op.session, place))
        is_changed = any(
            before.places.get(place) != after.places.get(place) and after.client is not old.client
            for before, after in pairwise(self.states_during(old.ended_s, inf))
        )
        is_overtaken = bool(code and (is_changed or (lost and lost.granted)))
        new = sender if not code and (op.records or op.flocks) else None
        self.reclaims.append(Reclaim(self._loop.now_s, place, old, new, is_overtaken))
        if code:
            reach(Event.RECLAIM_REFUSED)
        elif new is not None:
            reach(Event.LOCKS_RECLAIMED if old.ended_s < inf else Event.LOCKS_MOVED, old.client)
            table = lost.tables[0] if lost else model.state.locks.get((*place, k.LockKind.RECORD))
            if table is not None and any(session == op.session for session, _ in table.cached):
                reach(Event.CACHED_LOCK_RECLAIMED)

    def _note(self, shard: int, command: c.Command, result: Result) -> None:
        if event := EVENTS.get(type(command.op)):
            reach(event)
        if command.own is not None:
            reach(Event.OWN_CHANGE)
        match command.op:
            case c.ExpireSession(target) if (shard, target) in self.sessions:
                self._expired(self.sessions[shard, target], is_closed=command.session == target)
            case SnapshotCreate():
                self.snapshots[command.op.name] = result.version
            case Clone():
                self.snapshots[command.op.name.decode()] = result.version
            case c.Publish(publish_mode=c.PublishMode.FOLD):
                reach(Event.COMPACTED)
            case k.CacheLock(renews=False) if _granted(result):
                reach(Event.LOCK_CACHED, self.sessions[shard, command.session].client)
            case k.ReturnLock() if command.op.held:
                reach(Event.LOCK_RETURNED_WITH_RANGES)
            case k.SetLock() if not _granted(result):
                reach(Event.LOCK_QUEUED, self.sessions[shard, command.session].client)

    def _expired(self, known: KnownSession, *, is_closed: bool) -> None:
        self.note_lost_sessions()
        known.ended_s = min(known.ended_s, self._loop.now_s)
        if not is_closed and not known.session._closing:
            reach(Event.SESSION_EXPIRED)
            if known.lost_s > self._loop.now_s:
                self.find(f"The leader has ended a session on which {known.client} still relies.")

    def _keep_moments(self, model: Model, command: c.Command, result: Result) -> None:
        if isinstance(command.op, RecordMoment) and not result.code:
            version = max(model.state.moments)
            self.moments.append(KnownMoment(version, model.wall_ns // 10**9, self._loop.now_s))
        for one in self.moments:
            kept = model.state.moments.get(one.version)
            if one.ended_s == inf and (kept is None or self.top[0] not in kept.views):
                one.ended_s = self._loop.now_s
                reach(Event.MOMENT_ENDED)

    def _keep_tree(self, model: Model, client: Client | None) -> None:
        inodes, places, directories = model.state.forest.inodes, {}, [self.top]
        for directory in directories:
            places[directory] = ()
            for name, key in inodes[directory].entries.items():
                places[directory, name] = (key,)
                if inodes[key].is_directory:
                    directories.append(key)
                else:
                    places[key] = self._cells_of(inodes[key])
        files = (one for one in places if one in inodes and _is_whole(inodes[one]))
        wholes, last = {one: inodes[one].generation for one in files}, self.states[-1]
        # A replacement with equal bytes also ends the changes that its earlier readers see.
        if places != last.places or not wholes.items() <= last.wholes.items():
            now_s, version = self._loop.now_s, model.version
            self.states.append(
                State(now_s, version, client, places, frozenset(directories), wholes)
            )
            if log.isEnabledFor(logging.DEBUG):
                _log_changes(self.states[-2].places, places)
            while self.on_change and places != last.places:
                self.on_change.pop()(client)

    def _cells_of(self, inode: Inode) -> Cells:
        content, size, cells = self._cells.get(inode.key, (None, 0, ()))
        if content is not inode.content or size != inode.size:
            data, shard = bytearray(inode.size), shard_of(*inode.key)
            for run in inode.content:
                part = run.data
                if run.object is not None:
                    self._published.add((shard, *run.object))
                    part = self._objects.get((shard, *run.object), b"")[run.object_offset :]
                data[run.offset : run.end] = part[: run.length].ljust(run.length, b"?")
            cells = cells_of(bytes(data))
            self._cells[inode.key] = inode.content, inode.size, cells
        return cells


def _ask(model: Model, command: c.Command, got: Result, *, has_ended: bool) -> Result:
    """Return the model's result. `has_ended`: the cluster has ended the command's session.

    The model has no rights of tokens, and forgets dead sessions, so there it follows the nodes.
    """
    if command.caller.token and got.code == PermissionDenied.code:
        refused = replace(command, op=c.Atomic(()))
        return replace(model.apply(model.wall_ns, model.cluster_ns, [refused])[0], code=got.code)
    if command.caller.token and isinstance(command.op, WRITING_BACK):
        command = replace(command, caller=Caller())
    (wanted,) = model.apply(model.wall_ns, model.cluster_ns, [command])
    is_forgotten = has_ended and wanted.code == UnknownSession.code
    if is_forgotten and got.code == SessionExpired.code:
        return replace(wanted, code=got.code)
    return wanted


def _log_changes(before: dict[Place, Cells], after: dict[Place, Cells]) -> None:
    for place in sorted(before.keys() | after.keys(), key=str):
        if before.get(place) != after.get(place):
            writes = groupby(show(one).partition(".")[0] for one in after.get(place, (None,)))
            runs = (f"{len(list(run))} of {write}" for write, run in writes)
            log.debug("the model has at %s: %s", place, ", ".join(runs))


def _is_whole(inode: Inode) -> bool:
    return bool(inode.sha256) or inode.copied == inode.generation


def _time_of(state: State) -> float:
    return state.time_s


def _granted(result: Result) -> bool:
    return isinstance(result.value, k.LockSet) and result.value.granted


def _outcome(result: Result) -> str:
    name = BY_CODE[result.code].__name__ if result.code else type(result.value).__name__
    return f"{name}{' granted' * _granted(result)} at version {result.version}"
