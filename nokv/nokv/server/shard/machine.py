"""Connects the state machine to replication.

It applies entries, triggers their effects, limits the size of the store's transaction and commits
exactly at each checkpoint. The next commit then waits until a reader has opened the checkpoint.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol

from nokv.kv import errors as kv_errors
from nokv.kv.errors import StoreFailed
from nokv.kv.image import LmdbImageSink, LmdbImageSource, refuse_damage
from nokv.kv.lmdb_store import DIRTY_BYTES_MAX, LmdbKV
from nokv.server.net.fair_share import Shares
from nokv.state.effects import (
    BackupReached,
    CheckpointReached,
    ClientEvicted,
    DirectoryLeft,
    Effect,
    LockWaitOver,
    SessionDead,
    SessionLive,
    WayChanged,
)
from nokv.state.machine import StateMachine
from nokv.state.store.records import Counters, Origin, Position
from nokv.types.reads import GetVolume, VolumeReply
from nokv.types.values import Caller
from nokv_replication import Applied, ImageDamaged, ImageRefused, ImageSink, Skip, Times

DIRTY_CHECK_ENTRIES: Final = 8
"""The transaction's size is checked once per this many entries; one entry's writes are bounded."""


class Effects(Protocol):
    """Reacts to the effects of applied entries. Called between entries, inside a step."""

    def session_live(self, session: int, ttl_ns: int) -> None:
        """A session was opened, or its opening was repeated."""
        ...

    def session_dead(self, session: int) -> None:
        """A session ended."""
        ...

    def client_evicted(self, client: str) -> None:
        """The operator locked a client out."""
        ...

    def lock_wait_over(self, session: int, ticket: int, granted: bool) -> None:  # noqa: FBT001
        """A lock was granted to a waiting client, or its wait ended."""
        ...

    def way_changed(self, session: int, seq: int) -> None:
        """A command changed the way to a directory on another shard."""
        ...

    def directory_left(self, left: DirectoryLeft) -> None:
        """A command took a name from a directory."""
        ...

    def checkpoint(self, number: int, applied_index: int, version: int) -> None:
        """A checkpoint was reached; exactly the entries up to it are committed."""
        ...

    def backup(self, backup: int, node: int) -> None:
        """A backup was reached, which `node` serves from exactly this state."""
        ...

    def state_replaced(self) -> None:
        """A state image replaced the whole state."""
        ...

    def applied(self) -> None:
        """An entry was applied completely, so the state can be read."""
        ...


class PortSource:
    """One pass over an image of the store (`nokv_replication.ImageSource`)."""

    def __init__(self, source: LmdbImageSource) -> None:
        self._source = source
        self.applied: Final = applied_of(source.position, source.counters)
        self.size_bytes: Final = source.size_bytes

    def read(self) -> bytes:
        """Return the next piece, or b"" at the end. Raises ImageDamaged."""
        try:
            return self._source.read()
        except kv_errors.ImageDamaged as error:
            raise ImageDamaged(str(error)) from error

    def again(self) -> PortSource:
        """Return another pass over the same state."""
        return PortSource(self._source.again())

    def close(self) -> None:
        """Release the state."""
        self._source.close()


class PortSink:
    """Writes a received image into a new store (`nokv_replication.ImageSink`)."""

    def __init__(self, sink: LmdbImageSink, applied: Applied) -> None:
        self.path: Final = sink.path
        self._sink = sink
        self._applied = applied

    def write(self, piece: bytes) -> None:
        """Write the next piece. Raises ImageRefused."""
        with _refusing():
            self._sink.write(piece)

    def finish(self) -> None:
        """Verify the image and its position in the log. Raises ImageRefused."""
        with _refusing():
            header = self._sink.finish().header
        offered = (self._applied.index, self._applied.term)
        if (header.index, header.term) != offered:
            message = f"the image is at {(header.index, header.term)}, but was offered at {offered}"
            raise ImageDamaged(message)

    def abort(self) -> None:
        """Discard the received pieces."""
        self._sink.abort()


@contextlib.contextmanager
def _refusing() -> Iterator[None]:
    """Convert errors of the image or the store to replication's errors."""
    try:
        yield
    except kv_errors.ImageDamaged as error:
        raise ImageDamaged(str(error)) from error
    except (kv_errors.ImageNewer, StoreFailed) as error:
        raise ImageRefused(str(error)) from error


def position_of(applied: Applied) -> Position:
    """Convert replication's position to the stored form. The counters hold the times."""
    skips = tuple((skip.index, skip.term, skip.crc) for skip in applied.skips)
    return Position(applied.index, applied.term, applied.config, skips)


def applied_of(position: Position, counters: Counters) -> Applied:
    """Convert the stored position to replication's form."""
    times = Times(counters.wall_ns, counters.cluster_ns)
    skips = tuple(Skip(*skip) for skip in position.skips)
    return Applied(position.index, position.term, position.config, times, skips)


