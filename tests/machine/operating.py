"""Examples in which an operator manages tokens, scopes and backups, and restores the volume.

They also compare states with `Diff`, and list generations with `History`.
"""

from __future__ import annotations

from msgspec.structs import replace
from tests.machine.drawing import CALLERS, Drawing, anything, regular, view_root
from tests.machine.rules import DAY_NS, SECOND_NS, NamespaceMachine, rule
from tests.machine.world import ROOT, internal

from nokv.types import commands as c
from nokv.types import reads as r
from nokv.types import tokens as t
from nokv.types.admin_secrets import BeginSecretChange, FinishSecretChange, GetAdminSecrets
from nokv.types.certificates import (
    ListRevoked,
    RevokeCertificate,
)
from nokv.types.clients import ClientRecord, EvictClient
from nokv.types.diffs import Diff, History
from nokv.types.formats import RENEWAL_FORMAT, REVOKED_FORMAT, SECRET_FORMAT, TOKEN_LIMITS_FORMAT
from nokv.types.streams import AfterCopy, SetKeep, SetStreaming
from nokv.types.values import At, Scope, ScopeKind
from nokv_model.ops.admin_secrets import read_secrets

NAMES = ("a", "b", "c.d")
BAD_NAMES = ("", ".a", "é", "n" * 101)
DIGESTS = tuple(bytes([number]) * 32 for number in range(6))
TTLS_NS = (t.NEVER, SECOND_NS, DAY_NS, 30 * DAY_NS)
CLUSTERS = ("first", "second")
READ, PRIVATE = Scope(ScopeKind.READ, 1), Scope(ScopeKind.PRIVATE, 2)


