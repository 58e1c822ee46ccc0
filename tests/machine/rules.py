"""The machine: one rule for each command and read, with crashes, retries and reaping between."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, ClassVar

from tests.cluster.builds import KNOWN_FORMATS
from tests.machine import building
from tests.machine.drawing import BAD_XATTRS, XATTRS, Drawing, directory, regular, symlink, tagged
from tests.machine.world import GRACE_NS, ROOT, World, internal

from nokv.client.cluster.confine import readdress
from nokv.state.store.memory import MemoryKV
from nokv.types import commands as c
from nokv.types import reads as r
from nokv.types.formats import STATE_FORMAT
from nokv.types.limits import CHUNK_BYTES
from nokv.types.logs import FindMerge, ReadLog
from nokv.types.results import Result, SessionOpened
from nokv.types.shards import AddShard, MakeTree, Place, Route
from nokv.types.sources import FindForeign, Import, ImportedFile
from nokv.types.trash import ExpireTrash, ListTrash
from nokv.types.values import At, Caller, ChunkMap, Extent, ObjectPart, Volume
from nokv.types.views import ExpireSnapshots, Flatten, GetSnapshot, ListSnapshots
from nokv_model.model import Model

SECOND_NS = 1_000_000_000
DAY_NS = 86_400 * SECOND_NS
LEAP_NS = 400 * DAY_NS
"""Past every deadline that is drawn."""
PENDING_MAX = 4
RULES_MIN = 5
BODY = ChunkMap(
    0,
    (ObjectPart(0, 0, 0, 16, b"s" * 8),),
    (Extent(0, 4, data=b"head"), Extent(4, 10, 0), Extent(20, 6, 0, 10)),
)
POPULATION: tuple[c.Op, ...] = (
    c.Mkdir(At(), b"a", 0o777),
    c.Mkdir(At(path=(b"a",)), b"b", 0o1777),
    c.Mkdir(At(path=(b"a",)), b"c", 0o755),
    c.Create(At(path=(b"a", b"b")), b"a", 0o666),
    c.Link(At(path=(b"a", b"b", b"a")), At(), b"b"),
    c.Symlink(At(), b"c", b"a/b"),
    c.LeaseUploads(8),
    c.Publish(At(), b"d", 0, 0o666, 30, 1, (BODY,)),
    c.SetAttr(At(path=(b"a", b"b", b"a")), uid=1, gid=1),
    c.SetXattr(At(path=(b"a",)), b"user.a", b"1"),
)
"""What half of the examples begin with, so that the first steps find something."""

IMPORTED = Import(
    At(path=(b"a", b"c")), 1, "x", (ImportedFile("d", CHUNK_BYTES + 20, 7, "e", ""),), 0o666
)
"""Follows the population, if the state format allows it."""

SHARDED: tuple[c.Op, ...] = (AddShard(1, building.MEMBERS), Place(At(), b"\xff\xfe", 0o777, 1))
"""What half of the examples in the newest format begin with: an entry for another shard."""

VOLUME = Volume("0" * 32, "memory")


def _in_tree(at: At) -> At:
    """The same address in the first tree of another shard than 0."""
    return At(at.view, at.inode, (b"1", *at.path), at.follow)


class Outcomes:
    """How often each rule succeeded and failed, over all examples of a run."""

    def __init__(self) -> None:
        self.succeeded: Counter[str] = Counter()
        self.failed: Counter[str] = Counter()

    def note(self, name: str, code: int) -> None:
        """Count one outcome of a rule."""
        (self.failed if code else self.succeeded)[name] += 1


def _stagers(model: Model) -> list[int]:
    """Sessions that own a staged tree."""
    return list(model.state.forest.staged.values())


def _pinners(model: Model) -> list[int]:
    """Sessions that own a pin."""
    return [session for session, _ in model.state.pins.values()]


def _snapshots(model: Model) -> list[int]:
    """Any session will do, as long as there is a snapshot."""
    alive = [s.number for s in model.state.sessions.values() if not s.died]
    return alive if model.state.snapshots else []


def _grafts(model: Model) -> list[int]:
    """Any session will do, as long as there is a view."""
    alive = [s.number for s in model.state.sessions.values() if not s.died]
    return alive if len(model.state.live_views()) > 1 else []


def _discarders(model: Model) -> list[int]:
    """Any session will do, as long as something is in a trash."""
    alive = [s.number for s in model.state.sessions.values() if not s.died]
    return alive if model.state.trash else []


Builder = Callable[[Drawing, int], c.Op]
Rule = Callable[["NamespaceMachine", Drawing], None]


def rule(run: Rule) -> Rule:
    """Mark a method as a rule: a step that an example may take."""
    run.is_rule = True  # type: ignore[attr-defined]
    return run


def _command(build: Builder) -> Rule:
    """A rule that sends what a builder draws."""

    def run(self: NamespaceMachine, draw: Drawing) -> None:
        session = self.session(draw)
        self.traffic(draw, session)
        self.send(draw, build.__name__, session, build(draw, session))

    run.__name__ = run.__qualname__ = build.__name__
    return rule(run)


def _owned(build: Builder, owners: Callable[[Model], list[int]], first: Builder) -> Rule:
    """A rule that sends it as a session that owns what it needs, or makes that first."""

    def run(self: NamespaceMachine, draw: Drawing) -> None:
        fit = owners(self.world.model)
        session = draw.one(fit) if fit else self.session(draw)
        if not fit and not draw.chance(4):
            self.send(draw, first.__name__, session, first(draw, session))
            self.flush(draw)
        self.send(draw, build.__name__, session, build(draw, session))

    run.__name__ = run.__qualname__ = build.__name__
    return rule(run)


class NamespaceMachine:
    """Everything a shard can be asked, in any order, against the model. An object is one example.

    An example draws everything from its seed. It uses some of the rules only, so that those meet
    more often (A. Groce et al., Swarm Testing, 2012).
    """

    outcomes: ClassVar[Outcomes] = Outcomes()
    builders: ClassVar[tuple[Builder, ...]] = building.TRAFFIC
    """What each command has besides, so that an example gets somewhere in few steps."""

    def __init__(self, seed: int) -> None:
        self.world = self.make_world()
        self.sessions: list[int] = []
        self.draw = Drawing(Random(seed), self.world.model, self.sessions)
        self.next_seq: dict[int, int] = {}
        self.pending: list[tuple[str, c.Command]] = []
        self.sent: list[c.Command] = []
        self.chosen: list[Rule] = []

    @classmethod
    def make_world(cls) -> World:
        """Return an empty shard; other stores override it."""

        def reopen(kv: Any) -> Any:
            kv.crash()
            return kv

        return World(MemoryKV(), reopen)

    @classmethod
    def rules(cls) -> dict[str, Rule]:
        """Return every rule by its name."""
        every = {name: getattr(cls, name) for name in dir(cls)}
        return {name: run for name, run in every.items() if hasattr(run, "is_rule")}

    def run(self, steps: int) -> None:
        """Run the example; the world notes what it did."""
        try:
            self.start()
            for _ in range(steps):
                self.step()
            self.finish()
        finally:
            self.world.close()

    @property
    def shards(self) -> tuple[NamespaceMachine, ...]:
        """The shards of the example."""
        return (self,)

    def start(self, shard: int | None = None, without: Sequence[str] = ()) -> None:
        """Found the shard with this number, or with any, and choose the rules."""
        self.found(self.draw, shard)
        rules = [run for name, run in self.rules().items() if name not in without]
        self.chosen = self.draw.some(rules, min(len(rules), RULES_MIN), len(rules))

    def step(self) -> None:
        """Follow one of the chosen rules."""
        self.draw.one(self.chosen)(self, self.draw)

    def finish(self) -> None:
        """Compare everything, and let everything go."""
        self.world.compare()
        self.world.finish()

    # ------------------------------------------------------------------ sending

    def found(self, draw: Drawing, number: int | None) -> None:
        state_format, shard = STATE_FORMAT, number
        if shard is None:
            state_format = draw.one((*KNOWN_FORMATS, STATE_FORMAT))
            shard = int(state_format == STATE_FORMAT and draw.chance(4))
        mode = draw.one((0o777, 0o1777, 0o2777))
        begin = [c.InitVolume(VOLUME, 7, mode, shard=shard), c.RaiseFormat(state_format)]
        self.world.apply([internal(op) for op in (reversed(begin) if shard else begin)])
        sharded = number == 0 or (draw.newer and draw.chance(2))
        opened = self.world.apply([_opening(bytes([n]) * 16) for n in range(2)])
        for result in opened:
            self._opened(result)
        population = (*POPULATION, IMPORTED) if draw.imports else POPULATION
        ops = (*(SHARDED if sharded else ()), *(population if draw.chance(2) else ()))
        if shard:
            ops = (MakeTree(1, 0o777, 0, 0), *readdress(population, _in_tree))
        for op in ops:
            result = self.act(op)
            assert not result.code, result
        self.world.commit()

    def act(
        self, op: c.Op, caller: Caller = ROOT, predicates: tuple[c.Predicate, ...] = ()
    ) -> Result:
        """Run one command at once."""
        session = self.alive()[0]
        seq = self.next_seq[session]
        self.next_seq[session] = seq + 1
        command = c.Command(c.COMMAND_FORMAT, session, seq, seq - 1, caller, op, predicates)
        return self.world.apply([command])[0]

    def _opened(self, result: Result) -> None:
        if isinstance(result.value, SessionOpened) and result.value.session not in self.next_seq:
            self.sessions.append(result.value.session)
            self.next_seq[result.value.session] = 1

    def session(self, draw: Drawing) -> int:
        """Mostly a live session; sometimes an ended or an unknown one."""
        return draw.one((0, 999, *self.sessions) if draw.chance(25) else self.alive())

    def alive(self) -> list[int]:
        """Return the live sessions, or a new one if all have ended."""
        known = self.world.model.state.sessions
        alive = [s for s in self.sessions if s in known and not known[s].died]
        if not alive:
            nonce = len(self.sessions).to_bytes(16, "big")
            [result] = self.world.apply([_opening(nonce)])
            self._opened(result)
            alive = self.sessions[-1:]
        return alive

    def send(self, draw: Drawing, name: str, session: int, op: c.Op) -> None:
        """Queue one command of a session, and run the queue now and then."""
        seq = self.next_seq.get(session, 1)
        acked = draw.one((0, 0, seq - 1, max(0, seq - 3)))
        if draw.chance(30):
            seq, acked = draw.one(((seq, seq), (0, 0), (-1, 0), (seq + 5_000, 0), (1, 0)))
        else:
            self.next_seq[session] = seq + 1
        predicates = draw.predicates(session)
        command = c.Command(c.COMMAND_FORMAT, session, seq, acked, draw.caller(), op, predicates)
        self.sent.append(command)
        self.queue(draw, name, command)

    def traffic(self, draw: Drawing, session: int) -> None:
        """Some commands besides."""
        for _ in range(draw.number(0, 3)):
            build = draw.one(self.builders)
            self.send(draw, build.__name__, session, build(draw, session))

    def queue(self, draw: Drawing, name: str, command: c.Command) -> None:
        """Put a command into the next entry, which is sent at once or with some more."""
        self.pending.append((name, command))
        if len(self.pending) >= PENDING_MAX or draw.chance(2):
            self.flush(draw)

    def flush(self, draw: Drawing) -> None:
        """Send what is queued as one entry; commit, crash, reap and compare now and then."""
        pending, self.pending = self.pending, []
        if pending:
            step = draw.often((0, 1, 1, SECOND_NS, DAY_NS), (LEAP_NS,))
            ops = [op for _, one in pending for op in getattr(one.op, "ops", (one.op,))]
            if any(getattr(op, "at_version", 0) for op in ops):
                step = 0  # so that the snapshot does not expire before the copy
            results = self.world.apply(
                [command for _, command in pending], wall_step=step, cluster_step=step
            )
            for (name, _), result in zip(pending, results, strict=True):
                self.outcomes.note(name, result.code)
                self._opened(result)
        if draw.chance(4):
            self.world.commit()
        if draw.chance(6):
            self.world.crash()
        if draw.chance(5):
            self.world.apply([internal(c.Reap(draw.one((1, 2, 5, 100))))])
        if draw.chance(5):
            self.world.apply([internal(Flatten(draw.view(), draw.one((1, 2, 5, 100))))])
        if draw.chance(8):
            self.world.apply([internal(ExpireTrash(draw.one((1, 2, 100))))])
        if draw.chance(6):
            self.world.settle()
            self.world.compare_quiet()
        if draw.chance(4):
            self.world.compare()
        if draw.chance(8):
            self.world.collect(limit=draw.one((1, 100)))
        if draw.chance(8):
            self._let_go(draw)

    def _let_go(self, draw: Drawing) -> None:
        """Every client reads the present only, but for its leases; the grace passes; collect."""
        frames = tuple(draw.frame(session) for session in self.world.model.state.sessions.values())
        marks = internal(c.SessionMarks(frames))
        self.world.apply([marks], cluster_step=2 * GRACE_NS)
        self.world.collect()

    # ------------------------------------------------------------------ commands

    mkdir = _command(building.mkdir)
    create = _command(building.create)
    bulk_create = _command(building.bulk_create)
    mknod = _command(building.mknod)
    symlink = _command(building.symlink)
    link = _command(building.link)
    unlink = _command(building.unlink)
    rmdir = _command(building.rmdir)
    remove_tree = _command(building.remove_tree)
    rename = _command(building.rename)
    exchange = _command(building.exchange)
    chmod = _command(building.chmod)
    chown = _command(building.chown)
    truncate = _command(building.truncate)
    utimens = _command(building.utimens)
    set_flags = _command(building.set_flags)
    set_many = _command(building.set_many)
    set_xattr = _command(building.set_xattr)
    remove_xattr = _command(building.remove_xattr)
    set_list = _command(building.set_list)
    set_lock = _command(building.set_lock)
    unlock = _command(building.unlock)
    cache_lock = _command(building.cache_lock)
    return_lock = _command(building.return_lock)
    reclaim_locks = _command(building.reclaim_locks)
    cancel_lock = _command(building.cancel_lock)
    publish_create = _command(building.publish_create)
    publish_replace = _command(building.publish_replace)
    publish_generation = _command(building.publish_generation)
    publish_patch = _command(building.publish_patch)
    publish_append = _command(building.publish_append)
    publish_handle = _command(building.publish_handle)
    repack = _command(building.repack)
    publish_packed = _command(building.publish_packed)
    import_files = _command(building.import_files)
    change_sources = _command(building.change_sources)
    stage_begin = _command(building.stage_begin)
    stage_swap = _owned(building.stage_swap, _stagers, building.stage_begin)
    stage_drop = _owned(building.stage_drop, _stagers, building.stage_begin)
    atomic = _command(building.atomic)
    lease_uploads = _command(building.lease_uploads)
    pin_view = _command(building.pin_view)
    unpin_view = _owned(building.unpin_view, _pinners, building.pin_view)
    set_quota = _command(building.set_quota)
    copy = _command(building.copy)
    copy_range = _command(building.copy_range)
    snapshot_create = _command(building.snapshot_create)
    snapshot_renew = _owned(building.snapshot_renew, _snapshots, building.snapshot_create)
    snapshot_delete = _owned(building.snapshot_delete, _snapshots, building.snapshot_create)
    clone = _command(building.clone)
    workspace_create = _command(building.workspace_create)
    workspace_convert = _command(building.workspace_convert)
    rollback = _owned(building.rollback, _snapshots, building.snapshot_create)
    accept = _owned(building.accept, _snapshots, building.snapshot_create)
    trash = _command(building.trash)
    restore_trash = _owned(building.restore_trash, _discarders, building.trash)
    empty_trash = _owned(building.empty_trash, _discarders, building.trash)
    copy_from_trash = _owned(building.copy_from_trash, _discarders, building.trash)
    remove_view_with_trash = _owned(building.remove_view_with_trash, _grafts, building.clone)
    move_tree = _command(building.move_tree)
    keep_trash = _command(building.keep_trash)
    remove_view = _owned(building.remove_view, _grafts, building.clone)
    change_shards = _command(building.change_shards)
    place = _command(building.place)
    displace = _command(building.displace)

    @rule
    def open_session(self, draw: Drawing) -> None:
        nonce = draw.often(tuple(bytes([n]) * 16 for n in range(4)), (b"short",))
        self.queue(draw, "open_session", _opening(nonce, draw.often((SECOND_NS,), (1, 2**62))))

    @rule
    def expire_session(self, draw: Drawing) -> None:
        target = draw.one((*self.sessions, 77))
        if draw.chance(3):
            self.send(draw, "expire_session", self.session(draw), c.ExpireSession(target))
        else:
            self.queue(draw, "expire_session", internal(c.ExpireSession(target)))

    @rule
    def retry(self, draw: Drawing) -> None:
        """The same bytes again: the first answer, whatever happened since."""
        if self.sent:
            self.queue(draw, "retry", draw.one(self.sent[-8:]))

    @rule
    def node(self, draw: Drawing) -> None:
        """Commands of the node itself."""
        ended = [s.number for s in self.world.model.state.sessions.values() if s.died]
        ops: tuple[c.Op, ...] = (
            draw.marks(),
            draw.marks(),
            draw.marks(),
            c.Checkpoint(draw.number(1, 9)),
            c.Swept(draw.one((*ended, *self.sessions, 77)), draw.one((0, self.world.cluster_ns))),
            c.TrimEvents(draw.one((0, self.world.model.version // 2)), draw.one((1, 100))),
            c.InitVolume(VOLUME, 8),
            *((c.ReserveNames(),) if draw.newer else ()),
            ExpireSnapshots(draw.one((1, 100))),
            ExpireTrash(draw.one((1, 100))),
            Flatten(draw.view(), draw.one((1, 3, 100))),
        )
        op = draw.one(ops)
        self.queue(draw, "node", internal(op))

    # ------------------------------------------------------------------ reads

    @rule
    def get_attr(self, draw: Drawing) -> None:
        if draw.chance(2):
            self.ask(draw, "get_attr", r.GetAttr(*draw.shown()))
        else:
            at, version = draw.shown(kind=directory)
            map_bytes = draw.one((0, 1 << 30))
            path = None if version else draw.one((None, at, draw.parent()))
            request = r.Lookup(at, draw.name(), version, map_bytes, path, draw.foreign())
            self.ask(draw, "get_attr", request)

    @rule
    def read_link(self, draw: Drawing) -> None:
        self.ask(draw, "read_link", r.ReadLink(*draw.shown(kind=symlink)))

    @rule
    def read_dir(self, draw: Drawing) -> None:
        after, limit = draw.one((b"", b"", b"a", b"c")), draw.often((1, 2, 100), (0, -1, 5_000))
        at, version = draw.shown(kind=directory)
        plus = not version and draw.chance(2)  # a page may end before a view that is not pinned
        self.ask(draw, "read_dir", r.ReadDir(at, after, limit, plus, version))
        if not version:
            self.ask(draw, "read_dir", r.ScanDir(at, after, limit))

    @rule
    def body_map(self, draw: Drawing) -> None:
        offset = draw.often((0, 5, CHUNK_BYTES - 1, CHUNK_BYTES), (-1,))
        length = draw.one((1, 8, CHUNK_BYTES, 3 * CHUNK_BYTES, 0))
        if draw.chance(3):
            at, session, body, lease = draw.leased()
            request = r.BodyMap(at, offset, length, 0, session, body, lease, draw.foreign())
        else:
            at, version = draw.shown(kind=regular)
            request = r.BodyMap(at, offset, length, version, foreign=draw.foreign())
        self.ask(draw, "body_map", request)
        files = tuple(draw.at(kind=regular) for _ in range(draw.often((1, 3), (0,))))
        self.ask(draw, "body_map", r.BodyMaps(files, foreign=draw.foreign()))
        self.ask(draw, "body_map", r.GetGenerations(files))

    @rule
    def find_foreign(self, draw: Drawing) -> None:
        if draw.imports:
            snapshot = draw.snapshot() if draw.chance(2) else ""
            limit = draw.often((1, 2, 100), (0, 5_000))
            self.ask(draw, "find_foreign", FindForeign(draw.view(), snapshot, b"", limit))

    @rule
    def get_xattr(self, draw: Drawing) -> None:
        name, (at, version) = draw.often(XATTRS, BAD_XATTRS), draw.shown(kind=tagged)
        self.ask(draw, "get_xattr", r.GetXattr(at, name, version))
        self.ask(draw, "get_xattr", r.ListXattr(at, version))

    @rule
    def access(self, draw: Drawing) -> None:
        self.ask(draw, "access", r.Access(draw.at(), draw.often((4, 2, 1, 0, 7), (8, -1))))
        self.ask(draw, "route", Route(draw.at()))

    @rule
    def get_usage(self, draw: Drawing) -> None:
        self.ask(draw, "get_usage", r.GetUsage(draw.parent()))

    @rule
    def read_events(self, draw: Drawing) -> None:
        cursor = draw.one((0, 5, self.world.model.version // 2, self.world.model.version))
        limit = draw.often((1, 3, 100), (0, -1))
        self.ask(draw, "read_events", r.ReadEvents(cursor, limit))
        self.ask(draw, "read_events_below", r.ReadEventsBelow(draw.parent(), cursor, limit))

    @rule
    def get_snapshot(self, draw: Drawing) -> None:
        self.ask(draw, "get_snapshot", GetSnapshot(draw.snapshot()))
        self.ask(draw, "get_snapshot", ListSnapshots(draw.one(("", "s", "t")), draw.one((1, 2, 9))))

    @rule
    def read_log(self, draw: Drawing) -> None:
        before = draw.one((0, 0, self.world.model.version - 9))
        limit = draw.often((1, 2, 100), (0, 5_000))
        self.ask(draw, "read_log", ReadLog(draw.parent(), max(0, before), limit))
        self.ask(draw, "read_log", FindMerge(draw.at(kind=regular)))

    @rule
    def list_trash(self, draw: Drawing) -> None:
        request = ListTrash(*draw.trash(), draw.one((1, 2, 100, -1)))
        self.outcomes.note("list_trash", self.world.read(draw.caller(), request))

    @rule
    def get_session(self, draw: Drawing) -> None:
        number = draw.one((*self.sessions, 77))
        self.ask(draw, "get_session", r.GetSession(number))
        self.ask(draw, "list_sessions", r.ListSessions(number, draw.one((1, 9)), draw.one((0, 2))))

    def ask(self, draw: Drawing, name: str, request: r.Read) -> None:
        """Read from both, as some caller."""
        self.outcomes.note(name, self.world.read(draw.caller(), request))


def _opening(nonce: bytes, ttl_ns: int = SECOND_NS) -> c.Command:
    return internal(c.OpenSession(nonce, ttl_ns))