class MachinePort:
    """`nokv_replication.Machine` over a `StateMachine` and its LMDB store."""

    def __init__(self, machine: StateMachine, kv: LmdbKV) -> None:
        self.machine: Final = machine
        self.kv: Final = kv
        self.effects: Effects | None = None
        self.shares: Shares | None = None
        self.on_damage: Callable[[str], None] = refuse_damage
        """Called if an image shows that the state is damaged (`LmdbImageSource`)."""
        self.keeps_old: Callable[[], bool] = lambda: False
        """Returns whether the store that an image replaces should remain for inspection."""
        self.between_entries = True
        """Whether the state can be read."""
        self.hold_until: Callable[[], bool] | None = None
        """While this returns True, commits are postponed until a reader has opened the checkpoint.
        """
        self.volume: VolumeReply | None = None
        """The volume record, once it exists. It never changes."""
        self.origin: Origin | None = None
        """The origin of a restored volume; read again until it is adopted."""
        self.commits = 0
        self._durable_index = machine.applied().index
        self._entries = 0
        self._look_for_volume()

    def open(self) -> Applied:
        """Return the position of the last commit."""
        return applied_of(self.machine.applied(), self.machine.counters)

    def apply(self, applied: Applied, times: Times, payloads: Sequence[bytes]) -> Iterator[bytes]:
        """Apply one entry step by step, then trigger its effects."""
        self.between_entries = False
        position = position_of(applied)
        results = self.machine.apply(position, times.wall_ns, times.cluster_ns, payloads)
        if self.shares is not None and self.shares.by_name:
            results = self.shares.measured(results, lambda: self.machine.commands)
        yield from results
        self.between_entries = True
        self._entries += 1
        self._act(self.machine.take_effects())
        if self.effects is not None:
            self.effects.applied()
        if self.volume is None or (self.origin is not None and not self.origin.adopted):
            self._look_for_volume()
        if not self._entries % DIRTY_CHECK_ENTRIES and self.kv.dirty_bytes >= DIRTY_BYTES_MAX:
            self.hold_until = None
            self.commit()

    def _act(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, CheckpointReached):
                self._checkpoint(effect.number)
            elif self.effects is None:
                continue
            elif isinstance(effect, BackupReached):
                self.effects.backup(effect.backup, effect.node)
            elif isinstance(effect, SessionLive):
                self.effects.session_live(effect.session, effect.ttl_ns)
            elif isinstance(effect, LockWaitOver):
                self.effects.lock_wait_over(effect.session, effect.ticket, effect.granted)
            elif isinstance(effect, WayChanged):
                self.effects.way_changed(effect.session, effect.seq)
            elif isinstance(effect, ClientEvicted):
                self.effects.client_evicted(effect.client)
            elif isinstance(effect, DirectoryLeft):
                self.effects.directory_left(effect)
            else:
                assert isinstance(effect, SessionDead)
                self.effects.session_dead(effect.session)

    def _checkpoint(self, number: int) -> None:
        self.hold_until = None
        index = self.commit()
        if self.effects is not None:
            self.effects.checkpoint(number, index, self.machine.version)

    def commit(self) -> int:
        """Commit the state, unless a checkpoint postpones it; return the last committed index."""
        if self.hold_until is not None:
            if self.hold_until():
                return self._durable_index
            self.hold_until = None
        self._durable_index = self.machine.commit()
        self.commits += 1
        return self._durable_index

    def fingerprint(self) -> bytes:
        """Return the running hash of all results."""
        return self.machine.fingerprint()

    def digest(self) -> bytes:
        """Return the store's running digest."""
        return self.kv.digest

    def open_image(self) -> LmdbImageSource:
        """Return an image of the last committed state. It is retained until the image is closed."""
        return LmdbImageSource(self.kv.open_reader(), self.on_damage)

    def image(self) -> PortSource:
        """Return `open_image` for replication."""
        return PortSource(self.open_image())

    def receive(self, applied: Applied) -> PortSink:
        """Create a new store beside the current one for an image. Raises ImageRefused."""
        with _refusing():
            return PortSink(LmdbImageSink(self.kv.incoming), applied)

    def install(self, sink: ImageSink) -> Applied:
        """Replace the store by the received one and reload the state."""
        assert isinstance(sink, PortSink)
        assert self.between_entries
        self.hold_until = None
        self.kv.replace(sink.path, keep=self.keeps_old())
        self.machine.reload()
        self._durable_index = self.machine.applied().index
        self._look_for_volume()
        if self.effects is not None:
            self.effects.state_replaced()
        return self.open()

    def _look_for_volume(self) -> None:
        self.origin = self.machine.origin()
        if self.machine.initialised():
            _, value = self.machine.read(Caller(), GetVolume())
            assert isinstance(value, VolumeReply)
            self.volume = value
