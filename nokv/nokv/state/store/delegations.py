"""The delegated directories of a shard in memory, and the recalls that this process has applied.

The rows are replicated. Everything else here is derived, and only commands that can no longer fail
change it.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final, NamedTuple

from nokv.state.store import keys
from nokv.state.store.families import Family
from nokv.state.store.kv_interface import KV
from nokv.state.store.records import Delegation, decode_delegation
from nokv.types.delegations import Place

LOGGED_MAX: Final = 65_536
"""Directories in the log of recalls. A holder that has missed more drops all its memory."""

BLOCKED_MAX: Final = 8192
"""Commands whose recalls are remembered for the leader."""

Claims = tuple[Place | bytes, ...]
"""Inodes and keys of DENTRY. A command conflicts with a delegation if they share a claim."""

EVERYTHING: Final[Claims] = (b"",)
"""Every delegation has this claim."""

CLAIMS_MAX: Final = 32
"""A command with more claims has EVERYTHING instead."""


class Blocked(NamedTuple):
    """A command that was held back."""

    recalls: frozenset[int] = frozenset()
    """The versions of the recalls that it waits for."""
    claims: Claims = ()


class Recall(NamedTuple):
    """The delegations that one command has recalled."""

    version: int
    places: tuple[Place, ...]
    holders: frozenset[int] | None
    """None: everybody."""

    def concerns(self, holder: int) -> bool:
        """Whether a holder may have had one of the directories."""
        return self.holders is None or holder in self.holders


class Delegations:
    """The rows with their indexes."""

    def __init__(self, kv: KV, version: int) -> None:
        self.rows: dict[Place, Delegation] = {}
        """Oldest first."""
        self.behind: dict[bytes, set[Place]] = {}
        """Key of a DENTRY -> the delegated directories whose way has this name."""
        self.recalls: dict[int, Recall] = {}
        """Those that have not ended, by version."""
        self.blocked: OrderedDict[int, Blocked] = OrderedDict()
        """By the version of the command."""
        self.blocked_by_writer: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """Version of a command that was held back -> (view, token) of the write delegation that it
        waits for. No command is in both."""
        self._log: deque[Recall] = deque()
        self._logged = 0
        self._logged_after = version
        """The log has all recalls after this version."""
        start = keys.DELEGATION_PREFIX
        stored = [
            (keys.delegation_parts(key), decode_delegation(value))
            for key, value in kv.scan(Family.META, start, keys.after_prefix(start))
        ]
        recalled: dict[int, list[Place]] = {}
        for place, row in sorted(stored, key=lambda one: one[1].born):
            self.put(place, row)
            if row.recalled:
                recalled.setdefault(row.recalled, []).append(place)
        for number, places in recalled.items():
            self.recalls[number] = self._recall(number, places)

    def put(self, place: Place, row: Delegation) -> None:
        """Note a new or changed row. The way of a row never changes."""
        if place not in self.rows:
            for name in row.way:
                self.behind.setdefault(name, set()).add(place)
        self.rows[place] = row

    def remove(self, place: Place) -> None:
        """Note that a row was deleted."""
        for name in self.rows.pop(place).way:
            self.behind[name].remove(place)
            if not self.behind[name]:
                del self.behind[name]

    def _recall(self, version: int, places: list[Place]) -> Recall:
        holders = [self.rows[place].holders for place in places]
        return Recall(version, tuple(places), frozenset().union(*holders) if all(holders) else None)

    def note_recall(self, version: int, places: list[Place]) -> None:
        """Note that the rows of these directories were marked as recalled."""
        self.recalls[version] = recall = self._recall(version, places)
        self._log.append(recall)
        self._logged += len(places)
        while self._logged > LOGGED_MAX:
            oldest = self._log.popleft()
            self._logged -= len(oldest.places)
            self._logged_after = oldest.version

    def note_blocked(self, version: int, places: set[Place], claims: Claims) -> None:
        """Note that a command waits for the end of these recalled delegations."""
        if len(self.blocked) >= BLOCKED_MAX:
            self.blocked.popitem(last=False)
        recalls = frozenset(self.rows[place].recalled for place in places)
        self.blocked[version] = Blocked(recalls, claims)

    def note_blocked_by_writer(self, version: int, view: int, token: int) -> None:
        """Note that a command waits for the end of a write delegation."""
        if len(self.blocked_by_writer) >= BLOCKED_MAX:
            self.blocked_by_writer.popitem(last=False)
        self.blocked_by_writer[version] = view, token

    def recalled_after(self, version: int, holder: int) -> list[Place] | None:
        """Return what was recalled from a holder after a version; None if that is unknown."""
        if version < self._logged_after:
            return None
        places: list[Place] = []
        for recall in reversed(self._log):
            if recall.version <= version:
                break
            if recall.concerns(holder):
                places += recall.places
        return places