class OperatorMachine(NamespaceMachine):
    """An example of this kind."""

    def _operate(self, draw: Drawing, op: c.Op) -> None:
        self.send(draw, type(op).__name__, self.session(draw), op)
        self.flush(draw)

    # ------------------------------------------------------------------ tokens

    @rule
    def change_tokens(self, draw: Drawing) -> None:
        for _ in range(3 if draw.converts else 0):
            name, ttl_ns = draw.often(NAMES, BAD_NAMES), draw.often(TTLS_NS, (1, -1, 2**62))
            digest, uid = draw.often(DIGESTS, (b"short",)), draw.often((1, 1, 1, 2), (0,))
            scopes = draw.often(((READ,), (READ, PRIVATE)), ((), (PRIVATE,), (Scope(9, 1),)))
            create = t.CreateToken(name, digest, uid, 1, draw.one(((), (1,))), scopes, ttl_ns)
            if self.world.model.state.format >= TOKEN_LIMITS_FORMAT:
                own = draw.often(((0, 0), (4000, 0), (1, 100)), ((-1, 0), (2**40, 0), (0, 101)))
                create = replace(create, limits=t.TokenLimits(*own))
            ops = [create, create, t.RevokeToken(name)]
            if self.world.model.state.format >= RENEWAL_FORMAT:
                ops.append(t.ExtendToken(name, ttl_ns))
                self._continue_token(draw)
            self._operate(draw, draw.one(ops))
            self.world.read(ROOT, t.ListTokens(draw.one((0, t.id_of(DIGESTS[1])))))
            self.world.read(ROOT, t.GetTokens(tuple(map(t.id_of, DIGESTS))))

    def _continue_token(self, draw: Drawing) -> None:
        if known := list(self.world.model.state.tokens.values()):
            first, last = (draw.often([one.digest for one in known], DIGESTS) for _ in range(2))
            op, caller = t.ContinueToken(first, last), draw.one(known).caller
            self.queue(draw, "ContinueToken", c.Command(c.COMMAND_FORMAT, 0, 0, 0, caller, op))

    @rule
    def revoke_certificate(self, draw: Drawing) -> None:
        if self.world.model.state.format >= REVOKED_FORMAT:
            serial = draw.often(("", "", "0", "a1"), ("01", "A", "f" * 41))
            self._operate(draw, RevokeCertificate(draw.often(NAMES, BAD_NAMES), serial))
            self.world.read(ROOT, ListRevoked(draw.one((0, 0, 1, -1))))

    @rule
    def evict_client(self, draw: Drawing) -> None:
        if self.world.model.state.format >= EvictClient.SINCE:
            ids = ("a" * 12, "b" * 12)
            for _ in range(2):
                opening = c.OpenSession(
                    bytes([draw.number(100, 110)]) * 16, 10**9, 0, ClientRecord(draw.one(ids))
                )
                self._operate(draw, opening)
            self._operate(draw, EvictClient(draw.often(ids, ("", "A" * 12))))

    @rule
    def change_secret(self, draw: Drawing) -> None:
        for _ in range(3 if self.world.model.state.format >= SECRET_FORMAT else 0):
            known = read_secrets(self.world.model.state)
            step = known.step + draw.often((0, 0, -1), (1, -2))
            current = draw.often(known.digests[-1:] or DIGESTS, DIGESTS)
            begin = BeginSecretChange(step, current, draw.often(DIGESTS, (b"",)))
            new = draw.often((known.pending or current,), (b"", *DIGESTS))
            self._operate(draw, draw.one((begin, FinishSecretChange(step, new))))
            self.world.read(ROOT, GetAdminSecrets())
            self.world.read(ROOT, t.ListTokens())

    @rule
    def make_scope(self, draw: Drawing) -> None:
        if draw.converts:
            kind = anything if draw.chance(5) else view_root
            self._operate(draw, t.MakeScope(draw.at(kind=kind)))

    # ------------------------------------------------------------------ backups

    @rule
    def create_backup(self, draw: Drawing) -> None:
        name, keep_ns = draw.often(NAMES, BAD_NAMES), draw.often((DAY_NS,), (0, 2**62))
        slot = draw.often((0, 0, 5, self.world.wall_ns // 10**6), (-1, 2**62))
        op = c.CreateBackup(name, draw.often((1,), (0,)), keep_ns, "", draw.one(CLUSTERS), slot)
        self.send(draw, "CreateBackup", self.session(draw), op)
        self.traffic(draw, self.session(draw))  # the backup shows the rest of its entry too

    @rule
    def end_backup(self, draw: Drawing) -> None:
        number = draw.often([*self.world.model.state.backups] or [7], (0, 7))
        finish = c.FinishBackup(number, 9, draw.often((b"d" * 16,), (b"",)))
        for op in draw.some((finish, c.EndBackup(number), c.EndBackup(number, release=True)), 1, 3):
            self._operate(draw, op)
            self.world.settle()  # until then, it is open whether its versions can be read

    @rule
    def restore(self, draw: Drawing) -> None:
        self.flush(draw)
        if draw.chance(2):
            self._operate(draw, c.AdoptVolume())
            if self.world.model.state.format >= SetStreaming.SINCE:
                self.world.apply([internal(SetStreaming(is_on=True))])
            if self.world.model.state.format >= SetKeep.SINCE:
                number = self.world.index % 3 - 1
                self.world.run_as_root(
                    b"%16d" % self.world.index, [SetKeep(number), AfterCopy(1, 1, number)]
                )
            return
        self.world.restore(draw.one(CLUSTERS))
        ready = internal(c.RestoreVolume(self.world.index + 100))
        self.world.apply([ready])  # it fails while a session lives
        self.world.expire()
        self.world.read(ROOT, r.GetOrigin())
        self.world.apply([internal(c.RestoreVolume(draw.one((0, 7)))), ready, ready])

    # ------------------------------------------------------------------ the past

    @rule
    def diff(self, draw: Drawing) -> None:
        """Compare snapshots and clones with each other and with their directories."""
        state = self.world.model.state
        shown = [one for one in state.snapshots.values() if not one.is_over(self.world.cluster_ns)]
        tops = [(one.root, one.version) for one in shown]
        tops += [(state.root_of(one.number), r.PRESENT) for one in state.live_views()]
        every = tops + [(key, r.PRESENT) for key in state.forest.inodes]
        for top in draw.some(tops, 1, min(4, len(tops))):
            others = [one for one in every if one[0][1] == top[0][1] and one != top]
            old, new = draw.some((top, draw.one(others or every)), 2, 2)
            request = Diff(At(*old[0]), At(*new[0]), old[1], new[1], limit=draw.one((1, 100)))
            self._ask_twice(draw, request)

    @rule
    def history(self, draw: Drawing) -> None:
        for _ in range(3):
            self._ask_twice(draw, History(draw.at(kind=regular), limit=draw.one((1, 100))))

    def _ask_twice(self, draw: Drawing, request: Diff | History) -> None:
        for caller in (ROOT, draw.one(CALLERS)):
            self.outcomes.note(type(request).__name__, self.world.read(caller, request))
