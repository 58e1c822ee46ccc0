"""A seeded random program of a token's requests, with every check after each request."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace
from tests.tokens import building, oracle
from tests.tokens.drawing import Draw, anything, is_directory
from tests.tokens.operating import Operator
from tests.tokens.survey import Area, Survey
from tests.tokens.twins import ROOT, Refused, Shard
from tests.tokens.world import USER, built, joined

from nokv.errors import BY_CODE, Delegated, Internal, NokvError
from nokv.state.check.invariants import check
from nokv.state.dispatch import SESSIONLESS
from nokv.state.reads import watching
from nokv.state.store.records import decode_events
from nokv.types import commands as c
from nokv.types.delegations import Delegate
from nokv.types.reads import Access, BodyMap, GetAttr
from nokv.types.results import Pinned, SessionOpened
from nokv.types.tokens import FindScopes
from nokv.types.values import At, Marks

STEPS = 120
NODES_MAX = 600
"""A program ends when its scopes have grown to this, because clones of clones double a tree."""


class Watch:
    """Stands for the opening of a watch and the events that it reports."""


class Renewal:
    """Stands for the renewal of a session, with leases."""


class Series:
    """Stands for an entry with several commands, which share their walks."""


KINDS: tuple[type, ...] = (*building.ALLOWED, Watch, Renewal, Series)
BY_NAME = {kind.__name__: kind for kind in (*KINDS, *building.REFUSED)}


class Program:
    """One run. Every fifth seed runs on shard 1."""

    def __init__(self, seed: int, kinds: Sequence[type] = (), *, is_traced: bool = False) -> None:
        self.world = built(int(seed % 5 == 4))
        self.twins, self.caller = self.world.twins, self.world.caller
        self.twins.restore()
        self.survey = Survey(self.world)
        self.draw = Draw(seed, self.survey, self.do)
        self.operator = Operator(self.draw)
        self.sessions = list(self.world.sessions)
        self.draw.session = self.sessions[0]
        self.seed, self.kinds, self.is_traced = seed, kinds, is_traced
        self.succeeded: Counter[str] = Counter()
        self.last = ""
        self._rights: oracle.Rights | None = None

    def run(self, steps: int = STEPS) -> Counter[str]:
        """Return how often each kind of request has succeeded."""
        d = self.draw
        try:
            self._check_scopes()
            for _ in range(steps):
                if len(self.survey.nodes(Area.WRITE)) > NODES_MAX:
                    break
                if d.chance(25):
                    self._operate()
                else:
                    self._request(d.one(self.kinds or self._all_kinds()))
            self._check_scopes()
            self._note("the invariants")
            check(self.twins.full.store)
        except Exception as error:
            error.add_note(self.last)
            kinds = "".join(f" --kind {kind.__name__}" for kind in self.kinds)
            error.add_note(
                f"python -m tests.tokens --start {self.seed} --steps {steps}{kinds} --trace"
            )
            raise
        return self.succeeded

    def _all_kinds(self) -> Sequence[type]:
        return list(building.REFUSED) if self.draw.chance(12) else KINDS

    def _note(self, text: str) -> None:
        self.last = text
        if self.is_traced:
            print(text)

    def _operate(self) -> None:
        self._return_writes()
        self._note("the operator acts")
        self._note(f"operator: {self.operator.act()}")
        self._rights = None
        self._check_scopes()

    def _return_writes(self) -> None:
        machine = self.twins.full.machine
        for view, record in list(machine.views()) if machine.has_writers else ():
            if record.writer is not None and not record.dead:
                with suppress(Refused):
                    self.twins.do(c.ReturnWrites(At(view, record.root), record.writer.token))

    def _check_scopes(self) -> None:
        """The scopes are where the operator has left them."""
        scopes, paths = tuple(self.world.paths), self.survey.paths
        found = self.twins.full.machine.read(self.caller, FindScopes(scopes))[1]
        expected = tuple(joined(paths[one]) if one in paths else b"" for one in scopes)
        assert getattr(found, "places", None) == expected, f"{found}, not {expected}"
        for node in self.survey.roots(Area.WRITE, Area.READ):
            if node.path[:-1] not in paths.values():
                shown = self.twins.full.machine.read(self.caller, GetAttr(At(path=node.path)))[1]
                assert shown == self.twins.ask(GetAttr(node.handle))

    # ------------------------------------------------------------------ one request

    def _request(self, kind: Any) -> None:
        d = self.draw
        d.is_hostile, d.is_reading = d.chance(2), kind in (*building.READS, Watch, Delegate)
        d.session, d.stray_one_in = self.sessions[d.chance(8)], d.one((2, 2, 6))
        special = {Watch: self._watch, Renewal: self._renew, Series: self._series}.get(kind)
        with suppress(Refused, NokvError):
            self._note(f"building {kind.__name__}")
            if special is not None:
                special()
            else:
                self._send(kind, building.BUILDERS[kind](d))
                assert kind not in building.REFUSED, "a token may never do that"
            self.succeeded[kind.__name__] += 1
        if not d.chance(4):
            self._return_writes()

    def _send(self, kind: type, request: Any) -> None:
        d = self.draw
        if d.is_hostile and kind in building.ALLOWED and d.chance(4):
            request = d.mutated(request)
        kept = self.twins.full.machine.history.kept
        if kept and "at_version" in request.__struct_fields__ and d.chance(2):
            request = replace(request, at_version=d.one(kept).version)
        if kind in building.READS:
            self.read(request)
            return
        predicates = (building.predicate(d),) if d.chance(5) else ()
        is_foreign = d.is_hostile and d.chance(10)
        session = d.one(self.survey.all_sessions()) if is_foreign else d.session
        if isinstance(request, c.ExpireSession) and d.chance(2):
            session = request.target if request.target in self.survey.all_sessions() else 0
        elif isinstance(request, SESSIONLESS):
            session = 0 if d.chance(2) or isinstance(request, c.OpenSession) else session
        try:
            self._command(request, session, predicates)
        finally:
            self._reopen()

    def _reopen(self) -> None:
        live = self.survey.all_sessions()
        for at, session in enumerate(self.sessions):
            if session not in live:
                self.sessions[at] = self.world.open(self.caller, self.draw.label().encode())

    def do(self, op: c.Op) -> Any:
        """Send a command of the token, check it, and return its value. Raises Refused."""
        return self._command(op, self.draw.session)

    def _command(self, op: c.Op, session: int, predicates: tuple[c.Predicate, ...] = ()) -> Any:
        for _ in range(2):
            command = self.twins.command(self.caller, session, op, predicates)
            wants_stored = session not in (0, *self.sessions) and self.draw.chance(2)
            if wants_stored and not self._is_own(session):
                self.twins.seqs[session] -= 1
                command = replace(command, seq=max(1, command.seq - 1), acked=0)
            [result] = self._apply([command])
            if result.code != Delegated.code or not self.twins.end_recalls():
                break
        if result.code:
            raise Refused(BY_CODE[result.code].__name__, result.message)
        if isinstance(result.value, Pinned):
            self.draw.own_pins.append((result.value.view, result.value.version, result.value.pin))
        if isinstance(result.value, SessionOpened):
            assert self._is_own(result.value.session), "it has got a foreign session"
        return result.value

    def _apply(self, commands: list[c.Command]) -> list[Any]:
        self._note(
            "\n".join(f"{one.session:x} {one.op} {one.predicates or ''}" for one in commands)
        )
        rights = self._rights = self._rights or oracle.rights_of(self.survey)
        closed = oracle.closed_directories(self.survey)
        full, bare = self.twins.apply(commands)
        self._check_answers(full, bare)
        assert all(one.code != Internal.code for one in full), full
        oracle.Writes(self.world, rights, commands[-1].op).check()
        if not all(one.code for one in full):
            self.survey.note_writes()
            self._rights = None
            assert closed <= oracle.closed_directories(self.survey), "a closed directory is gone"
        return full

    def _check_answers(self, full: Any, bare: Any) -> None:
        if self.is_traced:
            print("  ->", full)
        oracle.check_answer(self.world, self.last, full)
        differences = list(oracle.differences(full, bare))
        assert not differences, differences

    def _ask(self, what: str, question: Any) -> Any:
        """Ask both shards, check the answers, and return that of `full`. Raises Refused."""
        self._note(what)
        answers = []
        for shard in (self.twins.full, self.twins.bare):
            try:
                answers.append(question(shard))
            except NokvError as error:
                answers.append((BY_CODE[error.code].__name__, str(error), error.hint))
        self._check_answers(*answers)
        if isinstance(answers[0], tuple):
            raise Refused(answers[0])
        return answers[0]

    def read(self, request: Any) -> Any:
        """Like `do`, for a read."""
        return self._ask(str(request), lambda shard: shard.machine.read(self.caller, request)[1])

    # ------------------------------------------------------------------ what a node does itself

    def _watch(self) -> None:
        d = self.draw
        attr = self.read(Access(d.address(d.one((is_directory, anything))), 4)).attr
        place, after = (attr.view, attr.inode), building.cursor(d)

        def told(shard: Shard) -> list[Any]:
            machine = shard.machine
            if not machine.covers(self.caller, place[0]):
                raise Refused
            scope = watching.Scope(frozenset({place}), caller=self.caller)
            look = watching.Look(
                lambda *places: machine.name_in(*places) or b"",
                machine.is_hidden,
                machine.ancestors,
            )
            rows = [decode_events(row) for _, row in machine.event_rows(after)]
            return [
                one for row in rows for one in watching.reported_events(row, scope, after, look)
            ]

        self._ask(f"watch {place} after {after}", told)

    def _renew(self) -> None:
        d = self.draw
        session = d.some_session()
        known = self.twins.full.machine.marks_of(session)
        assert known is not None
        marks = replace(
            known, number=known.number + 1, leases=(*known.leases[-2:], building.lease(d))
        )
        allowed: Marks = self._ask(
            str(marks), lambda shard: replace(shard.machine.allowed_progress(self.caller, marks))
        )
        assert session in self.sessions or self._is_own(session), "a foreign session is renewed"
        self.twins.do(c.SessionMarks((allowed,)), ROOT, 0)
        for one in allowed.leases[-1:]:
            at = At(one.view, one.inode)
            self.read(BodyMap(at, 0, 99, 0, session, one.body, one.version))

    def _is_own(self, session: int) -> bool:
        return oracle.owner_of(self.twins.full.store, session) == self.caller.token

    def _series(self) -> None:
        """Send small commands in one entry, after another caller has used the same address."""
        d = self.draw
        at, name = d.address(is_directory), d.label().encode()
        kind: Any = d.one((c.Create, c.Mkdir))
        session = self.twins.session
        if d.strays():
            nodes = self.survey.nodes(Area.ANCESTOR) + self.survey.roots(Area.READ)
            at = At(path=d.one(nodes).path)
            with suppress(Refused):
                self.twins.do(c.Create(at, name, 0o666), USER, session)
                self.twins.do(c.Unlink(at, name), USER, session)
        ops = [kind(at, name, 0o777), kind(d.one((at, d.address(is_directory))), d.name(), 0o777)]
        commands = [self.twins.command(self.caller, d.session, op) for op in ops]
        if any(one.code for one in self._apply(commands)):
            raise Refused
