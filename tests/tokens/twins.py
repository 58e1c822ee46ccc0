"""One shard twice: `full` has files outside a token's scopes, and `bare` never had them.

Both get the same requests and use the same numbers. So any difference between their answers to a
token reveals something from outside.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from tests.machine.cold_twin import add_cold_twin

from nokv.errors import BY_CODE, Delegated
from nokv.state.machine import StateMachine
from nokv.state.store.families import Family
from nokv.state.store.memory import MemoryKV
from nokv.state.store.records import Position
from nokv.types.commands import COMMAND_FORMAT, Command, Op, Predicate
from nokv.types.delegations import EndRecalls
from nokv.types.reads import Read
from nokv.types.results import Result
from nokv.types.values import Caller
from nokv.wire.codec import encode_command, result_codec

ROOT = Caller()
_NUMBERS = ("version", "next_inode", "next_body", "next_session", "next_view")
_EPOCH_NS = 10**18


class Refused(Exception):
    """A command that prepares another one has failed."""


class Store(MemoryKV):
    """Remembers the previous value of each row that the last entry wrote."""

    def __init__(self) -> None:
        super().__init__()
        self.before: dict[tuple[Family, bytes], bytes | None] = {}

    def write(self, family: Family, items: Iterable[tuple[bytes, bytes | None]]) -> None:
        rows = list(items)
        for key, _ in rows:
            self.before.setdefault((family, key), self.get(family, key))
        super().write(family, rows)

    def rows(self, family: Family, prefix: bytes = b"") -> list[tuple[bytes, bytes]]:
        return list(self.scan(family, prefix, prefix + b"\xff" * 64))


class Shard:
    """A state machine in memory."""

    def __init__(self) -> None:
        self.store = Store()
        self.machine = add_cold_twin(StateMachine(self.store))

    def apply(self, commands: Sequence[Command], now_ns: int) -> list[Result]:
        self.store.before.clear()
        position = Position(self.machine.applied().index + 1, 1, b"")
        payloads = [encode_command(command) for command in commands]
        answers = list(self.machine.apply(position, _EPOCH_NS + now_ns, now_ns, payloads))
        self.machine.take_effects()
        return [result_codec.decode(answer) for answer in answers]


class Twins:
    """Both shards, their clock, and the last sequence number of each session."""

    def __init__(self) -> None:
        self.full, self.bare = Shard(), Shard()
        self.now_ns = 0
        self.seqs: dict[int, int] = {}
        self.session = 0
        """The operator's."""
        self._shards: tuple[Shard, ...] = (self.full, self.bare)
        self._saved = (0, self.seqs)

    def save(self) -> None:
        self._saved = self.now_ns, dict(self.seqs)
        for shard in self._shards:
            shard.store.commit()

    def restore(self) -> None:
        self.now_ns, self.seqs = self._saved[0], dict(self._saved[1])
        self._shards = (self.full, self.bare)
        for shard in self._shards:
            shard.store.crash()
            shard.machine = add_cold_twin(StateMachine(shard.store))

    def command(
        self, caller: Caller, session: int, op: Op, predicates: tuple[Predicate, ...] = ()
    ) -> Command:
        """Return the session's next command."""
        seq = self.seqs[session] = self.seqs.get(session, 0) + 1 if session else 0
        return Command(COMMAND_FORMAT, session, seq, max(0, seq - 1), caller, op, predicates)

    def apply(self, commands: Sequence[Command]) -> list[list[Result]]:
        """Apply one entry; return the results of each shard."""
        self.now_ns += 1000
        return [shard.apply(commands, self.now_ns) for shard in self._shards]

    def do(self, op: Op, caller: Caller = ROOT, session: int | None = None) -> Any:
        """Return the value of a command that is not under test. Raises Refused."""
        session = self.session if session is None else session
        for _ in range(2):
            results = [one for [one] in self.apply([self.command(caller, session, op)])]
            if results[0].code != Delegated.code or not self.end_recalls():
                break
        first = results[0]
        self._level()
        assert all(one.code == first.code for one in results), f"{op}: {results}"
        if first.code:
            raise Refused(BY_CODE[first.code].__name__, first.message, op)
        return first.value

    def end_recalls(self) -> bool:
        """Delete the recalled delegations, as the leader does. Return whether there were any."""
        rows = self.full.machine.delegations.rows.values()
        versions = tuple({row.recalled for row in rows if row.recalled})
        if versions:
            self.apply([self.command(ROOT, 0, EndRecalls(versions))])
        return bool(versions)

    def ask(self, request: Read) -> Any:
        """Read from `full` as root."""
        return self.full.machine.read(ROOT, request)[1]

    @contextmanager
    def only_full(self) -> Iterator[None]:
        """Send commands to `full` alone. `bare` then skips the numbers that they have used."""
        self._shards = (self.full,)
        try:
            yield
        finally:
            self._shards = (self.full, self.bare)
            self._level()
            self.apply([])  # so that `bare` has the same time

    def _level(self) -> None:
        """Let both shards continue with the same numbers. Their next entry stores them."""
        counters = [shard.machine.counters for shard in self._shards]
        for name in _NUMBERS:
            highest = max(getattr(one, name) for one in counters)
            for one in counters:
                setattr(one, name, highest)
