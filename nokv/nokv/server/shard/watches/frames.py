"""Builds the frames of watches: batches of events, encoded once for all receivers."""

from __future__ import annotations

from typing import Final

import msgspec

from nokv.state.store.records import Counters
from nokv.types.events import EventKind
from nokv.types.watch import WatchEvent
from nokv.wire.rpc import WatchFrame

FRAME_BYTES: Final = 256 * 1024
"""Approximate size at which a frame is complete; a single event may exceed it."""

EVENT_BYTES: Final = 96
"""Approximate size of an event without its names and ancestors."""

_encode: Final = msgspec.msgpack.Encoder().encode


class Frames:
    """Packs ordered events into encoded frames, each with the cursor that follows it."""

    __slots__ = ("_events", "_size_bytes", "done", "removed")

    def __init__(self) -> None:
        self._events: list[WatchEvent] = []
        self._size_bytes = 0
        self.done: list[tuple[int, bytes]] = []
        """(cursor, encoded frame)."""
        self.removed = False
        """Whether an event removed a name of the watched inode itself."""

    def add(self, events: list[WatchEvent], counters: Counters) -> None:
        """Add events and encode each frame that becomes full."""
        for event in events:
            self._events.append(event)
            self._size_bytes += _size_of(event)
            if not event.chain and event.kind == EventKind.REMOVE:
                self.removed = True
            if self._size_bytes >= FRAME_BYTES:
                self.cut(event.version, counters)

    def cut(self, cursor: int, counters: Counters) -> None:
        """Encode the pending events as a frame that ends at `cursor`."""
        if self._events:
            events, self._events = tuple(self._events), []
            self._size_bytes = 0
            frame = WatchFrame(cursor, counters.version, counters.first_event, events)
            self.done.append((cursor, _encode(frame)))


def _size_of(event: WatchEvent) -> int:
    steps = 9 * (len(event.chain) + len(event.to_chain))
    size_bytes = EVENT_BYTES + steps + len(event.name) + len(event.to_name)
    size_bytes += len(event.directory or b"") + len(event.to_directory or b"")
    return size_bytes + sum(len(name) + 3 for name in event.names)
